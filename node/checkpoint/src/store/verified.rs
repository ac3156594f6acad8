//! Remembers which files this daemon has hashed, so that a restore need not hash them again.
//!
//! A file is trusted while its inode, size and timestamps are unchanged, for an hour after it was written. A write through
//! the file system changes the timestamps. Decay of the disk does not, which is why the trust expires.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::Digest;
use holdfast_transfer::manifest::digest_of;

use super::pack::encode_table;
use crate::lock;

/// Longer than the usual interval between two checkpoints.
pub(crate) const TRUSTED_MS: u64 = 3_600_000;

/// What a file is known to hold.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Content {
    /// All chunks of this pack.
    Pack(u32),
    /// From this offset, the chunks whose table has this digest.
    Range(u64, Digest),
}

impl Content {
    pub(crate) fn range(offset: u64, chunks: &[Chunk]) -> Self {
        Self::Range(offset, digest_of(&encode_table(chunks)))
    }
}

/// A version of a file. Ordered by age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    changed: (i64, i64),
    modified: (i64, i64),
    inode: (u64, u64),
    bytes: u64,
}

impl Version {
    fn of(found: &Metadata) -> Self {
        Self {
            changed: (found.ctime(), found.ctime_nsec()),
            modified: (found.mtime(), found.mtime_nsec()),
            inode: (found.dev(), found.ino()),
            bytes: found.len(),
        }
    }

    /// The ctime, which no program can set, rounded down to a second.
    fn changed_ms(&self) -> u64 {
        self.changed.0.cast_unsigned().saturating_mul(1_000)
    }
}

#[derive(Default)]
pub(crate) struct Verified(Mutex<BTreeSet<(Version, Content)>>);

impl Verified {
    /// Records that the version of a file that `found` describes has this content.
    pub(crate) fn record(&self, found: &Metadata, content: Content) {
        let (version, mut all) = (Version::of(found), lock(&self.0));
        let has_expired = |(old, _): &(Version, _)| old.changed_ms().saturating_add(TRUSTED_MS) < version.changed_ms();
        while all.first().is_some_and(has_expired) {
            all.pop_first();
        }
        all.insert((version, content));
    }

    /// Whether that version can be trusted to have this content. `now_ms` is the wall clock.
    pub(crate) fn has(&self, found: &Metadata, content: Content, now_ms: u64) -> bool {
        let version = Version::of(found);
        let age_ms = now_ms.checked_sub(version.changed_ms());
        age_ms.is_some_and(|age_ms| age_ms < TRUSTED_MS) && lock(&self.0).contains(&(version, content))
    }
}
