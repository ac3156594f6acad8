//! Devices that an operator declares: FPGAs and whatever else is leased by model and count.
//!
//! They stand in a node's configuration, beside the cards that a probe finds. The rule kept here: nothing is known of them but
//! what was declared, so they have no readings and no health but an operator's.

use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::id::{DeviceId, Name, NodeId};
use serde::Deserialize;

use crate::{DeviceEvent, DeviceProbe, DeviceSample};

/// Devices of one model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Declaration {
    /// Their model, as leases and prices name it.
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_model")]
    pub model: Name,
    /// What they are.
    pub kind: DeviceKind,
    /// How many there are.
    #[serde(default = "one")]
    pub count: u16,
    /// Memory of each, in MiB.
    #[serde(default)]
    pub memory_mib: u32,
}

fn one() -> u16 {
    1
}

/// A probe that adds what was declared to what another one finds.
pub struct Declared<P> {
    found: P,
    devices: Vec<Device>,
}

impl<P> Declared<P> {
    /// The devices of a node: found ones, and these. The same node and model give the same UUIDs after every restart.
    pub fn beside(found: P, node: NodeId, declarations: &[Declaration]) -> Self {
        let of = |declared: &Declaration| {
            let declared = declared.clone();
            (0..declared.count).map(move |number| device(node, &declared, number))
        };
        Self {
            found,
            devices: declarations.iter().flat_map(of).collect(),
        }
    }
}

/// The UUID of a node's declared device, by its number within its model.
pub fn device_id(node: NodeId, model: &Name, number: u16) -> DeviceId {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"holdfast declared device");
    hasher.update(&node.0.to_be_bytes());
    hasher.update(&number.to_be_bytes());
    hasher.update(model.as_str().as_bytes());
    let mut id = [0; 16];
    id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    DeviceId(id)
}

fn device(node: NodeId, declared: &Declaration, number: u16) -> Device {
    Device {
        id: device_id(node, &declared.model, number),
        kind: declared.kind,
        model: declared.model.clone(),
        memory_mib: declared.memory_mib,
        compute_capability: 0,
        island: number,
        numa: None,
    }
}

impl<P: DeviceProbe> DeviceProbe for Declared<P> {
    fn inventory(&mut self, now_ms: u64) -> Vec<Device> {
        let mut devices = self.found.inventory(now_ms);
        devices.extend(self.devices.iter().cloned());
        devices.sort_by_key(|device| device.id);
        devices
    }

    fn sample(&mut self, now_ms: u64) -> Vec<DeviceSample> {
        self.found.sample(now_ms)
    }

    fn events(&mut self, now_ms: u64) -> Vec<DeviceEvent> {
        self.found.events(now_ms)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use super::*;
    use crate::script::Script;
    use crate::sim::SimDevices;

    #[test]
    fn what_is_declared_stands_beside_what_is_found_and_is_the_same_after_a_restart() {
        let declared: Vec<Declaration> = ["u250", "u280"]
            .map(|model| Declaration {
                model: model.parse().unwrap(),
                kind: DeviceKind::Fpga,
                count: 2,
                memory_mib: 65_536,
            })
            .to_vec();
        let inventory = || {
            let cards = SimDevices::new(NodeId(7), &"2xa100".parse().unwrap(), Script::default());
            Declared::beside(cards, NodeId(7), &declared).inventory(0)
        };
        let devices = inventory();
        assert_eq!((devices.len(), devices.clone()), (6, inventory()));
        assert!(devices.is_sorted_by_key(|device| device.id));
        let fpgas = devices.iter().filter(|device| device.kind == DeviceKind::Fpga);
        assert_eq!(fpgas.map(|device| device.id).collect::<BTreeSet<_>>().len(), 4);
    }
}
