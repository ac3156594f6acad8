//! Overrides the completion heuristics, which can be wrong, once they have blocked a save's closed files for a minute.
//!
//! Such an undecided save is either complete in an unrecognized format, or left partial by a hung process. It is
//! accepted if it replaces no complete save, or if the job has saved that way twice. Otherwise it is set aside: stored
//! where a restarted job will not resume from it.

use std::collections::BTreeMap;

use super::GroupStatus;
use super::framework::{self, declares};
use super::group::{Group, Item, Key, state_files};
use super::problem::Problem;
use super::series::Gang;
use crate::names::{self, ORBAX_TEMPORARY};
use crate::scan::{Age, Saved};

const UNDECIDED_MS: u64 = 60_000;
/// A longer gap between scans counts as this long, because the job may have been frozen in it.
const GAP_MS_MAX: u64 = 10_000;

/// The decision about a save that the completion heuristics have blocked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposition {
    /// Treat the save as complete.
    Accepted,
    /// Store the save, but restore it under [`names::INCOMPLETE`].
    SetAside,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Pending,
    Complete,
    Accepted,
}

/// The history of one group.
#[derive(Default)]
struct Save {
    status: Status,
    /// The file count when the save was last complete or accepted; before that, the highest count seen.
    files: usize,
    /// The group's summary while it is undecided and unchanged, and when that summary was first seen.
    unchanged_since: Option<((usize, u64), u64)>,
    /// The summary with which it was accepted.
    accepted: Option<(usize, u64)>,
    /// The files of the undecided save, by rank and path: the last stamp of each, and how often that has changed.
    versions: BTreeMap<(u32, String), (u64, u32)>,
}

impl Save {
    fn resolve(&mut self, status: Status, group: &Group<'_>) {
        (self.status, self.files, self.unchanged_since) = (status, group.files.len(), None);
        self.accepted = (status == Status::Accepted).then(|| group.summary());
        // After an accepted save, the next one of the same files is a repetition.
        self.versions.values_mut().for_each(|(_, changes)| *changes = 0);
        if status == Status::Complete && group.is_new() {
            self.versions.clear();
        }
    }

    /// Whether the job has written all of an undecided save again under the same names, or a part of it twice more.
    fn is_repeated(&mut self, group: &Group<'_>) -> bool {
        let (overwrites, mut changed) = (overwrites(group), Vec::new());
        for file in state_files(group).filter(|file| file.saved == Saved::Outdated || (!overwrites && file.is_new())) {
            let (id, now) = ((file.rank, file.path().to_owned()), file.stat.stamp);
            match self.versions.get_mut(&id) {
                Some((stamp, _)) if *stamp == now => continue,
                Some((_, changes)) => *changes += 1,
                None => {}
            }
            changed.push((id, now));
        }
        let changes_max = self.versions.values().map(|(_, changes)| *changes).max().unwrap_or(0);
        self.versions
            .extend(changed.into_iter().map(|(id, stamp)| (id, (stamp, changes_max))));
        // A file that is one change behind may be about to follow. One that has skipped a save catches up with its next change.
        changes_max > 0 && self.versions.values().all(|(_, changes)| changes + 1 != changes_max)
    }
}

fn overwrites(group: &Group<'_>) -> bool {
    state_files(group).any(|file| file.saved == Saved::Outdated)
}

/// Whether a save's files have all settled. False if the job itself signals the save's status, with a temporary name or
/// a declaration: those are never overridden.
fn all_files_settled(group: &Group<'_>) -> bool {
    let is_closed =
        |file: &Item<'_>| file.age == Age::Settled && !declares(file) && !file.path().contains(ORBAX_TEMPORARY);
    group.files.iter().all(is_closed) && group.temporary.is_empty()
}

