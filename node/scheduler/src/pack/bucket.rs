//! An unsorted list of node states with lower bounds on their scores, searched block by block.
//!
//! Each block records a minimum that never exceeds any score in it. A search skips the blocks that cannot beat the best
//! result so far, which is most of them.

use super::pool::StateId;
use super::quote::Bound;

/// States per block. A search reads every block's minimum, and the entries of a few blocks.
const BLOCK: usize = 32;

/// A placement's sort key, lowest first: cost, then fullness, then node index. Packed into one integer for fast
/// comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Score(i128);

impl Score {
    /// Worse than every real score.
    pub(super) const WORST: Self = Self(i128::MAX);

    pub(super) fn new(cost: i64, fullness: u16, node: u32) -> Self {
        Self(i128::from(cost) << 48 | i128::from(fullness) << 32 | i128::from(node))
    }

    /// Returns the cost, or `i64::MAX` for the worst score.
    pub(super) fn cost(self) -> i64 {
        i64::try_from(self.0 >> 48).unwrap_or(i64::MAX)
    }

    /// Returns the node, or `None` for the worst score.
    pub(super) fn node(self) -> Option<u32> {
        (self != Self::WORST).then_some(self.0 as u32)
    }

    pub(super) fn with_cost(self, cost: i64) -> Self {
        Self(i128::from(cost) << 48 | self.0 & 0xffff_ffff_ffff)
    }

    fn plus_cost(self, by: i64) -> Self {
        Self(self.0.saturating_add(i128::from(by) << 48))
    }

    fn with_node(self, node: u32) -> Self {
        Self(self.0 >> 32 << 32 | i128::from(node))
    }
}

/// A state and its cost bound.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) state_id: StateId,
    pub(super) bound: Bound,
}

/// The result of evaluating an entry.
pub(super) enum Evaluation {
    /// The state cannot beat the best score so far.
    Pruned,
    /// The state no longer exists.
    Dead,
    /// The state's first node, and the request's score if it fits.
    Alive(u32, Option<Score>),
}

/// The states of one node kind and level of spare CPU.
#[derive(Debug, Clone, Default)]
pub(super) struct Bucket {
    scores: Vec<Score>,
    entries: Vec<Entry>,
    /// The minimum score of each block.
    lowest: Vec<Score>,
}

impl Bucket {
    pub(super) fn len(&self) -> usize {
        self.scores.len()
    }

    pub(super) fn clear(&mut self) {
        self.scores.clear();
        self.entries.clear();
        self.lowest.clear();
    }

    pub(super) fn push(&mut self, score: Score, entry: Entry) {
        match self.lowest.last_mut() {
            Some(lowest) if !self.scores.len().is_multiple_of(BLOCK) => *lowest = score.min(*lowest),
            _ => self.lowest.push(score),
        }
        self.scores.push(score);
        self.entries.push(entry);
    }

    /// Evaluates every state that may beat `best`, and returns the new best. Each real cost exceeds the stored one by
    /// at least `extra_cost`. `evaluate` receives the entry, its stored score and the best so far.
    pub(super) fn search(
        &mut self,
        mut best: Score,
        extra_cost: i64,
        mut evaluate: impl FnMut(&Entry, Score, Score) -> Evaluation,
    ) -> Score {
        for block in 0..self.lowest.len() {
            if self
                .lowest
                .get(block)
                .is_none_or(|lowest| lowest.plus_cost(extra_cost) >= best)
            {
                continue;
            }
            let (mut at, mut lowest) = (block * BLOCK, Score::WORST);
            while at < self.scores.len().min(block * BLOCK + BLOCK) {
                if self.scores[at].plus_cost(extra_cost) < best {
                    match evaluate(&self.entries[at], self.scores[at], best) {
                        Evaluation::Pruned => {}
                        Evaluation::Dead => {
                            // Removal swaps another entry into this index, so do not advance.
                            self.remove(at);
                            continue;
                        }
                        Evaluation::Alive(first, score) => {
                            self.scores[at] = self.scores[at].with_node(first);
                            best = score.map_or(best, |score| score.min(best));
                        }
                    }
                }
                lowest = lowest.min(self.scores[at]);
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
        self.scores.swap_remove(at);
        self.entries.swap_remove(at);
        self.lowest.truncate(self.scores.len().div_ceil(BLOCK));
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
        let scores: Vec<Score> = parts
            .iter()
            .map(|(cost, full, node)| Score::new(*cost, *full, *node))
            .collect();
        assert!(scores.is_sorted() && scores.iter().all(|score| *score < Score::WORST));
        for ((cost, _, node), score) in parts.into_iter().zip(scores) {
            assert_eq!(
                (score.cost(), score.node(), score.with_node(9).node()),
                (cost, Some(node), Some(9))
            );
        }
        assert_eq!((Score::WORST.node(), Score::WORST.cost()), (None, i64::MAX));
    }

    #[test]
    fn search_finds_the_lowest_live_entry_after_removals() {
        let entry = |slot| Entry {
            state_id: StateId { slot, generation: 0 },
            bound: Bound::default(),
        };
        let score = |slot: u32| Score::new(i64::from(slot * 37 % 101), 0, slot);
        let mut bucket = Bucket::default();
        (0..100).for_each(|slot| bucket.push(score(slot), entry(slot)));
        let mut alive: Vec<u32> = (0..100).collect();
        while !alive.is_empty() {
            let evaluate = |entry: &Entry, _, _| match alive.contains(&entry.state_id.slot) {
                true => Evaluation::Alive(entry.state_id.slot, Some(score(entry.state_id.slot))),
                false => Evaluation::Dead,
            };
            let lowest = alive.iter().copied().map(score).min();
            assert_eq!(Some(bucket.search(Score::WORST, 0, evaluate)), lowest);
            alive.retain(|slot| Some(score(*slot)) != lowest);
        }
        assert_eq!(bucket.search(Score::WORST, 0, |_, _, _| Evaluation::Dead), Score::WORST);
        assert_eq!((bucket.len(), bucket.lowest.len()), (0, 0));
    }
}
