//! Decides when to take a checkpoint, and what it holds, from all ranks' listings. No IO.
//!
//! A checkpoint holds the whole directory. What is known about frameworks does two things: it finds the [`save`] that
//! names the checkpoint, and it finds the [`group`]s of files that are unfinished, for which the [`contents`] have the
//! last finished version. Without evidence that it is unfinished, a file is kept as it is.

mod contents;
mod dates;
mod framework;
mod group;
mod problem;
mod save;
mod series;
#[cfg(test)]
mod tests;
mod undecided;
mod warning;
mod write_order;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::checkpoint::{INCOMPLETE_MAX, SaveSource};
use holdfast_proto::time::Timestamp;

use self::contents::Contents;
pub(crate) use self::contents::Older;
use self::dates::WriteTimes;
use self::framework::Proof;
use self::group::{Group, Item, Key};
use self::problem::Problem;
pub(crate) use self::save::Step;
use self::save::{Save, Weight};
use self::series::{Gang, Series};
use self::undecided::{Disposition, UndecidedSaves};
pub(crate) use self::warning::Warning;
use self::warning::Warnings;
pub(crate) use self::write_order::{early_optimizers, rewritten_early_optimizers};
use crate::names;
use crate::platform::{End, Kind};
use crate::scan::{Age, Entry, Listing, Saved};

/// Changes that complete no save of weights are taken once they have settled, but no more often than this.
const QUIET_INTERVAL_MS: u64 = 5_000;
/// Files that never settle are taken this often. With the capture itself, that makes one checkpoint a minute.
const INTERVAL_MS: u64 = 40_000;
/// How long a checkpoint that is due may wait for a save in progress.
const SAVE_WAIT_MS: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) name: String,
    pub(crate) step: Step,
    /// When the job wrote its newest save, if that is not in the last checkpoint.
    pub(crate) saved: Option<Timestamp>,
    pub(crate) source: Option<SaveSource>,
    /// That save has weights or a marker.
    pub(crate) has_state: bool,
    pub(crate) files: Files,
    /// Possibly incomplete directories, which are set aside: restored under `.incomplete/` and not resumed from.
    pub(crate) incomplete: Vec<String>,
    /// The files of unfinished saves, which need not be read, by rank.
    pub(crate) unfinished: BTreeMap<u32, Vec<String>>,
}

/// Entries to capture, by rank.
type Files = BTreeMap<u32, Vec<Entry>>;

impl Plan {
    /// The size of its older steps.
    pub(crate) fn superseded_bytes(&self) -> u64 {
        let older = self
            .files
            .values()
            .flatten()
            .filter(|entry| entry.saved == Saved::Superseded && entry.stat.kind == Kind::File);
        older.map(|entry| entry.stat.bytes).fold(0, u64::saturating_add)
    }
}

struct GroupStatus<'a> {
    key: Key,
    group: Group<'a>,
    proof: Proof,
    /// Why it is not complete.
    problem: Option<Problem>,
    /// A later step of its series is complete.
    superseded: bool,
    /// For a save whose completeness could not be proven: whether it was accepted or set aside, and the reason for the
    /// doubt.
    disposition: Option<(Disposition, String)>,
}

impl GroupStatus<'_> {
    fn has_evidence(&self) -> bool {
        matches!(self.problem, Some(Problem::Unfinished(_)))
    }

    fn is_unfinished(&self) -> bool {
        self.has_evidence() && !self.superseded
    }

    fn is_set_aside(&self) -> bool {
        !self.superseded && matches!(self.disposition, Some((Disposition::SetAside, _)))
    }

    fn name(&self) -> &str {
        let all = [&self.group.deleted, &self.group.temporary, &self.group.files].into_iter();
        let other = || {
            self.group
                .others
                .iter()
                .find(|item| item.stat.kind == Kind::File && !item.incidental)
        };
        let main = all
            .flatten()
            .max_by_key(|item| (item.is_new(), item.stat.bytes))
            .or_else(other);
        self.key.name().or(main.map(Item::path)).unwrap_or_default()
    }
}

