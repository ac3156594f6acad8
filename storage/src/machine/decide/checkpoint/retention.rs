//! Chooses the checkpoint that a commit evicts.

use holdfast_proto::checkpoint::{CheckpointSet, KEPT, Shard, ShardedCheckpoint};
use holdfast_proto::id::NodeId;
use holdfast_proto::version;

/// Appends a checkpoint. From [`version::RESILIENCE`], steps with one replica never evict the last step that has two on
/// nodes that are still members.
pub(super) fn push(
    set: &mut CheckpointSet,
    checkpoint: ShardedCheckpoint,
    cluster_version: u32,
    is_member: impl Fn(NodeId) -> bool,
) {
    // A step that is committed again has gained files or shards, so its earlier version is not a usable fallback.
    // With as many shards it is, and stays if only it has two replicas.
    let is_replicated = |shard: &Shard| shard.holders.iter().filter(|node| is_member(**node)).count() > 1;
    let is_safer = |last: &ShardedCheckpoint| {
        cluster_version >= version::RELEASE_0_4
            && last.shards.len() == checkpoint.shards.len()
            && last.shards.iter().all(is_replicated)
            && !checkpoint.shards.iter().all(is_replicated)
    };
    set.list
        .pop_if(|last| (last.step, &last.name) == (checkpoint.step, &checkpoint.name) && !is_safer(last));
    set.list.push(checkpoint);
    let last_replicated = set.list.iter().rposition(|kept| kept.shards.iter().all(is_replicated));
    if cluster_version >= version::RESILIENCE && set.list.len() > KEPT && last_replicated == Some(0) {
        let second_oldest = set.list.get(1).map(|kept| kept.id);
        set.remove_checkpoints(|kept| Some(kept.id) == second_oldest);
    }
    set.list.drain(..set.list.len().saturating_sub(KEPT));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use holdfast_proto::checkpoint::{Chunk, Contents};
    use holdfast_proto::id::Digest;
    use holdfast_proto::time::Timestamp;

    use super::*;

    /// Commits each (step, node) on that node and node 1, with IDs from 1.
    /// Each changes 10 bytes of 100. Node 9 has been removed.
    fn set_after(cluster_version: u32, commits: &[(u64, u64)]) -> CheckpointSet {
        let mut set = CheckpointSet::new("blue".parse().unwrap());
        for (id, &(step, second)) in (1..).zip(commits) {
            let (digest, mut contents) = (Digest([0; 32]), Contents::default());
            (contents.total_bytes, contents.shared_bytes) = (100, 90);
            let shard = Shard {
                rank: 0,
                root: Chunk { digest, bytes: 0 },
                bytes: 100,
                holders: BTreeSet::from([NodeId(1), NodeId(second)]).into_iter().collect(),
            };
            let checkpoint = ShardedCheckpoint {
                id,
                step,
                name: String::new(),
                taken: Timestamp(0),
                manifest: digest,
                bytes: 100,
                shards: vec![shard],
                contents: Some(Box::new(contents)),
            };
            push(&mut set, checkpoint, cluster_version, |node| node != NodeId(9));
        }
        set
    }

    fn ids(cluster_version: u32, commits: &[(u64, u64)]) -> Vec<u64> {
        set_after(cluster_version, commits)
            .list
            .iter()
            .map(|kept| kept.id)
            .collect()
    }

    #[test]
    fn the_last_replicated_checkpoint_stays_until_another_is_replicated() {
        let commits = [(1, 2), (2, 2), (3, 1), (4, 1), (5, 1), (6, 1), (7, 2)];
        assert_eq!(ids(version::RESILIENCE, &commits[..6]), [2, 5, 6]);
        assert_eq!(ids(version::RESILIENCE, &commits), [5, 6, 7]);
        assert_eq!(ids(version::RESILIENCE, &commits[2..6]), [2, 3, 4]);
        assert_eq!(ids(version::ARRAYS, &commits[..6]), [4, 5, 6]);
    }

    #[test]
    fn a_replica_on_a_removed_node_does_not_count() {
        assert_eq!(ids(version::RESILIENCE, &[(1, 9), (2, 1), (3, 1), (4, 1)]), [2, 3, 4]);
    }

    #[test]
    fn an_amendment_with_one_replica_keeps_the_version_with_two() {
        assert_eq!(ids(version::RELEASE_0_4, &[(1, 2), (2, 2), (2, 1), (2, 1)]), [1, 2, 4]);
    }

    #[test]
    fn an_amended_step_is_kept_and_billed_once() {
        let commits = [(1, 2), (2, 2), (2, 1), (2, 1), (2, 2)];
        assert_eq!(ids(version::RESILIENCE, &commits[..4]), [1, 4]);
        assert_eq!(set_after(version::RESILIENCE, &commits).checkpoint_bytes(|_| true), 110);
    }
}
