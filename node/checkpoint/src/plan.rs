//! Chooses the files of the next checkpoint from all ranks' listings. No IO.
//!
//! A checkpoint consists of the checkpoint directory minus its unfinished [`group`]s. One is taken when there are new
//! files, unless it would lose a previously committed file that is being rewritten.

mod dates;
mod framework;
mod group;
mod problem;
mod remainder;
mod rotation;
mod series;
#[cfg(test)]
mod tests;
mod undecided;
mod warning;
mod write_order;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::checkpoint::INCOMPLETE_MAX;
use holdfast_proto::time::Timestamp;

use self::dates::WriteTimes;
use self::framework::{Proof, declares};
use self::group::{Group, Item, Key};
use self::problem::Problem;
pub(crate) use self::remainder::Older;
use self::remainder::{Remainder, leads_to};
use self::rotation::Rotation;
use self::series::{Gang, Series};
use self::undecided::{Disposition, UndecidedSaves};
pub(crate) use self::warning::Warning;
use self::warning::{WarningDelay, Warnings};
pub(crate) use self::write_order::{early_optimizers, rewritten_early_optimizers};
use crate::names;
use crate::platform::{End, Kind};
use crate::scan::{Age, Entry, Listing, Saved};

/// How a checkpoint is numbered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The step number in the name of the new file or directory.
    Named(u64),
    /// The previous checkpoint's number, because only files outside the numbered steps are new.
    Same,
    /// The previous number plus one, because no name contains a step.
    Next,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) name: String,
    pub(crate) step: Step,
    /// When the job wrote its newest state, if that is not in the last checkpoint.
    pub(crate) saved: Option<Timestamp>,
    pub(crate) files: Files,
    /// Possibly incomplete directories, which are set aside: restored under `.incomplete/` and not resumed from.
    pub(crate) incomplete: Vec<String>,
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
    /// Why it is not complete.
    problem: Option<Problem>,
    /// A later step of its series is complete.
    superseded: bool,
    /// For a save whose completeness could not be proven: whether it was accepted or set aside, and the reason for the
    /// doubt.
    disposition: Option<(Disposition, String)>,
}

impl GroupStatus<'_> {
    fn is_unfinished(&self) -> bool {
        self.problem.is_some() && !self.superseded
    }

    fn name(&self) -> &str {
        let all = self
            .group
            .incidental
            .iter()
            .chain(&self.group.temporary)
            .chain(&self.group.files);
        let main = all.max_by_key(|item| (!item.incidental, item.is_new(), item.stat.bytes));
        let directory = self.key.directory.as_ref().and_then(|path| path.strip_suffix('/'));
        directory.or(main.map(Item::path)).unwrap_or_default()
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
    /// Groups that contradict their manifests, until they change.
    invalid: BTreeMap<Key, String>,
    /// Training state (any non-text file) has been committed.
    had_state: bool,
    warnings: Warnings,
    undecided: UndecidedSaves,
    rotation: Rotation,
    pub(crate) dates: WriteTimes,
    /// The directories that the last checkpoint has set aside.
    pub(crate) incomplete: Vec<String>,
    /// How to treat older steps. `None` until every node can store whole trees; until then, a checkpoint has only
    /// regular files and a framework's newest step.
    pub(crate) older: Option<Older>,
    /// The last checkpoint omits the older steps.
    pub(crate) is_partial: bool,
    /// Whether the last checkpoint confirms that the job writes its optimizer first. `None` until the job is stopped.
    pub(crate) order_confirmed: Option<bool>,
}

impl Planner {
    pub(crate) fn new(automatic: bool, devices: u32) -> Self {
        Self {
            automatic,
            devices: devices as usize,
            ..Self::default()
        }
    }

    /// Leaves a directory of the last plan out of later ones.
    pub(crate) fn reject(&mut self, directory: &str, reason: &str) {
        let key = self.seen.keys().find(|key| key.directory.as_deref() == Some(directory));
        self.invalid.extend(key.map(|key| (key.clone(), reason.to_owned())));
    }

