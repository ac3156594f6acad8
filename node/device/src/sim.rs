//! Simulated GPUs for demos, tests and clusters without hardware, as in `--simulate 8xa100,2xrtx4090`.
//!
//! The executor supplies the load and a [`Script`] injects faults. Readings are deterministic: they depend only on the
//! node id, the specification, those inputs and the times of the calls.

mod gpu;

use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_base::gpus;
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::id::{DeviceId, Name, NodeId};
use holdfast_proto::limits::NODE_DEVICES_MAX;

use self::gpu::SimGpu;
use crate::catalog::{Fabric, GpuModel, UnknownModel};
use crate::script::{Action, Script};
use crate::{DeviceEvent, DeviceProbe, DeviceSample, catalog};

/// The GPUs to simulate: `8xa100`, `A100:8`, or `8xh100,2xrtx4090`. The count defaults to 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimSpec {
    /// Counts and models, in the order of the slots.
    pub groups: Vec<(u32, &'static GpuModel)>,
}

/// A specification that cannot be simulated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SimSpecError {
    /// The model is unknown.
    #[error(transparent)]
    Model(#[from] UnknownModel),
    /// The count is zero or not a number.
    #[error("{0:?} is not a count and a model such as 8xa100")]
    Count(String),
    /// The total exceeds the per-node device limit.
    #[error("too many GPUs ({0}); a node has at most {NODE_DEVICES_MAX}")]
    TooMany(u64),
}

impl FromStr for SimSpec {
    type Err = SimSpecError;

    fn from_str(text: &str) -> Result<Self, SimSpecError> {
        let mut groups = Vec::new();
        let mut total = 0_u64;
        for part in text.split(',').map(str::trim) {
            let (count, name) = split_count(part).ok_or_else(|| SimSpecError::Count(sanitize(part)))?;
            let canonical = gpus::model(name).map(|typed| catalog::resolve(&typed, &[]));
            let model = catalog::find(canonical.as_ref().map_or(name, Name::as_str))?;
            total += u64::from(count);
            groups.push((count, model));
        }
        match total > NODE_DEVICES_MAX as u64 {
            true => Err(SimSpecError::TooMany(total)),
            false => Ok(Self { groups }),
        }
    }
}

/// Splits a group into its count, which defaults to 1, and its model.
fn split_count(part: &str) -> Option<(u32, &str)> {
    match gpus::split_count(part) {
        (Some(count), name) => Some((count.parse().ok().filter(|count| *count > 0)?, name)),
        (None, name) => (!name.is_empty()).then_some((1, name)),
    }
}

fn sanitize(text: &str) -> String {
    text.chars()
        .take(64)
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .collect()
}

/// A node's simulated GPUs. Clones share state, so telemetry sees the load that the executor sets.
#[derive(Clone)]
pub struct SimDevices {
    state: Arc<Mutex<SimState>>,
}

/// Returns whether a workload is running on a GPU.
type Load = Box<dyn Fn(DeviceId) -> bool + Send>;

struct SimState {
    gpus: Vec<SimGpu>,
    /// Polled at each sample, if set.
    load: Option<Load>,
    /// The script's time origin, set by the first call that passes a time.
    started_ms: Option<u64>,
    script: Script,
    /// Number of script steps already applied.
    steps_applied: usize,
    events: Vec<DeviceEvent>,
}

