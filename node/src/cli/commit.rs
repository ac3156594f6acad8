//! `holdfast checkpoint commit`, which runs inside a workload.

use std::thread;
use std::time::Duration;

use holdfast_checkpoint::explicit::Declared;
use holdfast_cli::command::checkpoint::CommitArgs;
use serde_json::json;

use super::error::{CliError, code};
use super::terminal::Console;

const COMMIT_POLL: Duration = Duration::from_millis(50);

pub(super) fn commit(args: &CommitArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    let not_in_workload =
        || CliError::Usage("HOLDFAST_CHECKPOINT_DIR is not set; run this command inside a workload".to_owned());
    let root = (console.env)("HOLDFAST_CHECKPOINT_DIR").ok_or_else(not_in_workload)?;
    let (failed, name) = (CliError::at(&args.directory), args.directory.display());
    let declared = Declared::new(root.as_ref(), &args.directory).map_err(&failed)?;
    let deadline_ms = console.clock.boot_ms().saturating_add(args.timeout.0);
    while !args.no_wait && !declared.is_committed().map_err(&failed)? {
        if console.clock.boot_ms() >= deadline_ms {
            let message = format!(
                "{name} is not replicated after {}; `holdfast show LEASE` gives the reason",
                args.timeout
            );
            return Err(CliError::Interrupted {
                told: message,
                exit_code: code::UNKNOWN,
            });
        }
        thread::sleep(COMMIT_POLL);
    }
    let status = if args.no_wait { "queued" } else { "committed" };
    console.show(&json!({ "status": status }), |_, _| format!("{name} {status}"))
}
