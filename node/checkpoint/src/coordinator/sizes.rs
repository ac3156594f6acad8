//! Compares a checkpoint with its predecessor, so that shared files are billed once.

use std::collections::BTreeSet;

use holdfast_base::tree::cost::Cost;
use holdfast_proto::checkpoint::{Contents, ShardedCheckpoint};

use crate::plan::Plan;
use crate::platform::Kind;
use crate::scan::{Entry, Listing, Saved};
use crate::wire::Savings;

/// The files that only the newest checkpoint has, by rank and stamp. A restart forgets them, which errs in the tenant's favour.
pub(super) type Unshared = BTreeSet<(u32, u64)>;

/// Measures `checkpoint`, which was captured from `plan` and follows `last`. `savings` are by rank.
pub(super) fn measure(
    checkpoint: &ShardedCheckpoint,
    last: Option<&ShardedCheckpoint>,
    plan: &Plan,
    (listings, savings): (&[Listing], &[Savings]),
    last_unshared: &Unshared,
) -> (Contents, Unshared) {
    // Recommitting a step replaces the last checkpoint in the list.
    let replaced = last.filter(|last| (last.step, &last.name) == (checkpoint.step, &checkpoint.name));
    let (mut contents, mut unshared) = (Contents::default(), Unshared::new());
    for ((rank, entries), shard) in plan.files.iter().zip(&checkpoint.shards) {
        let savings = &savings[*rank as usize];
        let size = |entry: &Entry| entry.stat.bytes.saturating_sub(savings.hole_bytes(&entry.stat.path));
        let listed = listings[*rank as usize].entries.iter();
        let committed = listed.filter(|entry| entry.saved == Saved::Current && last.is_some());
        let committed: BTreeSet<_> = committed.map(|entry| &entry.stat.path).collect();
        let files = entries
            .iter()
            .filter(|entry| entry.stat.kind == Kind::File && entry.saved != Saved::Previous);
        let newest = files.clone().filter(|entry| entry.saved != Saved::Superseded);
        let carried = shard.bytes.saturating_sub(newest.map(size).sum());
        let (mut total, mut unchanged) = (
            shard.bytes,
            (carried + savings.shared_bytes) * u64::from(last.is_some()),
        );
        let overhead = |is_counted: &dyn Fn(&Entry) -> bool| {
            let mut cost = Cost::default();
            for entry in entries.iter().filter(|entry| is_counted(entry)) {
                let target = entry.refers_to.as_ref().filter(|_| entry.stat.kind == Kind::Link);
                let attribute_bytes = savings.attributes.get(&entry.stat.path).copied().unwrap_or(0);
                cost.add(
                    entry.stat.path.len() + target.map_or(0, String::len) + attribute_bytes as usize,
                    0,
                    0,
                );
            }
            cost.overhead_bytes()
        };
        total += overhead(&|_| true);
        unchanged += overhead(&|entry| committed.contains(&entry.stat.path));
        contents.shared_bytes += unchanged;
        for entry in files {
            let (id, bytes, is_unchanged) = (
                (*rank, entry.stat.stamp),
                size(entry),
                committed.contains(&entry.stat.path),
            );
            total += bytes * u64::from(entry.saved == Saved::Superseded);
            unchanged += bytes * u64::from(is_unchanged);
            if is_unchanged && !(replaced.is_some() && last_unshared.contains(&id)) {
                contents.shared_bytes += bytes;
            } else {
                unshared.insert(id);
            }
        }
        contents.total_bytes += total;
        contents.added_bytes.push(total.saturating_sub(unchanged));
    }
    if let Some(earlier) = replaced.and_then(|last| last.contents.as_ref()) {
        contents.shared_bytes = contents.shared_bytes.min(earlier.shared_bytes);
    }
    contents.shared_bytes = contents.shared_bytes.min(contents.total_bytes);
    contents.incomplete.clone_from(&plan.incomplete);
    (contents, unshared)
}
