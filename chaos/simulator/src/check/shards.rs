//! Checks that a restored checkpoint has all its shards, and that all ranks of an attempt resume from the same step.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::Event;
use holdfast_proto::id::LeaseId;

use super::{Checker, Observation};

#[derive(Debug, Default)]
pub(super) struct Shards {
    resumed: BTreeMap<RunKey, Option<u64>>,
    /// Leases that committed before cluster version 10, which kept one rank's files.
    unsharded: BTreeSet<LeaseId>,
}

impl Checker for Shards {
    fn name(&self) -> &'static str {
        "whole-steps"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // A sharded commit ends with the event that lists its shards.
            Observation::Decided { events, .. } => {
                if let Some(Event::CheckpointCommitted { lease, .. }) = events.last().map(|record| &record.event) {
                    self.unsharded.insert(*lease);
                }
                Ok(())
            }
            Observation::Restored { run, step, missing } if !self.unsharded.contains(&run.lease) => {
                match *self.resumed.entry(*run).or_insert(*step) {
                    first if first != *step => Err(format!("ranks of {run} resume from steps {first:?} and {step:?}")),
                    _ if !missing.is_empty() => Err(format!(
                        "{run} resumes from step {step:?} without the shards of ranks {missing:?}"
                    )),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_shard_and_ranks_that_disagree_are_caught() {
        let mut checker = Shards::default();
        let mut passes = |run: &str, step, missing| {
            checker
                .observe(&Observation::Restored {
                    run: run.parse().unwrap(),
                    step,
                    missing,
                })
                .is_ok()
        };
        assert!(passes("0-1-e2-a1", Some(7), vec![]) && passes("0-1-e2-a1", Some(7), vec![]));
        assert!(!passes("0-1-e2-a1", None, vec![]));
        assert!(!passes("0-1-e3-a1", Some(8), vec![1]));
    }
}
