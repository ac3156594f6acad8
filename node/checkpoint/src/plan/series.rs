//! Decides whether a group (the files of one save) is complete, by comparing it with earlier steps of its series, such
//! as `checkpoint-N`.

use std::collections::{BTreeMap, BTreeSet};

use super::framework::{self, Proof, declares};
use super::group::{Group, Item, Key, Order};
use super::problem::Problem;
use super::write_order::WriteOrder;
use crate::names::{self, COMMIT_MARKER};
use crate::record::Origin;
use crate::scan::{Age, SETTLED_MS};

/// How long a step may lack an expected file before the job is assumed to have stopped writing it.
const MISSING_FILE_TIMEOUT_MS: u64 = 60_000;

/// The gang at the time of a scan.
#[derive(Clone, Copy)]
pub(super) struct Gang {
    pub(super) nodes: usize,
    pub(super) devices: usize,
    /// Every rank has ended.
    pub(super) ended: bool,
    /// Every rank has ended with exit code 0.
    pub(super) clean: bool,
    /// Whether [`super::undecided`] reviews the saves that look incomplete.
    pub(super) reviewed: bool,
    /// Each optimizer that was rewritten before its model also precedes it in the last checkpoint.
    pub(super) order_confirmed: bool,
    pub(super) now_ms: u64,
}

#[derive(Default)]
pub(super) struct Series {
    /// Ranks that have written any of its steps.
    writers: BTreeSet<u32>,
    /// Ranks that have declared any of its steps complete, with a manifest or `holdfast checkpoint commit`.
    declarers: BTreeSet<u32>,
    /// The weight files present in every committed step, with digits removed from their paths.
    expected_files: Option<BTreeSet<String>>,
    /// Whether every complete in-place save of this attempt wrote the optimizer after the model.
    optimizer_last: Option<bool>,
    /// The same for the restored save, whose files keep their modification times.
    restored_optimizer_last: Option<bool>,
    write_order: WriteOrder,
    /// Since when steps have lacked an expected file.
    missing_since_ms: Option<u64>,
    /// The most per-process files in a step of this attempt.
    processes: usize,
    /// When a step of this attempt was first complete on the ranks known to write.
    first_complete_ms: Option<u64>,
    /// Its steps end with a marker, so one without is unfinished.
    pub(super) marked: bool,
    /// The highest step seen committed.
    pub(super) saved: Order,
}

impl Series {
    pub(super) fn learn(&mut self, key: &Key, group: &Group<'_>, proof: &Result<Proof, String>) {
        if !key.is_loose() {
            // Restored files count only for declared steps, whose writers nothing else reveals.
            let counts = |item: &&Item<'_>| item.origin == Origin::Written || *proof == Ok(Proof::Declared);
            self.writers.extend(
                group
                    .files
                    .iter()
                    .chain(&group.temporary)
                    .filter(counts)
                    .map(|item| item.rank),
            );
        }
        self.marked |= proof.as_ref().is_ok_and(|proof| *proof > Proof::Plain);
        if !group.files.is_empty() && !group.is_new() {
            self.learn_order(key, group, *proof == Ok(Proof::Plain));
            if key.order() > self.saved {
                let found = weights(group);
                self.expected_files = Some(
                    self.expected_files
                        .take()
                        .map_or_else(|| found.clone(), |expected| &expected & &found),
                );
                (self.saved, self.missing_since_ms) = (key.order(), None);
            } else if key.step.is_none() {
                self.missing_since_ms = None;
            }
        }
        self.declarers.extend(
            group
                .files
                .iter()
                .filter(|file| declares(file) && file.origin == Origin::Written)
                .map(|file| file.rank),
        );
    }

    /// Learns in which order a complete in-place save was written.
    fn learn_order(&mut self, key: &Key, group: &Group<'_>, is_plain: bool) {
        if key.step.is_some() {
            return;
        }
        for (file, is_last) in optimizers(group) {
            let order = match file.origin {
                Origin::Written => &mut self.optimizer_last,
                _ => &mut self.restored_optimizer_last,
            };
            *order.get_or_insert(true) &= is_last;
        }
        if is_plain {
            self.write_order.learn(group);
        }
    }