    /// Plans the next checkpoint, if one is due. `listings` must be in rank order.
    pub(crate) fn plan(&mut self, listings: &[Listing], now_ms: u64) -> (Option<Plan>, Warning) {
        let gang = Gang {
            nodes: listings.len(),
            devices: self.devices,
            ended: listings.iter().all(|listing| listing.end.is_some()),
            clean: listings.iter().all(|listing| listing.end == Some(End::Clean)),
            reviewed: self.automatic && self.older.is_some(),
            order_confirmed: self.order_confirmed == Some(true),
            now_ms,
        };
        let (scanned, listings) = (listings, &*self.without_incomplete(listings));
        let statuses = self.evaluate_groups(group::groups(listings), gang);
        let conflict = path_conflict(listings);
        let items = group::distinct(listings);
        let links: Vec<_> = items.iter().filter(|item| item.stat.kind == Kind::Link).collect();
        // Wait for an unfinished step that a symlink already points to. Otherwise the restored symlink would dangle.
        let is_awaited = |step: &GroupStatus<'_>| {
            step.is_unfinished()
                && !is_in_use(step, &statuses)
                && links.iter().any(|link| {
                    leads_to(link, step)
                        && (link.saved == Saved::Outdated || (link.is_new() && follows_uncommitted(step, &statuses)))
                })
        };
        let blocked = conflict.is_some()
            || statuses
                .iter()
                .any(|step| self.blocks(step, &statuses) || is_awaited(step));
        let selected = if blocked {
            Vec::new()
        } else {
            self.select(&statuses, &links)
        };
        let mut problems = self.problems(&statuses, &selected, gang);
        if let Some(text) = self.omission(listings, conflict) {
            // Problems are keyed by series. `~` and `~~` sort after those, and so have a lower priority.
            problems.insert("~".to_owned(), (WarningDelay::None, Warning { step: 0, text }));
        }
        let is_dropped = |step: &GroupStatus<'_>| step.superseded && self.series[&step.key.series].marked;
        if self.older.is_none() && statuses.iter().any(is_dropped) {
            let text = "older steps are not protected until every node is upgraded".to_owned();
            problems.insert("~~".to_owned(), (WarningDelay::Idle, Warning { step: 0, text }));
        }
        if !selected.is_empty() {
            problems.extend(unverified_warnings(&statuses));
        }
        let incomplete = incomplete(&statuses);
        let sets_aside = group::items(scanned).any(|item| {
            item.stat.kind == Kind::File
                && item.is_new()
                && !item.incidental
                && names::is_within(item.path(), &incomplete)
        });
        let plan = self.assemble(&selected, &statuses, &items, gang, sets_aside);
        let may_wait = gang.reviewed && listings.iter().all(|listing| listing.end.is_none());
        let waits = may_wait && self.rotation.holds(&statuses, plan.is_some(), now_ms);
        (plan.filter(|_| !waits), self.warnings.update(problems, now_ms))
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

    /// Returns a warning about an entry that checkpoints cannot preserve.
    fn omission(&self, listings: &[Listing], conflict: Option<&str>) -> Option<String> {
        if let Some(path) = conflict {
            return Some(format!(
                "{path} is not protected: it is a file on one rank and a directory on another"
            ));
        }
        let item = group::items(listings).find(|item| item.stat.kind == Kind::Unsupported)?;
        let links = if self.older.is_some() { "" } else { "symlinks, " };
        Some(match (item.path(), &item.refers_to) {
            ("", Some(path)) => format!("{path} will be restored without its set-user-ID and set-group-ID bits"),
            ("", None) => {
                "older steps did not fit on this node's disk; `holdfast checkpoint download LEASE --all` has them \
                until the next checkpoints replace them"
                    .to_owned()
            }
            (path, _) => format!("{path} is not protected: {links}special files and non-UTF-8 names are not copied"),
        })
    }

