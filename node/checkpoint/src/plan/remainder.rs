//! Extends a checkpoint plan to the rest of the directory: older steps, symlinks and directories.

use std::collections::{BTreeMap, BTreeSet};

use super::group::Item;
use super::series::Gang;
use super::{Files, GroupStatus};
use crate::names;
use crate::platform::Kind;
use crate::scan::{Age, Entry, Saved};

/// How a plan treats the steps that a later one replaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Older {
    #[default]
    Kept,
    /// The job deletes older steps faster than they are copied, so a missing one does not fail the capture.
    IfPresent,
    /// Older steps do not fit, and are skipped so that the newest step can still be stored.
    Omitted,
}

/// Whether a symlink leads to a step's directory or to one of its files.
pub(super) fn leads_to(link: &Item<'_>, step: &GroupStatus<'_>) -> bool {
    let target = link.refers_to.as_deref().unwrap_or_default();
    let may_reach = target.starts_with(['/', '.']) || step.key.series.starts_with(names::split(link.path()).0);
    let mut names = target.rsplit('/');
    match step.key.parent_and_name() {
        _ if step.key.is_loose() || !may_reach => false,
        Some((_, directory)) => names.any(|name| name == directory),
        None => names
            .next()
            .is_some_and(|name| step.group.files.iter().any(|file| file.name() == name)),
    }
}

/// The directories above an entry, each with its trailing slash. For a directory, this includes the entry itself.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..=end])
}

pub(super) struct Remainder<'a, 'b> {
    pub(super) all: &'b [GroupStatus<'a>],
    pub(super) selected: &'b [&'b GroupStatus<'a>],
    pub(super) items: &'b [Item<'a>],
    pub(super) gang: Gang,
    pub(super) older: Older,
    /// Without `--checkpoints`, nothing outside declared steps is taken.
    pub(super) automatic: bool,
}

impl Remainder<'_, '_> {
    /// Adds the remaining entries to a plan. Returns whether any are new or deleted since the last checkpoint.
    pub(super) fn add_to(&self, files: &mut Files) -> bool {
        let is_deleted = |item: &Item<'_>| item.stat.kind == Kind::Deleted && item.age == Age::Settled;
        // Order matters: whether a directory is included depends on the entries already added.
        let added = [
            self.add_older(files),
            self.add_temporary(files),
            self.add_set_aside(files),
            self.add_links(files),
            self.add_directories(files),
        ];
        added.contains(&true) || self.items.iter().any(is_deleted)
    }

    fn add_older(&self, files: &mut Files) -> bool {
        let selected: BTreeSet<_> = self.selected.iter().map(|step| &step.key).collect();
        let is_on_rank0 = |step: &&GroupStatus<'_>| step.group.files.iter().any(|file| file.rank == 0);
        let rank0_series: BTreeSet<_> = self
            .all
            .iter()
            .filter(is_on_rank0)
            .map(|step| &step.key.series)
            .collect();
        let older = self.all.iter().filter(|step| {
            // Frameworks delete old steps from rank 0 alone, as on a shared file system.
            let is_deleted = self.gang.nodes > 1 && rank0_series.contains(&step.key.series) && !is_on_rank0(step);
            let is_wanted = self.older != Older::Omitted && (self.automatic || step.problem.is_none());
            step.superseded && !selected.contains(&step.key) && is_wanted && !is_deleted
        });
        // After the workload has exited, a file that is only `Stable` may be truncated.
        let age_min = if self.gang.ended { Age::Settled } else { Age::Stable };
        let mut is_new = false;
        for GroupStatus { group, problem, .. } in older {
            let closed = group.files.iter().filter(|file| {
                problem.is_none() || !file.is_new() || (file.age >= age_min && file.whole != Some(false))
            });
            for item in closed.chain(&group.incidental) {
                is_new |= item.is_new() && !item.incidental;
                let incidental = item.incidental || self.older == Older::IfPresent;
                files.entry(item.rank).or_default().push(Entry {
                    saved: Saved::Superseded,
                    incidental,
                    ..item.entry.clone()
                });
            }
        }
        is_new
    }