impl SimDevices {
    /// Creates a node's GPUs. UUIDs derive from the node id and slot, so they are stable across restarts.
    pub fn new(node: NodeId, spec: &SimSpec, script: Script) -> Self {
        let models = spec
            .groups
            .iter()
            .flat_map(|(count, model)| (0..*count).map(move |_| *model));
        let models: Vec<&'static GpuModel> = models.collect();
        let gpus = models.iter().enumerate().map(|(slot, model)| {
            let identity = describe(node, slot, model, models.len(), first_of(&models, slot));
            SimGpu::new(identity, model)
        });
        let state = SimState {
            gpus: gpus.collect(),
            load: None,
            started_ms: None,
            script,
            steps_applied: 0,
            events: Vec::new(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Sets a callback that determines at each sample whether a GPU is busy.
    pub fn follow(&self, load: impl Fn(DeviceId) -> bool + Send + 'static) {
        self.locked().load = Some(Box::new(load));
    }

    /// Marks a GPU as busy or idle, which drives its memory use, utilization, temperature and power.
    pub fn set_busy(&self, now_ms: u64, device: DeviceId, busy: bool) {
        let mut state = self.at(now_ms);
        if let Some(gpu) = state.gpus.iter_mut().find(|gpu| gpu.identity.id == device) {
            gpu.set_busy(now_ms, busy);
        }
    }

    /// Applies an action immediately. An unknown slot is ignored.
    pub fn act(&self, now_ms: u64, slot: u32, action: Action) {
        self.at(now_ms).act(now_ms, slot, action);
    }

    /// Returns the MiB leaked on each GPU.
    #[doc(hidden)]
    pub fn leaks(&self) -> Vec<(DeviceId, u32)> {
        self.locked()
            .gpus
            .iter()
            .map(|gpu| (gpu.identity.id, gpu.leaked_mib()))
            .collect()
    }

    /// Locks the state and applies the script steps that are due.
    fn at(&self, now_ms: u64) -> MutexGuard<'_, SimState> {
        let mut state = self.locked();
        state.run_script(now_ms);
        state
    }

    fn locked(&self) -> MutexGuard<'_, SimState> {
        // Poisoning is harmless: no call leaves a GPU partially updated.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SimState {
    fn run_script(&mut self, now_ms: u64) {
        let started_ms = *self.started_ms.get_or_insert(now_ms);
        while let Some(step) = self.script.cues.get(self.steps_applied).copied() {
            let due_ms = started_ms.saturating_add(step.at_ms);
            if due_ms > now_ms {
                break;
            }
            self.steps_applied += 1;
            self.act(due_ms, step.slot, step.action);
        }
    }

    fn act(&mut self, now_ms: u64, slot: u32, action: Action) {
        let Some(gpu) = self.gpus.get_mut(slot as usize) else {
            return;
        };
        let xid = gpu.act(now_ms, action);
        let device = gpu.identity.id;
        self.events.extend(xid.map(|xid| DeviceEvent { device, xid }));
    }
}

impl DeviceProbe for SimDevices {
    fn inventory(&mut self, now_ms: u64) -> Vec<Device> {
        let state = self.at(now_ms);
        let present = state.gpus.iter().filter(|gpu| !gpu.is_lost());
        let mut devices: Vec<Device> = present.map(|gpu| gpu.identity.clone()).collect();
        devices.sort_by_key(|device| device.id);
        devices
    }

    fn sample(&mut self, now_ms: u64) -> Vec<DeviceSample> {
        let mut guard = self.at(now_ms);
        let SimState { gpus, load, .. } = &mut *guard;
        let sample = |gpu: &mut SimGpu| {
            let device = gpu.identity.id;
            if let Some(load) = load {
                gpu.set_busy(now_ms, load(device));
            }
            DeviceSample {
                device,
                sample: gpu.sample(now_ms),
            }
        };
        gpus.iter_mut().map(sample).collect()
    }

    fn events(&mut self, now_ms: u64) -> Vec<DeviceEvent> {
        std::mem::take(&mut self.at(now_ms).events)
    }
}

/// Returns the first slot with the same model, which numbers the NVLink island.
fn first_of(models: &[&'static GpuModel], slot: usize) -> usize {
    models.iter().position(|model| *model == models[slot]).unwrap_or(slot)
}

fn describe(node: NodeId, slot: usize, model: &GpuModel, slots: usize, first: usize) -> Device {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"holdfast simulated device");
    hasher.update(&node.0.to_be_bytes());
    hasher.update(&(slot as u64).to_be_bytes());
    let mut id = [0; 16];
    id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    let island = match model.fabric {
        Fabric::NvLink => first,
        Fabric::Pcie => slot,
    };
    Device {
        id: DeviceId(id),
        kind: DeviceKind::Gpu,
        model: model.model_name(),
        memory_mib: model.memory_mib,
        compute_capability: model.compute_capability,
        island: u16::try_from(island).unwrap_or(u16::MAX),
        // Split the GPUs across two sockets, as in a typical 8-GPU server.
        numa: Some(u16::from(slot * 2 >= slots && slots > 1)),
    }
}

#[cfg(test)]
mod tests;
