//! An unsorted list of node states with lower bounds on their scores, searched block by block.
//!
//! Each block records a minimum that never exceeds any score in it. A search skips the blocks that cannot beat the best
//! result so far, which is most of them.

use super::pool::StateName;
use super::quote::Bound;

/// States per block. A search reads every block's minimum, and the entries of a few blocks.
const BLOCK: usize = 32;

/// A placement's sort key, lowest first: cost, then fullness, then node index. Packed into one integer for fast
/// comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(i128);

impl Rank {
    /// Worse than every real score.
    pub(super) const LAST: Self = Self(i128::MAX);

    pub(super) fn new(cost: i64, fullness: u16, node: u32) -> Self {
        Self(i128::from(cost) << 48 | i128::from(fullness) << 32 | i128::from(node))
    }

    /// Returns the cost, or `i64::MAX` for the worst score.
    pub(super) fn cost(self) -> i64 {
        i64::try_from(self.0 >> 48).unwrap_or(i64::MAX)
    }

    /// Returns the node, or `None` for the worst score.
    pub(super) fn node(self) -> Option<u32> {
        (self != Self::LAST).then_some(self.0 as u32)
    }

    pub(super) fn at(self, cost: i64) -> Self {
        Self(i128::from(cost) << 48 | self.0 & 0xffff_ffff_ffff)
    }

    fn dearer(self, by: i64) -> Self {
        Self(self.0.saturating_add(i128::from(by) << 48))
    }

    fn on(self, node: u32) -> Self {
        Self(self.0 >> 32 << 32 | i128::from(node))
    }
}

/// A state and its cost bound.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) name: StateName,
    pub(super) bound: Bound,
}

/// The result of evaluating an entry.
pub(super) enum Found {
    /// The state cannot beat the best score so far.
    Passed,
    /// The state no longer exists.
    Dead,
    /// The state's first node, and the request's score if it fits.
    Alive(u32, Option<Rank>),
}

/// The states of one node kind and level of spare CPU.
#[derive(Debug, Clone, Default)]
pub(super) struct Shelf {
    ranks: Vec<Rank>,
    entries: Vec<Entry>,
    /// The minimum score of each block.
    lowest: Vec<Rank>,
}

impl Shelf {
    pub(super) fn len(&self) -> usize {
        self.ranks.len()
    }

    pub(super) fn clear(&mut self) {
        self.ranks.clear();
        self.entries.clear();
        self.lowest.clear();
    }

    pub(super) fn push(&mut self, rank: Rank, entry: Entry) {
        match self.lowest.last_mut() {
            Some(lowest) if !self.ranks.len().is_multiple_of(BLOCK) => *lowest = rank.min(*lowest),
            _ => self.lowest.push(rank),
        }
        self.ranks.push(rank);
        self.entries.push(entry);
    }

    /// Evaluates every state that may beat `best`, and returns the new best. Each real cost exceeds the stored one by
    /// at least `more`. `look` receives the entry, its stored score and the best so far.
    pub(super) fn search(
        &mut self,
        mut best: Rank,
        more: i64,
        mut look: impl FnMut(&Entry, Rank, Rank) -> Found,
    ) -> Rank {
        for block in 0..self.lowest.len() {
            if self.lowest.get(block).is_none_or(|lowest| lowest.dearer(more) >= best) {
                continue;
            }
            let (mut at, mut lowest) = (block * BLOCK, Rank::LAST);
            while at < self.ranks.len().min(block * BLOCK + BLOCK) {
                if self.ranks[at].dearer(more) < best {
                    match look(&self.entries[at], self.ranks[at], best) {
                        Found::Passed => {}
                        Found::Dead => {
                            // Removal swaps another entry into this index, so do not advance.
                            self.remove(at);
                            continue;
                        }
                        Found::Alive(first, rank) => {
                            self.ranks[at] = self.ranks[at].on(first);
                            best = rank.map_or(best, |rank| rank.min(best));
                        }
                    }
                }
                lowest = lowest.min(self.ranks[at]);
                at += 1;
            }
            if let Some(known) = self.lowest.get_mut(block) {
                *known = lowest;
            }
        }
        best
    }

    /// Removes an entry by swapping in the last one.
    fn remove(&mut self, at: usize) {
        self.ranks.swap_remove(at);
        self.entries.swap_remove(at);
        self.lowest.truncate(self.ranks.len().div_ceil(BLOCK));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_order_by_cost_then_fullness_then_node() {
        let parts =
            [i64::MIN, -1, 0, 1, i64::MAX].map(|cost| [0, u16::MAX].map(|full| [0, 7].map(|node| (cost, full, node))));
        let parts: Vec<(i64, u16, u32)> = parts.into_iter().flatten().flatten().collect();
        let ranks: Vec<Rank> = parts
            .iter()
            .map(|(cost, full, node)| Rank::new(*cost, *full, *node))
            .collect();
        assert!(ranks.is_sorted() && ranks.iter().all(|rank| *rank < Rank::LAST));
        for ((cost, _, node), rank) in parts.into_iter().zip(ranks) {
            assert_eq!(
                (rank.cost(), rank.node(), rank.on(9).node()),
                (cost, Some(node), Some(9))
            );
        }
        assert_eq!((Rank::LAST.node(), Rank::LAST.cost()), (None, i64::MAX));
    }

    #[test]
    fn search_finds_the_lowest_live_entry_after_removals() {
        let entry = |slot| Entry {
            name: StateName { slot, generation: 0 },
            bound: Bound::default(),
        };
        let rank = |slot: u32| Rank::new(i64::from(slot * 37 % 101), 0, slot);
        let mut shelf = Shelf::default();
        (0..100).for_each(|slot| shelf.push(rank(slot), entry(slot)));
        let mut alive: Vec<u32> = (0..100).collect();
        while !alive.is_empty() {
            let look = |entry: &Entry, _, _| match alive.contains(&entry.name.slot) {
                true => Found::Alive(entry.name.slot, Some(rank(entry.name.slot))),
                false => Found::Dead,
            };
            let lowest = alive.iter().copied().map(rank).min();
            assert_eq!(Some(shelf.search(Rank::LAST, 0, look)), lowest);
            alive.retain(|slot| Some(rank(*slot)) != lowest);
        }
        assert_eq!(shelf.search(Rank::LAST, 0, |_, _, _| Found::Dead), Rank::LAST);
        assert_eq!((shelf.len(), shelf.lowest.len()), (0, 0));
    }
}
