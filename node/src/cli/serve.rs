//! `holdfast serve`: runs a node from an existing data directory.

use serde_json::json;

use super::daemon::{Daemon, Origin, StartupSummary};
use super::error::CliError;
use super::init::announce;
use super::join::with_port;
pub use super::node_syntax::ServeArgs;
use super::terminal::Console;

/// Runs the node until it is stopped.
///
/// # Errors
/// If the configuration is invalid, the data directory is not initialized, or the node fails.
pub fn serve(args: ServeArgs, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.service {
        return super::systemd::install(args.node, |_| Origin::Existing, daemon, console);
    }
    let mut config = args.node.config(console.env, nix::unistd::geteuid().is_root())?;
    config.node.peers.extend(args.peers.iter().map(|peer| with_port(peer)));
    config.node.hold_upgrade |= args.hold_upgrade;
    // Printed first because log recovery after a crash can be slow.
    console.note(&format!(
        "starting the node in {}: loading state",
        config.data.display()
    ));
    Ok(daemon.serve(config, &mut |startup| print_ready(startup, console))?)
}

/// Prints the node's address. Writes credentials only when it completes an interrupted bootstrap.
fn print_ready(startup: &StartupSummary, console: &mut Console<'_>) -> Result<(), CliError> {
    if startup.operator.is_some() {
        // The bootstrap was interrupted before the operator token was saved.
        let mut startup = startup.clone();
        // Keep the join token out of the systemd journal, whose readers may not be allowed to add a voter.
        startup.join_line.take_if(|_| (console.env)("JOURNAL_STREAM").is_some());
        return announce(&startup, console);
    }
    let summary = json!({ "cluster": startup.cluster, "node": startup.node, "address": startup.address });
    console.show(&summary, |_, _| {
        format!(
            "node {} of cluster {} serves at {}\n",
            startup.node, startup.cluster, startup.address
        )
    })
}
