//! Resource and placement flags, shared by the commands that request devices.

use clap::{Arg, Args};
use holdfast_client::wire::lease::{LeaseOrder, NODE_SHARE, PRIORITY_DEFAULT};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_model::work_class::WorkClass;
use holdfast_proto::catalog;
use holdfast_proto::condition::WEIGHT_MAX;
use holdfast_proto::device::DeviceKind;
use holdfast_proto::id::{DeviceId, Name};
use holdfast_proto::label::Label;
use holdfast_proto::lease::Spread;

use super::amount;
use super::error::CliError;
use super::resource::{self, Devices, OptionalModels};

/// Requested devices and their placement constraints.
#[derive(Debug, Clone, Args)]
pub struct PlaceArgs {
    /// Devices: 8xh100 or H100:8, '1xRTX 4090', '4x(a100|h100)' (in order of preference), 2xany, 2-8xh100 (elastic: as many as are free), 1xa100:40%
    /// (fractional GPU), or 2xa100:1g.10gb (MIG instances).
    pub devices: Devices,
    /// Restrict to this zone; repeatable.
    #[arg(long)]
    pub zone: Vec<Name>,
    /// CPU cores per GPU, such as 4, 0.5 or 500m [default: up to the GPU's share of the node].
    #[arg(long, value_parser = amount::cpu)]
    pub cpu: Option<u32>,
    /// Host memory per GPU, such as 16G [default: up to the GPU's share of the node].
    #[arg(long, value_parser = amount::memory)]
    pub memory: Option<u32>,
    /// Require all devices to be the same model.
    #[arg(long)]
    pub same_model: bool,
    /// Require all devices to be on one node.
    #[arg(long)]
    pub single_node: bool,
    /// Spread across as many zones as possible instead of packing, even on more expensive models.
    #[arg(long, conflicts_with = "single_node")]
    pub spread: bool,
    /// Minimum memory per device, such as 80GB.
    #[arg(long, value_parser = amount::gpu_memory)]
    pub gpu_memory: Option<u32>,
    /// Minimum CUDA compute capability, such as 9.0.
    #[arg(long, value_name = "VERSION", value_parser = capability)]
    pub compute_capability: Option<u16>,
    /// Minimum FP64 TFLOPS per device, excluding tensor cores, such as 9.7; prefers the most TFLOPS for the price.
    #[arg(long, value_name = "TFLOPS", num_args = 0..=1, default_missing_value = "0.001", value_parser = amount::tflops)]
    pub fp64: Option<u32>,
    /// Device kind: gpu, fpga or other.
    #[arg(long, value_parser = kind)]
    pub kind_of_device: Option<DeviceKind>,
    /// Require each node's devices to be in one full-bandwidth (NVLink) group.
    #[arg(long)]
    pub same_island: bool,
    /// Restrict to this device UUID (see `holdfast gpu list`); repeatable.
    #[arg(long, value_name = "GPU-UUID")]
    pub device: Vec<DeviceId>,
    /// Require this node label, such as cooling=liquid (see `holdfast node list`); repeatable.
    #[arg(long, value_name = "KEY=VALUE")]
    pub label: Vec<Label>,
    /// Workload class; prefers suitable models, cheapest first, and falls back to others.
    #[arg(long, value_enum, value_name = "CLASS")]
    pub work: Option<WorkClass>,
    /// Soft preference: `MODEL=WEIGHT` or `zone:ZONE=WEIGHT`, weights 1 to 1000; repeatable. Model and zone weights add up.
    #[arg(long, value_name = "TARGET=WEIGHT", value_parser = prefer)]
    pub prefer: Vec<Preference>,
    /// Tenant to bill.
    #[arg(long)]
    pub tenant: Option<Name>,
}

