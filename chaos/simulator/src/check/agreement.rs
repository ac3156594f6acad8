//! Checks that all replicas have the same state at each log index.
//!
//! State digests are compared across replicas and restarts, which also covers state restored from a snapshot. Within
//! one process, the applied index must strictly increase.

use std::collections::BTreeMap;

use super::{Checker, Observation, ReplicaProcess};

/// The `agreement` checker.
#[derive(Debug, Default)]
pub struct Agreement {
    /// By log index: the first state digest reported, and the process that reported it.
    states: BTreeMap<u64, (u64, ReplicaProcess)>,
    /// Each process's last applied index.
    applied: BTreeMap<ReplicaProcess, u64>,
}

impl Checker for Agreement {
    fn name(&self) -> &'static str {
        "agreement"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        let Observation::Applied { by, place, state, .. } = observation else {
            return Ok(());
        };
        let index = place.index;
        if let Some(before) = self.applied.insert(*by, index)
            && before >= index
        {
            return Err(format!("{by} applied index {index} after index {before}"));
        }
        let Some(state) = state else { return Ok(()) };
        let (first, first_replica) = *self.states.entry(index).or_insert((*state, *by));
        if first == *state {
            return Ok(());
        }
        Err(format!(
            "state after index {index} is {state:016x} on {by}, and {first:016x} on {first_replica}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::NodeId;

    use super::super::LogPosition;
    use super::*;

    fn applied(replica: u64, life: u32, index: u64, state: u64) -> Observation {
        let by = ReplicaProcess {
            replica: NodeId(replica),
            life,
        };
        Observation::Applied {
            by,
            place: LogPosition {
                term: 1,
                leader: NodeId(1),
                index,
            },
            content: 0,
            state: Some(state),
        }
    }

    #[test]
    fn equal_states_pass_and_a_restart_may_apply_again() {
        let mut checker = Agreement::default();
        for observation in [
            applied(1, 0, 1, 7),
            applied(2, 0, 1, 7),
            applied(1, 0, 2, 8),
            applied(1, 1, 1, 7),
        ] {
            assert_eq!(checker.observe(&observation), Ok(()));
        }
    }

    #[test]
    fn states_that_differ_at_one_index_are_caught() {
        let mut checker = Agreement::default();
        assert!(checker.observe(&applied(1, 0, 1, 7)).is_ok());
        assert!(checker.observe(&applied(2, 0, 1, 8)).is_err());
    }

    #[test]
    fn restarted_replica_that_computes_another_state_is_caught() {
        let mut checker = Agreement::default();
        assert!(checker.observe(&applied(1, 0, 1, 7)).is_ok());
        assert!(checker.observe(&applied(1, 1, 1, 8)).is_err());
    }

    #[test]
    fn entry_applied_twice_by_one_process_is_caught() {
        let mut checker = Agreement::default();
        assert!(checker.observe(&applied(1, 0, 1, 7)).is_ok());
        assert!(checker.observe(&applied(1, 0, 1, 7)).is_err());
    }
}
