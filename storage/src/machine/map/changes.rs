//! Diffs two versions of a map, so that readers can update derived views incrementally.

use std::sync::Arc;

use super::{Kind, Map, Tree};

impl<K: Ord, V: PartialEq> Map<K, V> {
    /// Returns the keys that were added, removed or modified, in order.
    ///
    /// Shared subtrees are skipped, so for a modified clone the cost is proportional to the changes.
    #[must_use]
    pub fn changes<'a>(&'a self, before: &'a Self) -> Vec<&'a K> {
        let (mut own, mut other, mut changed) = (Walk::new(self), Walk::new(before), Vec::new());
        loop {
            let (here, there) = (own.peek(), other.peek());
            // Descend into the taller subtree first, so that both walks reach a shared subtree together.
            match (here.height(), there.height()) {
                (0, 0) => match (here, there) {
                    (Next::Entry(key, value), Next::Entry(old, before)) if key == old => {
                        changed.extend((value != before).then_some(key));
                        own.skip();
                        other.skip();
                    }
                    (Next::Entry(key, _), Next::Entry(old, _)) if old < key => {
                        changed.push(old);
                        other.skip();
                    }
                    (Next::Entry(key, _), _) => {
                        changed.push(key);
                        own.skip();
                    }
                    (_, Next::Entry(old, _)) => {
                        changed.push(old);
                        other.skip();
                    }
                    _ => return changed,
                },
                _ if here.is_same(&there) => {
                    own.skip();
                    other.skip();
                }
                (own_height, other_height) => {
                    if own_height >= other_height {
                        own.descend();
                    }
                    if other_height >= own_height {
                        other.descend();
                    }
                }
            }
        }
    }
}

/// An in-order traversal that can skip subtrees.
struct Walk<'a, K, V> {
    /// Number of levels in the tree.
    height: usize,
    root: Option<&'a Arc<Tree<K, V>>>,
    /// The path from the root, with the index of each node's next entry or child.
    path: Vec<(&'a Tree<K, V>, usize)>,
}

/// The next item of a [`Walk`].
enum Next<'a, K, V> {
    /// A subtree with its height.
    Subtree(usize, &'a Arc<Tree<K, V>>),
    Entry(&'a K, &'a V),
    End,
}

impl<K, V> Next<'_, K, V> {
    fn height(&self) -> usize {
        match self {
            Next::Subtree(height, _) => *height,
            Next::Entry(..) | Next::End => 0,
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        matches!((self, other), (Next::Subtree(_, own), Next::Subtree(_, other)) if Arc::ptr_eq(own, other))
    }
}

impl<'a, K, V> Walk<'a, K, V> {
    fn new(map: &'a Map<K, V>) -> Self {
        let (mut height, mut tree) = (0, map.root.as_deref());
        while let Some(subtree) = tree {
            height += 1;
            tree = match &subtree.kind {
                Kind::Leaf(_) => None,
                Kind::Branch(children) => children.first().map(|(_, child)| &**child),
            };
        }
        Self {
            height,
            root: map.root.as_ref(),
            path: Vec::new(),
        }
    }

    fn peek(&mut self) -> Next<'a, K, V> {
        if let Some(root) = self.root {
            return Next::Subtree(self.height, root);
        }
        while let Some((tree, at)) = self.path.last() {
            let next = match &tree.kind {
                Kind::Leaf(entries) => entries.get(*at).map(|(key, value)| Next::Entry(key, value)),
                Kind::Branch(children) => {
                    let height = self.height - self.path.len();
                    children.get(*at).map(|(_, child)| Next::Subtree(height, child))
                }
            };
            match next {
                Some(next) => return next,
                None => self.path.pop(),
            };
        }
        Next::End
    }

    /// Skips the next entry or subtree.
    fn skip(&mut self) {
        if self.root.take().is_none()
            && let Some((_, at)) = self.path.last_mut()
        {
            *at += 1;
        }
    }

    /// Descends into the next subtree.
    fn descend(&mut self) {
        if let Next::Subtree(_, subtree) = self.peek() {
            self.skip();
            self.path.push((subtree, 0));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::FANOUT_MAX;
    use super::super::tests::next_random;
    use super::*;

    #[test]
    fn changes_match_naive_diff() {
        for mut seed in 0..200 {
            let keys = [4, 100, 3000][usize::try_from(seed % 3).unwrap()];
            let mut now: Map<u64, u64> = (0..keys).filter(|key| key % 3 != 1).map(|key| (key, 0)).collect();
            let before = now.clone();
            for _ in 0..next_random(&mut seed) % 60 {
                let key = next_random(&mut seed) % keys;
                match next_random(&mut seed) % 3 {
                    0 => now.remove(&key),
                    value => now.insert(key, value - 1),
                };
            }
            let differs = |key: &u64| now.get(key) != before.get(key);
            let expected: Vec<u64> = (0..keys).filter(differs).collect();
            assert!(now.changes(&before).into_iter().eq(&expected));
            assert!(before.changes(&now).into_iter().eq(&expected));
            assert_eq!(now.changes(&Map::new()).len(), now.len());
        }
    }

    #[test]
    fn changes_skip_shared_subtrees() {
        let comparisons = Cell::new(0);
        /// Counts how often it is compared.
        #[derive(Clone)]
        struct CountingValue<'a>(&'a Cell<u32>);
        impl PartialEq for CountingValue<'_> {
            fn eq(&self, _: &Self) -> bool {
                self.0.set(self.0.get() + 1);
                false
            }
        }
        let mut map: Map<u64, CountingValue<'_>> = (0..100_000).map(|key| (key, CountingValue(&comparisons))).collect();
        let before = map.clone();
        map.insert(50_000, CountingValue(&comparisons));
        map.insert(100_000, CountingValue(&comparisons));
        // At most the two modified leaves and a new one are visited. Every comparison reports a difference.
        let most = 3 * FANOUT_MAX;
        assert!(map.changes(&before).len() <= most && comparisons.get() as usize <= most);
    }
}
