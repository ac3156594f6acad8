//! Folds the messages of one probe process into a [`View`]. Pure: the caller supplies the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::id::{DeviceId, Name};

use super::protocol::{Driver, Fabric, Gpu, Links, Message, Status, Unit, Usage};
use super::topology;
use super::view::{DiscoveredGpu, View};
use crate::condition::{Condition, HUNG};
use crate::{DeviceFault, catalog};

/// Foreign use (processes or memory on a GPU that belong to no lease) must last this long to count, because the driver
/// frees a process's memory shortly after it exits.
const FOREIGN_DEBOUNCE_MS: u64 = 1500;

pub(crate) struct Tracker {
    /// A GPU that does not respond for this long is hung.
    deadline_ms: u64,
    last_message_ms: u64,
    driver: Option<Result<Driver, String>>,
    /// By NVML index.
    entries: Vec<Entry>,
}

#[derive(Default, Clone)]
struct Entry {
    gpu: Option<Arc<Gpu>>,
    /// The model of each unit.
    models: Vec<Name>,
    last_message_ms: u64,
    /// The time of the last request that it completed.
    completed_ms: Option<u64>,
    fault: Option<DeviceFault>,
    power_limit_mw: Option<u32>,
    /// The driver's recovery action; 0 if none is needed.
    recovery: u32,
    fabric: Fabric,
    links: Links,
    /// The most NVLinks that were active at once.
    active_max: u32,
    uvm: Option<Result<(), String>>,
    node_problem: Option<String>,
    idle: BTreeSet<DeviceId>,
    /// A description of each unit's foreign use, and the time from which it counts.
    foreign: BTreeMap<DeviceId, (String, u64)>,
}

impl Tracker {
    pub(crate) fn new(now_ms: u64, deadline_ms: u64) -> Self {
        Self {
            deadline_ms,
            last_message_ms: now_ms,
            driver: None,
            entries: Vec::new(),
        }
    }

    pub(crate) fn receive(
        &mut self,
        now_ms: u64,
        message: Message,
        foreign_use: impl Fn(DeviceId, &Usage) -> Option<String>,
    ) {
        match message {
            Message::Opened { driver, count } => {
                self.driver = Some(Ok(driver));
                let entry = Entry {
                    last_message_ms: now_ms,
                    ..Entry::default()
                };
                self.entries = vec![entry; count as usize];
            }
            Message::Found(gpu) => {
                let entry = &mut self.entries[gpu.index as usize];
                entry.models = gpu
                    .units
                    .iter()
                    .map(|unit| catalog::model_of(&unit.name, unit.memory_mib))
                    .collect();
                entry.gpu = Some(gpu.into());
            }
            Message::Status {
                index,
                requested_ms,
                status,
            } => {
                let entry = &mut self.entries[index as usize];
                entry.fault = status.map(|status| entry.update(now_ms, &status, foreign_use)).err();
                (entry.last_message_ms, entry.completed_ms) = (now_ms, Some(requested_ms));
            }
            Message::Xid { index, recovery, .. } => {
                let entry = &mut self.entries[index as usize];
                entry.recovery = recovery.unwrap_or(entry.recovery);
            }
            Message::Failed(problem) => self.driver = Some(Err(problem)),
            Message::Changed => {}
        }
        self.last_message_ms = now_ms;
    }

    /// Returns the units of the GPU with this NVML index.
    pub(crate) fn units(&self, index: u32) -> &[Unit] {
        self.entries[index as usize].gpu.as_ref().map_or(&[], |gpu| &gpu.units)
    }

