//! Decides which rank of a gang supplies each path of a merged directory.

use std::collections::{BTreeMap, BTreeSet};

pub use holdfast_client::job_backend::listing::{ListingEntry, Provenance, Selection, Version, short_hash};

#[derive(Clone, Copy)]
struct Choice {
    rank: u32,
    is_directory: bool,
    version: Version,
    differs: bool,
}

/// The union of listings. Among versions of equal provenance, the one added first wins.
#[derive(Default)]
pub(crate) struct Merge {
    chosen: BTreeMap<String, Choice>,
    /// Estimated memory use of `chosen`.
    pub(crate) bytes: usize,
}

impl Merge {
    pub(crate) fn add(&mut self, rank: u32, listed: ListingEntry) {
        let ListingEntry {
            path,
            is_directory,
            version,
        } = listed;
        let new = Choice {
            rank,
            is_directory,
            version,
            differs: false,
        };
        match self.chosen.get_mut(&path) {
            // Outputs may overlap.
            Some(old) if old.rank == rank => {}
            Some(old) if version.provenance > old.version.provenance => *old = new,
            Some(old) => old.differs |= !(is_directory && old.is_directory) && version.conflicts_with(&old.version),
            None => {
                self.bytes += path.len() + size_of::<(String, Choice)>();
                self.chosen.insert(path, new);
            }
        }
    }

    /// Returns the rank that supplies the whole result, if the requested path is a single file that the rank wrote.
    pub(crate) fn decided_by(&self) -> Option<u32> {
        let root = self.chosen.get("")?;
        (!root.is_directory && root.version.provenance == Provenance::Written).then_some(root.rank)
    }

    /// Returns the path hashes of the entries to take from each rank, and the paths that differ between ranks.
    pub(crate) fn finish(self) -> (BTreeMap<u32, BTreeSet<u64>>, BTreeSet<String>) {
        let (mut members, mut differing) = (BTreeMap::<_, BTreeSet<_>>::new(), BTreeSet::new());
        for (path, choice) in &self.chosen {
            let root = (!path.is_empty()).then_some("");
            let mut parents = root
                .into_iter()
                .chain(path.match_indices('/').map(|(at, _)| &path[..at]));
            // Another rank has a file or a symlink where this one has a directory.
            if let Some(parent) = parents.find(|parent| self.chosen.get(*parent).is_some_and(|it| !it.is_directory)) {
                differing.insert(parent.to_owned());
                continue;
            }
            differing.extend(choice.differs.then(|| path.clone()));
            members
                .entry(choice.rank)
                .or_default()
                .insert(short_hash(path.as_bytes()));
        }
        (members, differing)
    }
}

#[cfg(test)]
mod tests {
    use super::Provenance::{Given, Restored, Written};
    use super::*;

    fn listed(path: &str, (provenance, digest): (Provenance, Option<u64>)) -> ListingEntry {
        ListingEntry {
            path: path.trim_end_matches('/').to_owned(),
            is_directory: path.ends_with('/'),
            version: Version {
                provenance,
                bytes: 1,
                digest,
            },
        }
    }

    #[test]
    fn a_written_file_wins_and_then_the_lowest_rank() {
        for (first, second, winner, is_differing) in [
            ((Given, None), (Given, None), 0, false),
            ((Given, None), (Written, None), 1, false),
            ((Restored, Some(1)), (Written, Some(2)), 1, false),
            ((Written, Some(1)), (Restored, Some(2)), 0, false),
            ((Restored, Some(1)), (Restored, Some(2)), 0, true),
            ((Written, Some(1)), (Written, Some(1)), 0, false),
            ((Written, Some(1)), (Written, Some(2)), 0, true),
            ((Written, None), (Written, None), 0, true),
        ] {
            let mut merge = Merge::default();
            merge.add(0, listed("a", first));
            merge.add(1, listed("a", second));
            let (members, differing) = merge.finish();
            let found = (Vec::from_iter(members.into_keys()), differing.contains("a"));
            assert_eq!(found, (vec![winner], is_differing), "{first:?} and {second:?}");
        }
    }

    #[test]
    fn nothing_is_taken_from_below_a_file() {
        let mut merge = Merge::default();
        for (rank, path) in [(0, "/"), (0, "a"), (1, "/"), (1, "a/b/c"), (1, "ab")] {
            merge.add(rank, listed(path, (Written, None)));
        }
        let (members, differing) = merge.finish();
        assert_eq!(members[&1], BTreeSet::from([short_hash(b"ab")]));
        assert_eq!(Vec::from_iter(differing), ["a"]);
    }
}
