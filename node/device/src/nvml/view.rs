//! A snapshot of the host's driver and GPUs.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::device::Device;
use holdfast_proto::host::{GpuDetails, HostReport};
use holdfast_proto::id::DeviceId;
use holdfast_proto::limits::TEXT_BYTES_MAX;

use super::protocol::{Driver, Fabric, Gpu, Links, Unit};
use crate::condition::Condition;

#[derive(Debug, Clone, Default)]
pub struct View {
    pub driver: Driver,
    /// Any problem with the driver or with individual GPUs.
    pub problem: Option<String>,
    /// Whole GPUs and MIG instances, without lost ones.
    pub devices: BTreeMap<DeviceId, DiscoveredGpu>,
    /// Every GPU is accounted for, so a device that is not listed is gone.
    pub complete: bool,
    /// Every responsive GPU has completed the request made at this time.
    pub(crate) as_of_ms: u64,
}

#[derive(Debug, Clone)]
pub struct DiscoveredGpu {
    pub device: Device,
    pub unit: Unit,
    /// The physical GPU.
    pub gpu: Arc<Gpu>,
    /// Of the physical GPU.
    pub(crate) power_limit_mw: Option<u32>,
    pub(crate) cuda_index: Option<u32>,
    /// Why it is unschedulable.
    pub condition: Option<Condition>,
    pub fabric: Fabric,
    pub links: Links,
    pub link_problem: Option<String>,
    /// The host's unified memory module; `None` if the driver has no device nodes.
    pub uvm: Option<Result<(), String>>,
    /// Absent while its device node is unusable, so that CDI specs are verified without this GPU.
    pub(crate) minor: Option<u32>,
    /// Its latest sample shows no foreign use. Unlike `condition`, this is not debounced.
    pub(crate) clean: bool,
    /// It has no CUDA context.
    pub(crate) idle: bool,
}

impl DiscoveredGpu {
    fn details(&self) -> GpuDetails {
        let mut details = GpuDetails::default();
        details.id = self.unit.id;
        details.product_name.clone_from(&self.unit.name);
        details.pci_bus_id.clone_from(&self.gpu.pci);
        details.index = Some(self.gpu.index);
        details.mig_parent = self.gpu.mig.then_some(self.gpu.id);
        (details.minor, details.mig_instance) = (self.minor, self.unit.mig_instance);
        details.power_limit_mw = self.power_limit_mw;
        details.slowdown_c = self.gpu.slowdown_c;
        details.shutdown_c = self.gpu.shutdown_c;
        details
    }
}

impl View {
    /// Updates the driver's part of a host report and returns whether it changed.
    pub fn fill(&self, report: &mut HostReport) -> bool {
        let before = report.clone();
        report.driver_version.clone_from(&self.driver.version);
        report.cuda_version.clone_from(&self.driver.cuda);
        report.driver_problem = self
            .problem
            .as_ref()
            .map(|text| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned());
        // A GPU that is not registered, as on a drained node, says nothing about its domain.
        let fabrics = || self.devices.values().map(|found| &found.fabric);
        if let Some(Fabric::MultiNode(domain)) = fabrics().find(|fabric| matches!(fabric, Fabric::MultiNode(_))) {
            report.imex_channels.get_or_insert(0);
            report.nvlink_domain = Some(domain.clone());
        } else if fabrics().any(|fabric| *fabric == Fabric::Ready) || (self.complete && self.problem.is_none()) {
            (report.imex_channels, report.nvlink_domain) = (None, None);
        }
        // The PCI address of a failed GPU is what an operator needs to find it.
        report.gpus.retain(|gpu| {
            self.problem.is_some()
                && !self.devices.contains_key(&gpu.id)
                && (!self.complete || gpu.mig_parent.is_none())
        });
        report.gpus.iter_mut().for_each(|gpu| gpu.minor = None);
        report.gpus.extend(self.devices.values().map(DiscoveredGpu::details));
        report.gpus.sort_by_key(|gpu| gpu.id);
        *report != before
    }

    /// Summarizes the discovery, as in `8 × NVIDIA H100 80GB HBM3 (h100), driver 580.105.08, CUDA 13.0`.
    pub fn summary(&self) -> String {
        let mut counts = BTreeMap::new();
        for found in self.devices.values() {
            *counts.entry((&found.unit.name, &found.device.model)).or_insert(0) += 1;
        }
        let mut parts = Vec::from_iter(counts.is_empty().then(|| "no GPUs".to_owned()));
        parts.extend(
            counts
                .iter()
                .map(|((name, model), count)| format!("{count} × {name} ({model})")),
        );
        parts.extend(self.driver.version.iter().map(|version| format!("driver {version}")));
        parts.extend(self.driver.cuda.iter().map(|version| format!("CUDA {version}")));
        match &self.problem {
            Some(problem) => format!("{}: {problem}", parts.join(", ")),
            None => parts.join(", "),
        }
    }

    /// Returns why a device is unschedulable, even if it is not in `devices`.
    pub(crate) fn condition_of(&self, device: DeviceId) -> Option<Condition> {
        match self.devices.get(&device) {
            Some(found) => found.condition.clone(),
            None if self.complete => Some(Condition::Absent),
            None => self.problem.clone().map(Condition::Driver),
        }
    }

    /// Returns why a workload cannot start on a device now.
    pub(crate) fn obstacle(&self, device: DeviceId) -> Option<String> {
        let in_use = self.devices.get(&device).is_some_and(|found| !found.clean);
        let reason = self.condition_of(device).map(|condition| condition.reason());
        let reason = reason.or_else(|| in_use.then(|| "still in use".to_owned()))?;
        Some(format!("{device} is unavailable: {reason}"))
    }

    /// Returns `CUDA_VISIBLE_DEVICES`: indexes if all are certain, otherwise UUIDs. PyTorch cannot parse a mixture.
    pub(crate) fn visible_devices(&self, devices: &[DeviceId]) -> String {
        let indexes = devices.iter().map(|id| self.devices.get(id)?.cuda_index);
        let Some(mut indexes) = indexes.collect::<Option<Vec<u32>>>() else {
            return self.uuids(devices);
        };
        indexes.sort_unstable();
        indexes.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
    }

    /// Lists UUIDs as the driver spells them, in the order of [`Self::visible_devices`].
    pub(crate) fn uuids(&self, devices: &[DeviceId]) -> String {
        let mut devices: Vec<_> = devices.iter().map(|id| (id, self.devices.get(id))).collect();
        devices.sort_by_key(|(_, found)| found.map(|found| &found.gpu.pci));
        let uuids = devices
            .iter()
            .map(|(id, found)| found.map_or_else(|| id.to_string(), |found| found.unit.uuid.clone()));
        uuids.collect::<Vec<_>>().join(",")
    }
}
