//! What lies in the stores of checkpoints, as a loss of power would leave it.
//!
//! The judge looks there when the log commits a saved state, and when it has work go on from one. The one rule: it is the
//! disk that is looked at, never what a store says of itself.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Digest, LeaseId, NodeId};
use holdfast_transfer::manifest;
use holdfast_transfer::store::Store;

use super::carriage::STORE;
use crate::check::Observation;
use crate::disk::SimulatedDisk;

/// The disks of all nodes.
#[derive(Default)]
pub struct Shelves(BTreeMap<NodeId, SimulatedDisk>);

impl Shelves {
    /// Looks at a node's disk from now on.
    pub fn add(&mut self, node: NodeId, disk: SimulatedDisk) {
        self.0.insert(node, disk);
    }

    /// What the holders hold of each saved state that these events speak of.
    pub fn look(&self, events: &[EventRecord]) -> Vec<Observation> {
        let saved = events.iter().filter_map(|record| match &record.event {
            Event::CheckpointCommitted { lease, checkpoint, .. } => Some((*lease, checkpoint)),
            Event::PlacementCommitted { lease, restore, .. } => Some((*lease, restore.as_ref()?)),
            _ => None,
        });
        let disks = &self.0;
        let looked = saved.flat_map(move |(lease, checkpoint)| {
            let of = move |node: &NodeId| {
                let is_whole = holds(disks.get(node)?, lease, checkpoint.manifest);
                Some(Observation::Shelved {
                    node: *node,
                    lease,
                    step: checkpoint.step,
                    is_whole,
                })
            };
            checkpoint.holders.iter().filter_map(of)
        });
        looked.collect()
    }
}

fn holds(disk: &SimulatedDisk, lease: LeaseId, digest: Digest) -> bool {
    let left = disk.durable_below(&Path::new(STORE).join(lease.to_string()));
    let found = Store::open(Arc::new(left.clone()), STORE.into()).and_then(|store| store.find(lease, digest));
    found.is_ok_and(|held| held.is_some_and(|held| manifest::verify(&left, &held.folder).is_ok()))
}
