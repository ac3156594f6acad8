//! Checks that a volume has one writer, that its snapshots are as recent as the log claims, and that writes are lost only
//! with a working copy. Also checks that a snapshot keeps its image, and that a workspace which should stop with its
//! node restarts only if its owner caused that.
//!
//! Each write gives a directory a new, unique version. The checker journals these outside the cluster and compares them
//! with the events.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::failover::{InterruptionCause, OnNodeLoss};
use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{Digest, LeaseId, NodeId};
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::{VolumeName, VolumeStatus};

use super::{Checker, Observation};

/// The version of a directory that nobody has written.
pub(crate) const EMPTY: u64 = 0;

/// An access to a volume's files on a node. Each number is a version.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Access {
    /// A writer started and found this version, or no directory.
    Opened(RunKey, Option<u64>),
    /// A writer produced this version.
    Wrote(RunKey, u64),
    /// A reader was given this version.
    Read(LeaseId, u64),
    /// The directory was stored under this root.
    Captured(Digest, u64),
    /// A power loss left this version, or no directory.
    Crashed(Option<u64>),
}

#[derive(Debug, Default)]
struct Volume {
    status: VolumeStatus,
    /// The version of every snapshot that the volume has ever had, by snapshot ID.
    snapshots: BTreeMap<u64, u64>,
    /// The image of its current files, and that of every snapshot that it has ever had.
    image_id: Option<u64>,
    image_ids: BTreeMap<u64, Option<u64>>,
    /// The version that the next writer must find.
    latest: u64,
    /// The writes to each node's unsaved working copy, as (version, last log index before the write).
    journals: BTreeMap<NodeId, Vec<(u64, u64)>>,
    /// Nodes whose working copy a power loss has destroyed.
    destroyed: BTreeSet<NodeId>,
}

impl Volume {
    fn head(&self) -> u64 {
        self.status
            .head
            .and_then(|id| self.snapshots.get(&id).copied())
            .unwrap_or(EMPTY)
    }

    fn is_writer(&self, run: RunKey) -> bool {
        let copy = self.status.dirty;
        copy.is_some_and(|copy| {
            (copy.lease, copy.fence.epoch, copy.fence.attempt) == (run.lease, run.epoch, run.attempt)
        })
    }

    /// Discards the writes that a power loss undid.
    fn crash(&mut self, node: NodeId, surviving: Option<u64>) {
        let journal = self.journals.entry(node).or_default();
        while journal.pop_if(|(version, _)| Some(*version) != surviving).is_some() {}
        match surviving {
            None => drop(self.destroyed.insert(node)),
            Some(surviving) if self.status.dirty.is_some_and(|copy| copy.node == node) => self.latest = surviving,
            Some(_) => {}
        }
    }