#[derive(Default)]
pub(crate) struct Planner {
    /// The lease has `--checkpoints`. Without it, only declared checkpoints are taken.
    automatic: bool,
    devices: usize,
    series: BTreeMap<String, Series>,
    /// File count and combined stamps of each group in the last scan.
    seen: BTreeMap<Key, (usize, u64)>,
    /// The steps of which rank 0 has had files.
    on_rank0: BTreeSet<Key>,
    /// Groups that contradict their manifests, until they change.
    invalid: BTreeMap<Key, String>,
    /// When the last checkpoint was taken, or else planning began, and how many ranks had ended then.
    taken: Option<(u64, usize)>,
    has_taken: bool,
    /// Since the last checkpoint, when each in-place save was first seen finished.
    uncaptured: BTreeMap<Key, u64>,
    /// The last plan was put off until one of those has been overwritten completely.
    is_deferred: bool,
    warnings: Warnings,
    undecided: UndecidedSaves,
    pub(crate) dates: WriteTimes,
    /// The directories that the last checkpoint has set aside.
    pub(crate) incomplete: Vec<String>,
    pub(crate) older: Older,
    /// The last checkpoint omits the older steps.
    pub(crate) is_partial: bool,
    /// The workload has been signalled to stop.
    pub(crate) is_stopping: bool,
    /// Whether the last checkpoint confirms that the job writes its optimizer first. `None` until the job is stopped.
    pub(crate) order_confirmed: Option<bool>,
}

fn ended_ranks(listings: &[Listing]) -> usize {
    listings.iter().filter(|listing| listing.end.is_some()).count()
}

impl Planner {
    pub(crate) fn new(automatic: bool, devices: u32) -> Self {
        Self {
            automatic,
            devices: devices as usize,
            ..Self::default()
        }
    }

    /// Whether the job has exited with code 0 by itself.
    fn has_succeeded(&self, listings: &[Listing]) -> bool {
        self.automatic && !self.is_stopping && listings.iter().all(|listing| listing.end == Some(End::Clean))
    }

    /// Notes what rank 0 has deleted, which may have existed only between two scans.
    pub(crate) fn note_deleted(&mut self, paths: &[String]) {
        self.on_rank0.extend(paths.iter().filter_map(|path| Key::of_step(path)));
    }

    /// Leaves a directory of the last plan out of later ones.
    pub(crate) fn reject(&mut self, directory: &str, reason: &str) {
        let key = self.seen.keys().find(|key| key.directory.as_deref() == Some(directory));
        self.invalid.extend(key.map(|key| (key.clone(), reason.to_owned())));
    }

    /// Notes that the newest checkpoint has all that it can have of these listings.
    pub(crate) fn mark_taken(&mut self, listings: &[Listing], now_ms: u64) {
        if !self.is_deferred {
            (self.taken, self.has_taken) = (Some((now_ms, ended_ranks(listings))), true);
            self.uncaptured.clear();
        }
    }

    /// Plans a checkpoint if one is due, or with `is_forced` if anything has changed. `listings` must be in rank order.
    pub(crate) fn plan(&mut self, listings: &[Listing], now_ms: u64, is_forced: bool) -> (Option<Plan>, Warning) {
        let gang = Gang {
            nodes: listings.len(),
            devices: self.devices,
            ended: ended_ranks(listings) == listings.len(),
            clean: listings.iter().all(|listing| listing.end == Some(End::Clean)),
            vanished: listings.iter().any(|listing| listing.end == Some(End::Vanished)),
            reviewed: self.automatic && self.older != Older::Unsupported,
            order_confirmed: self.order_confirmed == Some(true),
            now_ms,
        };
        let (scanned, listings) = (listings, &*self.without_incomplete(listings));
        let items = group::distinct(listings);
        let statuses = self.evaluate_groups(group::groups(&items, gang.nodes), gang);
        let incomplete: Vec<_> = statuses.iter().filter(|step| step.is_set_aside()).collect();
        let incomplete = Vec::from_iter(incomplete.iter().filter_map(|step| step.key.directory.clone()));
        let contents = Contents::new(self, &statuses, &items, scanned);
        let save = Save::newest(&statuses, &contents, self.automatic);
        let conflict = path_conflict(listings);
        let is_due = match is_forced {
            true => contents.has_changes,
            false => self.is_due(listings, &statuses, &contents, save.as_ref(), now_ms),
        };
        self.is_deferred = self.is_losing_save(&statuses, now_ms) && ended_ranks(listings) == 0;
        let plan = (is_due && !self.is_deferred && conflict.is_none()).then(|| {
            let (step, name, source) = Save::identify(save.as_ref(), &statuses, &contents);
            Plan {
                name: name.to_owned(),
                step,
                has_state: save.as_ref().is_some_and(|save| save.weight == Weight::State),
                saved: save
                    .filter(|save| !save.is_addition(&contents))
                    .and_then(|save| self.dates.of(save.files.iter())),
                source,
                unfinished: contents.unfinished(),
                files: contents.files(),
                incomplete,
            }
        });
        let problems = warning::problems(self, &statuses, &contents, listings, conflict, gang);
        (plan, self.warnings.update(problems, now_ms))
    }

