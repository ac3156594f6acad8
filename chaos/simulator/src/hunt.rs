//! Runs seeds until the checkers catch an injected bug.

use serde::Serialize;

use crate::mutant::Mutant;
use crate::world::{self, Options};

/// The result of testing one mutant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MutantResult {
    /// The bug.
    pub mutant: Mutant,
    /// Number of seeds needed to catch it, or `None` if it survived.
    pub seeds: Option<u64>,
    /// The checker that fired first.
    pub checker: Option<String>,
}

/// Runs seeds `1..=seeds_max` until one catches the mutant. Returns `None` if `stopped` interrupts the search.
pub fn hunt(mutant: Mutant, seeds_max: u64, stopped: &dyn Fn() -> bool) -> Option<MutantResult> {
    for seed in 1..=seeds_max {
        if stopped() {
            return None;
        }
        if let Some(checker) = mutant.first_failing_checker(seed) {
            return Some(MutantResult {
                mutant,
                seeds: Some(seed),
                checker: Some(checker.to_owned()),
            });
        }
    }
    Some(MutantResult {
        mutant,
        seeds: None,
        checker: None,
    })
}

/// The results of all tested mutants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MutantSummary {
    /// Number of mutants caught.
    pub caught: usize,
    /// Number of mutants that survived.
    pub missed: usize,
    /// Median number of seeds needed, over the caught mutants.
    pub median_seeds: Option<u64>,
    /// Per-mutant results.
    pub mutants: Vec<MutantResult>,
}

impl Mutant {
    /// Returns the cluster size needed to expose the bug.
    fn replicas(self) -> u8 {
        match self {
            // With three replicas, the leader and one follower are already a quorum.
            Self::FollowerCountedTwice => 5,
            _ => Options::default().replicas,
        }
    }

    /// Runs one seed and returns the first checker that fires, if any.
    fn first_failing_checker(self, seed: u64) -> Option<&'static str> {
        let options = Options {
            mutant: Some(self),
            replicas: self.replicas(),
            ..Options::default()
        };
        let violations = world::run(seed, &options).violations;
        violations.first().map(|violation| violation.checker)
    }
}

impl MutantSummary {
    /// Summarizes per-mutant results.
    pub fn of(mutants: Vec<MutantResult>) -> Self {
        let mut seeds: Vec<u64> = mutants.iter().filter_map(|result| result.seeds).collect();
        seeds.sort_unstable();
        Self {
            caught: seeds.len(),
            missed: mutants.len() - seeds.len(),
            median_seeds: seeds.get(seeds.len() / 2).copied(),
            mutants,
        }
    }
}

released_names!(hunt);
