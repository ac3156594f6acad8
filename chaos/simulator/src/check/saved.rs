//! Saved work: what the log calls committed is whole on every store that it names, and work goes on from there.
//!
//! The log says which states of a lease were saved and who holds them; the world looks at the disks of the holders, at what
//! a loss of power would leave there; and work says which state it found when it began. A later start may go back to the
//! newest state that was committed when the one before it had ended, never further, and never to one that nobody committed.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Attempt, Digest, Epoch, LeaseId, NodeId};
use holdfast_proto::workload::Checkpoint;

use super::{Checker, Observation};

/// Least holders of a saved state: one of them may be gone with the work.
const HOLDERS_MIN: usize = 2;

/// What the log says of one lease since its last placement.
#[derive(Debug, Default)]
struct Past {
    epoch: Epoch,
    /// What the placement resumes from.
    given: Option<Checkpoint>,
    /// Saved states that are not given up, oldest first.
    saved: Vec<Checkpoint>,
    /// Of these, how many were there when an attempt of this placement ended last.
    proven: usize,
    /// A single voter that was the only reachable node during this placement. Its last save may have one replica.
    alone: Option<NodeId>,
}

impl Past {
    /// The oldest state that a member may resume from: its own newest, or what the placement was given.
    fn floor(&self, rank: u32) -> Option<u64> {
        let own = self.saved[..self.proven].iter().filter(|saved| saved.rank == rank);
        let own = own.map(|saved| saved.step).max();
        own.max(self.given.as_ref().map(|given| given.step))
    }

    fn judge(&self, attempt: Attempt, rank: u32, found: Option<(u64, Digest)>) -> Result<(), String> {
        let named = |saved: &Checkpoint| (saved.step, saved.manifest);
        let is_committed =
            found.is_none_or(|found| self.saved.iter().chain(&self.given).any(|saved| named(saved) == found));
        let floor = self.floor(rank);
        let step = found.map(|(step, _)| step);
        match (is_committed, self.given.as_ref().map(named)) {
            (false, _) => Err(format!(
                "begins with step {step:?}, which was never committed, or was given up"
            )),
            (_, given) if attempt <= Attempt(1) && found != given => Err(format!(
                "begins with step {step:?}, and its placement resumes from {given:?}"
            )),
            _ if step < floor => Err(format!("begins with step {step:?}, and {floor:?} was committed before")),
            _ => Ok(()),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Saved {
    leases: BTreeMap<LeaseId, Past>,
    lost: BTreeSet<NodeId>,
    reachable: BTreeSet<NodeId>,
    /// Joined nodes whose daemon has not started yet, and so cannot hold a replica.
    unregistered: BTreeSet<NodeId>,
    voters: Vec<NodeId>,
}

impl Saved {
    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::PlacementCommitted {
                lease, epoch, restore, ..
            } => {
                let past = self.leases.entry(*lease).or_default();
                let step = restore.as_ref().map(|restore| restore.step);
                past.saved.retain(|saved| Some(saved.step) <= step);
                (past.epoch, past.given, past.proven) = (*epoch, restore.clone(), 0);
                past.alone = None;
            }
            Event::AttemptEnded { lease, .. } => {
                let past = self.leases.entry(*lease).or_default();
                past.proven = past.saved.len();
            }
            Event::CheckpointCommitted { lease, checkpoint, .. } => {
                let past = self.leases.entry(*lease).or_default();
                past.saved.push(checkpoint.clone());
                if checkpoint.holders.len() < HOLDERS_MIN && past.alone.is_none_or(|node| checkpoint.holders != [node])
                {
                    let (step, holders) = (checkpoint.step, &checkpoint.holders);
                    return Err(format!(
                        "step {step} of {lease} is committed with {holders:?} alone to hold it"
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
            self.leases.values_mut().for_each(|past| past.alone = alone);
        }
        Ok(())
    }

    fn began(&self, run: RunKey, rank: u32, found: Option<(u64, Digest)>) -> Result<(), String> {
        // Work that begins after a later placement is what the checker of copies looks for.
        match self.leases.get(&run.lease).filter(|past| past.epoch == run.epoch) {
            Some(past) => past
                .judge(run.attempt, rank, found)
                .map_err(|why| format!("{run} {why}")),
            None => Ok(()),
        }
    }
}

impl Checker for Saved {
    fn name(&self) -> &'static str {
        "saved-states"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { events, .. } => {
                // All are folded, whatever is wrong with one.
                let judged: Vec<_> = events.iter().map(|record| self.replay(record)).collect();
                judged.into_iter().collect()
            }
            Observation::Shelved {
                node,
                lease,
                step,
                is_whole: false,
            } if !self.lost.contains(node) => Err(format!("{node} is to hold step {step} of {lease}, and does not")),
            Observation::DiskLost { node } => {
                self.lost.insert(*node);
                Ok(())
            }
            Observation::Began { run, rank, found } => self.began(*run, *rank, *found),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
