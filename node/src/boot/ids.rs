//! Keeps ids unique across a restore or a recovery.
//!
//! Lease ids, reservation ids and event positions are log indexes, and nobody knows how far the lost log reached. So the new log
//! starts at an index derived from the wall clock, which rises faster than any log does on average. That also orders two restores
//! of one backup. The state is written as a snapshot at that index.

use holdfast_base::env::{Clock, OsClock};
use holdfast_storage::machine::State;
use holdfast_storage::snapshot::{Header, SnapshotError, SnapshotStore};
use holdfast_storage::types::stored::{EntryId, Members, MembersAt};

/// 2025-01-01 UTC.
const EPOCH_MS: u64 = 1_735_689_600_000;
/// Room for 100,000 entries a second. Indexes have 13 digits until 2028, and stay below 2^53 for 2,800 years.
const INDEXES_PER_MS: u64 = 100;
/// Minimum index gap if the clock is wrong: a day at that rate.
const FALLBACK_INDEX_GAP: u64 = 86_400_000 * INDEXES_PER_MS;
/// Half of the largest integer that a JSON number holds exactly; only a broken clock reaches this limit.
const INDEX_MAX: u64 = 1 << 52;

/// Returns the index after which the new log starts, given the old log's last known index.
fn restart_index(last: u64, wall_ms: u64) -> u64 {
    let by_clock = wall_ms.saturating_sub(EPOCH_MS).saturating_mul(INDEXES_PER_MS);
    if last < by_clock && by_clock < INDEX_MAX {
        return by_clock;
    }
    // The clock is wrong now, or was wrong at an earlier restore. Even a wrong clock advances, so repeated restores
    // still get different indexes.
    last + FALLBACK_INDEX_GAP + wall_ms.wrapping_mul(INDEXES_PER_MS) % FALLBACK_INDEX_GAP
}

/// Writes `state` as the snapshot that node `me` starts from, beyond every index issued so far.
pub(super) fn restart_log(
    snapshots: &SnapshotStore,
    mut state: State,
    (term, me): (u64, u64),
    members: Members,
) -> Result<(), SnapshotError> {
    state.applied.index = restart_index(state.applied.index, OsClock.wall_ms());
    let last = Some(EntryId {
        term,
        node: me,
        index: state.applied.index,
    });
    let header = Header {
        last,
        members: MembersAt { set_by: last, members },
        state_hash: state.hash().0,
        body_hash: [0; 32],
        body_bytes: 0,
    };
    snapshots.write(header, None, |body| state.encode_into(|frame| body.put(frame)))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_later_restore_starts_beyond_an_earlier_one_whichever_backup_it_uses() {
        let first = restart_index(5_000, NOW_MS);
        assert_eq!(first, 6_431_040_000_000);
        for backup in [10, 5_000, first + 70] {
            assert_eq!(restart_index(backup, NOW_MS + 1_000), first + 100_000);
        }
    }

    #[test]
    fn a_wrong_clock_still_skips_ahead_and_keeps_ids_exact_in_json() {
        let last = restart_index(0, NOW_MS);
        for wall_ms in [0, EPOCH_MS, NOW_MS - 1, u64::MAX] {
            let index = restart_index(last, wall_ms);
            assert!(
                (last + FALLBACK_INDEX_GAP..1 << 53).contains(&index),
                "{wall_ms}: {index}"
            );
        }
        assert_ne!(restart_index(last, 0), restart_index(last, 1_000));
    }
}
