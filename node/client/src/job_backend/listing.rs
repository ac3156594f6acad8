//! The listing of one rank's files, from which the HTTP API merges a gang's directories.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Where a rank's file came from. A later variant wins over an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Provenance {
    /// It was there before the start, like an upload or an input.
    Given,
    /// It was restored from the rank's own shard.
    Restored,
    /// This attempt wrote it.
    Written,
}

/// One rank's version of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Where it came from.
    pub provenance: Provenance,
    /// A file's size.
    pub bytes: u64,
    /// A hash of the content, where that is cheap to get.
    pub digest: Option<u64>,
}

impl Version {
    /// Whether choosing between the two may drop something that a rank wrote.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let is_same = self.provenance == Provenance::Given || (self.digest.is_some() && self.digest == other.digest);
        self.provenance == other.provenance && !(is_same && self.bytes == other.bytes)
    }
}

/// An entry of a rank's listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListingEntry {
    /// Below the requested path, which itself is empty.
    pub path: String,
    /// Whether it is a directory.
    pub is_directory: bool,
    /// Its version.
    pub version: Version,
}

/// What is requested of a rank's files.
#[derive(Debug, Clone)]
pub enum Selection {
    /// A tar archive of everything.
    All,
    /// A [`ListingEntry`] on each line, without restored copies of other ranks' files. It is empty if the path does not exist.
    Listing,
    /// A tar archive without its end marker, of the entries whose listed path has one of these [`short_hash`]es.
    Members(BTreeSet<u64>),
}

/// The first 64 bits of BLAKE3.
#[must_use]
pub fn short_hash(data: &[u8]) -> u64 {
    let mut hash = [0; 8];
    blake3::Hasher::new().update(data).finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash)
}
