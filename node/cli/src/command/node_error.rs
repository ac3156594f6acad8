//! The errors of a node that a command reports.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use holdfast_base::error::chain;

use super::error::code;

/// An error that prevented a node from starting, or stopped it.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct DaemonError {
    /// The step that failed, with its causes.
    pub reason: String,
    /// Exit code, such as 65 (rejected), 69 (unreachable), 70 (node failure) or 78 (invalid configuration).
    pub exit_code: u8,
}

impl DaemonError {
    /// Wraps a node failure (exit code 70).
    pub fn failed(error: &dyn Error) -> Self {
        Self {
            reason: chain(error),
            exit_code: code::FAILED,
        }
    }

    /// Wraps a rejection that changed nothing (exit code 65).
    pub fn rejected(error: &dyn Error) -> Self {
        Self {
            reason: chain(error),
            exit_code: code::REJECTED,
        }
    }

    /// Wraps a failure to reach the cluster (exit code 69).
    pub fn unavailable(error: &dyn Error) -> Self {
        Self {
            reason: chain(error),
            exit_code: code::UNAVAILABLE,
        }
    }
}

/// An error from loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying IO error.
        #[source]
        source: io::Error,
    },
    /// The file has invalid syntax, an unknown key or an invalid value.
    #[error("invalid configuration {path:?} at line {line}: {what}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the error.
        what: String,
    },
}

released_names!(cli::node_error);
