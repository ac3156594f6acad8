//! CLI errors and their exit codes.

use std::io;
use std::path::Path;

#[doc(hidden)]
pub use holdfast_base::error::chain;
use holdfast_client::ClientError;
use holdfast_client::credentials::CredentialsError;
use holdfast_client::wire::problem::Problem;
use holdfast_client::wire::problem::code::NO_SUCH_PATH;
use holdfast_proto::backup::BackupError;
use serde_json::{Value, json};

use super::node_error::{ConfigError, DaemonError};

/// Exit codes, following `sysexits.h` where it has a match. An attached command also returns its workload's exit code,
/// and workloads seldom use this range.
pub mod code {
    /// Success.
    pub const DONE: u8 = 0;
    /// The request was rejected.
    pub const REJECTED: u8 = 65;
    /// The lease ended before its workload finished.
    pub const LEASE_ENDED: u8 = 66;
    /// Invalid arguments.
    pub const USAGE: u8 = 64;
    /// The cluster is unreachable or unavailable.
    pub const UNAVAILABLE: u8 = 69;
    /// The node failed.
    pub const FAILED: u8 = 70;
    /// The tenant's funds, budget or status allow no new lease or reservation.
    pub const ACCOUNT_BLOCKED: u8 = 73;
    /// A local IO error.
    pub const IO: u8 = 74;
    /// The request may or may not have taken effect.
    pub const UNKNOWN: u8 = 75;
    /// The response could not be decoded.
    pub const PROTOCOL: u8 = 76;
    /// The token is invalid or lacks permission.
    pub const NO_PERMISSION: u8 = 77;
    /// The configuration or the credentials cannot be used.
    pub const CONFIG: u8 = 78;
    /// Interrupted by SIGINT.
    pub const INTERRUPTED: u8 = 130;

    released_names!(cli::error::code);
}

/// The error of a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// Invalid arguments.
    #[error("{0}")]
    Usage(String),
    /// Help text to print. The command exits successfully.
    #[error("{0}")]
    Help(String),
    /// An API request failed or was rejected.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The credentials are missing or invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node failed.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// A local IO error.
    #[error("local I/O error")]
    Io(#[source] io::Error),
    /// No node has this name or ID.
    #[error("node `{0}` not found; see `holdfast node list`")]
    NodeUnknown(String),
    /// A name matches no lease, or several.
    #[error("{0}")]
    LeaseUnknown(String),
    /// A backup is invalid.
    #[error("cannot restore from {file}")]
    Backup {
        /// Path of the backup.
        file: String,
        /// The validation error.
        #[source]
        source: BackupError,
    },
    /// The user declined a confirmation prompt.
    #[error("declined; nothing changed")]
    Declined,
    /// The command stopped before completion, usually because of Ctrl-C or a terminal hangup.
    #[error("{told}")]
    Interrupted {
        /// The message, which says what is still running and suggests the next command.
        told: String,
        /// The exit code: for a signal, 128 plus its number.
        exit_code: u8,
    },
    /// Stdout was closed by its reader.
    #[error("standard output was closed; {told}")]
    Unread {
        /// The message, which says what is still running and suggests the next command.
        told: String,
        /// The write error.
        #[source]
        source: io::Error,
    },
    /// A failure without an API error, such as a rejected webhook delivery or an item missing from a list.
    #[error("{0}")]
    NotTaken(String),
    /// A companion binary could not be executed.
    #[error(
        "cannot run {program}; build it with `cargo build{profile} --bin {program}`, or install it next \
         to this binary or on PATH",
        profile = if cfg!(debug_assertions) { "" } else { " --release" }
    )]
    Absent {
        /// The binary's name.
        program: &'static str,
        /// The error from `exec`.
        #[source]
        source: io::Error,
    },
}

