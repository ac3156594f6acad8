//! Learns which file an in-place save writes last, such as `critic.pt` after `actor.pt`, when no name or marker shows
//! it.

use std::collections::{BTreeMap, BTreeSet};

use super::group::{Group, Item};
use crate::names;
use crate::record::Origin;
use crate::scan::{Listing, Saved};

/// A rank and a directory. Clocks differ between ranks, and directories may belong to separate runs.
type RankDirectory = (u32, String);

/// Saves in a row that must end with the same file.
const STREAK_MIN: u32 = 3;

/// The write pattern of the complete saves in one [`RankDirectory`]. Digits are removed from file names, because
/// processes write their shards in any order.
#[derive(Default)]
struct WritePattern {
    /// When the newest save ended.
    saved_ns: u64,
    /// The file written last in each of the latest `streak` saves.
    last: String,
    streak: u32,
    /// The files written by every save in the streak.
    regular: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct WriteOrder(BTreeMap<RankDirectory, WritePattern>);

impl WriteOrder {
    /// Learns from a complete group. Idempotent.
    pub(super) fn learn(&mut self, group: &Group<'_>) {
        for (location, mut files) in newest(group) {
            let pattern = self.0.entry(location).or_default();
            files.retain(|_, file| file.stat.modified_ns > pattern.saved_ns);
            let Some((last, end)) = files.iter().max_by_key(|(_, file)| file.stat.modified_ns) else {
                continue;
            };
            pattern.saved_ns = end.stat.modified_ns;
            let is_tie = files
                .values()
                .filter(|file| file.stat.modified_ns == pattern.saved_ns)
                .count()
                > 1;
            if pattern.streak >= STREAK_MIN
                && files.keys().all(|name| !pattern.regular.contains(name))
                && files.len() == 1
            {
                // An occasional file says nothing about the others.
                continue;
            }
            if files
                .get(&pattern.last)
                .is_some_and(|file| file.stat.modified_ns == pattern.saved_ns)
            {
                pattern.regular.retain(|name| files.contains_key(name));
            } else {
                (pattern.last, pattern.streak) = (last.clone(), 0);
                pattern.regular = files.keys().cloned().collect();
            }
            // A single file reveals no order, so the next save starts a new streak.
            if pattern.regular.len() < 2 {
                pattern.last.clear();
            }
            pattern.streak += u32::from(!is_tie);
        }
    }

    /// Returns the file that is usually written last, if the save in progress has not rewritten it yet.
    pub(super) fn awaited<'a>(&self, group: &Group<'a>) -> Option<&'a str> {
        newest(group).into_iter().find_map(|(location, files)| {
            let pattern = self.0.get(&location).filter(|pattern| pattern.streak >= STREAK_MIN)?;
            let last = files.get(&pattern.last)?;
            let mut regular = pattern.regular.iter().filter_map(|name| files.get(name));
            regular
                .any(|file| file.stat.modified_ns > last.stat.modified_ns)
                .then(|| last.path())
        })
    }
}

/// Returns the newest weight file for each rank, directory and name. Skips best-model files, which are saved only while
/// the score improves.
fn newest<'a>(group: &Group<'a>) -> BTreeMap<RankDirectory, BTreeMap<String, Item<'a>>> {
    let mut files = group.files.clone();
    files.retain(|file| {
        file.origin == Origin::Written
            && file.whole.is_some()
            && file.is_weights()
            && !["best", "top"]
                .iter()
                .any(|word| file.name().to_lowercase().contains(word))
    });
    files.sort_by_key(|file| file.stat.modified_ns);
    let mut by_location = BTreeMap::<_, BTreeMap<_, _>>::new();
    for file in files {
        let (directory, name) = names::split(file.path());
        by_location
            .entry((file.rank, directory.to_owned()))
            .or_default()
            .insert(names::without_digits(name), file);
    }
    by_location
}

/// Given one rank's paths and modification times, returns the optimizer files that are older than the model beside them.
pub(crate) fn early_optimizers<'a>(files: impl Iterator<Item = (&'a str, u64)>) -> BTreeSet<String> {
    let weights: BTreeMap<&str, u64> = files.filter(|(path, _)| names::is_weights(path)).collect();
    let (mut models, mut early) = (BTreeMap::<&str, u64>::new(), BTreeSet::new());
    // Within a directory, `model.*` sorts before `optim*`.
    for (path, modified_ns) in weights {
        let (directory, name) = names::split(path);
        if name.starts_with("model.") {
            models.insert(directory, modified_ns);
        } else if name.starts_with("optim") && models.get(directory).is_some_and(|model_ns| modified_ns < *model_ns) {
            early.insert(path.to_owned());
        }
    }
    early
}

/// The [`early_optimizers`] among the files that were overwritten since the last checkpoint.
pub(crate) fn rewritten_early_optimizers(listing: &Listing) -> BTreeSet<String> {
    let rewritten = listing.entries.iter().filter(|entry| entry.saved == Saved::Outdated);
    early_optimizers(rewritten.map(|entry| (entry.stat.path.as_str(), entry.stat.modified_ns)))
}
