//! Why a group of files is not a complete step.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    /// More may follow. That delays a checkpoint, but one that is due has the files as they are.
    Settling,
    /// The evidence that a job could not resume from it.
    Unfinished(String),
}

impl From<String> for Problem {
    fn from(text: String) -> Self {
        Self::Unfinished(text)
    }
}
