//! `holdfast cluster`, with the subcommands that need a node's code.

pub(super) use holdfast_cli::command::cluster::parse_min_run_time;
use holdfast_cli::command::cluster::{self as remote, ClusterCommand as Remote};
pub use holdfast_cli::command::cluster::{MinRunTime, NoteArgs, RecoverArgs, note};
use holdfast_client::Client;

use super::backup;
use super::error::CliError;
pub use super::node_syntax::{ClusterCommand, RestoreArgs};
use super::terminal::Console;

/// Runs a `cluster` subcommand that uses the API.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn cluster(command: ClusterCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let command = match command {
        ClusterCommand::Backup { file } => return backup::backup(&file, client, console).await,
        ClusterCommand::Status => Remote::Status,
        ClusterCommand::State => Remote::State,
        ClusterCommand::Preemption { keeps } => Remote::Preemption { keeps },
        ClusterCommand::SupportBundle { file } => Remote::SupportBundle { file },
        ClusterCommand::SetTime { rewind, yes } => Remote::SetTime { rewind, yes },
        other => unreachable!("{other:?} is not a client command"),
    };
    remote::run(command, client, console).await
}

released_names!(cli::cluster);
