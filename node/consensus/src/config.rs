//! openraft configuration.
//!
//! Every profile disables leader restore (a restarted leader would campaign without a pre-vote, and depose its
//! successor), enables pre-vote and forbids log reversion.

use std::sync::Arc;

use holdfast_proto::id::ClusterId;
use openraft::{Config, ConfigError, SnapshotPolicy};

/// Raft timing profile, chosen by the latency between voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Profile {
    /// Voters in one metro area, with an election timeout of 250 to 450 ms.
    #[default]
    Metro,
    /// Voters across a WAN, with an election timeout of 1.2 to 2.4 s.
    Wan,
}

/// Entries between snapshots; replaying this many at startup takes about 0.7 s. Under load, snapshots cost 5 % of CPU
/// at 200,000 and 10 % at 100,000. With a larger value, a follower that is a million entries behind would catch up from
/// the log, which takes twice as long as a snapshot.
const SNAPSHOT_EVERY: u64 = 400_000;

/// Builds the openraft configuration for a replica.
///
/// # Errors
/// If openraft's validation fails, which a test rules out for both profiles.
pub fn config(cluster: ClusterId, profile: Profile) -> Result<Arc<Config>, ConfigError> {
    // An election starts `max + random(min..max)` after the last heartbeat: 0.7 to 0.9 s for `Metro`. Node lease quorum
    // rounds double as heartbeats and are at most 0.4 s apart, so openraft's own are paused while they run (see
    // [`crate::ticker`]). Otherwise it sends one per `heartbeat_interval`, except to a follower that has acknowledged
    // anything within `heartbeat_min_interval`.
    let (heartbeat_interval, election_timeout_min, election_timeout_max, heartbeat_min_interval) = match profile {
        Profile::Metro => (120, 250, 450, 105),
        Profile::Wan => (400, 1_200, 2_400, 600),
    };
    let config = Config {
        cluster_name: cluster.to_string(),
        heartbeat_interval,
        heartbeat_min_interval: Some(heartbeat_min_interval),
        election_timeout_min,
        election_timeout_max,
        // The default of 300 would limit the entries per fsync.
        max_payload_entries: 4_096,
        max_append_entries: Some(4_096),
        api_batch_capacity: Some(4_096),
        // Transfers have their own progress timeout, so this only bounds a stuck installation. The default is 200 ms.
        install_snapshot_timeout: 600_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        // Must exceed the snapshot interval, or a follower could still be lagging after a snapshot.
        replication_lag_threshold: 2 * SNAPSHOT_EVERY,
        // Disables openraft's purging in favour of [`crate::compaction`].
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_profiles_are_valid_and_set_the_safety_options() {
        for profile in [Profile::Metro, Profile::Wan] {
            let config = config(ClusterId([1; 16]), profile).unwrap();
            assert_eq!(config.enable_leader_restore, Some(false));
            assert_eq!(config.enable_pre_vote, Some(true));
            assert_eq!(config.allow_log_reversion, Some(false));
        }
    }
}