/// When the job began its last complete step.
pub(super) fn last_save_ns(statuses: &[GroupStatus<'_>]) -> Option<u64> {
    let steps = statuses
        .iter()
        .filter(|step| step.problem.is_none() && step.key.step.is_some());
    steps
        .filter_map(|step| state_files(&step.group).map(|file| file.stat.modified_ns).min())
        .max()
}

/// Whether the job saved a step more than `by_ms` after it last wrote to this group, which shows that no save into the
/// group is in progress.
pub(super) fn is_overtaken(group: &Group<'_>, last_save_ns: Option<u64>, by_ms: u64) -> bool {
    let is_earlier = |file: &Item<'_>| Some(file.stat.modified_ns.saturating_add(by_ms * 1_000_000)) < last_save_ns;
    group
        .files
        .iter()
        .all(|file| file.age == Age::Settled && is_earlier(file))
}

/// A save can be set aside only if it is a directory with no committed files, and the Raft log can store its name.
fn can_set_aside(key: &Key, group: &Group<'_>) -> bool {
    key.directory.as_ref().is_some_and(|directory| {
        let is_inside = |file: &Item<'_>| file.saved == Saved::Never && file.path().starts_with(directory);
        !directory.is_empty() && names::printable(directory) == *directory && group.files.iter().all(is_inside)
    })
}

#[derive(Default)]
pub(super) struct UndecidedSaves {
    saves: BTreeMap<Key, Save>,
    /// By series, since when it has had only undecided saves.
    stalled_ms: BTreeMap<String, u64>,
    /// The clock for this module's timeouts. It advances only while the job is being scanned.
    elapsed_ms: u64,
    scanned_ms: u64,
}

impl UndecidedSaves {
    /// Decides which undecided saves to accept or set aside. The groups must be sorted by series, newest step first.
    /// Without disk space for older steps, nothing is set aside.
    pub(super) fn review(&mut self, statuses: &mut [GroupStatus<'_>], gang: Gang, has_space: bool) {
        self.elapsed_ms += gang.now_ms.saturating_sub(self.scanned_ms).min(GAP_MS_MAX);
        self.scanned_ms = gang.now_ms;
        self.forget_deleted(statuses);
        let last_save_ns = last_save_ns(statuses);
        for step in statuses.iter_mut().rev().filter(|step| !step.group.files.is_empty()) {
            let (key, group) = (&step.key, &step.group);
            let mut save = self.saves.remove(key).unwrap_or_default();
            if save.status == Status::Pending {
                save.files = save.files.max(group.files.len());
            }
            match &step.problem {
                _ if step.superseded => save.resolve(Status::Complete, group),
                // An earlier attempt accepted it.
                None if !group.is_written() && framework::check(key, group).is_err() => {
                    save.resolve(Status::Accepted, group)
                }
                None => {
                    save.resolve(Status::Complete, group);
                    if group.is_new() {
                        self.stalled_ms.remove(&key.series);
                    }
                }
                // Otherwise one change to a directory such as `best/` would hold back every later step.
                Some(Problem::Unfinished(problem))
                    if key.step.is_none()
                        && group.files.iter().any(|file| file.saved != Saved::Never)
                        && is_overtaken(group, last_save_ns, UNDECIDED_MS) =>
                {
                    step.disposition = Some((Disposition::Accepted, problem.clone()));
                }
                Some(Problem::Unfinished(problem)) if all_files_settled(group) => {
                    let disposition = self.decide(&mut save, key, group, gang);
                    step.disposition = disposition
                        .filter(|disposition| has_space || *disposition == Disposition::Accepted)
                        .map(|disposition| (disposition, problem.clone()));
                }
                Some(_) => save.unchanged_since = None,
            }
            if let Some((Disposition::Accepted, _)) = step.disposition {
                save.resolve(Status::Accepted, group);
                step.problem = None;
            }
            self.saves.insert(key.clone(), save);
        }
    }

    /// Keeps the highest deleted step of each series, with which the next one is compared.
    fn forget_deleted(&mut self, statuses: &[GroupStatus<'_>]) {
        let is_deleted = |key: &Key| statuses.binary_search_by(|step| key.cmp(&step.key)).is_err();
        let deleted = self
            .saves
            .extract_if(.., |key, _| is_deleted(key))
            .filter(|(key, _)| key.step.is_some());
        let highest: BTreeMap<_, _> = deleted.map(|(key, save)| (key.series.clone(), (key, save))).collect();
        self.saves.extend(highest.into_values());
    }

    /// The save that a job would resume from without this one. Names without a step may differ in a date.
    fn previous(&self, key: &Key) -> Option<&Save> {
        let (other, save) = self.saves.range(..key).next_back()?;
        let is_alike = key.step.is_none() && names::without_digits(&other.series) == names::without_digits(&key.series);
        (other.series == key.series || is_alike).then_some(save)
    }

    fn decide(&mut self, save: &mut Save, key: &Key, group: &Group<'_>, gang: Gang) -> Option<Disposition> {
        let (now_ms, summary, files) = (self.elapsed_ms, group.summary(), group.files.len());
        // A restarted daemon has no history of the save, and knows only that it is committed.
        if save.accepted == Some(summary) || (save.status == Status::Pending && !group.is_new()) {
            return Some(Disposition::Accepted);
        }
        let is_due = |since_ms: u64| gang.clean || now_ms >= since_ms + UNDECIDED_MS;
        save.unchanged_since.take_if(|(earlier, _)| *earlier != summary);
        let is_unchanged = is_due(save.unchanged_since.get_or_insert((summary, now_ms)).1);
        let stalled = is_due(*self.stalled_ms.entry(key.series.clone()).or_insert(now_ms));
        let is_accepted = if group.files.iter().any(|file| file.whole == Some(false)) {
            false
        } else if save.is_repeated(group) && stalled {
            true
        } else if overwrites(group) {
            save.status == Status::Accepted && files >= save.files && state_files(group).all(Item::is_new)
        } else if group.files.iter().any(|file| !file.is_new()) {
            // With fewer files, it may be the remains of a step that the job deleted before its next save.
            is_unchanged && (files >= save.files || key.is_loose())
        } else {
            self.previous(key)
                .map_or(is_unchanged, |previous| match previous.status {
                    Status::Complete => false,
                    Status::Accepted => files >= previous.files,
                    Status::Pending => files >= previous.files && stalled,
                })
        };
        match is_accepted {
            true => Some(Disposition::Accepted),
            false => (is_unchanged && can_set_aside(key, group)).then_some(Disposition::SetAside),
        }
    }
}
