//! Reports the files that a download from several ranks could not include.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum number of paths listed in a report.
const NAMED_MAX: usize = 100;

/// Follows the end of a tar archive as JSON, because it is known only once the response has begun.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CopyReport {
    /// The first hundred paths of which ranks have different versions, or large ones that were not compared.
    pub differing: Vec<String>,
    /// The number of all such paths.
    pub differing_count: usize,
    /// For each rank whose files are missing, a sentence that names it and the cause.
    pub missing: Vec<String>,
    /// The missing ranks include rank 0, or a rank whose files may still exist.
    pub incomplete: bool,
}

impl CopyReport {
    /// A report of paths that differ between ranks.
    #[must_use]
    pub fn new(mut differing: Vec<String>) -> Self {
        let differing_count = differing.len();
        differing.truncate(NAMED_MAX);
        Self {
            differing,
            differing_count,
            ..Self::default()
        }
    }

    /// Encodes it, padded to whole tar blocks.
    #[must_use]
    pub fn to_trailer(&self) -> Bytes {
        let mut json = serde_json::json!(self).to_string().into_bytes();
        json.resize(json.len().next_multiple_of(512), b' ');
        json.into()
    }

    /// Decodes what a tar reader has left unread.
    #[must_use]
    pub fn from_trailer(rest: &[u8]) -> Option<Self> {
        serde_json::from_slice(rest.rsplit(|byte| *byte == 0).next()?).ok()
    }
}