    fn set_status(&mut self, status: &VolumeStatus, index: u64, lost: &BTreeSet<NodeId>) -> Result<(), String> {
        let (old_head, old) = (self.head(), std::mem::replace(&mut self.status, status.clone()));
        let head = self.head();
        if status
            .head
            .is_some_and(|id| self.image_ids.get(&id).copied().flatten() != self.image_id)
        {
            return Err(format!("its snapshot was not written on image {:?}", self.image_id));
        }
        for copy in old.superseded.iter().filter(|copy| !status.superseded.contains(copy)) {
            let last = self.journals.remove(&copy.node).and_then(|mut journal| journal.pop());
            let is_kept = last.is_none_or(|(last, _)| self.snapshots.values().any(|version| *version == last));
            if !is_kept && !lost.contains(&copy.node) {
                return Err(format!(
                    "its superseded working copy on {} was dropped unsaved",
                    copy.node
                ));
            }
        }
        // Only a fork or a restore sets `saved_index` to the index of the current log entry.
        if status.saved_index == index {
            self.latest = head;
            return Ok(());
        }
        let journal = old
            .dirty
            .and_then(|copy| self.journals.get(&copy.node))
            .map_or(&[][..], Vec::as_slice);
        // The snapshot must include every write made before `saved_index`.
        let claimed = journal.iter().rposition(|(_, after)| *after < status.saved_index);
        let saved = journal.iter().position(|(version, _)| *version == head);
        if saved < claimed || (saved.is_none() && head != old_head) {
            return Err(format!(
                "its snapshot as of index {} is {head}, but its writer wrote {journal:?}",
                status.saved_index
            ));
        }
        let Some(copy) = old.dirty.filter(|_| status.dirty.is_none()) else {
            return Ok(());
        };
        let (node, written) = (copy.node, std::mem::replace(&mut self.latest, head));
        if !status.superseded.contains(&copy) {
            self.journals.remove(&node);
        }
        let is_reported = status.clean_on.is_none() && status.rollback.is_some_and(|rollback| rollback.node == node);
        match written == head || (is_reported && (lost.contains(&node) || self.destroyed.contains(&node))) {
            true => Ok(()),
            false => Err(format!("it stopped at {written} on {node}, but only {head} is kept")),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Volumes {
    /// The latest committed log index.
    index: u64,
    ids: BTreeMap<VolumeName, LeaseId>,
    volumes: BTreeMap<LeaseId, Volume>,
    /// The version captured under each snapshot root.
    roots: BTreeMap<Digest, u64>,
    /// The current version at the time each reader was requested.
    readers: BTreeMap<(LeaseId, LeaseId), u64>,
    lost: BTreeSet<NodeId>,
    /// The leases that stop with their node, each with its expiry while no restart is allowed. A node ends a lease that is
    /// out of time or money by itself, and may prepare another attempt before the log follows.
    stopping: BTreeMap<LeaseId, Option<Timestamp>>,
    /// Suspended VMs, where a workload may outlive its lease and write to a fenced directory.
    suspended: BTreeSet<NodeId>,
}

impl Volumes {
    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::NodeLost { node, .. } | Event::NodeRemoved { node } => drop(self.lost.insert(*node)),
            Event::NodeReturned { node, .. } => drop(self.lost.remove(node)),
            Event::FieldsSet(set) => return self.set(set),
            Event::LeaseActivated { lease, expires, .. } if let Some(until) = self.stopping.get_mut(lease) => {
                *until = Some(*expires);
            }
            Event::AllocationExited {
                lease,
                exit: Exit::Stopped,
                ..
            } if let Some(until) = self.stopping.get_mut(lease) => {
                *until = None;
            }
            Event::StartAccepted { lease, .. }
                if self.stopping.get(lease).is_some_and(|until| *until > Some(record.at)) =>
            {
                return Err(format!("{lease} restarts, although it should stop with its node"));
            }
            _ => {}
        }
        Ok(())
    }

    fn set(&mut self, FieldsSet { entity, fields }: &FieldsSet) -> Result<(), String> {
        match entity {
            Entity::Volume(name) if let Some(record) = &fields.volume => {
                self.ids.insert(name.clone(), record.id());
                let volume = self.volumes.entry(record.id()).or_default();
                // A rename removes the old name.
                volume
                    .status
                    .dirty
                    .take_if(|_| record.deleted && record.renamed.is_none());
                if !record.deleted {
                    volume.image_id = record.image_id;
                }
            }
            Entity::Volume(name) if let Some((status, id)) = fields.volume_status.as_ref().zip(self.ids.get(name)) => {
                let is_owners = status.interruption.as_ref().is_some_and(|last| {
                    last.restarted.is_none()
                        && matches!(last.cause, InterruptionCause::Requested | InterruptionCause::Failed)
                });
                if let Some(until) = status.writer.and_then(|lease| self.stopping.get_mut(&lease)) {
                    until.take_if(|_| is_owners);
                }
                let checked = self
                    .volumes
                    .entry(*id)
                    .or_default()
                    .set_status(status, self.index, &self.lost);
                checked.map_err(|why| format!("{name} at index {}: {why}", self.index))?;
            }
            Entity::Checkpoints(id) if let Some(volume) = self.volumes.get_mut(id) => {
                for snapshot in fields.checkpoints.iter().flat_map(|set| &set.list) {
                    let image_id = snapshot.contents.as_ref().and_then(|contents| contents.image_id);
                    if *volume.image_ids.entry(snapshot.id).or_insert(image_id) != image_id {
                        return Err(format!("snapshot {} has changed its image", snapshot.id));
                    }
                    let version = self.roots.get(&snapshot.manifest);
                    volume
                        .snapshots
                        .insert(snapshot.id, *version.ok_or("a snapshot was never captured")?);
                }
            }
            Entity::Lease(lease) if fields.mounts.is_some() => {
                self.stopping
                    .extend((fields.on_node_loss == Some(OnNodeLoss::Stop)).then_some((*lease, None)));
                self.readers
                    .extend(self.volumes.iter().map(|(id, volume)| ((*lease, *id), volume.head())));
            }
            _ => {}
        }
        Ok(())
    }

    fn access(&mut self, node: NodeId, id: LeaseId, access: Access) -> Result<(), String> {
        let volume = self.volumes.entry(id).or_default();
        match access {
            Access::Opened(run, _) | Access::Wrote(run, _) if !volume.is_writer(run) => {
                let is_fenced = self.suspended.contains(&node) && volume.status.clean_on != Some(node);
                if !is_fenced || volume.status.dirty.is_some_and(|copy| copy.node == node) {
                    return Err(format!("its writer is {:?}", volume.status.dirty));
                }
                volume.journals.remove(&node);
            }
            Access::Opened(_, found) if found != Some(volume.latest) => {
                return Err(format!("expected {}", volume.latest));
            }
            Access::Opened(..) => drop(volume.destroyed.remove(&node)),
            Access::Wrote(_, version) => {
                volume.journals.entry(node).or_default().push((version, self.index));
                volume.latest = version;
            }
            Access::Read(lease, found) => {
                let expected = self.readers.get(&(lease, id));
                return (expected == Some(&found))
                    .then_some(())
                    .ok_or_else(|| format!("expected {expected:?}"));
            }
            Access::Captured(root, version) => drop(self.roots.insert(root, version)),
            Access::Crashed(surviving) => volume.crash(node, surviving),
        }
        Ok(())
    }
}

impl Checker for Volumes {
    fn name(&self) -> &'static str {
        "volumes"
    }

