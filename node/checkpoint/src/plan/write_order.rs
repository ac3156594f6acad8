//! Learns which file ends a save in place, such as `critic.pt` after `actor.pt`. No name or marker says so.

use std::collections::{BTreeMap, BTreeSet};

use super::group::{Group, Item};
use crate::names;
use crate::record::Origin;

/// A rank and a directory. Clocks differ between ranks, and directories may belong to separate runs.
type Place = (u32, String);

/// Saves in a row that must end with the same file.
const STREAK_MIN: u32 = 3;

/// The committed saves of one place. Files are named without digits, because processes write their shards in any order.
#[derive(Default)]
struct Habit {
    /// When the newest save ended.
    saved_ns: u64,
    /// The file that ended the latest saves, and their number.
    last: String,
    streak: u32,
    /// The files that all of those wrote.
    regular: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct WriteOrder(BTreeMap<Place, Habit>);

impl WriteOrder {
    /// Takes a committed group, any number of times.
    pub(super) fn learn(&mut self, group: &Group<'_>) {
        for (place, mut files) in newest(group) {
            let habit = self.0.entry(place).or_default();
            files.retain(|_, file| file.stat.modified_ns > habit.saved_ns);
            let Some((last, end)) = files.iter().max_by_key(|(_, file)| file.stat.modified_ns) else {
                continue;
            };
            habit.saved_ns = end.stat.modified_ns;
            let is_tie = files
                .values()
                .filter(|file| file.stat.modified_ns == habit.saved_ns)
                .count()
                > 1;
            if habit.streak >= STREAK_MIN && files.keys().all(|name| !habit.regular.contains(name)) && files.len() == 1
            {
                // An occasional file says nothing about the others.
                continue;
            }
            if files
                .get(&habit.last)
                .is_some_and(|file| file.stat.modified_ns == habit.saved_ns)
            {
                habit.regular.retain(|name| files.contains_key(name));
            } else {
                (habit.last, habit.streak) = (last.clone(), 0);
                habit.regular = files.keys().cloned().collect();
            }
            // A file that was saved alone has ended nothing, and the next save starts afresh.
            if habit.regular.len() < 2 {
                habit.last.clear();
            }
            habit.streak += u32::from(!is_tie);
        }
    }

    /// Returns the path that has yet to end the save in progress.
    pub(super) fn awaited<'a>(&self, group: &Group<'a>) -> Option<&'a str> {
        newest(group).into_iter().find_map(|(place, files)| {
            let habit = self.0.get(&place).filter(|habit| habit.streak >= STREAK_MIN)?;
            let last = files.get(&habit.last)?;
            let mut regular = habit.regular.iter().filter_map(|name| files.get(name));
            regular
                .any(|file| file.stat.modified_ns > last.stat.modified_ns)
                .then(|| last.path())
        })
    }
}

/// A best model is left out: it is part of every save only while the score improves.
fn newest<'a>(group: &Group<'a>) -> BTreeMap<Place, BTreeMap<String, Item<'a>>> {
    let mut files = group.files.clone();
    files.retain(|file| {
        file.origin == Origin::Written
            && names::is_weights(file.path())
            && !["best", "top"]
                .iter()
                .any(|word| file.name().to_lowercase().contains(word))
    });
    files.sort_by_key(|file| file.stat.modified_ns);
    let mut places = BTreeMap::<_, BTreeMap<_, _>>::new();
    for file in files {
        let (directory, name) = names::split(file.path());
        places
            .entry((file.rank, directory.to_owned()))
            .or_default()
            .insert(names::without_digits(name), file);
    }
    places
}