    /// Adds files with temporary names, such as `data.part`. Once the job has finished a later file, they no longer
    /// count as saves in progress.
    fn add_temporary(&self, files: &mut Files) -> bool {
        let finished_ns = files
            .values()
            .flatten()
            .filter(|file| !file.incidental)
            .map(|file| file.stat.modified_ns)
            .max();
        let loose = self.all.iter().filter(|step| step.key.is_loose() && self.automatic);
        let kept = loose.flat_map(|step| &step.group.temporary).filter(|item| {
            let is_leftover = Some(item.stat.modified_ns) < finished_ns || !item.is_new();
            item.stat.kind == Kind::File && item.age == Age::Settled && !item.incidental && is_leftover
        });
        kept.fold(false, |is_new, item| push(files, item, item.saved) | is_new)
    }

    /// Files that a restore has put under [`names::INCOMPLETE`] stay until the job deletes them.
    fn add_set_aside(&self, files: &mut Files) -> bool {
        let kept = self.items.iter().filter(|item| {
            let is_closed = item.stat.kind == Kind::File && item.age == Age::Settled;
            is_closed && self.older != Older::Omitted && item.path().starts_with(names::INCOMPLETE)
        });
        kept.fold(false, |is_new, item| push(files, item, item.saved) | is_new)
    }

    fn add_links(&self, files: &mut Files) -> bool {
        let (planned_dirs, mut is_new) = (directories(files), false);
        let unfinished: Vec<_> = self.all.iter().filter(|step| step.is_unfinished()).collect();
        for link in self.items.iter().filter(|item| item.stat.kind == Kind::Link) {
            if let Some(saved) = self.planned_status(link, &planned_dirs)
                && names::final_name(link.name()).is_none()
                && (link.saved != Saved::Never || !unfinished.iter().any(|step| leads_to(link, step)))
            {
                is_new |= push(files, link, saved);
            }
        }
        is_new
    }

    fn add_directories(&self, files: &mut Files) -> bool {
        let planned_dirs = directories(files);
        let contents = self
            .items
            .iter()
            .filter(|item| matches!(item.stat.kind, Kind::File | Kind::Link));
        let non_empty: BTreeSet<_> = contents.flat_map(|item| ancestors(item.path())).collect();
        let mut listed: Vec<_> = self
            .items
            .iter()
            .filter(|item| item.stat.kind == Kind::Directory)
            .collect();
        // Assign each directory to one rank, preferably one that already has a shard.
        listed.sort_by_key(|item| (item.path(), !files.contains_key(&item.rank)));
        listed.dedup_by_key(|item| item.path());
        let mut is_new = false;
        for item in listed {
            // A directory that holds only an unfinished save would look like a checkpoint to the job.
            let is_unused = !non_empty.contains(item.path()) && (item.age == Age::Settled || !item.is_new());
            if let Some(saved) = self
                .planned_status(item, &planned_dirs)
                .filter(|_| is_unused || planned_dirs.contains_key(item.path()))
            {
                is_new |= push(files, item, saved);
            }
        }
        is_new
    }

    /// Returns how an entry is planned, or `None` if it is in a save that has only begun.
    fn planned_status(&self, item: &Item<'_>, planned_dirs: &BTreeMap<String, bool>) -> Option<Saved> {
        let is_save = |directory: &str| {
            let name = names::split(directory.trim_end_matches('/')).1;
            names::step(name, false).is_some() || names::final_name(name).is_some() || name.parse::<u64>().is_ok()
        };
        let has_begun =
            ancestors(item.path()).any(|directory| !planned_dirs.contains_key(directory) && is_save(directory));
        match ancestors(item.path())
            .filter_map(|directory| planned_dirs.get(directory))
            .last()
        {
            _ if has_begun => None,
            Some(true) => Some(Saved::Superseded),
            inside => (inside.is_some() || self.automatic).then_some(item.saved),
        }
    }
}

fn push(files: &mut Files, item: &Item<'_>, saved: Saved) -> bool {
    files.entry(item.rank).or_default().push(Entry {
        saved,
        ..item.entry.clone()
    });
    item.is_new()
}

/// The directories of a plan's entries, and whether each holds only older steps.
fn directories(files: &Files) -> BTreeMap<String, bool> {
    let mut found = BTreeMap::new();
    for entry in files.values().flatten() {
        for directory in ancestors(&entry.stat.path) {
            *found.entry(directory.to_owned()).or_insert(true) &= entry.saved == Saved::Superseded;
        }
    }
    found
}