/// Rewords an older node's rejection of an unknown endpoint or field. Such a node has no error code for that.
fn explain_outdated_node(problem: &Problem) -> Option<String> {
    const UPGRADE: &str = "the cluster must be upgraded";
    let detail = &problem.detail;
    if problem.code == NO_SUCH_PATH && detail.contains("endpoint") {
        return Some(format!("the node does not support this command ({detail}); {UPGRADE}"));
    }
    if detail.contains("unknown field `failover_after_ms`") {
        return Some(format!("the node does not support --failover-after; {UPGRADE}"));
    }
    [
        "array",
        "matrix",
        "after",
        "after_any",
        "lease_inputs",
        "wait_for_quota",
    ]
    .iter()
    .any(|field| detail.contains(&format!("unknown field `{field}`")))
    .then(|| format!("the node does not support arrays, dependencies or waiting for quota; {UPGRADE}"))
}

impl CliError {
    /// Returns a function that wraps an IO error with the file's path.
    pub fn at(file: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io(io::Error::new(error.kind(), format!("{}: {error}", file.display())))
    }

    /// Returns the process exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => code::USAGE,
            Self::Help(_) => code::DONE,
            Self::Client(ClientError::Refused { problem }) if matches!(problem.status, 401 | 403) => {
                code::NO_PERMISSION
            }
            Self::Client(ClientError::Refused { problem }) if problem.status == 402 => code::ACCOUNT_BLOCKED,
            Self::Client(ClientError::Refused { problem }) if problem.status == 503 => code::UNAVAILABLE,
            Self::Client(ClientError::Refused { .. }) => code::REJECTED,
            Self::NodeUnknown(_) | Self::LeaseUnknown(_) | Self::Declined | Self::Backup { .. } | Self::NotTaken(_) => {
                code::REJECTED
            }
            Self::Client(ClientError::Unreachable { .. }) => code::UNAVAILABLE,
            Self::Client(ClientError::Stranger { .. }) => code::CONFIG,
            Self::Client(ClientError::Unknown { .. }) => code::UNKNOWN,
            Self::Client(ClientError::Garbled { .. }) => code::PROTOCOL,
            Self::Client(ClientError::Setup(_)) => code::FAILED,
            Self::Credentials(_) | Self::Config(_) => code::CONFIG,
            Self::Daemon(error) => error.exit_code,
            Self::Io(_) | Self::Unread { .. } | Self::Absent { .. } => code::IO,
            Self::Interrupted { exit_code, .. } => *exit_code,
        }
    }

    /// Returns the stable, machine-readable error code.
    pub fn error_code(&self) -> String {
        match self {
            Self::Usage(_) => "usage",
            Self::Help(_) => "help",
            Self::Client(ClientError::Refused { problem }) => &problem.code,
            Self::Client(ClientError::Unreachable { .. }) => "unreachable",
            Self::Client(ClientError::Stranger { .. }) => "other-cluster",
            Self::Client(ClientError::Unknown { .. }) => "outcome-unknown",
            Self::Client(ClientError::Garbled { .. }) => "not-understood",
            Self::Client(ClientError::Setup(_)) => "setup",
            Self::Credentials(_) => "credentials",
            Self::Config(_) => "configuration",
            Self::Daemon(_) => "node-failed",
            Self::Io(_) => "io",
            Self::NodeUnknown(_) => "node-unknown",
            Self::LeaseUnknown(_) => "lease-unknown",
            Self::Backup { .. } => "backup",
            Self::Declined => "declined",
            Self::NotTaken(_) => "not-taken",
            Self::Interrupted { .. } => "interrupted",
            Self::Unread { .. } => "output-unread",
            Self::Absent { .. } => "program-absent",
        }
        .to_owned()
    }

    /// Formats the error and its causes for the user.
    pub fn message(&self) -> String {
        match self {
            Self::Client(ClientError::Refused { problem }) => {
                explain_outdated_node(problem).unwrap_or_else(|| chain(self))
            }
            _ => chain(self),
        }
    }

    /// Returns the error object that `--json` prints.
    pub fn json(&self) -> Value {
        let mut error = json!({ "code": self.error_code(), "message": self.message(), "exit_code": self.exit_code() });
        match self {
            Self::Client(ClientError::Unknown { request, .. }) => error["request"] = json!(request),
            Self::Client(ClientError::Refused { problem }) => error["problem"] = json!(problem),
            _ => {}
        }
        json!({ "error": error })
    }
}

released_names!(cli::error);
