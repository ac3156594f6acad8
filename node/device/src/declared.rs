//! Devices declared in a node's configuration, such as FPGAs, which are leased by model and count.
//!
//! They are not probed, so they have no telemetry, and only an operator changes their health grade.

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
    /// The device type.
    pub kind: DeviceKind,
    /// Number of devices.
    #[serde(default = "one")]
    pub count: u16,
    /// Memory of each, in MiB.
    #[serde(default)]
    pub memory_mib: u32,
}

fn one() -> u16 {
    1
}

/// Wraps a probe and adds the declared devices to its inventory.
pub struct DeclaredProbe<P> {
    inner: P,
    devices: Vec<Device>,
}

impl<P> DeclaredProbe<P> {
    /// Wraps a probe. The declared devices' UUIDs are stable across restarts.
    pub fn new(inner: P, node: NodeId, declarations: &[Declaration]) -> Self {
        let expand = |declared: &Declaration| {
            let declared = declared.clone();
            (0..declared.count).map(move |number| device(node, &declared, number))
        };
        Self {
            inner,
            devices: declarations.iter().flat_map(expand).collect(),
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

impl<P: DeviceProbe> DeviceProbe for DeclaredProbe<P> {
    fn inventory(&mut self, now_ms: u64) -> Vec<Device> {
        let mut devices = self.inner.inventory(now_ms);
        devices.extend(self.devices.iter().cloned());
        devices.sort_by_key(|device| device.id);
        devices
    }

    fn sample(&mut self, now_ms: u64) -> Vec<DeviceSample> {
        self.inner.sample(now_ms)
    }

    fn events(&mut self, now_ms: u64) -> Vec<DeviceEvent> {
        self.inner.events(now_ms)
    }
}

released_names!(declared);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use super::*;
    use crate::script::Script;
    use crate::sim::SimDevices;

    #[test]
    fn declared_devices_join_the_inventory_with_stable_ids() {
        let declared: Vec<Declaration> = ["u250", "u280"]
            .map(|model| Declaration {
                model: model.parse().unwrap(),
                kind: DeviceKind::Fpga,
                count: 2,
                memory_mib: 65_536,
            })
            .to_vec();
        let inventory = || {
            let gpus = SimDevices::new(NodeId(7), &"2xa100".parse().unwrap(), Script::default());
            DeclaredProbe::new(gpus, NodeId(7), &declared).inventory(0)
        };
        let devices = inventory();
        assert_eq!((devices.len(), devices.clone()), (6, inventory()));
        assert!(devices.is_sorted_by_key(|device| device.id));
        let fpgas = devices.iter().filter(|device| device.kind == DeviceKind::Fpga);
        assert_eq!(fpgas.map(|device| device.id).collect::<BTreeSet<_>>().len(), 4);
    }
}
