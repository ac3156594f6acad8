//! The index of a working copy's last capture, which makes the next one incremental. A damaged index counts as empty.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;

use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::snapshot::capture::{Index, Rows};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::frame;

const INDEX_FILE: &str = "index-1";
const SUMMARY_FILE: &str = "summary";

pub(super) fn load(directory: &Path) -> Index {
    let data = fs::read(directory.join(INDEX_FILE)).unwrap_or_default();
    let whole = data
        .split_last_chunk::<32>()
        .filter(|(rows, digest)| blake3::hash(rows) == **digest);
    whole
        .and_then(|(rows, _)| frame::decode_payload(rows).ok())
        .map(Index::new)
        .unwrap_or_default()
}

/// Equal summaries mean that a working copy still equals the snapshot with this root.
pub(super) fn summary(listing: &Listing, root: Chunk) -> String {
    let mut hasher = DefaultHasher::new();
    listing.stamps().for_each(|stamp| stamp.hash(&mut hasher));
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