/// A lease's resources, placement constraints and priority.
#[derive(Debug, Clone, Args)]
#[command(mut_args(allow_no_gpu))]
pub struct ShapeArgs {
    /// Resources and placement constraints.
    #[command(flatten)]
    pub place: PlaceArgs,
    /// Use no GPU, at the tariff's CPU price. --cpu and --memory are then totals [default: 1 core and 2G].
    #[arg(long, conflicts_with_all = ["devices", "rdma", "fp64", "work"])]
    pub no_gpu: bool,
    /// Split the GPUs evenly over exactly N nodes: `16xh100 --nodes 2` is 8 on each.
    #[arg(long, value_name = "N", aliases = ["nnodes", "num-nodes"], conflicts_with = "single_node", value_parser = clap::value_parser!(u32).range(1..))]
    pub nodes: Option<u32>,
    /// Place all nodes on one InfiniBand or RoCE fabric, and point NCCL at it.
    #[arg(long)]
    pub rdma: bool,
    /// Scheduling priority; higher goes first, and preempts lower if the operator enables it.
    #[arg(long, default_value_t = PRIORITY_DEFAULT)]
    pub priority: u8,
}

/// The scheduling flags that an order has no field for.
#[derive(Debug, Clone, Args)]
#[doc(hidden)]
pub struct SchedulingArgs {
    /// Require all nodes to be in one domain of this network level, such as leaf (see `holdfast topology show`).
    #[arg(long, value_name = "LEVEL")]
    within: Option<Name>,
    /// Wait for room in the tenant's guarantee, instead of borrowing GPUs that may be reclaimed.
    #[arg(long)]
    no_borrow: bool,
}

impl SchedulingArgs {
    pub(super) fn options(&self) -> LeaseOptions {
        let mut options = LeaseOptions::default();
        options.within.clone_from(&self.within);
        options.no_borrow = self.no_borrow.then_some(true);
        options
    }
}

/// Makes the GPU argument [`Devices::NONE`] under `--no-gpu`. It may then be omitted, because the two conflict.
fn allow_no_gpu(arg: Arg) -> Arg {
    let parse = |text: &str| {
        if text == "none" {
            Ok(Devices::NONE)
        } else {
            text.parse()
        }
    };
    match arg.get_id().as_str() {
        "devices" => arg.default_value_if("no_gpu", "true", "none").value_parser(parse),
        _ => arg,
    }
}

impl PlaceArgs {
    pub(super) fn optional_models(&self) -> OptionalModels {
        let alternatives = self.devices.models.iter().filter(|_| self.devices.models.len() > 1);
        let preferred = self.prefer.iter().filter(|one| !one.zone).map(|one| &one.name);
        OptionalModels(alternatives.chain(preferred).cloned().collect())
    }

    /// Builds a lease request that runs `command` for `length_ms`.
    ///
    /// # Errors
    /// If none of the accepted models meets `--fp64`.
    pub fn order(self, length_ms: u64, command: Vec<String>) -> Result<LeaseOrder, CliError> {
        let mut request = LeaseOrder::new(self.devices.count, length_ms, command);
        request.devices_max = self.devices.most;
        request.tenant = self.tenant;
        request.models = match self.fp64 {
            None => self.devices.models,
            Some(gflops) => {
                let fast = catalog::fast_enough(&self.devices.models, gflops);
                let mut fast = fast.map_err(|slow| CliError::Usage(slow.to_string()))?;
                catalog::rank_by_fp64(&mut fast, |_| None);
                fast
            }
        };
        request.share_milli = self.devices.share_milli;
        request.same_model = self.same_model;
        request.single_node = self.single_node;
        request.zones = self.zone;
        request.cpu_milli_per_device = self.cpu.unwrap_or(NODE_SHARE);
        request.memory_mib_per_device = self.memory.unwrap_or(NODE_SHARE);
        request.spread = if self.spread { Spread::Zones } else { Spread::Pack };
        request.device_memory_mib_min = self.gpu_memory.unwrap_or(0);
        request.compute_capability_min = self.compute_capability.unwrap_or(0);
        request.device_kind = self.kind_of_device;
        request.same_island = self.same_island;
        request.device_ids = self.device;
        request.labels = self.label;
        let suited = self.work.map(WorkClass::preferred).unwrap_or_default();
        let canonical: Vec<Name> = request
            .models
            .iter()
            .map(|model| catalog::resolve(model, &[]))
            .collect();
        let accepted = |model: &Name| canonical.is_empty() || canonical.contains(model);
        request.prefer_models = suited.into_iter().filter(|(model, _)| accepted(model)).collect();
        for Preference { zone, name, weight } in self.prefer {
            let weights = match zone {
                true => &mut request.prefer_zones,
                false => &mut request.prefer_models,
            };
            weights.insert(name, weight);
        }
        Ok(request)
    }
}