    /// Whether the job is overwriting a save that no checkpoint has. One of this moment would have neither of the two.
    fn is_losing_save(&mut self, statuses: &[GroupStatus<'_>], now_ms: u64) -> bool {
        let in_place = statuses
            .iter()
            .filter(|step| step.key.step.is_none() && step.group.has_weights() && step.group.is_new());
        for step in in_place.clone().filter(|step| !step.has_evidence()) {
            self.uncaptured.entry(step.key.clone()).or_insert(now_ms);
        }
        let mut finished_ms = in_place
            .filter(|step| step.has_evidence())
            .filter_map(|step| self.uncaptured.get(&step.key));
        finished_ms.any(|finished_ms| now_ms < finished_ms + SAVE_WAIT_MS)
    }

    fn is_due(
        &mut self,
        listings: &[Listing],
        statuses: &[GroupStatus<'_>],
        contents: &Contents<'_>,
        save: Option<&Save<'_, '_>>,
        now_ms: u64,
    ) -> bool {
        let (taken_ms, ended) = *self.taken.get_or_insert((now_ms, 0));
        let elapsed_ms = now_ms.saturating_sub(taken_ms);
        let is_spaced = !self.has_taken || elapsed_ms >= QUIET_INTERVAL_MS;
        let is_saving = || statuses.iter().any(|step| step.problem.is_some() && !step.superseded);
        // A write through a mapping shows only in a capture.
        let may_differ = contents.has_changes || contents.has_open_files;
        match save.filter(|save| save.is_complete()) {
            Some(save) if save.weight == Weight::State || is_spaced => true,
            _ if !self.automatic => false,
            _ if ended_ranks(listings) > ended => contents.has_changes || contents.has_written_files,
            _ if contents.is_quiet && is_spaced && !is_saving() => true,
            _ => may_differ && elapsed_ms >= INTERVAL_MS + if is_saving() { SAVE_WAIT_MS } else { 0 },
        }
    }

    /// A save that is stored but set aside is treated as if it had never been committed.
    fn without_incomplete<'a>(&self, listings: &'a [Listing]) -> Cow<'a, [Listing]> {
        let mut listings = Cow::Borrowed(listings);
        if !self.incomplete.is_empty() {
            let entries = listings.to_mut().iter_mut().flat_map(|listing| &mut listing.entries);
            for entry in entries.filter(|entry| names::is_within(&entry.stat.path, &self.incomplete)) {
                entry.saved = Saved::Never;
            }
        }
        listings
    }

