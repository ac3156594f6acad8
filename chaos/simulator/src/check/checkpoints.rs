//! Checks that committed checkpoints are durable on all their holders, and that workloads resume from them.
//!
//! Compares the log with the fsynced contents of each holder's disk, and with the checkpoint that each rank finds at
//! startup. An attempt must resume from a committed checkpoint, at least as new as the latest one committed when the
//! previous attempt ended.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Attempt, Digest, Epoch, LeaseId, NodeId};
use holdfast_proto::workload::Checkpoint;

use super::{Checker, Observation};

/// Minimum replicas of a checkpoint, since one may be lost with the workload's node.
const HOLDERS_MIN: usize = 2;

/// A lease's checkpoints according to the log.
#[derive(Debug, Default)]
struct CheckpointHistory {
    epoch: Epoch,
    /// The checkpoint that the current placement resumes from.
    restore: Option<Checkpoint>,
    /// Committed checkpoints that were not rolled back, oldest first.
    committed: Vec<Checkpoint>,
    /// How many of them existed when this placement's last attempt ended.
    count_at_attempt_end: usize,
    /// The single voter, if it was ever the only reachable node during this placement. A checkpoint may then have one
    /// replica.
    sole_node: Option<NodeId>,
    /// The node of each rank in this placement.
    writers: BTreeMap<u32, NodeId>,
}

impl CheckpointHistory {
    /// Returns the oldest step that a rank may resume from: the newer of its own latest checkpoint and the placement's.
    fn min_resume_step(&self, rank: u32) -> Option<u64> {
        let own = self.committed[..self.count_at_attempt_end]
            .iter()
            .filter(|saved| saved.rank == rank);
        let own = own.map(|saved| saved.step).max();
        own.max(self.restore.as_ref().map(|given| given.step))
    }

    fn check_resume(&self, attempt: Attempt, rank: u32, found: Option<(u64, Digest)>) -> Result<(), String> {
        let identity = |saved: &Checkpoint| (saved.step, saved.manifest);
        let is_committed = found.is_none_or(|found| {
            self.committed
                .iter()
                .chain(&self.restore)
                .any(|saved| identity(saved) == found)
        });
        let floor = self.min_resume_step(rank);
        let step = found.map(|(step, _)| step);
        match (is_committed, self.restore.as_ref().map(identity)) {
            (false, _) => Err(format!(
                "resumes from step {step:?}, which was never committed or was rolled back"
            )),
            (_, given) if attempt <= Attempt(1) && found != given => Err(format!(
                "resumes from step {step:?}, but its placement specifies {given:?}"
            )),
            _ if step < floor => Err(format!(
                "resumes from step {step:?}, but {floor:?} was already committed"
            )),
            _ => Ok(()),
        }
    }
}

/// The `saved-states` checker.
#[derive(Debug, Default)]
pub struct CheckpointDurability {
    leases: BTreeMap<LeaseId, CheckpointHistory>,
    lost: BTreeSet<NodeId>,
    reachable: BTreeSet<NodeId>,
    /// Joined nodes whose daemon has not started yet, and so cannot hold a replica.
    unregistered: BTreeSet<NodeId>,
    voters: Vec<NodeId>,
}

impl CheckpointDurability {
    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::PlacementCommitted {
                lease,
                epoch,
                restore,
                allocations,
                ..
            } => {
                let history = self.leases.entry(*lease).or_default();
                let step = restore.as_ref().map(|restore| restore.step);
                history.committed.retain(|saved| Some(saved.step) <= step);
                (history.epoch, history.restore, history.count_at_attempt_end) = (*epoch, restore.clone(), 0);
                history.sole_node = None;
                history.writers = allocations.iter().map(|placed| (placed.rank, placed.node)).collect();
            }
            Event::AttemptEnded { lease, .. } => {
                let history = self.leases.entry(*lease).or_default();
                history.count_at_attempt_end = history.committed.len();
            }
            Event::CheckpointCommitted { lease, checkpoint, .. } => {
                let history = self.leases.entry(*lease).or_default();
                history.committed.push(checkpoint.clone());
                // A writer with a full disk keeps no copy, and one on a peer survives the writer's loss.
                let writer = history.writers.get(&checkpoint.rank);
                let is_on_peer = writer.is_some_and(|writer| checkpoint.holders.iter().any(|node| node != writer));
                if checkpoint.holders.len() < HOLDERS_MIN
                    && !is_on_peer
                    && history.sole_node.is_none_or(|node| checkpoint.holders != [node])
                {
                    let (step, holders) = (checkpoint.step, &checkpoint.holders);
                    return Err(format!(
                        "step {step} of {lease} is committed with too few replicas: {holders:?}"
                    ));
                }
            }
            Event::LeaseEnded { lease, .. } => drop(self.leases.remove(lease)),
            Event::VotersChanged { voters } => self.voters.clone_from(voters),
            Event::NodeJoined { spec, .. } => drop(self.unregistered.insert(spec.node)),
            Event::NodeRegistered { node, .. } => self.reachable.extend(self.unregistered.take(node)),
            Event::NodeReturned { node, .. } => drop(self.reachable.insert(*node)),
            Event::NodeUnreachable { node, .. } | Event::NodeRemoved { node } => drop(self.reachable.remove(node)),
            _ => {}
        }
        if self.voters.len() == 1 && self.reachable.iter().eq(&self.voters) {
            let alone = self.reachable.first().copied();
            self.leases.values_mut().for_each(|history| history.sole_node = alone);
        }
        Ok(())
    }

    fn check_start(&self, run: RunKey, rank: u32, found: Option<(u64, Digest)>) -> Result<(), String> {
        // The `one-copy` checker covers attempts of a superseded placement.
        match self.leases.get(&run.lease).filter(|history| history.epoch == run.epoch) {
            Some(history) => history
                .check_resume(run.attempt, rank, found)
                .map_err(|why| format!("{run} {why}")),
            None => Ok(()),
        }
    }
}

impl Checker for CheckpointDurability {
    fn name(&self) -> &'static str {
        "saved-states"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // A log entry was committed.
            Observation::Decided { events, .. } => {
                // Replay every event, even after a violation.
                let results: Vec<_> = events.iter().map(|record| self.replay(record)).collect();
                results.into_iter().collect()
            }
            // A holder's disk was inspected, and its replica is missing or corrupt.
            Observation::Shelved {
                node,
                lease,
                step,
                is_whole: false,
            } if !self.lost.contains(node) => Err(format!("{node} lacks its replica of step {step} of {lease}")),
            Observation::DiskLost { node } => {
                self.lost.insert(*node);
                Ok(())
            }
            Observation::Began { run, rank, found } => self.check_start(*run, *rank, *found),
            _ => Ok(()),
        }
    }
}

released_names!(check::checkpoints);

#[cfg(test)]
mod tests;
