//! The `holdfast` CLI: every command of [`holdfast_cli`], and those that need a node's code.
//!
//! Commands that run a node (`init`, `join`, `serve`, `demo`, `bench`) go through the [`Daemon`] that `main.rs` supplies.

pub mod backup;
pub mod cluster;
mod commit;
pub mod daemon;
pub mod doctor;
pub mod init;
pub mod join;
#[path = "../cli/src/command/node_syntax.rs"]
mod node_syntax;
pub mod replay;
pub mod serve;
#[path = "../cli/src/command/syntax.rs"]
mod syntax;
pub(crate) mod systemd;

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
#[doc(hidden)]
pub use holdfast_base::{duration, moment};
// `syntax` names the module of every command.
use holdfast_cli::command::{self as remote, *};
pub use holdfast_cli::command::{
    PassthroughArgs, amount, attach, bill, drain, error, event, gpu, interrupt, lease, lease_ref, log, node, plan,
    price, queue, render, reserve, resource, shape, show, subscribe, tenant, terminal, token, webhook, why,
};

use self::checkpoint::CheckpointCommand;
use self::cluster::ClusterCommand;
use self::daemon::Daemon;
use self::error::{CliError, code};
pub use self::syntax::{Cli, Command};
use self::terminal::Console;

/// Runs the CLI with this process's arguments and standard streams.
pub fn main(daemon: &dyn Daemon) -> ExitCode {
    remote::main(Some(&|arguments, console| dispatch(arguments, daemon, console)))
}

/// Parses and runs a command, and returns its exit code.
pub fn run(arguments: Vec<OsString>, daemon: &dyn Daemon, console: &mut Console<'_>) -> u8 {
    remote::run(
        arguments,
        Some(&|arguments, console| dispatch(arguments, daemon, console)),
        console,
    )
}

/// Runs a command that needs a node's code.
fn dispatch(arguments: &[OsString], daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<u8, CliError> {
    let done = |result: Result<(), CliError>| result.map(|()| code::DONE);
    let cli = Cli::try_parse_from(arguments).map_err(|error| CliError::Usage(error.to_string()))?;
    match cli.command {
        Command::Init(args) => done(init::init(args, daemon, console)),
        Command::Join(args) => done(join::join(args, daemon, console)),
        Command::Serve(args) => done(serve::serve(args, daemon, console)),
        Command::Cluster(ClusterCommand::Restore(args)) => done(backup::restore(*args, daemon, console)),
        Command::Cluster(ClusterCommand::Recover(args)) => done(backup::recover(args, daemon, console)),
        Command::Cluster(ClusterCommand::BackupVerify { file }) => done(backup::verify(&file, console)),
        Command::Cluster(command) => remote::with_client(console, async |client, console| {
            done(cluster::cluster(command, client, console).await)
        }),
        Command::Checkpoint(CheckpointCommand::Commit(args)) => done(commit::commit(&args, console)),
        Command::Doctor(args) => doctor::doctor(args, console),
        Command::Replay(args) => done(replay::replay(args, console)),
        Command::Demo(args) => daemon.demo(&args.arguments, console.json),
        Command::Bench(args) => daemon.bench(&args.arguments, console.json),
        Command::Chaos(args) => Err(daemon::exec_chaos(&args.arguments, console.json)),
        other => unreachable!("{other:?} needs no node"),
    }
}

released_names!(cli);
