//! Checks Raft's Log Matching and State Machine Safety: a log ID always identifies the same entry, even across
//! restarts, and only one entry is ever applied at an index.
//!
//! openraft compares log IDs, not contents. It would not notice a restarted leader that resumes its term without an
//! election and reuses an index, so uncommitted appends are checked too.

use std::collections::BTreeMap;

use super::{Checker, LogPosition, Observation, ReplicaProcess};

/// The `one-content` checker.
#[derive(Debug, Default)]
pub struct LogMatching {
    /// By log ID: the first entry digest seen, and the process that appended it.
    appended: BTreeMap<LogPosition, (u64, ReplicaProcess)>,
    /// By log index: the log ID and digest of the first entry applied, and the process that applied it.
    applied: BTreeMap<u64, (LogPosition, u64, ReplicaProcess)>,
}

impl LogMatching {
    fn append(&mut self, by: ReplicaProcess, log_id: LogPosition, content: u64) -> Result<(), String> {
        let (first, first_replica) = *self.appended.entry(log_id).or_insert((content, by));
        if first == content {
            return Ok(());
        }
        Err(format!(
            "{log_id} is {content:016x} in the log of {by}, and {first:016x} in that of {first_replica}"
        ))
    }
}

impl Checker for LogMatching {
    fn name(&self) -> &'static str {
        "one-content"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Appended { by, place, content } => self.append(*by, *place, *content),
            Observation::Applied { by, place, content, .. } => {
                self.append(*by, *place, *content)?;
                let (first, first_content, first_replica) =
                    *self.applied.entry(place.index).or_insert((*place, *content, *by));
                if (first, first_content) == (*place, *content) {
                    return Ok(());
                }
                Err(format!(
                    "{by} applied {place} ({content:016x}), but {first_replica} applied {first} ({first_content:016x})"
                ))
            }
            _ => Ok(()),
        }
    }
}

released_names!(check::content);

#[cfg(test)]
mod tests {
    use holdfast_proto::id::NodeId;

    use super::*;

    fn appended(replica: u64, life: u32, term: u64, index: u64, content: u64) -> Observation {
        let by = ReplicaProcess {
            replica: NodeId(replica),
            life,
        };
        Observation::Appended {
            by,
            place: LogPosition {
                term,
                leader: NodeId(3),
                index,
            },
            content,
        }
    }

    fn applied(replica: u64, term: u64, index: u64, content: u64) -> Observation {
        let by = ReplicaProcess {
            replica: NodeId(replica),
            life: 0,
        };
        Observation::Applied {
            by,
            place: LogPosition {
                term,
                leader: NodeId(3),
                index,
            },
            content,
            state: None,
        }
    }

    #[test]
    fn uncommitted_entry_may_be_replaced_by_one_of_a_later_term() {
        let mut checker = LogMatching::default();
        for observation in [
            appended(1, 0, 1, 5, 7),
            appended(2, 0, 2, 5, 8),
            appended(1, 0, 2, 5, 8),
            applied(1, 2, 5, 8),
        ] {
            assert_eq!(checker.observe(&observation), Ok(()));
        }
    }

    #[test]
    fn restarted_leader_that_reuses_an_index_is_caught() {
        let mut checker = LogMatching::default();
        assert!(checker.observe(&appended(3, 0, 2, 170, 7)).is_ok());
        assert!(checker.observe(&appended(3, 1, 2, 170, 8)).is_err());
    }

    #[test]
    fn two_entries_applied_at_one_index_are_caught() {
        let mut checker = LogMatching::default();
        assert!(checker.observe(&applied(1, 1, 5, 7)).is_ok());
        assert!(checker.observe(&applied(2, 2, 5, 7)).is_err());
    }
}
