//! An independent checker of the main safety properties, which uses only the public event stream.

#![allow(unreachable_pub)]

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::condition;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Attempt, Cursor, DeviceId, Epoch, LeaseId, NodeId};

#[derive(Default)]
pub struct StreamChecker {
    last: Option<Cursor>,
    /// The devices of each unreleased allocation.
    granted: BTreeMap<(LeaseId, Epoch, NodeId), Vec<DeviceId>>,
    /// Ranks that may be running: accepted or started, with no confirmed exit, and not on a lost node.
    running: BTreeSet<(LeaseId, Epoch, NodeId)>,
    /// Ranks that were running when their node was lost.
    lost: BTreeSet<(LeaseId, Epoch, NodeId)>,
    epochs: BTreeMap<LeaseId, Epoch>,
    attempts: BTreeMap<LeaseId, (Epoch, Attempt)>,
    tokens: BTreeMap<LeaseId, u64>,
    /// The share of each fractional-GPU lease, in thousandths.
    shares: BTreeMap<LeaseId, u32>,
    ended: BTreeSet<LeaseId>,
}

impl StreamChecker {
    pub fn observe(&mut self, record: &EventRecord) -> Result<(), String> {
        if self.last.is_some_and(|last| last >= record.cursor) {
            return Err(format!("{} does not follow {:?}", record.cursor, self.last));
        }
        self.last = Some(record.cursor);
        if let Some(lease) = needs_live(&record.event).filter(|lease| self.ended.contains(lease)) {
            return Err(format!("{} for {lease}, which has ended", record.event.name()));
        }
        match &record.event {
            Event::PlacementCommitted {
                lease,
                epoch,
                token,
                allocations,
                ..
            } => {
                if self
                    .tokens
                    .insert(*lease, token.index)
                    .is_some_and(|last| last >= token.index)
                {
                    return Err(format!("the fencing token of {lease} did not increase"));
                }
                self.epochs.insert(*lease, *epoch);
                for allocation in allocations {
                    self.grant(*lease, *epoch, allocation.node, &allocation.devices)?;
                }
            }
            Event::LeaseConditioned { lease, conditions } => {
                self.shares.insert(*lease, condition::milli(conditions).into());
            }
            Event::StartAccepted { lease, epoch, attempt } => self.start(*lease, *epoch, *attempt)?,
            Event::AllocationExited { lease, epoch, node, .. } => {
                self.running.remove(&(*lease, *epoch, *node));
                self.lost.remove(&(*lease, *epoch, *node));
            }
            Event::AllocationEnded { lease, epoch, node } => {
                let key = (*lease, *epoch, *node);
                if self.running.contains(&key) {
                    return Err(format!("devices of {lease} on {node} are freed while it may run"));
                }
                self.lost.remove(&key);
                self.granted.remove(&key);
            }
            Event::NodeLost { node, .. } => {
                let gone: Vec<_> = self.running.iter().filter(|key| key.2 == *node).copied().collect();
                for key in gone {
                    self.running.remove(&key);
                    self.lost.insert(key);
                }
            }
            Event::NodeReturned { node, .. } => {
                let back: Vec<_> = self.lost.iter().filter(|key| key.2 == *node).copied().collect();
                for key in back {
                    self.lost.remove(&key);
                    if self.epochs.get(&key.0) == Some(&key.1) {
                        self.running.insert(key);
                    }
                }
            }
            Event::LeaseEnded { lease, .. } => {
                if let Some(key) = self.granted.keys().find(|key| key.0 == *lease) {
                    return Err(format!("{lease} has ended and still holds devices on {}", key.2));
                }
                self.ended.insert(*lease);
            }
            _ => {}
        }
        Ok(())
    }

    fn grant(&mut self, lease: LeaseId, epoch: Epoch, node: NodeId, devices: &[DeviceId]) -> Result<(), String> {
        let milli = |lease: &LeaseId| self.shares.get(lease).copied().unwrap_or(1000);
        for device in devices {
            // A lease's next epoch may reuse devices that its previous epoch still holds.
            let holds =
                |(key, held): &(&(LeaseId, Epoch, NodeId), &Vec<DeviceId>)| key.0 != lease && held.contains(device);
            let others: BTreeSet<LeaseId> = self.granted.iter().filter(holds).map(|(key, _)| key.0).collect();
            let held: u32 = others.iter().map(milli).sum();
            if held + milli(&lease) > 1000 {
                return Err(format!("a device of {others:?} is granted to {lease}"));
            }
        }
        self.granted.insert((lease, epoch, node), devices.to_vec());
        Ok(())
    }

    fn start(&mut self, lease: LeaseId, epoch: Epoch, attempt: Attempt) -> Result<(), String> {
        if let Some(key) = self.running.iter().find(|key| key.0 == lease) {
            return Err(format!(
                "attempt {attempt} of {lease} is accepted while epoch {} may run on {}",
                key.1, key.2
            ));
        }
        if self
            .attempts
            .insert(lease, (epoch, attempt))
            .is_some_and(|last| last >= (epoch, attempt))
        {
            return Err(format!("attempt {attempt} of epoch {epoch} of {lease} is not new"));
        }
        let members: Vec<_> = self
            .granted
            .keys()
            .filter(|key| key.0 == lease && key.1 == epoch)
            .copied()
            .collect();
        self.running.extend(members);
        Ok(())
    }
}

/// Returns the lease that must be live for this event. A partitioned node may report run time after the lease has
/// ended.
fn needs_live(event: &Event) -> Option<LeaseId> {
    match event {
        Event::FieldsSet(set) if set.fields.rank_report.is_some() => None,
        Event::LeaseCharged(line) if line.meter.as_str() == "reported-time" => None,
        _ => event.lease(),
    }
}
