//! Runs seeds until the checkers catch an injected bug.

use serde::Serialize;

use crate::mutant::Mutant;
use crate::world::{self, Options};

/// What became of one bug.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Caught {
    /// The bug.
    pub mutant: Mutant,
    /// How many seeds it took; none when all of them passed it.
    pub seeds: Option<u64>,
    /// The checker that fired first.
    pub checker: Option<String>,
}

/// Lets a bug go through seeds from 1 on, until one catches it; gives nothing when `stopped` says so before.
pub fn hunt(mutant: Mutant, seeds_max: u64, stopped: &dyn Fn() -> bool) -> Option<Caught> {
    for seed in 1..=seeds_max {
        if stopped() {
            return None;
        }
        if let Some(checker) = mutant.caught(seed) {
            return Some(Caught {
                mutant,
                seeds: Some(seed),
                checker: Some(checker.to_owned()),
            });
        }
    }
    Some(Caught {
        mutant,
        seeds: None,
        checker: None,
    })
}

/// All bugs together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Hunted {
    /// How many were caught.
    pub caught: usize,
    /// How many were not.
    pub missed: usize,
    /// The median of the seeds that the caught ones took.
    pub median_seeds: Option<u64>,
    /// Each of them.
    pub mutants: Vec<Caught>,
}

impl Mutant {
    /// How many replicas it takes to do harm.
    fn replicas(self) -> u8 {
        match self {
            // Of three, one follower is a quorum with its leader anyway.
            Self::FollowerCountedTwice => 5,
            _ => Options::default().replicas,
        }
    }

    /// The checker that catches it under a seed, if one does.
    fn caught(self, seed: u64) -> Option<&'static str> {
        let options = Options {
            mutant: Some(self),
            replicas: self.replicas(),
            ..Options::default()
        };
        let violations = world::run(seed, &options).violations;
        violations.first().map(|violation| violation.checker)
    }
}

impl Hunted {
    /// Adds them up.
    pub fn of(mutants: Vec<Caught>) -> Self {
        let mut seeds: Vec<u64> = mutants.iter().filter_map(|caught| caught.seeds).collect();
        seeds.sort_unstable();
        Self {
            caught: seeds.len(),
            missed: mutants.len() - seeds.len(),
            median_seeds: seeds.get(seeds.len() / 2).copied(),
            mutants,
        }
    }
}
