//! Why a group of files is not a complete step.

use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    /// It has fewer files than in the previous scan.
    Shrinking,
    /// The file at this path changed too recently.
    Unsettled(String),
    /// A cause that is only displayed.
    Other(String),
}

impl From<String> for Problem {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shrinking => out.write_str("it is being deleted"),
            Self::Unsettled(path) => write!(out, "{path} never stays unchanged for 3 s"),
            Self::Other(text) => out.write_str(text),
        }
    }
}