    /// Checks that a save has the files that earlier ones had. A job may pause, or be stopped, between saving its model
    /// and its optimizer.
    fn check_expected_files(&mut self, key: &Key, group: &Group<'_>, gang: Gang) -> Result<(), String> {
        let absent = self
            .expected_files
            .as_ref()
            .filter(|_| key.order() > self.saved)
            .and_then(|expected| expected.difference(&weights(group)).next().cloned());
        let is_stale =
            |file: &&Item<'_>| !file.is_new() && file.name().starts_with("optim") && names::is_weights(file.path());
        // After a save that was never committed, both files are new although they are of different saves. If the
        // order is unknown, a stopped job keeps its previous checkpoint instead of a pair that may be mixed.
        let known_order = self.optimizer_last.or(self.restored_optimizer_last);
        let expected_last = known_order.unwrap_or(gang.ended && key.step.is_none() && !gang.order_confirmed);
        let early_optimizer = optimizers(group).find(|(_, is_last)| !is_last && expected_last);
        let stale = group
            .files
            .iter()
            .find(is_stale)
            .or(early_optimizer.map(|(file, _)| file))
            .filter(|_| framework::rewritten(group));
        // Numbered files cannot be set aside, and overwrite nothing.
        let waits_indefinitely = gang.ended || (gang.reviewed && (key.directory.is_some() || stale.is_some()));
        match absent
            .as_deref()
            .or(stale.map(Item::path))
            .or_else(|| self.write_order.awaited(group))
        {
            Some(path)
                if waits_indefinitely
                    || gang.now_ms < *self.missing_since_ms.get_or_insert(gang.now_ms) + MISSING_FILE_TIMEOUT_MS =>
            {
                Err(format!(
                    "it has no new {}, unlike earlier checkpoints",
                    names::split(path).1
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that every rank which writes has written.
    fn check_ranks(
        &mut self,
        group: &Group<'_>,
        ranks: &BTreeSet<u32>,
        proof: Proof,
        gang: Gang,
    ) -> Result<(), String> {
        let declared: BTreeSet<u32> = group
            .files
            .iter()
            .filter(|file| declares(file))
            .map(|file| file.rank)
            .collect();
        if let Some(expected) = group.files.iter().find_map(|file| file.ranks) {
            let found = declared.len();
            return (found >= expected as usize)
                .then_some(())
                .ok_or_else(|| format!("only {found} of {expected} ranks have written it"));
        }
        let undeclared = self
            .declarers
            .difference(&declared)
            .filter(|_| proof == Proof::Declared);
        if let Some(rank) = self.writers.difference(ranks).chain(undeclared).next() {
            return Err(format!("rank {rank} has not written its shard"));
        }
        // Only a timeout distinguishes a rank that never writes from a late one. Plain files have already been idle
        // that long.
        let waited = gang.now_ms >= *self.first_complete_ms.get_or_insert(gang.now_ms) + SETTLED_MS;
        match ranks.len() == gang.nodes || waited || gang.ended || proof == Proof::Plain {
            true => Ok(()),
            false => Err("other ranks may still write it".to_owned()),
        }
    }

    /// Checks that the group is complete.
    pub(super) fn evaluate(&mut self, key: &Key, group: &Group<'_>, proof: Proof, gang: Gang) -> Result<(), Problem> {
        let ranks: BTreeSet<u32> = group.files.iter().map(|file| file.rank).collect();
        let is_loose = key.is_loose();
        let awaited = |item: &&Item<'_>| {
            (item.age < Age::Settled && !item.incidental) || !(is_loose || ranks.contains(&item.rank))
        };
        if let Some(item) = group.temporary.iter().find(awaited) {
            return Err(Problem::Other(format!("{} has not been renamed", item.path())));
        }
        if self.marked && proof == Proof::Plain && !is_loose {
            return Err(Problem::Other(
                "it lacks the completion marker that other steps have".to_owned(),
            ));
        }
        let mut needed = Age::Settled;
        if matches!(proof, Proof::Marker | Proof::Barrier) {
            let processes = framework::processes(group, gang.nodes)?;
            if processes.unwrap_or(0) < self.processes {
                return Err(Problem::Other(
                    "fewer processes have written it than earlier steps".to_owned(),
                ));
            }
            // Fewer processes than GPUs is legal, but the rest may also be late.
            let all_processes = processes.is_none_or(|count| count >= gang.devices || count == self.processes);
            // With markers only in subdirectories, another subdirectory may follow.
            let at_top = |file: &Item<'_>| {
                key.directory
                    .as_deref()
                    .is_some_and(|top| top.starts_with(names::split(file.path()).0))
            };
            if all_processes && (self.expected_files.is_some() || group.files.iter().any(at_top)) {
                needed = Age::Stable;
            }
            check_files(group, needed, gang)?;
            self.processes = processes.unwrap_or(0);
        } else {
            check_files(group, needed, gang)?;
        }
        if key.step.is_none() && !gang.clean {
            check_rewrites(group)?;
        }
        if proof != Proof::Declared && !gang.clean {
            self.check_expected_files(key, group, gang)?;
        }
        if proof != Proof::Barrier {
            self.check_ranks(group, &ranks, proof, gang).map_err(Problem::Other)?;
        }
        // If its transfer lasts until the next save, no scan sees this one committed.
        self.learn_order(key, group, proof == Proof::Plain);
        Ok(())
    }
}

/// Returns each optimizer file beside a model of the same origin, and whether it was written after the model.
fn optimizers<'a, 'b>(group: &'a Group<'b>) -> impl Iterator<Item = (&'a Item<'b>, bool)> {
    let named = move |prefix: &'static str| {
        group
            .files
            .iter()
            .filter(move |file| file.name().starts_with(prefix) && names::is_weights(file.path()))
    };
    let location = |file: &'a Item<'b>| (file.rank, names::split(file.path()).0);
    let models = BTreeMap::from_iter(named("model.").map(|file| (location(file), file)));
    named("optim").filter_map(move |file| {
        let model = models
            .get(&location(file))
            .filter(|model| model.origin == file.origin)?;
        Some((file, file.stat.modified_ns >= model.stat.modified_ns))
    })
}

fn weights(group: &Group<'_>) -> BTreeSet<String> {
    group
        .files
        .iter()
        .map(Item::path)
        .filter(|path| names::is_weights(path))
        .map(names::without_digits)
        .collect()
}

fn check_files(group: &Group<'_>, needed: Age, gang: Gang) -> Result<(), Problem> {
    let mut declarations: Vec<_> = group.files.iter().filter(|file| declares(file)).collect();
    declarations.sort_by_key(|file| file.stat.modified_ns);
    let declarations: BTreeMap<_, _> = declarations.into_iter().map(|file| (file.rank, file)).collect();
    for file in &group.files {
        // Lightning's checkpoint is this one file.
        let self_contained = file.whole == Some(true) && file.path().ends_with(".ckpt");
        let problem = match declarations.get(&file.rank) {
            Some(marker) if marker.name() == COMMIT_MARKER && file.stat.modified_ns > marker.stat.modified_ns => {
                "changed after `holdfast checkpoint commit`"
            }
            Some(marker) if marker.age > Age::Open => continue,
            _ if file.age <= Age::Open => "is still open for writing",
            _ if file.whole == Some(false) => "is truncated",
            _ if file.age >= needed || (self_contained && file.age == Age::Stable) => continue,
            _ if gang.ended => "may have been cut short when the workload stopped; `holdfast cp` can still fetch it",
            _ => return Err(Problem::Unsettled(file.path().to_owned())),
        };
        return Err(Problem::Other(format!("{} {problem}", file.path())));
    }
    Ok(())
}

/// Shards that are overwritten in place, such as `rank0.pt` and `rank1.pt`, must all be new or all be old.
fn check_rewrites(group: &Group<'_>) -> Result<(), String> {
    let mut shards_by_name: BTreeMap<String, BTreeMap<u32, bool>> = BTreeMap::new();
    for file in group.files.iter().filter(|file| !names::is_text(file.path())) {
        *shards_by_name
            .entry(names::without_digits(file.path()))
            .or_default()
            .entry(file.rank)
            .or_default() |= file.is_new();
    }
    let touched = shards_by_name.values().filter(|ranks| ranks.values().any(|new| *new));
    match touched.flatten().find(|(_, new)| !**new) {
        Some((rank, _)) => Err(format!("rank {rank} has not rewritten its shard")),
        None => Ok(()),
    }
}
