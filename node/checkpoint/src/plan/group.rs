//! Partitions the gang's files into groups that must be checkpointed atomically.
//!
//! A group is a step's or a framework's directory with its pointer files, the files of one directory that share a step number, or
//! all remaining files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use super::framework::marks_directory;
use crate::names;
use crate::platform::Kind;
use crate::record::Origin;
use crate::scan::{Entry, Listing, Saved};

/// An entry on one rank.
#[derive(Clone, Copy)]
pub(super) struct Item<'a> {
    pub(super) rank: u32,
    pub(super) entry: &'a Entry,
}

impl Deref for Item<'_> {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        self.entry
    }
}

impl<'a> Item<'a> {
    pub(super) fn path(&self) -> &'a str {
        &self.entry.stat.path
    }

    pub(super) fn name(&self) -> &'a str {
        names::split(self.path()).1
    }

    pub(super) fn id(&self) -> (u32, &'a str) {
        (self.rank, self.path())
    }

    pub(super) fn is_new(&self) -> bool {
        self.saved != Saved::Current
    }

    pub(super) fn is_weights(&self) -> bool {
        names::is_weights(self.path())
    }

    /// Whether a file outside any step is a part of a save that overwrites its files. Its name alone does not show that.
    pub(super) fn is_state(&self, nodes: usize) -> bool {
        let has_format = self.whole.is_some() && !self.incidental;
        self.is_weights() && (has_format || self.is_model_or_optimizer() || nodes > 1)
    }

    fn is_model_or_optimizer(&self) -> bool {
        ["model.", "optim"].iter().any(|prefix| self.name().starts_with(prefix))
    }

    /// Whether it is a new file outside any step that no other depends on. It cannot be mixed with an earlier save.
    pub(super) fn is_apart(&self, key: &Key) -> bool {
        key.is_loose() && self.saved == Saved::Never && !self.is_model_or_optimizer()
    }
}

/// A group's epoch and step. `None` if its name has no step.
pub(super) type Order = Option<(Option<u64>, u64)>;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// The name shared by the groups of successive steps.
    pub(super) series: String,
    /// Some jobs count steps within each epoch.
    epoch: Option<u64>,
    pub(super) step: Option<u64>,
    /// With its trailing slash; empty for the top level.
    pub(super) directory: Option<String>,
}

impl Key {
    fn of_directory(parent: &str, name: &str) -> Self {
        let step = names::step(name, false).or_else(|| name.parse().ok());
        let directory = format!("{parent}{name}/");
        // Only the step and the epoch count up. Other digits, as in `fold1-step-9`, name a series of their own.
        let counter = ["global_step", "step", "iter", "epoch", "checkpoint", "ckpt"]
            .iter()
            .filter_map(|word| name.find(word))
            .min();
        let (fixed, counting) = name.split_at(counter.unwrap_or(0));
        let series = step.map_or_else(
            || directory.clone(),
            |_| format!("{parent}{fixed}{}/", names::without_digits(counting)),
        );
        Self {
            series,
            epoch: names::number_after(name, "epoch"),
            step,
            directory: Some(directory),
        }
    }

    fn of_file(parent: &str, name: &str, maybe_rank: bool) -> Option<Self> {
        Some(Self {
            series: format!("{parent}*"),
            epoch: names::number_after(name, "epoch"),
            step: Some(names::step(name, maybe_rank)?),
            directory: None,
        })
    }

    /// The group that a gang's directory or numbered file would form.
    pub(super) fn of_step(path: &str) -> Option<Self> {
        let (parent, name) = names::split(path.trim_end_matches('/'));
        match path.ends_with('/') {
            true => Some(Self::of_directory(parent, name)),
            false => Self::of_file(parent, name, true),
        }
    }

    /// Its position in its series.
    pub(super) fn order(&self) -> Order {
        self.step.map(|step| (self.epoch, step))
    }

    /// Whether this is the group of all remaining files, which belong to no step or checkpoint directory.
    pub(super) fn is_loose(&self) -> bool {
        self.step.is_none() && self.directory.is_none()
    }

    /// The path of its directory, unless that is the top level.
    pub(super) fn name(&self) -> Option<&str> {
        self.directory.as_ref()?.strip_suffix('/')
    }

    pub(super) fn parent_and_name(&self) -> Option<(&str, &str)> {
        Some(names::split(self.name()?))
    }
}