impl ShapeArgs {
    /// Builds a lease request that runs `command` for `length_ms`.
    ///
    /// # Errors
    /// As [`PlaceArgs::order`].
    pub fn order(self, length_ms: u64, command: Vec<String>) -> Result<LeaseOrder, CliError> {
        let mut request = self.place.order(length_ms, command)?;
        request.rdma = self.rdma;
        request.priority = self.priority;
        // One node needs no even split, so it also suits an elastic lease.
        request.single_node |= self.nodes == Some(1);
        request.nodes = self.nodes.filter(|nodes| *nodes > 1);
        Ok(request)
    }
}

/// A weighted preference for a model or a zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preference {
    /// Whether `name` is a zone rather than a model.
    pub(super) zone: bool,
    pub(super) name: Name,
    pub(super) weight: u16,
}

/// Parses a compute capability into tenths: `9.0` is 90.
fn capability(text: &str) -> Result<u16, String> {
    let digits = |part: &str, max_len: usize| {
        let plain = (1..=max_len).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
        plain.then(|| part.parse::<u16>().ok()).flatten()
    };
    let (major, minor) = text.split_once('.').unwrap_or((text, "0"));
    let version = digits(major, 3).zip(digits(minor, 1));
    version
        .map(|(major, minor)| major * 10 + minor)
        .ok_or_else(|| "expected a compute capability such as 9.0".to_owned())
}

fn kind(text: &str) -> Result<DeviceKind, String> {
    match text {
        "gpu" => Ok(DeviceKind::Gpu),
        "fpga" => Ok(DeviceKind::Fpga),
        "other" => Ok(DeviceKind::Other),
        _ => Err("expected gpu, fpga or other".to_owned()),
    }
}

pub(super) fn prefer(text: &str) -> Result<Preference, String> {
    let usage = || "expected a preference such as a100=3 or zone:a=2, weights 1 to 1000".to_owned();
    let (target, weight) = text.split_once('=').ok_or_else(usage)?;
    let (zone, name) = match target.strip_prefix("zone:") {
        Some(zone) => (true, zone.parse::<Name>().map_err(|error| error.to_string())),
        None => (false, resource::model(target)),
    };
    let weight = weight.parse().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    Ok(Preference {
        zone,
        name: name.map_err(|error| format!("{error}; {}", usage()))?,
        weight: weight.ok_or_else(usage)?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn parses_compute_capabilities() {
        for (text, tenfold) in [("9.0", 90), ("8.6", 86), ("12", 120)] {
            assert_eq!(capability(text), Ok(tenfold));
        }
        for text in ["", "9.", ".9", "9.00", "-9", "9999.0", "a"] {
            assert!(capability(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_preferences() {
        for (text, zone, name, weight) in [
            ("A100=3", false, "a100", 3),
            ("RTX 4090=2", false, "rtx-4090", 2),
            ("zone:a=1000", true, "a", 1000),
        ] {
            let name = name.parse().unwrap();
            assert_eq!(prefer(text), Ok(Preference { zone, name, weight }), "{text}");
        }
        for text in [
            "a100",
            "a100=",
            "a100=0",
            "a100=1001",
            "=3",
            "zone:=3",
            "a100=-1",
            "a/100=3",
        ] {
            assert!(prefer(text).unwrap_err().contains("such as a100=3"), "{text}");
        }
    }
}
