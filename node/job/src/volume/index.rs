//! The index of a working copy's last capture, which makes the next one incremental. A damaged index counts as empty.

use std::collections::HashMap;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;

use holdfast_checkpoint::snapshot::Row;
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::frame;

use super::scan::{Listing, Stamp};

const INDEX_FILE: &str = "index-1";
const SUMMARY_FILE: &str = "summary";

/// Rows in list order, and for each the file stamp for which it is known to be valid, if any.
pub(super) type Rows = (Vec<Row>, Vec<Option<Stamp>>);

#[derive(Default)]
pub(super) struct Index {
    pub(super) rows: Vec<Row>,
    /// The rows are those of a restored snapshot, whose chunks other nodes have.
    pub(super) is_restored: bool,
    positions: HashMap<Stamp, usize>,
}

impl Index {
    pub(super) fn new((rows, stamps): Rows) -> Self {
        let is_restored = stamps.is_empty();
        let positions = stamps
            .into_iter()
            .zip(0..)
            .filter_map(|(stamp, at)| Some((stamp?, at)))
            .collect();
        Self {
            rows,
            is_restored,
            positions,
        }
    }

    pub(super) fn load(directory: &Path) -> Self {
        let data = fs::read(directory.join(INDEX_FILE)).unwrap_or_default();
        let whole = data
            .split_last_chunk::<32>()
            .filter(|(rows, digest)| blake3::hash(rows) == **digest);
        whole
            .and_then(|(rows, _)| frame::decode_payload(rows).ok())
            .map(Self::new)
            .unwrap_or_default()
    }

    /// Returns the row of an unchanged entry, whatever its path is now.
    pub(super) fn get(&self, stamp: &Stamp) -> Option<&Row> {
        self.rows.get(*self.positions.get(stamp)?)
    }
}

/// Equal summaries mean that a working copy still equals the snapshot with this root.
pub(super) fn summary(listing: &Listing, root: Chunk) -> String {
    let mut hasher = DefaultHasher::new();
    listing
        .entries
        .iter()
        .for_each(|entry| entry.stat.stamp.hash(&mut hasher));
    format!("{} {:x}", root.digest, hasher.finish())
}

pub(super) fn has_summary(directory: &Path, summary: &str) -> bool {
    fs::read_to_string(directory.join(SUMMARY_FILE)).is_ok_and(|stored| stored == summary)
}

pub(super) fn save(directory: &Path, rows: &Rows, summary: Option<String>) -> io::Result<()> {
    let mut data = rkyv::to_bytes::<rkyv::rancor::Error>(rows).map_err(io::Error::other)?;
    let digest = blake3::hash(&data);
    data.extend_from_slice(digest.as_bytes());
    fs::write(directory.join(SUMMARY_FILE), summary.unwrap_or_default())?;
    fs::write(directory.join(INDEX_FILE), data)
}
