//! Why a command failed, and the exit code of each kind of failure.

use std::io;
use std::path::Path;

#[doc(hidden)]
pub use holdfast_base::error::chain;
use holdfast_client::ClientError;
use holdfast_client::credentials::CredentialsError;
use holdfast_client::wire::problem::Problem;
use holdfast_client::wire::problem::code::NO_SUCH_PATH;
use holdfast_storage::backup::BackupError;
use serde_json::{Value, json};

use super::daemon::DaemonError;
use crate::config::ConfigError;

/// Exit codes, from the range of `sysexits.h` and with its numbers where one fits: `holdfast lease` passes on the exit
/// code of the work, and work seldom ends with one of these.
pub mod code {
    /// Done.
    pub const DONE: u8 = 0;
    /// The rules or the cluster said no.
    pub const REFUSED: u8 = 65;
    /// The lease ended before its work did.
    pub const LEASE_ENDED: u8 = 66;
    /// The command line is wrong.
    pub const USAGE: u8 = 64;
    /// No node answers.
    pub const UNAVAILABLE: u8 = 69;
    /// The node failed.
    pub const FAILED: u8 = 70;
    /// The tenant's funds, budget or status allow no new lease or reservation.
    pub const ACCOUNT_BLOCKED: u8 = 73;
    /// Reading or writing here failed.
    pub const IO: u8 = 74;
    /// The outcome is not known.
    pub const UNKNOWN: u8 = 75;
    /// The answer is not understood.
    pub const PROTOCOL: u8 = 76;
    /// The token does not allow this.
    pub const NO_RIGHTS: u8 = 77;
    /// The configuration or the credentials cannot be used.
    pub const CONFIG: u8 = 78;
    /// Interrupted.
    pub const INTERRUPTED: u8 = 130;
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command line is wrong.
    #[error("{0}")]
    Usage(String),
    /// Help was asked for: no failure, but the end of the command.
    #[error("{0}")]
    Help(String),
    /// The cluster cannot be asked, or said no.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Where the cluster is, or as whom to ask, is not known.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node failed.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// Reading or writing here failed.
    #[error("local I/O error")]
    Io(#[source] io::Error),
    /// No node has this label or id.
    #[error("node `{0}` not found; see `holdfast nodes`")]
    NodeUnknown(String),
    /// A label names no lease, or several.
    #[error("{0}")]
    LeaseUnknown(String),
    /// A backup cannot be restored from.
    #[error("cannot restore from {file}")]
    Backup {
        /// The file.
        file: String,
        /// What is wrong with it.
        #[source]
        source: BackupError,
    },
    /// The person said no.
    #[error("declined; nothing changed")]
    Declined,
    /// A signal came: the person pressed Ctrl-C, or the terminal is gone.
    #[error("{told}")]
    Interrupted {
        /// What goes on, and what to type next.
        told: String,
        /// The exit code, 128 and the signal's number.
        exit_code: u8,
    },
    /// Whoever read the output is gone.
    #[error("standard output was closed; {told}")]
    Unread {
        /// What goes on, and what to type next.
        told: String,
        /// What the write came to.
        #[source]
        source: io::Error,
    },
    /// The receiver of a webhook does not take its events.
    #[error("{0}")]
    NotTaken(String),
    /// A program that belongs to this one is not here.
    #[error(
        "cannot run {program}; build it with `cargo build{profile} --bin {program}`, or install it next \
         to this binary or on PATH",
        profile = if cfg!(debug_assertions) { "" } else { " --release" }
    )]
    Absent {
        /// The program.
        program: &'static str,
        /// What the system said.
        #[source]
        source: io::Error,
    },
}

/// Rewords an older node's rejection of what it does not know. Such a node has no error code for that.
fn outdated(problem: &Problem) -> Option<String> {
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
    /// Makes an error of what befell a file: its name is the first thing that whoever typed it wants to know.
    pub fn at(file: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io(io::Error::new(error.kind(), format!("{}: {error}", file.display())))
    }

    /// The exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => code::USAGE,
            Self::Help(_) => code::DONE,
            Self::Client(ClientError::Refused { problem }) if matches!(problem.status, 401 | 403) => code::NO_RIGHTS,
            Self::Client(ClientError::Refused { problem }) if problem.status == 402 => code::ACCOUNT_BLOCKED,
            Self::Client(ClientError::Refused { problem }) if problem.status == 503 => code::UNAVAILABLE,
            Self::Client(ClientError::Refused { .. }) => code::REFUSED,
            Self::NodeUnknown(_) | Self::LeaseUnknown(_) | Self::Declined | Self::Backup { .. } | Self::NotTaken(_) => {
                code::REFUSED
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

    /// The stable word of the failure, for programs.
    pub fn word(&self) -> String {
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

    /// The failure with its causes, for a person.
    pub fn told(&self) -> String {
        match self {
            Self::Client(ClientError::Refused { problem }) => outdated(problem).unwrap_or_else(|| chain(self)),
            _ => chain(self),
        }
    }

    /// The failure, for a program.
    pub fn json(&self) -> Value {
        let mut error = json!({ "code": self.word(), "message": self.told(), "exit_code": self.exit_code() });
        match self {
            Self::Client(ClientError::Unknown { request, .. }) => error["request"] = json!(request),
            Self::Client(ClientError::Refused { problem }) => error["problem"] = json!(problem),
            _ => {}
        }
        json!({ "error": error })
    }
}
