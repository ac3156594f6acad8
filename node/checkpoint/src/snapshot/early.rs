//! The files that a volume's last starts read early, which the next restore fetches first.
//!
//! Access times show them, so watching costs the workload nothing. The list is an attribute of the snapshot's `layer` row,
//! which no release restores. It is a hint: the paths are hashed, and a collision only moves a file forward.

use std::collections::{HashMap, HashSet};

use holdfast_executor::supervisor::setup::LAYER_DIR;
use rustix::fs::FileType;

use super::{Content, Row};
use crate::listing::{Listing, Time};

const ATTRIBUTE: &[u8] = b"holdfast.early";
/// A read counts as early for this long after the start.
const EARLY_SECONDS: i64 = 300;
/// PyTorch with Transformers reads about 4,000 files.
const FILES_MAX: usize = 16_000;

/// Identifies a path in the list.
pub fn key(path: &[u8]) -> [u8; 4] {
    let [a, b, c, d, ..] = *blake3::hash(path).as_bytes();
    [a, b, c, d]
}

/// Puts the files that were read, and not written, soon after `started` before those of an earlier list.
///
/// With `relatime` a file's access time changes once a day, so the earlier list has the files that it hides.
pub fn update(earlier: &[u8], listing: &Listing, started: Time) -> Vec<u8> {
    let period = started..(started.0 + EARLY_SECONDS, 0);
    let mut read = Vec::from_iter(listing.entries.iter().filter(|entry| {
        let stat = &entry.stat;
        stat.kind == FileType::RegularFile && stat.stamp.modified < started && period.contains(&stat.accessed)
    }));
    read.sort_by_key(|entry| entry.stat.accessed);
    let (keys, mut seen) = (read.into_iter().map(|entry| key(&entry.path)), HashSet::new());
    let all = keys.chain(earlier.as_chunks().0.iter().copied());
    all.filter(|key| seen.insert(*key)).take(FILES_MAX).flatten().collect()
}

/// Returns a snapshot's first row, with a list.
pub fn row(list: Vec<u8>) -> Row {
    let mut row = Row::new(LAYER_DIR, Content::Directory, 0o755);
    row.attributes
        .extend((!list.is_empty()).then(|| (ATTRIBUTE.to_vec(), list)));
    row
}

/// Returns a snapshot's list.
pub fn of(rows: &[Row]) -> &[u8] {
    let first = rows.first().filter(|row| row.path == LAYER_DIR.as_bytes());
    let found = first.and_then(|row| row.attributes.iter().find(|(name, _)| name == ATTRIBUTE));
    found.map_or(&[], |(_, list)| &list[..list.len().min(4 * FILES_MAX)])
}

/// Returns each [`key`]'s place in a list.
pub fn ranks(list: &[u8]) -> HashMap<[u8; 4], u32> {
    list.as_chunks().0.iter().copied().zip(0..).collect()
}

#[cfg(test)]
mod tests {
    use std::fs::{File, FileTimes};
    use std::time::{Duration, UNIX_EPOCH};

    use holdfast_base::share::Party;

    use super::*;

    #[test]
    fn the_list_has_what_a_start_read_in_order_and_then_the_earlier_list() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("work")).unwrap();
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        for (name, modified, accessed) in [
            ("a-second", 1, 1_002),
            ("b-first", 1, 1_001),
            ("unread", 1, 1),
            ("late", 1, 2_000),
            ("written", 1_001, 1_001),
        ] {
            let times = FileTimes::new().set_modified(at(modified)).set_accessed(at(accessed));
            File::create(root.path().join("work").join(name))
                .unwrap()
                .set_times(times)
                .unwrap();
        }
        let listing = Listing::of(&File::open(root.path()).unwrap(), &["work"], &Party::Node).unwrap();
        let list =
            |names: &[&str]| Vec::from_iter(names.iter().flat_map(|name| key(format!("work/{name}").as_bytes())));
        let updated = update(&list(&["unread", "a-second"]), &listing, (1_000, 0));
        assert_eq!(updated, list(&["b-first", "a-second", "unread"]));
        assert_eq!(of(&[row(updated.clone())]), updated);
    }
}
