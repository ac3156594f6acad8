//! The trait through which the CLI runs a node, with its results and errors.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use holdfast_base::bearer::BearerToken;
use holdfast_base::join::JoinToken;
pub use holdfast_cli::command::node_error::DaemonError;
use holdfast_proto::id::{ClusterId, NodeId};
use holdfast_proto::node::NodeRole;
use holdfast_storage::backup::Backup;
use rustls::pki_types::CertificateDer;

use super::error::{CliError, code};
use crate::config::Config;

/// The details that are reported once a node is ready.
#[derive(Debug, Clone)]
pub struct StartupSummary {
    /// Cluster ID.
    pub cluster: ClusterId,
    /// Node ID.
    pub node: NodeId,
    /// The cluster's CA certificate.
    pub authority: CertificateDer<'static>,
    /// The node's advertised address.
    pub address: String,
    /// The node's role.
    pub role: NodeRole,
    /// Number of devices on the node.
    pub devices: u32,
    /// The new operator token, on the first start after a bootstrap or recovery.
    pub operator: Option<BearerToken>,
    /// A `holdfast join` command for the next node. Set only together with `operator`.
    pub join_line: Option<String>,
}

/// The result or preview of a recovery from quorum loss.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Recovery {
    /// Cluster ID.
    pub cluster: ClusterId,
    /// The node that becomes the only voter.
    pub node: NodeId,
    /// Term of the last entry in its log.
    pub last_term: u64,
    /// Index of the last entry in its log.
    pub last_index: u64,
    /// The last entry that it knows to be committed.
    pub committed_index: u64,
    /// The voters that are removed.
    pub without: Vec<NodeId>,
    /// False for a dry run.
    pub done: bool,
}

/// How a node obtains its identity.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub enum Origin<'a> {
    /// It bootstraps a cluster.
    Init,
    /// It joins through the node at this address.
    Join(&'a str, &'a JoinToken),
    /// It loads an existing data directory.
    Existing,
}

/// Called once the node is ready to serve requests.
pub type Ready<'a> = &'a mut dyn FnMut(&StartupSummary) -> Result<(), CliError>;

/// Runs nodes and the bundled tools. A method that runs a node blocks until the node stops.
pub trait Daemon {
    /// Bootstraps a cluster in the configured data directory, and runs its first node.
    ///
    /// # Errors
    /// Returns an error if the bootstrap or the node fails.
    fn init(&self, config: Config, ready: Ready<'_>) -> Result<(), DaemonError>;

    /// Joins a cluster through the node at `address`, and runs the new node.
    ///
    /// # Errors
    /// Returns an error if admission or the node fails.
    fn join(&self, config: Config, address: &str, token: JoinToken, ready: Ready<'_>) -> Result<(), DaemonError>;

    /// Runs the existing node in the configured data directory.
    ///
    /// # Errors
    /// Returns an error if the directory is not initialized or the node fails.
    fn serve(&self, config: Config, ready: Ready<'_>) -> Result<(), DaemonError>;

    /// Sets up the data directory without running the node, so that a service can.
    ///
    /// # Errors
    /// Those of `init`, `join` or `serve` before the node starts.
    #[doc(hidden)]
    fn prepare(&self, _config: Config, _origin: Origin<'_>) -> Result<StartupSummary, DaemonError> {
        Err(DaemonError {
            reason: "this program cannot set up a service".to_owned(),
            exit_code: code::USAGE,
        })
    }

    /// Bootstraps a cluster from a backup, and runs its first node. `adopt` keeps the old cluster ID.
    ///
    /// # Errors
    /// Returns an error if the backup is invalid, or if the bootstrap or the node fails.
    fn restore(&self, config: Config, backup: Backup, adopt: bool, ready: Ready<'_>) -> Result<(), DaemonError>;

    /// Makes this node the only voter of its cluster. `dry_run` only previews the result.
    ///
    /// # Errors
    /// Fails if the node is a worker, not a member or already the only voter, or on an IO error.
    fn recover(&self, config: Config, dry_run: bool) -> Result<Recovery, DaemonError>;

    /// Runs the demo and returns its exit code.
    ///
    /// # Errors
    /// Returns [`CliError::Usage`] for invalid arguments and [`CliError::Help`] for `--help`.
    fn demo(&self, arguments: &[OsString], json: bool) -> Result<u8, CliError>;

    /// Runs a benchmark and returns its exit code.
    ///
    /// # Errors
    /// Returns [`CliError::Usage`] for invalid arguments and [`CliError::Help`] for `--help`.
    fn bench(&self, arguments: &[OsString], json: bool) -> Result<u8, CliError>;
}

/// Replaces this process with `holdfast-chaos`, from this binary's directory or else from `PATH`. Returns only on
/// failure.
pub fn exec_chaos(arguments: &[OsString], json: bool) -> CliError {
    const PROGRAM: &str = "holdfast-chaos";
    let beside = std::env::current_exe()
        .ok()
        .and_then(|own| Some(own.parent()?.join(PROGRAM)));
    let program = beside.filter(|path| path.exists()).unwrap_or_else(|| PROGRAM.into());
    let mut command = Command::new(program);
    command.args(arguments);
    if json {
        command.arg("--json");
    }
    CliError::Absent {
        program: PROGRAM,
        source: command.exec(),
    }
}

released_names!(cli::daemon);