    /// Determines which groups are complete or superseded. Returns them by series, newest step first.
    fn evaluate_groups<'a>(&mut self, groups: BTreeMap<Key, Group<'a>>, gang: Gang) -> Vec<GroupStatus<'a>> {
        let seen = groups
            .iter()
            .map(|(key, group)| (key.clone(), group.summary()))
            .collect();
        let before = std::mem::replace(&mut self.seen, seen);
        self.rotation.learn(&before, &self.seen);
        self.invalid.retain(|key, _| before.get(key) == self.seen.get(key));
        let proofs: Vec<_> = groups.iter().map(|(key, group)| framework::check(key, group)).collect();
        for ((key, group), proof) in groups.iter().zip(&proofs) {
            self.series
                .entry(key.series.clone())
                .or_default()
                .learn(key, group, proof);
        }
        let mut statuses = Vec::new();
        for ((key, group), proof) in groups.into_iter().zip(proofs) {
            let shrinking =
                key.directory.is_some() && before.get(&key).is_some_and(|(files, _)| group.files.len() < *files);
            let completeness = match self.invalid.get(&key) {
                Some(reason) => Err(Problem::Other(reason.clone())),
                None if shrinking && !gang.clean => Err(Problem::Shrinking),
                None if !self.automatic && proof != Ok(Proof::Declared) => {
                    Err(Problem::Other("the lease was created without --checkpoints".to_owned()))
                }
                None if !group.is_written() && (group.temporary.is_empty() || !group.files.is_empty()) => Ok(()),
                None => proof.map_err(Problem::Other).and_then(|proof| {
                    self.series
                        .entry(key.series.clone())
                        .or_default()
                        .evaluate(&key, &group, proof, gang)
                }),
            };
            statuses.push(GroupStatus {
                key,
                group,
                problem: completeness.err(),
                superseded: false,
                disposition: None,
            });
        }
        statuses.reverse();
        supersede(&mut statuses);
        if gang.reviewed {
            self.undecided
                .review(&mut statuses, gang, self.older != Some(Older::Omitted));
            supersede(&mut statuses);
        }
        statuses
    }

    /// Whether a checkpoint without this group would be worse than the last one.
    fn blocks(&self, step: &GroupStatus<'_>, all: &[GroupStatus<'_>]) -> bool {
        let has = |test: fn(&Item<'_>) -> bool| step.group.files.iter().any(test);
        let is_declared = |other: &GroupStatus<'_>| {
            other.problem.is_none() && other.group.is_new() && other.group.files.iter().any(declares)
        };
        match step.problem {
            None => false,
            // Loose files belong to no step. Only rewritten non-text files block, because `assemble` includes the
            // others. An explicitly declared step does not depend on them.
            Some(_) if step.key.is_loose() => {
                has(|file| file.saved == Saved::Outdated && !names::is_text(file.path()))
                    && !all.iter().any(is_declared)
            }
            Some(_) if step.superseded && self.older.is_some() => {
                has(|file| file.saved == Saved::Outdated && (file.age < Age::Stable || !names::is_text(file.path())))
                    && !undecided::is_overtaken(&step.group, undecided::last_save_ns(all), 0)
            }
            Some(_) if step.superseded => has(|file| file.saved == Saved::Outdated),
            Some(_) => {
                has(|file| file.saved != Saved::Never || names::is_pointer(file.name()))
                    || self.is_deleted(&step.key.series, all)
            }
        }
    }

    /// Whether a series' last committed step is gone, with no later one complete. Some jobs delete before they write.
    fn is_deleted(&self, series: &str, all: &[GroupStatus<'_>]) -> bool {
        let saved = self.series[series].saved;
        saved.is_some()
            && !all
                .iter()
                .any(|step| step.key.series == series && step.problem.is_none() && step.key.order() >= saved)
    }

    /// Lists the entries of the selected and the set-aside groups, and the loose files that are safe to include.
    fn files_of(&self, selected: &[&GroupStatus<'_>], all: &[GroupStatus<'_>]) -> Files {
        let unfinished = all
            .iter()
            .find(|step| step.key.is_loose() && step.problem.is_some() && self.automatic);
        let mut files: BTreeMap<u32, Vec<Entry>> = BTreeMap::new();
        for GroupStatus { group, problem, .. } in selected.iter().copied().chain(unfinished) {
            let kept = group
                .files
                .iter()
                .filter(|file| problem.is_none() || file.saved != Saved::Never);
            for (item, incidental) in kept
                .map(|file| (file, problem.is_some()))
                .chain(group.incidental.iter().map(|file| (file, true)))
            {
                files.entry(item.rank).or_default().push(Entry {
                    incidental,
                    ..item.entry.clone()
                });
            }
        }
        for item in set_aside(all).flat_map(|step| step.group.files.iter().chain(&step.group.incidental)) {
            files.entry(item.rank).or_default().push(item.entry.clone());
        }
        files
    }

    /// Builds the plan from the selected groups. `None` if nothing has changed that justifies a checkpoint.
    fn assemble(
        &mut self,
        selected: &[&GroupStatus<'_>],
        all: &[GroupStatus<'_>],
        items: &[Item<'_>],
        gang: Gang,
        sets_aside: bool,
    ) -> Option<Plan> {
        let is_state = |file: &Item<'_>| !names::is_text(file.path());
        let has_state = all
            .iter()
            .flat_map(|step| &step.group.files)
            .any(|file| is_state(file) && !file.is_new());
        self.had_state |= has_state;
        // Once the job has deleted its weights, a new log or metrics file must not displace the checkpoint that has them.
        let state_deleted =
            (self.had_state && !has_state) || self.series.keys().any(|series| self.is_deleted(series, all));
        let is_new = |GroupStatus { key, group, .. }: &GroupStatus<'_>| match state_deleted {
            true => group
                .files
                .iter()
                .any(|file| file.is_new() && (is_state(file) || gang.clean || !key.is_loose())),
            false => group.is_new() || (gang.clean && group.incidental.iter().any(Item::is_new)),
        };
        let newest = selected
            .iter()
            .filter(|step| is_new(step))
            .max_by_key(|step| (step.group.is_new(), step.key.order(), step.key.directory.is_some()));
        // A job may delete a checkpoint just before it writes the next, so other changes wait until no save is in progress.
        let may_amend = !state_deleted
            && selected.iter().any(|step| !step.group.files.is_empty())
            && self.older.is_some_and(|older| older != Older::Omitted)
            && !all.iter().any(GroupStatus::is_unfinished)
            && (self.is_partial || items.iter().any(|item| item.is_new() && !item.incidental));
        let sets_aside = sets_aside && !state_deleted;
        let mut files = (newest.is_some() || may_amend || sets_aside).then(|| self.files_of(selected, all))?;
        let automatic = self.automatic;
        let differs = self.older.is_some_and(|older| {
            Remainder {
                all,
                selected,
                items,
                gang,
                older,
                automatic,
            }
            .add_to(&mut files)
        });
        let newest = newest.or(selected.first().filter(|_| differs || self.is_partial || sets_aside))?;
        let step = match newest.key.step {
            _ if !newest.group.is_new() => Step::Same,
            Some(step) => Step::Named(step),
            None if !state_deleted
                && selected
                    .iter()
                    .any(|step| step.key.step.is_some() && !step.group.files.is_empty()) =>
            {
                Step::Same
            }
            None => Step::Next,
        };
        Some(Plan {
            name: newest.name().to_owned(),
            step,
            saved: self.dates.of(&newest.key, &newest.group),
            files,
            incomplete: incomplete(all),
        })
    }

    /// Returns the complete groups. A superseded step of a series with completion markers needs a reference to it.
    fn select<'a, 'b>(&self, statuses: &'b [GroupStatus<'a>], links: &[&Item<'_>]) -> Vec<&'b GroupStatus<'a>> {
        let complete = || statuses.iter().filter(|step| step.problem.is_none());
        // Trainer loads its best checkpoint at the end.
        let newest = complete()
            .filter(|step| !step.superseded)
            .flat_map(|step| &step.group.files);
        let targets = newest
            .chain(links.iter().copied())
            .filter_map(|file| file.entry.refers_to.as_deref());
        let referred: BTreeSet<_> = targets.flat_map(|target| target.split('/')).collect();
        let is_referred = |step: &GroupStatus<'_>| {
            step.key
                .parent_and_name()
                .is_some_and(|(_, name)| referred.contains(name))
        };
        complete()
            .filter(|step| !step.superseded || !self.series[&step.key.series].marked || is_referred(step))
            .collect()
    }

    /// The newest problem of each series that is making no progress.
    fn problems(
        &self,
        statuses: &[GroupStatus<'_>],
        selected: &[&GroupStatus<'_>],
        gang: Gang,
    ) -> BTreeMap<String, (WarningDelay, Warning)> {
        let advancing: BTreeSet<_> = selected
            .iter()
            .filter(|step| step.group.is_new())
            .map(|step| &step.key.series)
            .collect();
        // A write that outlasts two other saves is treated as stalled, not as a save in progress.
        let has_backlog = selected.is_empty()
            && statuses
                .iter()
                .any(|step| step.superseded && step.problem.is_none() && step.group.is_new());
        let mut problems = BTreeMap::new();
        for step in statuses.iter().filter(|step| !step.superseded) {
            let (group, invalid) = (&step.group, self.invalid.contains_key(&step.key));
            let unsaved = group.incidental.iter().find(|file| {
                file.saved == Saved::Never && !names::is_log(file.path()) && !names::is_media(file.path())
            });
            let text = match (&step.problem, unsaved) {
                _ if advancing.contains(&step.key.series) && !invalid && !gang.ended => continue,
                (Some(problem), _) => format!("{} is not protected: {problem}", step.name()),
                (None, Some(file)) if file.whole == Some(false) => {
                    format!("{} is not protected: it is truncated", file.path())
                }
                (None, Some(file)) if advancing.is_empty() => {
                    format!("{} is not protected: it is open or keeps changing", file.path())
                }
                (None, _) => continue,
            };
            let delay = match group
                .files
                .iter()
                .chain(&group.temporary)
                .any(|item| item.age == Age::Writing)
            {
                _ if invalid || gang.ended || step.problem.is_none() => WarningDelay::None,
                true if !has_backlog => WarningDelay::Writing,
                _ => WarningDelay::Idle,
            };
            let warning = Warning {
                step: step.key.step.unwrap_or(0),
                text,
            };
            if invalid || !problems.contains_key(&step.key.series) {
                problems.insert(step.key.series.clone(), (delay, warning));
            }
        }
        problems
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
            if step.problem.is_none() && !step.group.files.is_empty() {
                newest_complete = newest_complete.max(step.key.order());
                newest_written = newest_written.max(step.key.order().filter(|_| step.group.is_written()));
            }
        }
    }
}

fn set_aside<'a, 'b>(all: &'b [GroupStatus<'a>]) -> impl Iterator<Item = &'b GroupStatus<'a>> {
    all.iter()
        .filter(|step| !step.superseded && matches!(step.disposition, Some((Disposition::SetAside, _))))
        .take(INCOMPLETE_MAX)
}

fn incomplete(all: &[GroupStatus<'_>]) -> Vec<String> {
    set_aside(all).filter_map(|step| step.key.directory.clone()).collect()
}

/// The warnings for saves that are stored without proof that they are complete.
fn unverified_warnings(all: &[GroupStatus<'_>]) -> impl Iterator<Item = (String, (WarningDelay, Warning))> {
    let complete = all.iter().filter(|step| !step.superseded && step.problem.is_none());
    complete.chain(set_aside(all)).filter_map(|step| {
        let (subject, text) = match step.disposition.as_ref()? {
            // Omit the step's name, so that the warning is not repeated for every step. `~~` sorts after all other
            // subjects.
            (Disposition::Accepted, reason) => (
                "~~".to_owned(),
                format!("the checkpoint is committed, but may be incomplete: {reason}"),
            ),
            (Disposition::SetAside, reason) => (
                step.key.series.clone(),
                format!(
                    "{} is stored in {}, and will not be resumed from: {reason}",
                    step.name(),
                    names::INCOMPLETE
                ),
            ),
        };
        Some((subject, (WarningDelay::None, Warning { step: 0, text })))
    })
}

/// Whether the job uses this step as a working directory: it has non-weight files open there while a complete step
/// awaits its commit.
fn is_in_use(step: &GroupStatus<'_>, all: &[GroupStatus<'_>]) -> bool {
    step.group
        .files
        .iter()
        .any(|file| file.age <= Age::Open && !names::is_weights(file.path()))
        && follows_uncommitted(step, all)
}

/// Whether another step of its series is complete, and waits to be committed.
fn follows_uncommitted(step: &GroupStatus<'_>, all: &[GroupStatus<'_>]) -> bool {
    all.iter()
        .any(|other| other.key.series == step.key.series && other.problem.is_none() && other.group.is_new())
}

/// Finds a path that is a file on one rank and a directory on another, and so cannot be restored.
fn path_conflict(listings: &[Listing]) -> Option<&str> {
    let paths = || group::items(listings).map(|item| item.path());
    let directories: BTreeSet<_> = paths().filter_map(|path| path.strip_suffix('/')).collect();
    paths().find(|path| directories.contains(path))
}