    pub(crate) fn silence_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_message_ms)
    }

    /// Returns `None` until every GPU has responded or missed the deadline, so that no partial inventory is reported.
    pub(crate) fn view(&self, now_ms: u64) -> Option<View> {
        let failed = |problem: &str| View {
            problem: Some(problem.to_owned()),
            as_of_ms: now_ms,
            ..View::default()
        };
        let driver = match &self.driver {
            Some(Ok(driver)) => driver.clone(),
            Some(Err(problem)) => return Some(failed(problem)),
            None if self.silence_ms(now_ms) < self.deadline_ms => return None,
            None => return Some(failed("the NVIDIA driver is not responding")),
        };
        let responsive = self.entries.iter().filter(|entry| !self.is_hung(entry, now_ms));
        let problems = self.entries.iter().enumerate().filter_map(|(index, entry)| {
            let problem = self
                .fault(entry, now_ms)
                .or_else(|| self.link_problem(entry))
                .or_else(|| entry.warning())?;
            Some(format!("GPU {index}: {problem}"))
        });
        // These usually affect every GPU, so each is named once.
        let host_problems: BTreeSet<String> = self.entries.iter().filter_map(Entry::cuda_problem).collect();
        let problems = host_problems.into_iter().chain(problems);
        Some(View {
            driver,
            as_of_ms: responsive
                .map(|entry| entry.completed_ms)
                .min()
                .unwrap_or(Some(now_ms))?,
            problem: problems.reduce(|all, next| format!("{all}; {next}")),
            devices: self.devices(now_ms),
            complete: self.entries.iter().all(|entry| entry.gpu.is_some() || entry.is_lost()),
        })
    }

    fn is_hung(&self, entry: &Entry, now_ms: u64) -> bool {
        now_ms.saturating_sub(entry.last_message_ms) >= self.deadline_ms
    }

    fn fault(&self, entry: &Entry, now_ms: u64) -> Option<String> {
        match &entry.fault {
            Some(DeviceFault::Driver(error)) => Some(error.clone()),
            Some(DeviceFault::Lost) => Some("fallen off the bus".to_owned()),
            _ if self.is_hung(entry, now_ms) => Some(HUNG.to_owned()),
            _ => entry.node_problem.clone(),
        }
    }

    /// An inactive link alone is no fault: PCIe GPUs have them without a bridge, and some even with one. MIG disables all links.
    fn link_problem(&self, entry: &Entry) -> Option<String> {
        let gpu = entry.gpu.as_ref().filter(|gpu| !gpu.mig)?;
        let Links { active, down } = entry.links;
        // GPUs of one model on an NVSwitch board are wired alike.
        let is_alike = |other: &Gpu| down > 0 && other.nvswitch && other.name == gpu.name;
        let alike = self
            .entries
            .iter()
            .filter(|other| other.gpu.as_deref().is_some_and(is_alike));
        let expected = alike.chain([entry]).map(|other| other.active_max).max()?;
        (active < expected).then(|| format!("only {active} of {expected} NVLinks are up"))
    }

    pub(crate) fn devices(&self, now_ms: u64) -> BTreeMap<DeviceId, DiscoveredGpu> {
        let works = |entry: &Entry| {
            self.fault(entry, now_ms).is_none() && entry.recovery == 0 && entry.fabric.problem().is_none()
        };
        let host: Vec<_> = self
            .entries
            .iter()
            .map(|entry| (entry.gpu.as_deref(), works(entry)))
            .collect();
        let islands = topology::islands(host.iter().filter_map(|(gpu, _)| *gpu));
        let described = self
            .entries
            .iter()
            .filter_map(|entry| Some((entry, entry.gpu.as_ref()?)));
        let mut devices = BTreeMap::new();
        for ((entry, gpu), island) in described.zip(islands).filter(|((entry, _), _)| !entry.is_lost()) {
            for (slot, (unit, model)) in gpu.units.iter().zip(&entry.models).enumerate() {
                let device = Device {
                    id: unit.id,
                    kind: DeviceKind::Gpu,
                    model: model.clone(),
                    memory_mib: unit.memory_mib,
                    compute_capability: gpu.compute_capability,
                    // MIG instances have no peer-to-peer path, so each is a group of its own.
                    island: island + (slot * host.len()) as u16,
                    numa: gpu.numa,
                };
                let link_problem = self.link_problem(entry);
                let fault = self.fault(entry, now_ms).or_else(|| entry.cuda_problem());
                let fault = fault.or_else(|| link_problem.clone()).map(Condition::Driver);
                let found = DiscoveredGpu {
                    device,
                    unit: unit.clone(),
                    gpu: gpu.clone(),
                    power_limit_mw: entry.power_limit_mw,
                    cuda_index: topology::cuda_index(gpu, &host),
                    condition: Condition::of_recovery(entry.recovery)
                        .or(fault)
                        .or_else(|| entry.in_use(unit.id)),
                    fabric: entry.fabric.clone(),
                    links: entry.links,
                    link_problem,
                    uvm: entry.uvm.clone(),
                    minor: gpu.minor.filter(|_| entry.node_problem.is_none()),
                    clean: !entry.foreign.contains_key(&unit.id),
                    idle: entry.idle.contains(&unit.id),
                };
                devices.insert(unit.id, found);
            }
        }
        devices
    }
}

impl Entry {
    fn update(&mut self, now_ms: u64, status: &Status, foreign_use: impl Fn(DeviceId, &Usage) -> Option<String>) {
        self.power_limit_mw = status.power_limit_mw.or(self.power_limit_mw);
        self.recovery = status.recovery.unwrap_or(self.recovery);
        self.fabric = status.fabric.as_ref().unwrap_or(&self.fabric).clone();
        (self.links, self.active_max) = (status.links, self.active_max.max(status.links.active));
        self.uvm.clone_from(&status.uvm);
        self.node_problem.clone_from(&status.node_problem);
        let idle = status.usage.iter().filter(|(_, usage)| usage.idle);
        self.idle = idle.map(|(id, _)| *id).collect();
        // Use that is already there at discovery counts immediately.
        let counts_from_ms = now_ms + self.completed_ms.map_or(0, |_| FOREIGN_DEBOUNCE_MS);
        let foreign = status.usage.iter().filter_map(|(id, usage)| {
            let from_ms = self.foreign.get(id).map_or(counts_from_ms, |(_, from_ms)| *from_ms);
            Some((*id, (foreign_use(*id, usage)?, from_ms)))
        });
        self.foreign = foreign.collect();
    }

    /// Why CUDA cannot start although the GPU responds.
    fn cuda_problem(&self) -> Option<String> {
        let problem = self.fabric.problem().or_else(|| self.uvm.clone()?.err());
        problem.filter(|_| self.fault.is_none())
    }

    fn in_use(&self, unit: DeviceId) -> Option<Condition> {
        let (what, from_ms) = self.foreign.get(&unit)?;
        (self.last_message_ms >= *from_ms).then(|| Condition::InUse(what.clone()))
    }

    fn is_lost(&self) -> bool {
        self.fault == Some(DeviceFault::Lost)
    }

    fn warning(&self) -> Option<String> {
        let gpu = self.gpu.as_ref()?;
        match gpu.units.is_empty() {
            true => Some("MIG is enabled, but there are no instances".to_owned()),
            false => Some(format!("Xid events are unavailable ({})", gpu.events_error.as_ref()?)),
        }
    }
}