    fn accessed(&mut self, node: NodeId, volume: LeaseId, access: Access) -> Result<(), String> {
        let checked = self.access(node, volume, access);
        checked.map_err(|why| format!("volume {} on {node}: {access:?}: {why}", volume.index))
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { index, events, .. } => {
                self.index = *index;
                events.iter().try_for_each(|record| self.replay(record))?;
            }
            Observation::Suspended { node } => drop(self.suspended.insert(*node)),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Fence, FencingToken};
    use holdfast_proto::volume::WorkingCopy;

    use super::*;

    const NODE: NodeId = NodeId(1);

    /// A writer has written versions 1 and 2, after the log indexes 10 and 20. Snapshots 1 and 2 have them.
    fn written() -> (Volumes, LeaseId, RunKey) {
        let (mut checker, id) = (Volumes::default(), LeaseId::from_index(1));
        let run @ RunKey { lease, epoch, attempt } = "0-5-e1-a1".parse().unwrap();
        let fence = Fence {
            token: FencingToken::default(),
            epoch,
            attempt,
        };
        let volume = checker.volumes.entry(id).or_default();
        volume.status.dirty = Some(WorkingCopy {
            node: NODE,
            lease,
            fence,
        });
        volume.snapshots = [(1, 1), (2, 2)].into();
        for version in [1, 2] {
            checker.index = 10 * version;
            checker.access(NODE, id, Access::Wrote(run, version)).unwrap();
        }
        (checker, id, run)
    }

    #[test]
    fn a_second_writer_and_a_stale_start_are_caught() {
        let (mut checker, id, run) = written();
        assert!(checker.access(NODE, id, Access::Opened(run, Some(2))).is_ok());
        assert!(checker.access(NODE, id, Access::Opened(run, Some(1))).is_err());
        assert!(
            checker
                .access(NodeId(2), id, Access::Wrote("0-6-e1-a1".parse().unwrap(), 3))
                .is_err()
        );
    }

    #[test]
    fn an_overstated_snapshot_and_a_lossy_stop_are_caught() {
        for (head, saved_index, is_final, is_valid) in [
            (1, 20, false, true),
            (1, 21, false, false),
            (1, 20, true, false),
            (2, 21, true, true),
        ] {
            let (_, mut volume) = written().0.volumes.pop_first().unwrap();
            let mut status = volume.status.clone();
            (status.head, status.saved_index) = (Some(head), saved_index);
            status.clean_on = status.dirty.take_if(|_| is_final).map(|copy| copy.node);
            assert_eq!(
                volume.set_status(&status, 30, &BTreeSet::new()).is_ok(),
                is_valid,
                "{status:?}"
            );
        }
    }
}
