//! Chooses the checkpoint that a commit evicts.

use holdfast_proto::checkpoint::{CheckpointSet, KEPT, ShardedCheckpoint};
use holdfast_proto::version;

fn is_replicated(checkpoint: &ShardedCheckpoint) -> bool {
    checkpoint.shards.iter().all(|shard| shard.holders.len() > 1)
}

/// Appends a checkpoint. From [`version::RESILIENCE`], one with a single replica never evicts the last fully replicated one.
pub(super) fn push(set: &mut CheckpointSet, mut checkpoint: ShardedCheckpoint, level: u32) {
    let is_same_step = |other: &ShardedCheckpoint| (other.step, &other.name) == (checkpoint.step, &checkpoint.name);
    let can_pin = level >= version::RESILIENCE;
    let pinned = set.list.iter().rfind(|kept| is_replicated(kept)).map(|kept| kept.id);
    let Some(pinned) = pinned.filter(|_| can_pin && !is_replicated(&checkpoint)) else {
        // A step that is committed again has gained files or shards, which supersedes its earlier version.
        set.list.pop_if(|last| is_same_step(last));
        // A pinned version of the same step may precede that one.
        set.list.pop_if(|last| can_pin && is_same_step(last));
        set.list.push(checkpoint);
        set.list.drain(..set.list.len().saturating_sub(KEPT));
        return;
    };
    let replaced = set.list.last().filter(|last| last.id != pinned && is_same_step(last));
    let oldest = set.list.iter().find(|kept| kept.id != pinned && set.list.len() >= KEPT);
    let evicted = replaced.or(oldest).map(|kept| kept.id);
    if let Some(contents) = &mut checkpoint.contents {
        // The coordinator assumes that a step replaces its earlier version. If that stays, shared files must count once.
        let added = contents.added_bytes.iter().copied().fold(0, u64::saturating_add);
        contents.shared_bytes = contents.total_bytes.saturating_sub(added);
    }
    set.list.push(checkpoint);
    set.remove_checkpoints(|kept| Some(kept.id) == evicted);
}

#[cfg(test)]
mod tests {
    use holdfast_proto::checkpoint::{Chunk, Contents, Shard};
    use holdfast_proto::id::{Digest, NodeId};
    use holdfast_proto::time::Timestamp;

    use super::*;

    /// Commits each (step, replicas), with IDs from 1. Each changes 10 bytes of 100.
    fn after(level: u32, commits: &[(u64, u64)]) -> CheckpointSet {
        let mut set = CheckpointSet::new("blue".parse().unwrap());
        for (id, &(step, replicas)) in (1..).zip(commits) {
            let (digest, mut contents) = (Digest([0; 32]), Contents::default());
            (contents.total_bytes, contents.added_bytes) = (100, vec![10]);
            let shard = Shard {
                rank: 0,
                root: Chunk { digest, bytes: 0 },
                bytes: 100,
                holders: (0..replicas).map(NodeId).collect(),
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
            push(&mut set, checkpoint, level);
        }
        set
    }

    fn ids(level: u32, commits: &[(u64, u64)]) -> Vec<u64> {
        after(level, commits).list.iter().map(|kept| kept.id).collect()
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
    fn an_amended_step_keeps_its_replicated_version_and_is_billed_once() {
        let commits = [(1, 2), (1, 1), (1, 1), (1, 2)];
        assert_eq!(ids(version::RESILIENCE, &commits[..3]), [1, 3]);
        assert_eq!(
            after(version::RESILIENCE, &commits[..3]).checkpoint_bytes(|_| true),
            110
        );
        assert_eq!(ids(version::RESILIENCE, &commits), [4]);
        assert_eq!(ids(version::ARRAYS, &commits[..3]), [3]);
    }
}