#[derive(Default)]
pub(super) struct Group<'a> {
    /// The files of the save.
    pub(super) files: Vec<Item<'a>>,
    /// Those of the last checkpoint that the job has deleted.
    pub(super) deleted: Vec<Item<'a>>,
    /// Directories, symlinks, and the files that are no part of a save.
    pub(super) others: Vec<Item<'a>>,
    /// Entries under a temporary name, which will join the group when renamed.
    pub(super) temporary: Vec<Item<'a>>,
    /// Pointer files, such as `latest`, next to the group's directory, regardless of their current target.
    pub(super) pointers: Vec<Item<'a>>,
    /// Stored, because it is needed for each of the files.
    has_weights: bool,
}

impl Group<'_> {
    /// Its file count and combined stamps.
    pub(super) fn summary(&self) -> (usize, u64) {
        (
            self.files.len(),
            self.files.iter().map(|file| file.stat.stamp).fold(0, u64::wrapping_add),
        )
    }

    /// Whether this attempt wrote any of its files, as opposed to restoring them.
    pub(super) fn is_written(&self) -> bool {
        self.files.iter().any(|file| file.origin == Origin::Written)
    }

    pub(super) fn is_new(&self) -> bool {
        self.files.iter().any(Item::is_new)
    }

    pub(super) fn has_weights(&self) -> bool {
        self.has_weights
    }

    /// Whether it is a new directory without files.
    pub(super) fn has_only_begun(&self) -> bool {
        let is_new_directory = |item: &Item<'_>| item.stat.kind == Kind::Directory && item.saved == Saved::Never;
        [&self.files, &self.deleted, &self.temporary]
            .iter()
            .all(|items| items.is_empty())
            && self.others.iter().all(is_new_directory)
    }
}

/// The files that hold a save's training state: its weights, or without any, all but its pointer files.
pub(super) fn state_files<'a, 'b>(group: &'b Group<'a>) -> impl Iterator<Item = &'b Item<'a>> {
    let has_weights = group.has_weights();
    let is_state = move |file: &&Item<'_>| file.is_weights() == has_weights && !names::is_pointer(file.name());
    group.files.iter().filter(is_state)
}

pub(super) fn items(listings: &[Listing]) -> impl Iterator<Item = Item<'_>> {
    (0..)
        .zip(listings)
        .flat_map(|(rank, listing)| listing.entries.iter().map(move |entry| Item { rank, entry }))
}

/// Deduplicates restored files, of which every rank has a copy. One rank's copy is listed, until any rank rewrites or
/// deletes its own.
pub(super) fn distinct(listings: &[Listing]) -> Vec<Item<'_>> {
    let mut intact: BTreeMap<&str, usize> = BTreeMap::new();
    for item in items(listings).filter(|item| item.origin != Origin::Written) {
        *intact.entry(item.path()).or_default() += 1;
    }
    let counts = |item: &Item<'_>| match item.origin {
        Origin::Shared(rank) => rank % listings.len() as u32 == item.rank && intact[item.path()] == listings.len(),
        Origin::Written | Origin::Own => item.stat.kind != Kind::Unsupported,
    };
    items(listings).filter(counts).collect()
}

/// Directories that look like a step but hold other steps, as in `bert-epoch3/checkpoint-500`.
fn runs<'a>(items: &[Item<'a>]) -> BTreeSet<&'a str> {
    let mut runs = BTreeSet::new();
    for path in items.iter().map(Item::path).filter(|path| path.ends_with('/')) {
        let mut steps = path
            .rmatch_indices('/')
            .filter_map(|(end, _)| Some((&path[..end], names::step(names::split(&path[..end]).1, false)?)));
        // DeepSpeed's counter can lag that of the Trainer step around it.
        let is_inner = |path: &str| {
            let (parent, name) = names::split(path);
            name.starts_with("global_step") && names::split(parent.trim_end_matches('/')).1.starts_with("checkpoint-")
        };
        let innermost = steps.find(|(path, _)| !is_inner(path)).map(|(_, step)| step);
        runs.extend(
            steps
                .filter(|(_, step)| Some(*step) != innermost)
                .map(|(outer, _)| outer),
        );
    }
    runs
}

