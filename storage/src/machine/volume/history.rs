//! Retention and size accounting of volume snapshots.
//!
//! Snapshots form a tree, because a restore makes an older one the parent of the next.

use std::collections::BTreeSet;

use holdfast_proto::checkpoint::ShardedCheckpoint;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::{FINAL, INCONSISTENT, OLD_IMAGE, PERIODIC, RECOVERED};

/// Snapshots that each rule of [`retained`] keeps.
const KEPT_PER_RULE: usize = 3;
/// The first snapshot of an hour and of a day are kept longer.
const PERIODS_MS: [u64; 2] = [3_600_000, 86_400_000];

/// Every snapshot is kept for this long, up to [`RECENT_MAX`] of them.
const RECENT_MS: u64 = 15 * 60_000;
const RECENT_MAX: usize = 28;
/// The length of a period, and for how many of them the last snapshot is kept.
const AGES: [(u64, usize); 2] = [(3_600_000, 6), (86_400_000, 4)];

/// Returns a snapshot's parent and the bytes that it shares with it.
fn parent_of(snapshot: &ShardedCheckpoint) -> Option<(u64, u64)> {
    let contents = snapshot.contents.as_ref()?;
    Some((contents.parent?, contents.shared_bytes))
}

/// Returns the total size of snapshots. Data shared with an earlier one in the list counts once.
pub(in crate::machine) fn bytes<'a>(list: impl Iterator<Item = &'a ShardedCheckpoint>) -> u64 {
    let mut counted = BTreeSet::new();
    list.fold(0, |sum, snapshot| {
        let shared = parent_of(snapshot).filter(|(parent, _)| counted.contains(parent));
        counted.insert(snapshot.id);
        sum.saturating_add(
            snapshot
                .total_bytes()
                .saturating_sub(shared.map_or(0, |(_, bytes)| bytes)),
        )
    })
}

/// Returns the snapshots to keep before cluster version 25: the newest overall, the newest non-periodic ones, the newest recovered ones, and the
/// first of each recent hour and day.
pub(in crate::machine) fn retained(list: &[ShardedCheckpoint]) -> BTreeSet<u64> {
    let (recovered, ordinary): (Vec<_>, Vec<_>) = list.iter().partition(|snapshot| snapshot.name == RECOVERED);
    let non_periodic = ordinary
        .iter()
        .copied()
        .filter(|snapshot| snapshot.name != PERIODIC)
        .collect();
    let firsts = PERIODS_MS.map(|ms| {
        let periods = ordinary.chunk_by(|a, b| a.taken.0 / ms == b.taken.0 / ms);
        periods.map(|period| period[0]).collect()
    });
    let groups = [ordinary, non_periodic, recovered].into_iter().chain(firsts);
    groups
        .flat_map(|chosen| chosen.into_iter().rev().take(KEPT_PER_RULE))
        .map(|snapshot| snapshot.id)
        .collect()
}

/// Returns the snapshots to keep: the recent ones, the last of each earlier hour and day with changes, and the newest of
/// the stops, the recovered ones and the inconsistent ones. The last one on each earlier image stays too.
///
/// Age counts up to the newest periodic snapshot, so that no stop or upload evicts one that a user has just seen listed.
pub(in crate::machine) fn retained_by_age(list: &[ShardedCheckpoint], now: Timestamp) -> BTreeSet<u64> {
    let named = |name: &'static str| list.iter().rev().filter(move |snapshot| snapshot.name == name);
    let is_ordinary = |snapshot: &&ShardedCheckpoint| ![RECOVERED, INCONSISTENT].contains(&snapshot.name.as_str());
    let ordinary: Vec<_> = list.iter().filter(is_ordinary).collect();
    let since_ms = named(PERIODIC).next().map_or(0, |newest| newest.taken.min(now).0);
    let is_old = |snapshot: &&&ShardedCheckpoint| snapshot.taken.0 + RECENT_MS < since_ms;
    let (older, recent) = ordinary.split_at(ordinary.iter().take_while(is_old).count());
    let mut recent = recent.to_vec();
    // Of a burst, drop the snapshot that the next one followed soonest.
    while recent.len() > RECENT_MAX {
        let lifetime_ms = |at: &usize| recent[at + 1].taken.0.saturating_sub(recent[*at].taken.0);
        let shortest = (0..recent.len() - 1).min_by_key(lifetime_ms).unwrap_or(0);
        recent.remove(shortest);
    }
    let by_age = AGES.into_iter().flat_map(|(ms, count)| {
        let periods = older.chunk_by(move |a, b| a.taken.0 / ms == b.taken.0 / ms);
        periods.rev().take(count).map(|period| period[period.len() - 1])
    });
    let by_name = [(FINAL, KEPT_PER_RULE), (RECOVERED, KEPT_PER_RULE), (INCONSISTENT, 1)];
    let by_name = by_name.into_iter().flat_map(|(name, count)| named(name).take(count));
    let kept = recent.into_iter().chain(by_age).chain(by_name).chain(named(OLD_IMAGE));
    kept.map(|snapshot| snapshot.id).collect()
}

