//! What a node offered before its maintenance, and what of that it lacks afterwards. Pure.

use std::collections::BTreeMap;

use holdfast_proto::check::CheckOutcome;
use holdfast_proto::device::{DeviceKind, Grade};
use holdfast_proto::host::{HostFeature, HostReport};
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Slot;
use serde::{Deserialize, Serialize};

/// A node's usable GPUs at the start of a drain.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Capacity {
    /// When the drain began. It lasts until the node is uncordoned, so a resumed run expects the same GPUs.
    pub(super) drained_since: Timestamp,
    /// Their names, by physical GPU, because maintenance may change the MIG layout.
    gpus: BTreeMap<DeviceId, String>,
    /// How they could be used in containers.
    pub(super) features: Vec<HostFeature>,
}

fn physical(state: &State, slot: &Slot) -> DeviceId {
    let parent = state.gpu_details(slot.device.id).and_then(|gpu| gpu.mig_parent);
    parent.unwrap_or(slot.device.id)
}

/// Returns the physical GPUs, with their names, of the devices that are usable or `is_excused`.
fn usable(state: &State, node: NodeId, is_excused: impl Fn(&Slot) -> bool) -> BTreeMap<DeviceId, String> {
    // A drained node's kernel checks stay pending, and a leftover process is no fault of the GPU.
    let slots = state.devices_of(node).filter(|slot| {
        slot.device.kind == DeviceKind::Gpu
            && (matches!(state.passive_grade(slot), Grade::Healthy | Grade::Dirty) || is_excused(slot))
            && state
                .checks_of(slot.device.id)
                .all(|result| result.outcome != CheckOutcome::Failed)
    });
    let named = slots.map(|slot| {
        let (id, details) = (physical(state, slot), state.gpu_details(slot.device.id));
        let index = details.and_then(|gpu| gpu.index);
        (id, index.map_or(id.to_string(), |index| format!("GPU {index} ({id})")))
    });
    named.collect()
}

impl Capacity {
    /// Reads it from the state of a drained node.
    pub(super) fn before(state: &State, node: NodeId, drained_since: Timestamp) -> Self {
        // The drain closes NVML, which makes every GPU suspect that was not so already.
        let is_closed = |slot: &Slot| slot.grade == Grade::Suspect && slot.xid.is_none() && slot.since >= drained_since;
        let gpus = usable(state, node, is_closed);
        let mut features = state.host_of(node).map(HostReport::features).unwrap_or_default();
        features.retain(|feature| !gpus.is_empty() && matches!(feature, HostFeature::Sandboxes | HostFeature::Images));
        Self {
            drained_since,
            gpus,
            features,
        }
    }

    /// Names the lost GPUs, if there are fewer now. One that was replaced has another UUID, and is no loss.
    pub(super) fn lost_gpus(&self, state: &State, node: NodeId) -> Option<String> {
        let now = usable(state, node, |_| false);
        let lost = self.gpus.iter().filter(|(id, _)| !now.contains_key(id));
        let lost = lost.map(|(id, name)| {
            let slot = state.devices_of(node).find(|slot| physical(state, slot) == *id);
            format!(
                "{name}: {}",
                slot.map_or("the node no longer reports it", |slot| &slot.reason)
            )
        });
        let (left, had, lost) = (now.len(), self.gpus.len(), lost.collect::<Vec<_>>().join("; "));
        (left < had).then(|| format!("only {left} of {had} GPUs are usable: {lost}"))
    }

    /// Says why containers that could use the GPUs no longer start.
    pub(super) fn lost_containers(&self, host: &HostReport) -> Option<String> {
        let Some(containers) = &host.containers else {
            return Some("containers have not been tested".to_owned());
        };
        let problem = self.features.iter().find_map(|feature| match feature {
            HostFeature::Sandboxes => containers.sandbox_problem.as_ref(),
            _ => containers.image_problem.as_ref(),
        })?;
        Some(format!("its GPUs are no longer usable in containers: {problem}"))
    }
}