/// Returns the outermost directory of `path` that forms a group, and whether a component up to there has a temporary
/// name.
fn enclosing(path: &str, marked: &BTreeSet<&str>, runs: &BTreeSet<&str>) -> (Option<Key>, bool) {
    if marked.contains("") {
        return (
            Some(Key {
                directory: Some(String::new()),
                ..Key::default()
            }),
            false,
        );
    }
    for (end, _) in path.match_indices('/') {
        let (parent, name) = names::split(&path[..end]);
        let renamed = names::final_name(name);
        let key = Key::of_directory(parent, renamed.unwrap_or(name));
        let is_marked =
            marked.contains(&path[..=end]) || key.directory.as_deref().is_some_and(|path| marked.contains(path));
        if is_marked || (names::step(name, false).is_some() && !runs.contains(&path[..end])) {
            return (Some(key), renamed.is_some());
        }
        if renamed.is_some() {
            return (None, true);
        }
    }
    (None, false)
}

/// Directories whose files are numbered by the ranks that write them, as in `step0` and `step1`, and not by steps.
fn numbered_by_rank<'a>(items: &[Item<'a>]) -> BTreeSet<&'a str> {
    let mut found: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for item in items.iter().filter(|item| item.stat.kind == Kind::File) {
        let (parent, name) = names::split(item.path());
        if let Some(number) = names::step(name, true) {
            found.entry(parent).or_default().insert((number, u64::from(item.rank)));
        }
    }
    found.retain(|_, files| files.len() > 1 && files.iter().all(|(number, rank)| number == rank));
    found.into_keys().collect()
}

pub(super) fn groups<'a>(items: &[Item<'a>], nodes: usize) -> BTreeMap<Key, Group<'a>> {
    let (pointers, others): (Vec<Item<'a>>, Vec<_>) = items
        .iter()
        .filter(|item| !item.path().starts_with(names::INCOMPLETE))
        .partition(|item| item.stat.kind == Kind::File && names::is_pointer(item.name()));
    let marked = others
        .iter()
        .filter(|item| marks_directory(item.name()))
        .map(|item| names::split(item.path()).0)
        .collect();
    let (mut groups, mut directories) = (BTreeMap::<Key, Group<'_>>::new(), BTreeMap::new());
    let runs = runs(&others);
    let by_rank = numbered_by_rank(if nodes > 1 { &others } else { &[] });
    for item in others.into_iter().chain(pointers.clone()) {
        let (parent, name) = names::split(item.path());
        let (inside, in_temporary) = directories
            .entry(parent)
            .or_insert_with(|| enclosing(parent, &marked, &runs))
            .clone();
        let temporary = in_temporary || (inside.is_none() && names::final_name(name).is_some());
        let is_deleted = item.stat.kind == Kind::Deleted;
        let is_file = item.stat.kind == Kind::File || (is_deleted && !name.is_empty());
        let pointee = || {
            let target = item.refers_to.as_deref().filter(|_| names::is_pointer(name))?;
            let named = |key: &&Key| {
                key.parent_and_name().is_some_and(|(above, name)| {
                    above == parent && (name == target || (key.step.is_some() && key.step == target.parse().ok()))
                })
            };
            groups.keys().find(named).cloned()
        };
        let numbered = || Key::of_file(parent, name, nodes > 1).filter(|_| is_file && !by_rank.contains(parent));
        let key = inside.or_else(pointee).or_else(numbered).unwrap_or_default();
        let is_loose = key.is_loose();
        let is_saved = is_file && !item.is_in_use() && (!is_loose || (item.is_state(nodes) && !temporary));
        let group = groups.entry(key).or_default();
        match (is_saved, is_deleted) {
            (_, false) if temporary && !is_loose => group.temporary.push(item),
            (true, false) => group.files.push(item),
            (true, true) if !temporary => group.deleted.push(item),
            _ => group.others.push(item),
        }
    }
    let mut beside: BTreeMap<_, Vec<_>> = BTreeMap::new();
    pointers
        .into_iter()
        .for_each(|pointer| beside.entry(names::split(pointer.path()).0).or_default().push(pointer));
    for (key, group) in &mut groups {
        group.has_weights = group.files.iter().any(Item::is_weights);
        group.pointers.extend(
            key.parent_and_name()
                .and_then(|(parent, _)| beside.get(parent))
                .into_iter()
                .flatten(),
        );
    }
    groups
}
