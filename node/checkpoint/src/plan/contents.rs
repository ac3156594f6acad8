//! The entries of a checkpoint: all that the directory has, with each unfinished save replaced by the last finished one.

use std::collections::{BTreeMap, BTreeSet};

use super::framework::Proof;
use super::group::{self, Item};
use super::{Files, GroupStatus, Planner};
use crate::names;
use crate::platform::{End, Kind};
use crate::record::Origin;
use crate::scan::{Age, Entry, Listing, Saved};

/// How a plan treats the steps that a later one replaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Older {
    #[default]
    Kept,
    /// The job deletes older steps faster than they are copied, so a missing one does not fail the capture.
    IfPresent,
    /// Older steps do not fit, and are skipped so that the newest step can still be stored.
    Omitted,
    /// Some node cannot store whole trees yet. A checkpoint has only regular files, without older steps.
    Unsupported,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Kept,
    /// Kept as a part of a framework's older step.
    Superseded,
    /// Replaced by its version in the last checkpoint, if it has one.
    Unfinished,
    Omitted,
}

/// Whether a symlink leads to a step's directory or to one of its files.
fn leads_to(link: &Item<'_>, step: &GroupStatus<'_>) -> bool {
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

pub(super) struct Contents<'a> {
    /// In the order of the listings.
    entries: Vec<(Item<'a>, Fate)>,
    withheld: BTreeSet<(u32, &'a str)>,
    older: Older,
    /// It differs from the last checkpoint.
    pub(super) has_changes: bool,
    /// It differs in entries that are not in use, and they have all settled.
    pub(super) is_quiet: bool,
    pub(super) has_open_files: bool,
    /// It has files that this attempt has written, and that no power loss can have damaged.
    pub(super) has_written_files: bool,
}

/// Returns the fate of a group's entries, and of those that the job has in use there.
fn fates(planner: &Planner, step: &GroupStatus<'_>, referred: &BTreeSet<&str>) -> (Fate, Fate) {
    let GroupStatus { key, group, .. } = step;
    // Frameworks delete old steps from rank 0 alone, as on a shared file system. If nothing watched rank 0 then, the
    // lack of the step's marker shows that.
    let lacks_marker = planner.series[&key.series].marked && step.proof == Proof::Plain && !group.files.is_empty();
    let is_deleted = (planner.on_rank0.contains(key) || lacks_marker) && !group.files.iter().any(|file| file.rank == 0);
    let is_referred = key.parent_and_name().is_some_and(|(_, name)| referred.contains(name));
    let fate = match step.superseded {
        _ if step.has_evidence() && !planner.automatic => Fate::Unfinished,
        true if is_deleted && (key.directory.is_some() || group.has_weights()) => Fate::Omitted,
        true if planner.series[&key.series].marked && !is_referred => Fate::Superseded,
        false if step.has_evidence() && !step.is_set_aside() => Fate::Unfinished,
        _ => Fate::Kept,
    };
    // A directory without a finished save would look like a checkpoint to the job.
    let mut saved = group.files.iter().chain(&group.deleted);
    let is_new_directory =
        key.name().is_some() && !saved.any(|file| file.saved != Saved::Never && !names::is_pointer(file.name()));
    match fate {
        Fate::Unfinished if !is_new_directory && planner.automatic => (fate, Fate::Kept),
        _ => (fate, fate),
    }
}

/// The fates that their groups give to entries. The others have the default.
fn by_group<'a>(planner: &Planner, all: &[GroupStatus<'a>], items: &[Item<'a>]) -> BTreeMap<(u32, &'a str), Fate> {
    let links = items.iter().filter(|item| item.stat.kind == Kind::Link);
    // Trainer loads its best checkpoint at the end.
    let newest = all.iter().filter(|step| !step.superseded && !step.has_evidence());
    let targets = newest.flat_map(|step| &step.group.files).chain(links.clone());
    let targets = targets.filter_map(|file| file.entry.refers_to.as_deref());
    let referred = targets.flat_map(|target| target.split('/')).collect();
    let mut by_path = BTreeMap::new();
    for step in all {
        let (fate, in_use) = fates(planner, step, &referred);
        if fate == Fate::Kept && planner.automatic {
            continue;
        }
        let group = &step.group;
        let saved = group.files.iter().chain(&group.temporary).chain(&group.deleted);
        let is_apart = |item: &Item<'_>| item.is_apart(&step.key) && planner.automatic;
        by_path.extend(saved.filter(|item| !is_apart(item)).map(|item| (item.id(), fate)));
        let is_returning = |item: &Item<'_>| item.stat.kind == Kind::Deleted && !step.key.is_loose();
        // What had a temporary name was no part of the last finished save.
        let is_leftover = |item: &Item<'_>| item.stat.kind == Kind::Deleted && names::final_name(item.name()).is_some();
        let others = group.others.iter().filter(|item| !is_leftover(item));
        by_path.extend(others.map(|item| (item.id(), if is_returning(item) { fate } else { in_use })));
        if fate == Fate::Unfinished {
            // An earlier version under a temporary name was no more finished than this one.
            let outdated = group.temporary.iter().filter(|item| item.saved == Saved::Outdated);
            by_path.extend(outdated.map(|item| (item.id(), if item.is_in_use() { in_use } else { Fate::Omitted })));
            by_path.extend(
                links
                    .clone()
                    .filter(|link| leads_to(link, step))
                    .map(|link| (link.id(), fate)),
            );
        }
    }
    by_path
}

impl<'a> Contents<'a> {
    /// `scanned` has the entries as they are committed, with those that the last checkpoint has set aside.
    pub(super) fn new(planner: &Planner, all: &[GroupStatus<'a>], items: &[Item<'a>], scanned: &[Listing]) -> Self {
        let by_path = by_group(planner, all, items);
        let default = if planner.automatic { Fate::Kept } else { Fate::Omitted };
        let (mut directories, has_succeeded) = (BTreeSet::new(), planner.has_succeeded(scanned));
        // `--resume-from` would take an unfinished step for a finished one, but none of these.
        let stepless = all.iter().filter(|_| has_succeeded).flat_map(|step| {
            let loose = step.group.files.iter().filter(|_| step.key.is_loose());
            step.group.temporary.iter().chain(loose).map(Item::id)
        });
        let stepless: BTreeSet<_> = stepless.collect();
        let decide = |item: &Item<'a>| {
            let is_file = item.stat.kind == Kind::File;
            // A job that has succeeded does not resume, and the file replaces nothing.
            let is_result = has_succeeded && item.saved == Saved::Never;
            let fate = match by_path.get(&item.id()).copied().unwrap_or(default) {
                _ if planner.older == Older::Unsupported && !is_file && item.stat.kind != Kind::Deleted => {
                    Fate::Omitted
                }
                _ if item.stat.kind == Kind::Link && item.refers_to.is_none() => Fate::Omitted,
                Fate::Kept | Fate::Superseded if item.whole == Some(false) && !is_result => Fate::Unfinished,
                Fate::Superseded if matches!(planner.older, Older::Omitted | Older::Unsupported) => Fate::Omitted,
                fate => fate,
            };
            let fate = match (fate, item.saved) {
                (Fate::Unfinished, _) if is_result && stepless.contains(&item.id()) => Fate::Kept,
                (Fate::Unfinished, Saved::Current) => Fate::Kept,
                (Fate::Unfinished, _) if item.stat.kind == Kind::Deleted && !planner.automatic => Fate::Kept,
                _ => fate,
            };
            // Each directory is stored once, by the lowest rank that has it.
            let is_kept_directory = item.stat.kind == Kind::Directory && matches!(fate, Fate::Kept | Fate::Superseded);
            (!is_kept_directory || directories.insert(item.path())).then_some((*item, fate))
        };
        let entries: Vec<_> = items.iter().filter_map(decide).collect();
        let withheld = entries
            .iter()
            .filter(|(_, fate)| matches!(fate, Fate::Unfinished | Fate::Omitted));
        let committed_aside: BTreeSet<_> = group::items(scanned)
            .filter(|item| names::is_within(item.path(), &planner.incomplete) && !item.is_new())
            .map(|item| item.id())
            .collect();
        let kept = entries
            .iter()
            .filter(|(_, fate)| matches!(fate, Fate::Kept | Fate::Superseded));
        let kept = kept.map(|(item, _)| item);
        let is_set_aside = |directory: &String| {
            let mut steps = all.iter();
            steps.any(|step| step.is_set_aside() && step.key.directory.as_ref() == Some(directory))
        };
        let changed = kept
            .clone()
            .filter(|item| item.is_new() && !committed_aside.contains(&item.id()));
        let closed = changed.clone().filter(|item| !item.incidental && item.age > Age::Open);
        let has_settled =
            |item: &Item<'_>| item.age == Age::Settled || (item.stat.kind == Kind::Deleted && item.age > Age::Fresh);
        let is_amended =
            (planner.is_partial && planner.older != Older::Omitted) || !planner.incomplete.iter().all(is_set_aside);
        let has_vanished = scanned.iter().any(|listing| listing.end == Some(End::Vanished));
        Self {
            withheld: withheld.map(|(item, _)| item.id()).collect(),
            older: planner.older,
            has_changes: is_amended || changed.clone().next().is_some(),
            is_quiet: (is_amended || closed.clone().next().is_some()) && closed.clone().all(has_settled),
            has_open_files: kept.clone().any(|item| item.age <= Age::Open),
            has_written_files: !has_vanished && kept.clone().any(|item| item.origin == Origin::Written),
            entries,
        }
    }

    pub(super) fn keeps(&self, item: &Item<'_>) -> bool {
        !self.withheld.contains(&(item.rank, item.path()))
    }

    /// The files that it has as they are now.
    pub(super) fn kept_files(&self) -> impl Iterator<Item = &Item<'a>> {
        let files = self.entries.iter().filter(|(item, _)| item.stat.kind == Kind::File);
        files.filter(|(_, fate)| *fate == Fate::Kept).map(|(item, _)| item)
    }

    pub(super) fn unfinished_files(&self) -> impl Iterator<Item = &Item<'a>> {
        let files = self.entries.iter().filter(|(item, _)| item.stat.kind == Kind::File);
        files
            .filter(|(_, fate)| *fate == Fate::Unfinished)
            .map(|(item, _)| item)
    }

    pub(super) fn unfinished(&self) -> BTreeMap<u32, Vec<String>> {
        let mut paths: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for item in self.unfinished_files() {
            paths.entry(item.rank).or_default().push(item.path().to_owned());
        }
        paths
    }

    pub(super) fn files(&self) -> Files {
        let mut files = Files::new();
        for (item, fate) in &self.entries {
            let saved = match fate {
                Fate::Unfinished if item.saved == Saved::Outdated => Saved::Previous,
                Fate::Unfinished | Fate::Omitted => continue,
                _ if item.stat.kind == Kind::Deleted => continue,
                Fate::Superseded => Saved::Superseded,
                Fate::Kept => item.saved,
            };
            files.entry(item.rank).or_default().push(Entry {
                saved,
                incidental: item.incidental || (saved == Saved::Superseded && self.older == Older::IfPresent),
                ..item.entry.clone()
            });
        }
        // A checkpoint of an empty directory needs a shard too.
        if files.is_empty() {
            files.insert(0, Vec::new());
        }
        files
    }
}
