//! Decides whether a group (the files of one save) is complete, by comparing it with earlier steps of its series, such
//! as `checkpoint-N`.

use std::collections::{BTreeMap, BTreeSet};

use super::framework::{self, Proof, declares};
use super::group::{Group, Item, Key, Order, state_files};
use super::problem::Problem;
use super::write_order::WriteOrder;
use crate::names::{self, COMMIT_MARKER};
use crate::platform::Kind;
use crate::record::Origin;
use crate::scan::{Age, SETTLED_MS, Saved};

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
    /// A rank may have lost what it had not synced.
    pub(super) vanished: bool,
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
    /// The same for the restored save, whose files keep their modification times, or else for the job's first save.
    initial_optimizer_last: Option<bool>,
    write_order: WriteOrder,
    /// Since when steps have lacked an expected file.
    missing_since_ms: Option<u64>,
    /// The most per-process files in a step of this attempt.
    processes: usize,
    /// When a step of this attempt was first complete on the ranks known to write.
    first_complete_ms: Option<u64>,
    /// The file sizes of the last complete step, by name without digits, and the number of its files.
    last_sizes: BTreeMap<String, u64>,
    last_files: usize,
    /// Its steps end with a marker, so one without is unfinished.
    pub(super) marked: bool,
    /// A whole committed step has no marker.
    is_plain: bool,
    /// The job has deleted a whole step.
    rotates: bool,
    /// The highest step seen committed.
    saved: Order,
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
        self.rotates |= group.files.is_empty() && !group.deleted.is_empty() && key.directory.is_some();
        let is_first = || group.files.iter().all(|file| file.saved == Saved::Never);
        if key.step.is_none() && self.initial_optimizer_last.is_none() && is_first() {
            let orders = optimizers(group).map(|(_, is_last)| is_last);
            self.initial_optimizer_last = orders.reduce(|all, is_last| all && is_last);
        }
        if !group.files.is_empty() && !group.is_new() {
            self.is_plain |= *proof == Ok(Proof::Plain) && group.deleted.is_empty();
            self.learn_order(key, group, *proof == Ok(Proof::Plain));
            if key.order() > self.saved {
                let found = weights(group);
                self.expected_files = Some(
                    self.expected_files
                        .take()
                        .map_or_else(|| found.clone(), |expected| &expected & &found),
                );
                (self.saved, self.missing_since_ms) = (key.order(), None);
                let sizes = group
                    .files
                    .iter()
                    .map(|file| (names::without_digits(file.name()), file.stat.bytes));
                (self.last_sizes, self.last_files) = (sizes.collect(), group.files.len());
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
                _ => &mut self.initial_optimizer_last,
            };
            *order.get_or_insert(true) &= is_last;
        }
        if is_plain {
            self.write_order.learn(group);
        }
    }

    /// Checks that a save has the files that earlier ones had. A job may pause, or be stopped, between saving its model
    /// and its optimizer.
    fn check_expected_files(&mut self, key: &Key, group: &Group<'_>, gang: Gang) -> Result<(), Problem> {
        let absent = self
            .expected_files
            .as_ref()
            .filter(|_| key.order() > self.saved)
            // Unrelated writers may number their files in one directory.
            .filter(|expected| key.directory.is_some() || !expected.is_disjoint(&weights(group)))
            .and_then(|expected| expected.difference(&weights(group)).next().cloned());
        let is_stale =
            |file: &&Item<'_>| !file.is_new() && file.name().starts_with("optim") && names::is_weights(file.path());
        // After a save that was never committed, both files are new although they are of different saves. If the
        // order is unknown, a stopped job keeps its previous checkpoint instead of a pair that may be mixed.
        let known_order = self.optimizer_last.or(self.initial_optimizer_last);
        let expected_last = known_order.unwrap_or(gang.ended && key.step.is_none() && !gang.order_confirmed);
        let early_optimizer = optimizers(group).find(|(_, is_last)| !is_last && expected_last);
        let stale = group
            .files
            .iter()
            .find(is_stale)
            .or(early_optimizer.map(|(file, _)| file))
            .filter(|file| {
                framework::rewritten(group) || (file.is_new() && key.step.is_none() && known_order.is_some())
            });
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
                Err(format!("it has no new {}, unlike earlier checkpoints", names::split(path).1).into())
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
        has_settled: bool,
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
        let waited = has_settled && gang.now_ms >= *self.first_complete_ms.get_or_insert(gang.now_ms) + SETTLED_MS;
        match ranks.len() == gang.nodes || waited || gang.ended || proof == Proof::Plain {
            true => Ok(()),
            false => Err("other ranks may still write it".to_owned()),
        }
    }

    /// Checks each file for evidence that it is unfinished. Returns whether all have reached the `needed` age.
    fn check_files(&self, key: &Key, group: &Group<'_>, proof: Proof, needed: Age, gang: Gang) -> Result<bool, String> {
        let mut declarations: Vec<_> = group.files.iter().filter(|file| declares(file)).collect();
        declarations.sort_by_key(|file| file.stat.modified_ns);
        let declarations: BTreeMap<_, _> = declarations.into_iter().map(|file| (file.rank, file)).collect();
        // Nothing but its name shows a first directory without weights to be a save.
        let is_save = self.marked || self.rotates || self.last_files > 0 || proof > Proof::Plain || group.has_weights();
        let is_independent = is_independent(key, group, proof) || (gang.vanished && !is_save);
        let mut has_settled = true;
        for file in &group.files {
            // Lightning's checkpoint is this one file.
            let self_contained = file.whole == Some(true) && file.path().ends_with(".ckpt");
            // The previous step shows that a file of this name is saved, and does not stay in use.
            let last_bytes = self.last_sizes.get(&names::without_digits(file.name()));
            let last_bytes = last_bytes.filter(|_| key.order() > self.saved);
            let is_saved = last_bytes.is_some() || (proof > Proof::Plain && file.is_weights());
            let is_apart = file.is_apart(key);
            let is_truncated = file.whole == Some(false) && !is_apart && !is_independent;
            let evidence = match declarations.get(&file.rank) {
                Some(marker) if marker.name() == COMMIT_MARKER && file.stat.modified_ns > marker.stat.modified_ns => {
                    match file.saved == Saved::Outdated || file.is_weights() {
                        true => "changed after `holdfast checkpoint commit`",
                        false => continue,
                    }
                }
                Some(marker) if marker.age > Age::Open => continue,
                _ if file.age <= Age::Open && (is_saved || is_truncated) => "is still open for writing",
                _ if is_truncated => "is truncated",
                _ if gang.ended && file.age < Age::Settled && Some(&file.stat.bytes) < last_bytes => {
                    "may have been cut short when the workload stopped"
                }
                _ => {
                    has_settled &= file.age >= needed
                        || (self_contained && file.age == Age::Stable)
                        || (is_apart && file.age > Age::Open);
                    continue;
                }
            };
            return Err(format!("{} {evidence}", file.path()));
        }
        Ok(has_settled || gang.ended)
    }

    /// Checks that the group is complete.
    pub(super) fn evaluate(&mut self, key: &Key, group: &Group<'_>, proof: Proof, gang: Gang) -> Result<(), Problem> {
        let ranks: BTreeSet<u32> = group.files.iter().map(|file| file.rank).collect();
        let awaited = |item: &&Item<'_>| !item.incidental && (item.age < Age::Settled || !ranks.contains(&item.rank));
        let is_step = self.marked || self.last_files > 0 || group.temporary.iter().any(Item::is_weights);
        if let Some(item) = group
            .temporary
            .iter()
            .find(awaited)
            .filter(|_| (is_step || key.directory.is_some()) && !is_independent(key, group, proof))
        {
            return Err(format!("{} has not been renamed", item.path()).into());
        }
        if self.marked && proof == Proof::Plain && !key.is_loose() {
            return Err("it lacks the completion marker that other steps have".to_owned().into());
        }
        // No earlier step shows whether the job writes manifests, and a power loss may have taken this one's.
        let may_be_declared = key.directory.as_deref().and_then(names::manifest_step).is_some() && !self.is_plain;
        let has_no_evidence = |file: &Item<'_>| file.saved == Saved::Never && file.whole.is_none();
        let is_exposed = gang.vanished && group.files.iter().any(|file| file.age < Age::Settled);
        if is_exposed && may_be_declared && proof == Proof::Plain && group.files.iter().all(has_no_evidence) {
            return Err("it has no manifest after its node's fault".to_owned().into());
        }
        let (mut needed, mut processes) = (Age::Settled, None);
        if matches!(proof, Proof::Marker | Proof::Barrier) {
            processes = framework::processes(group, gang.nodes)?;
            if processes.unwrap_or(0) < self.processes {
                return Err("fewer processes have written it than earlier steps".to_owned().into());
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
        }
        let has_settled = self.check_files(key, group, proof, needed, gang)?;
        if key.step.is_none() && !gang.clean {
            check_rewrites(state_files(group))?;
        }
        if proof != Proof::Declared && !gang.clean {
            self.check_expected_files(key, group, gang)?;
        }
        if proof != Proof::Barrier && (key.directory.is_some() || group.has_weights()) {
            self.check_ranks(group, &ranks, proof, gang, has_settled)?;
        }
        if !has_settled {
            // Shards of one name follow each other.
            let is_growing = key.order() > self.saved && group.files.len() < self.last_files;
            return Err(
                match is_growing && group.files.iter().any(|file| file.whole.is_some()) {
                    true => "it has fewer files than the previous step".to_owned().into(),
                    false => Problem::Settling,
                },
            );
        }
        self.processes = processes.unwrap_or(self.processes);
        // If its transfer lasts until the next save, no scan sees this one committed.
        self.learn_order(key, group, proof == Proof::Plain);
        Ok(())
    }
}