/// Removes snapshots. Each orphan is reparented to the relative that shares the most data, assuming the largest
/// possible overlap.
pub(in crate::machine) fn prune(list: &mut Vec<ShardedCheckpoint>, is_kept: impl Fn(u64) -> bool) {
    while let Some(at) = list.iter().position(|snapshot| !is_kept(snapshot.id)) {
        let removed = list.remove(at);
        let mut successor = None;
        for child in &mut list[at..] {
            let Some(contents) = child
                .contents
                .as_mut()
                .filter(|contents| contents.parent == Some(removed.id))
            else {
                continue;
            };
            let parent = [parent_of(&removed), successor]
                .into_iter()
                .flatten()
                .max_by_key(|(_, shared)| *shared);
            successor = successor
                .filter(|(_, most)| *most >= contents.shared_bytes)
                .or(Some((child.id, contents.shared_bytes)));
            contents.parent = parent.map(|(id, _)| id);
            contents.shared_bytes = contents.shared_bytes.min(parent.map_or(0, |(_, shared)| shared));
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::checkpoint::Contents;
    use holdfast_proto::id::Digest;
    use holdfast_proto::volume::COPIED;

    use super::*;

    /// The ID is also the minute at which it was taken.
    fn snapshot(id: u64, name: &str, (parent, shared_bytes, total_bytes): (u64, u64, u64)) -> ShardedCheckpoint {
        let mut contents = Contents::default();
        (contents.parent, contents.shared_bytes, contents.total_bytes) = (Some(parent), shared_bytes, total_bytes);
        ShardedCheckpoint {
            id,
            step: id,
            name: name.to_owned(),
            taken: Timestamp(id * 60_000),
            manifest: Digest::default(),
            bytes: total_bytes,
            shards: Vec::new(),
            contents: Some(Box::new(contents)),
        }
    }

    #[test]
    fn a_week_of_snapshots_is_thinned() {
        let mut list = Vec::new();
        for minute in 1..=10_000 {
            let name = match minute {
                7 => RECOVERED,
                10 | 20 | 30 | 40 => FINAL,
                _ => PERIODIC,
            };
            list.push(snapshot(minute, name, (minute - 1, 99, 100)));
            let kept = retained(&list);
            prune(&mut list, |id| kept.contains(&id));
        }
        let kept: Vec<_> = list.iter().map(|snapshot| snapshot.id).collect();
        assert_eq!(
            kept,
            [
                7, 20, 30, 40, 5_760, 7_200, 8_640, 9_840, 9_900, 9_960, 9_998, 9_999, 10_000
            ]
        );
        assert_eq!(bytes(list.iter()), 112);
    }

    fn add_by_age(list: &mut Vec<ShardedCheckpoint>, snapshot: ShardedCheckpoint) -> Vec<u64> {
        let now = snapshot.taken;
        list.push(snapshot);
        let kept = retained_by_age(list, now);
        prune(list, |id| kept.contains(&id));
        kept.into_iter().collect()
    }

    #[test]
    fn snapshots_are_kept_by_minute_then_by_hour_and_day() {
        let (mut list, mut kept) = (Vec::new(), Vec::new());
        for minute in 1..=10_000 {
            kept = add_by_age(&mut list, snapshot(minute, PERIODIC, (minute - 1, 99, 100)));
        }
        let earlier = [5_759, 7_199, 8_639, 9_719, 9_779, 9_839, 9_899, 9_959];
        assert_eq!(kept, Vec::from_iter(earlier.into_iter().chain(9_984..=10_000)));
        // A stop, and uploads a week later.
        for (minute, name) in [(10_001, FINAL), (20_000, COPIED), (20_001, COPIED), (20_002, COPIED)] {
            kept.push(minute);
            assert_eq!(add_by_age(&mut list, snapshot(minute, name, (0, 0, 1))), kept);
        }
    }

    #[test]
    fn a_burst_of_uploads_evicts_its_own_snapshots() {
        let mut list: Vec<_> = (1..=10).map(|minute| snapshot(minute, PERIODIC, (0, 0, 1))).collect();
        for id in 100..200 {
            let mut upload = snapshot(id, COPIED, (0, 0, 1));
            upload.taken = Timestamp(700_000 + id * 1_000);
            let kept = add_by_age(&mut list, upload);
            assert!(kept.len() <= RECENT_MAX && kept.starts_with(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]));
        }
    }

    #[test]
    fn files_that_were_deleted_and_restored_count_once() {
        // (removed snapshot or 0 for none, total bytes)
        for (removed, expected) in [(0, 111), (1, 111), (2, 110), (3, 111), (4, 106)] {
            // (parent, shared bytes, total bytes) of snapshots 1 to 4
            let sizes = [(0, 0, 100), (1, 0, 1), (1, 100, 105), (3, 105, 110)];
            let mut list: Vec<_> = (1..).zip(sizes).map(|(id, sizes)| snapshot(id, FINAL, sizes)).collect();
            prune(&mut list, |id| id != removed);
            assert_eq!(bytes(list.iter()), expected, "without {removed}");
        }
    }
}
