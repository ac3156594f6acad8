//! Checks which checkpoint replicas would survive a power loss.
//!
//! The check runs when the log commits a checkpoint or a placement that restores one. It reads the disk's durable
//! contents instead of trusting the running store.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_checkpoint::verify_shard;
use holdfast_proto::checkpoint::CheckpointSet;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Digest, LeaseId, NodeId};
use holdfast_transfer::manifest;
use holdfast_transfer::store::Store;

use super::checkpoints::STORES;
use super::transfer::STORE;
use crate::check::Observation;
use crate::disk::SimulatedDisk;

/// Inspects the checkpoint stores on all nodes' disks.
#[derive(Default)]
pub struct StoreInspector {
    disks: BTreeMap<NodeId, SimulatedDisk>,
    /// The shards of each live lease, as the log last listed them.
    sets: Mutex<BTreeMap<LeaseId, CheckpointSet>>,
}

impl StoreInspector {
    /// Registers a node's disk.
    pub fn add(&mut self, node: NodeId, disk: SimulatedDisk) {
        self.disks.insert(node, disk);
    }

    /// Reports whether each holder has an intact, durable copy of the checkpoints that `events` refer to, as one
    /// `Shelved` observation per copy.
    pub fn inspect(&self, events: &[EventRecord]) -> Vec<Observation> {
        let mut sets = self.sets.lock().unwrap_or_else(PoisonError::into_inner);
        for record in events {
            match &record.event {
                Event::FieldsSet(set) => sets.extend(set.lease().zip(set.fields.checkpoints.as_deref().cloned())),
                Event::LeaseEnded { lease, .. } => drop(sets.remove(lease)),
                _ => {}
            }
        }
        let checkpoints = events.iter().filter_map(|record| match &record.event {
            Event::CheckpointCommitted { lease, checkpoint, .. } => Some((*lease, checkpoint)),
            Event::PlacementCommitted { lease, restore, .. } => Some((*lease, restore.as_ref()?)),
            _ => None,
        });
        let mut observations = Vec::new();
        for (lease, checkpoint) in checkpoints {
            let mut check = |holders: &[NodeId], has_intact_copy: &dyn Fn(&SimulatedDisk) -> bool| {
                for (&node, disk) in holders.iter().filter_map(|node| self.disks.get_key_value(node)) {
                    observations.push(Observation::Shelved {
                        node,
                        lease,
                        step: checkpoint.step,
                        is_whole: has_intact_copy(disk),
                    });
                }
            };
            let sharded = sets.get(&lease).and_then(|set| {
                Some((
                    &set.tenant,
                    set.list.last().filter(|last| last.summary() == *checkpoint)?,
                ))
            });
            let Some((tenant, sharded)) = sharded else {
                check(&checkpoint.holders, &|disk| {
                    has_intact_copy(disk, lease, checkpoint.manifest)
                });
                continue;
            };
            for shard in &sharded.shards {
                let stores = Path::new(STORES);
                check(&shard.holders, &|disk| {
                    verify_shard(Arc::new(disk.durable_below(stores)), stores, tenant, shard.root).is_ok()
                });
            }
        }
        observations
    }
}

fn has_intact_copy(disk: &SimulatedDisk, lease: LeaseId, digest: Digest) -> bool {
    let durable = disk.durable_below(&Path::new(STORE).join(lease.to_string()));
    let found = Store::open(Arc::new(durable.clone()), STORE.into()).and_then(|store| store.find(lease, digest));
    found.is_ok_and(|held| held.is_some_and(|held| manifest::verify(&durable, &held.folder).is_ok()))
}

released_names!(world::durability);