/// Whether nothing ties a group's files together: it is committed without a marker, and its weights are not being replaced.
fn is_independent(key: &Key, group: &Group<'_>, proof: Proof) -> bool {
    // A checkpoint has had a file under its temporary name if the job had it in use.
    let gone = group.others.iter().filter(|item| item.stat.kind == Kind::Deleted);
    let renamed = BTreeSet::from_iter(gone.filter_map(|item| names::final_name(item.name())));
    let was_in_use = |file: &Item<'_>| file.whole.is_none() && renamed.contains(file.name());
    let is_committed = (group.files.iter()).any(|file| file.saved != Saved::Never || was_in_use(file));
    let is_replaced = group.has_weights() && (key.step.is_none() || framework::rewritten(group));
    proof == Proof::Plain && is_committed && !is_replaced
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

/// Shards that are overwritten in place, such as `rank0.pt` and `rank1.pt`, must all be new or all be old.
pub(super) fn check_rewrites<'a, 'b: 'a>(files: impl Iterator<Item = &'a Item<'b>>) -> Result<(), String> {
    let mut shards_by_name: BTreeMap<String, BTreeMap<u32, bool>> = BTreeMap::new();
    for file in files.filter(|file| file.saved != Saved::Never && file.stat.kind == Kind::File) {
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