    /// Determines which groups are complete or superseded. Returns them by series, newest step first.
    fn evaluate_groups<'a>(&mut self, groups: BTreeMap<Key, Group<'a>>, gang: Gang) -> Vec<GroupStatus<'a>> {
        let seen = groups
            .iter()
            .map(|(key, group)| (key.clone(), group.summary()))
            .collect();
        let before = std::mem::replace(&mut self.seen, seen);
        self.invalid.retain(|key, _| before.get(key) == self.seen.get(key));
        self.on_rank0.retain(|key| groups.contains_key(key));
        let proofs: Vec<_> = groups.iter().map(|(key, group)| framework::check(key, group)).collect();
        for ((key, group), proof) in groups.iter().zip(&proofs) {
            let series = self.series.entry(key.series.clone()).or_default();
            series.learn(key, group, proof);
            if gang.nodes > 1 && group.files.iter().chain(&group.deleted).any(|file| file.rank == 0) {
                self.on_rank0.insert(key.clone());
            }
        }
        let mut statuses = Vec::new();
        for ((key, group), proof) in groups.into_iter().zip(proofs) {
            let unfinished = |reason: &str| Err(Problem::Unfinished(reason.to_owned()));
            let completeness = match (self.invalid.get(&key), &proof) {
                (Some(reason), _) => unfinished(reason),
                _ if !self.automatic && proof != Ok(Proof::Declared) => {
                    unfinished("the lease was created without --checkpoints")
                }
                _ if group.has_only_begun() && key.step.is_some() && !gang.clean => unfinished("it is empty"),
                _ if !group.is_written() && (group.temporary.is_empty() || !group.files.is_empty()) => Ok(()),
                (None, Err(reason)) => unfinished(reason),
                (None, Ok(proof)) => {
                    let series = self.series.entry(key.series.clone()).or_default();
                    series.evaluate(&key, &group, *proof, gang)
                }
            };
            statuses.push(GroupStatus {
                key,
                group,
                proof: proof.unwrap_or(Proof::Plain),
                problem: completeness.err(),
                superseded: false,
                disposition: None,
            });
        }
        statuses.reverse();
        supersede(&mut statuses);
        if gang.reviewed {
            self.undecided.review(&mut statuses, gang, self.older != Older::Omitted);
            supersede(&mut statuses);
            let set_aside = statuses.iter_mut().filter(|step| step.is_set_aside());
            set_aside.skip(INCOMPLETE_MAX).for_each(|step| step.disposition = None);
        }
        // A job that alternates between two names overwrites an earlier step with its next save.
        let last_save_ns = undecided::last_save_ns(&statuses);
        for step in statuses
            .iter_mut()
            .filter(|step| step.superseded && step.has_evidence())
        {
            let is_overwritten = step.group.files.iter().any(|file| file.saved == Saved::Outdated);
            step.superseded = !is_overwritten || undecided::is_overtaken(&step.group, last_save_ns, 0);
        }
        for series in statuses.chunk_by_mut(|a, b| a.key.series == b.key.series) {
            keep_last_save(series, self.series[&series[0].key.series].marked);
        }
        statuses
    }
}

/// Marks each group that precedes a complete step of its series. The groups must be sorted newest first.
fn supersede(statuses: &mut [GroupStatus<'_>]) {
    for series in statuses.chunk_by_mut(|a, b| a.key.series == b.key.series) {
        let (mut newest_complete, mut newest_written) = (None, None);
        for step in series {
            // If a job restarts its step counter, a higher restored step must not supersede the steps that it writes.
            step.superseded = step.key.order()
                < if step.group.is_written() {
                    newest_written
                } else {
                    newest_complete
                };
            if !step.has_evidence() && !step.group.files.is_empty() {
                newest_complete = newest_complete.max(step.key.order());
                newest_written = newest_written.max(step.key.order().filter(|_| step.group.is_written()));
            }
        }
    }
}

/// Some jobs delete their last save before they write the next. Its deletion then counts as a part of that save.
fn keep_last_save(series: &mut [GroupStatus<'_>], is_marked: bool) {
    let is_intact = |step: &GroupStatus<'_>| {
        let has_lost_files = !step.key.is_loose() && !step.group.deleted.is_empty() && !step.group.is_new();
        !step.has_evidence() && !step.superseded && !step.group.files.is_empty() && !has_lost_files
    };
    if series.iter().any(is_intact) {
        return;
    }
    let is_replaced = series.iter().any(GroupStatus::has_evidence);
    let may_be_replaced = |file: &Item<'_>| file.age < Age::Settled && (is_marked || file.whole == Some(true));
    let last = series.iter_mut().find(|step| !step.group.deleted.is_empty());
    if let Some(last) = last.filter(|last| is_replaced || last.group.deleted.iter().any(may_be_replaced))
        && !last.has_evidence()
    {
        last.problem = Some(Problem::Unfinished("it was deleted before the next save".to_owned()));
    }
}

/// Finds a path that is a file on one rank and a directory on another, and so cannot be restored.
fn path_conflict(listings: &[Listing]) -> Option<&str> {
    let present = || group::items(listings).filter(|item| item.stat.kind != Kind::Deleted);
    let directories: BTreeSet<_> = present().filter_map(|item| item.path().strip_suffix('/')).collect();
    present()
        .map(|item| item.path())
        .find(|path| directories.contains(path))
}
