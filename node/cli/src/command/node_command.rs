//! The commands that need a node's code, and what the client alone does with them.

use super::checkpoint::CheckpointCommand;
use super::error::{CliError, code};
use super::node_syntax::ClusterCommand;
use super::terminal::Console;
use super::{Command, backup, with_client};

/// Returns the name of a command that needs a node's code.
pub(super) fn name(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Init(_) => "init",
        Command::Join(_) => "join",
        Command::Serve(_) => "serve",
        Command::Doctor(_) => "doctor",
        Command::Replay(_) => "replay",
        Command::Demo(_) => "demo",
        Command::Bench(_) => "bench",
        Command::Chaos(_) => "chaos",
        Command::Checkpoint(CheckpointCommand::Commit(_)) => "checkpoint commit",
        Command::Cluster(ClusterCommand::Backup { .. }) => "cluster backup",
        Command::Cluster(ClusterCommand::BackupVerify { .. }) => "cluster backup-verify",
        Command::Cluster(ClusterCommand::Restore(_)) => "cluster restore",
        Command::Cluster(ClusterCommand::Recover(_)) => "cluster recover",
        _ => return None,
    })
}

/// Runs as much of such a command as the client can, or says where it must run.
pub(super) fn without_node(name: &str, command: Command, console: &mut Console<'_>) -> Result<u8, CliError> {
    match command {
        Command::Cluster(ClusterCommand::Backup { file }) => with_client(console, async |client, console| {
            backup::download(&file, backup::verify_digest, client, console).await?;
            Ok(code::DONE)
        }),
        Command::Checkpoint(_) => Err(exec_node_program(console).unwrap_or_else(|| {
            CliError::Usage(format!(
                "`holdfast {name}` must run inside a workload, with the node's own `holdfast` on its PATH"
            ))
        })),
        _ => Err(CliError::Usage(format!(
            "`holdfast {name}` must run on a node, or on another Linux machine with the holdfast package; this program is \
             only the client"
        ))),
    }
}

/// Replaces this process with the node's program, which is mounted into a container, and otherwise at the end of a workload's
/// `PATH`. A job that installs the wheel puts the client before it. Returns only on failure.
#[cfg(target_os = "linux")]
fn exec_node_program(console: &Console<'_>) -> Option<CliError> {
    use std::os::unix::process::CommandExt;

    /// Prevents a loop if the last program is a client too.
    const PASSED_ON: &str = "HOLDFAST_PASSED_ON";
    (console.env)("HOLDFAST_CHECKPOINT_DIR").filter(|_| (console.env)(PASSED_ON).is_none())?;
    let path = (console.env)("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain([holdfast_base::tool::IN_CONTAINER.into()]);
    let program = directories
        .map(|directory| directory.join("holdfast"))
        .filter(|program| program.is_file())
        .last()?;
    let mut command = std::process::Command::new(&program);
    Some(CliError::at(&program)(
        command.args(std::env::args_os().skip(1)).env(PASSED_ON, "1").exec(),
    ))
}

#[cfg(not(target_os = "linux"))]
fn exec_node_program(_: &Console<'_>) -> Option<CliError> {
    None
}
