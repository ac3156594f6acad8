//! The index of a working copy's last capture, which makes the next one incremental.
//!
//! It is a series of segments, each with its length and its digest, so that it is never in memory twice. A damaged segment ends it.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::path::Path;

use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::snapshot::capture::{Index, Record};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::frame;

const INDEX_FILE: &str = "index-2";
/// Earlier releases' index, which has to be decoded at once.
const WHOLE_INDEX_FILE: &str = "index-1";
const SUMMARY_FILE: &str = "summary";
const SEGMENT_RECORDS: usize = 1_024;

fn read_segment(file: &mut File) -> Option<Vec<Record>> {
    let (mut length, mut digest, mut data) = ([0; 8], [0; 32], Vec::new());
    file.read_exact(&mut length).and(file.read_exact(&mut digest)).ok()?;
    file.take(u64::from_le_bytes(length)).read_to_end(&mut data).ok()?;
    (blake3::hash(&data) == digest).then(|| frame::decode_payload(&data).ok())?
}

pub(super) fn load(directory: &Path) -> Index {
    let mut file = File::open(directory.join(INDEX_FILE)).ok();
    std::iter::from_fn(|| read_segment(file.as_mut()?)).flatten().collect()
}

pub(super) fn save(directory: &Path, mut records: impl Iterator<Item = Record>) -> io::Result<()> {
    // It exists only after an upgrade.
    let _ = fs::remove_file(directory.join(WHOLE_INDEX_FILE));
    let mut file = File::create(directory.join(INDEX_FILE))?;
    loop {
        let segment = Vec::from_iter(records.by_ref().take(SEGMENT_RECORDS));
        if segment.is_empty() {
            return Ok(());
        }
        let data = rkyv::to_bytes::<rkyv::rancor::Error>(&segment).map_err(io::Error::other)?;
        let length = (data.len() as u64).to_le_bytes();
        file.write_all(&[&length[..], blake3::hash(&data).as_bytes(), &data].concat())?;
    }
}

/// Identifies the versions of all entries of a listing, and the list of those that were read early.
pub(super) fn fingerprint(listing: &Listing, early: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    listing.stamps().for_each(|stamp| stamp.hash(&mut hasher));
    hasher.write(early);
    hasher.finish()
}

/// Equal summaries mean that a working copy still equals the snapshot with this root.
pub(super) fn summary(fingerprint: u64, root: Chunk) -> String {
    format!("{} {fingerprint:x}", root.digest)
}

pub(super) fn has_summary(directory: &Path, summary: &str) -> bool {
    fs::read_to_string(directory.join(SUMMARY_FILE)).is_ok_and(|stored| stored == summary)
}

pub(super) fn save_summary(directory: &Path, summary: Option<String>) -> io::Result<()> {
    fs::write(directory.join(SUMMARY_FILE), summary.unwrap_or_default())
}
