//! Bulk loading of sorted entries, for reading snapshots.

use std::sync::{Arc, OnceLock};

use super::{FANOUT_MAX, Kind, Map, Tree, split};

impl<K: Ord + Clone, V: Clone> Map<K, V> {
    /// Inserts entries. If they are sorted and all follow the last key, they are appended as whole leaves.
    pub fn append(&mut self, entries: Vec<(K, V)>) {
        let is_sorted = entries.is_sorted_by(|(one, _), (next, _)| one < next);
        let is_after_last = entries
            .first()
            .is_some_and(|(first, _)| self.last().is_none_or(|(last, _)| last < first));
        if !(is_sorted && is_after_last) {
            for (key, value) in entries {
                self.insert(key, value);
            }
            return;
        }
        self.len += entries.len();
        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            self.push_leaf(Tree::of(Kind::Leaf(entries.by_ref().take(FANOUT_MAX).collect())));
        }
    }

    /// Appends a leaf at the right edge of the tree.
    fn push_leaf(&mut self, leaf: Tree<K, V>) {
        let Some(root) = self.root.as_mut() else {
            self.root = Some(Arc::new(leaf));
            return;
        };
        let right = match root.kind {
            Kind::Leaf(_) => Some(leaf),
            Kind::Branch(_) => Arc::make_mut(root).push_leaf(leaf),
        };
        if let Some(right) = right {
            self.root = Some(Arc::new(Tree::new_root(Arc::clone(root), right)));
        }
    }
}

impl<K: Ord + Clone, V: Clone> Tree<K, V> {
    /// Appends a leaf to this subtree. Returns the new right sibling if the branch was split.
    fn push_leaf(&mut self, leaf: Self) -> Option<Self> {
        self.sum = OnceLock::new();
        let Kind::Branch(children) = &mut self.kind else {
            return Some(leaf);
        };
        let (_, last) = children.last_mut().expect("a branch is never empty");
        let right = match last.kind {
            Kind::Leaf(_) => Some(leaf),
            Kind::Branch(_) => Arc::make_mut(last).push_leaf(leaf),
        }?;
        children.push((right.min_key().clone(), Arc::new(right)));
        split(children, children.len() - 1).map(|right| Self::of(Kind::Branch(right)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::digest;
    use super::*;

    #[test]
    fn append_matches_individual_inserts() {
        for parts in [&[5, 700, 32, 1, 3000][..], &[1, 0, 33, 4096]] {
            let (mut appended, mut one_by_one, mut next) = (Map::new(), Map::new(), 0);
            for part in parts {
                let entries: Vec<(u64, u64)> = (next..next + part).map(|key| (2 * key, key)).collect();
                one_by_one = entries
                    .iter()
                    .copied()
                    .fold(one_by_one, |mut map: Map<_, _>, (key, value)| {
                        map.insert(key, value);
                        map
                    });
                appended.append(entries);
                next += part;
            }
            // Unsorted keys between existing ones take the slow path.
            let late = [(7, 1), (3, 2), (7, 3)];
            appended.append(late.to_vec());
            for (key, value) in late {
                one_by_one.insert(key, value);
            }
            assert_eq!(appended, one_by_one);
            assert_eq!(appended.sum(&digest), one_by_one.sum(&digest));
            for key in 0..2 * next {
                assert_eq!(appended.get(&key), one_by_one.get(&key));
                assert_eq!(appended.remove(&key), one_by_one.remove(&key));
            }
            assert!(appended.is_empty() && appended.root.is_none());
        }
    }
}
