//! Learns which file ends a save in place, such as `critic.pt` after `actor.pt`. No name or marker says so.

use std::collections::BTreeMap;

use super::group::{Group, Item};
use crate::names;
use crate::record::Origin;

/// A rank and a directory. Clocks differ between ranks, and directories may belong to separate runs.
type Place = (u32, String);

/// One of the files that every committed save has rewritten.
struct Regular {
    modified_ns: u64,
    /// Whether it was always written last; unknown until the second save.
    is_last: Option<bool>,
}

/// Files are named without digits, because processes write their shards in any order.
#[derive(Default)]
pub(super) struct WriteOrder(BTreeMap<Place, BTreeMap<String, Regular>>);

impl WriteOrder {
    /// Takes a committed group, any number of times.
    pub(super) fn learn(&mut self, group: &Group<'_>) {
        for (place, files) in newest(group) {
            let modified_ns = |name: &String| files.get(name).map_or(0, |file| file.stat.modified_ns);
            let first = |name: &String| {
                (
                    name.clone(),
                    Regular {
                        modified_ns: modified_ns(name),
                        is_last: None,
                    },
                )
            };
            let regular = self.0.entry(place).or_insert_with(|| files.keys().map(first).collect());
            if regular.iter().all(|(name, file)| modified_ns(name) <= file.modified_ns) {
                continue;
            }
            regular.retain(|name, file| modified_ns(name) > file.modified_ns);
            let ends = regular
                .values()
                .map(|file| file.modified_ns)
                .max()
                .zip(regular.keys().map(modified_ns).max());
            for (name, file) in regular {
                *file.is_last.get_or_insert(true) &= ends == Some((file.modified_ns, modified_ns(name)));
                file.modified_ns = modified_ns(name);
            }
        }
    }

    /// Returns the path that has yet to end the save in progress.
    pub(super) fn awaited<'a>(&self, group: &Group<'a>) -> Option<&'a str> {
        newest(group).into_iter().find_map(|(place, files)| {
            let regular = self.0.get(&place)?;
            let latest = |is_last| {
                let chosen = regular.iter().filter(|(_, file)| file.is_last == Some(is_last));
                chosen
                    .filter_map(|(name, _)| files.get(name))
                    .max_by_key(|file| file.stat.modified_ns)
            };
            let (last, other) = (latest(true)?, latest(false)?);
            (other.stat.modified_ns > last.stat.modified_ns).then(|| last.path())
        })
    }
}

/// A best model is left out: it is part of every save only while the score improves.
fn newest<'a>(group: &Group<'a>) -> BTreeMap<Place, BTreeMap<String, Item<'a>>> {
    let mut files = group.files.clone();
    files.retain(|file| {
        file.origin == Origin::Written && names::is_weights(file.path()) && !file.name().to_lowercase().contains("best")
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
