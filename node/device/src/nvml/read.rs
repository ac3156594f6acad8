//! The NVML calls that describe and sample one GPU. Only the UUID is required; any other field may be unsupported.

use std::collections::BTreeMap;

use holdfast_proto::id::DeviceId;
use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::{Clock, EccCounter, MemoryError, TemperatureSensor, TemperatureThreshold};
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::struct_wrappers::device::PciInfo;
use nvml_wrapper_sys::bindings::{self as sys, field_id};

use super::protocol::{Client, Fabric, Gpu, Links, Status, Unit, Usage};
use crate::{Reading, ReadingError, Sample};

/// Returns the GPU itself, or its instances in MIG mode, each with its handle.
pub(super) fn units<'a>(gpu: &Device<'a>) -> Result<Vec<(Unit, Device<'a>)>, NvmlError> {
    if optional(gpu.mig_mode())?.is_none_or(|mode| mode.current == 0) {
        // SAFETY: the handle comes from the same library instance.
        return Ok(vec![(unit(gpu)?, unsafe { Device::new(gpu.handle(), gpu.nvml()) })]);
    }
    let mut found = Vec::new();
    // The count is a maximum. Slots may be empty, or hold the stale handle of a deleted instance.
    for slot in 0..gpu.mig_device_count()? {
        match gpu
            .mig_device_by_index(slot)
            .and_then(|handle| Ok((unit(&handle)?, handle)))
        {
            Ok(instance) => found.push(instance),
            Err(NvmlError::NotFound | NvmlError::InvalidArg) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn unit(device: &Device<'_>) -> Result<Unit, NvmlError> {
    let uuid = device.uuid()?;
    Ok(Unit {
        id: id_of(&uuid),
        mig_instance: uuid.starts_with("MIG-").then(|| mig_instance(device).ok()).flatten(),
        uuid,
        name: name(device)?,
        memory_mib: optional(memory(device))?.map_or(0, |(memory, _)| mib(memory.total)),
    })
}

fn mig_instance(device: &Device<'_>) -> Result<(u32, u32), NvmlError> {
    let (library, mut gpu, mut compute) = (device.nvml().lib(), 0, 0);
    for (call, id) in [
        (&library.nvmlDeviceGetGpuInstanceId, &mut gpu),
        (&library.nvmlDeviceGetComputeInstanceId, &mut compute),
    ] {
        let call = nvml_sym(call.as_ref())?;
        // SAFETY: the handle is valid and `id` outlives the call.
        nvml_try(unsafe { call(device.handle(), id) })?;
    }
    Ok((gpu, compute))
}

fn name(device: &Device<'_>) -> Result<String, NvmlError> {
    let name = optional(device.name())?.unwrap_or_else(|| "unknown".to_owned());
    Ok(name.replace(char::is_control, " "))
}

fn id_of(uuid: &str) -> DeviceId {
    // Drivers before 470 name an instance `MIG-GPU-<uuid>/<gi>/<ci>`, which does not fit in 16 bytes.
    uuid.trim_start_matches("MIG-").parse().unwrap_or_else(|_| {
        let hash = blake3::hash(uuid.as_bytes());
        DeviceId(std::array::from_fn(|at| hash.as_bytes()[at]))
    })
}

pub(super) fn describe(index: u32, gpu: &Device<'_>, units: Vec<Unit>) -> Result<Gpu, NvmlError> {
    let id = id_of(&gpu.uuid()?);
    let is_active = |link: &u32| is_link_up(gpu, *link) == Some(true);
    let links: Vec<u32> = (0..sys::NVML_NVLINK_MAX_LINKS).filter(is_active).collect();
    let peers = links
        .iter()
        .flat_map(|link| gpu.link_wrapper_for(*link).remote_pci_info());
    let capability = optional(gpu.cuda_compute_capability())?;
    Ok(Gpu {
        id,
        index,
        minor: gpu.minor_number().ok(),
        name: name(gpu)?,
        pci: optional(gpu.pci_info())?.map(address),
        numa: numa(gpu),
        compute_capability: capability.map_or(0, |version| (version.major * 10 + version.minor) as u16),
        slowdown_c: temperature_limit(
            gpu,
            TemperatureThreshold::Slowdown,
            field_id::NVML_FI_DEV_TEMPERATURE_SLOWDOWN_TLIMIT,
        ),
        shutdown_c: temperature_limit(
            gpu,
            TemperatureThreshold::Shutdown,
            field_id::NVML_FI_DEV_TEMPERATURE_SHUTDOWN_TLIMIT,
        ),
        nvswitch: links.iter().any(|link| reaches_switch(gpu, *link).unwrap_or(false)),
        peers: peers.map(address).collect(),
        mig: units.iter().all(|unit| unit.id != id),
        units,
        pcie_width: gpu.current_pcie_link_width().ok().zip(gpu.max_pcie_link_width().ok()),
        persistence: gpu.is_in_persistent_mode().ok(),
        events_error: None,
    })
}

fn is_link_up(gpu: &Device<'_>, link: u32) -> Option<bool> {
    // From Blackwell on, an idle link sleeps.
    let sleeps = || {
        scoped_fields(gpu, link, [field_id::NVML_FI_DEV_NVLINK_GET_STATE]) == [Ok(sys::NVML_NVLINK_STATE_SLEEP.into())]
    };
    Some(gpu.link_wrapper_for(link).is_active().ok()? || sleeps())
}

pub(super) fn links(gpu: &Device<'_>) -> Links {
    let mut links = Links::default();
    for is_up in (0..sys::NVML_NVLINK_MAX_LINKS).filter_map(|link| is_link_up(gpu, link)) {
        links.active += u32::from(is_up);
        links.down += u32::from(!is_up);
    }
    links
}

fn fabric(gpu: &Device<'_>) -> Result<Fabric, NvmlError> {
    let Some((state, status, domain)) = optional(fabric_info(gpu))? else {
        return Ok(Fabric::Unsupported);
    };
    Ok(match (state.into(), optional(nvml_try(status))) {
        (sys::NVML_GPU_FABRIC_STATE_NOT_STARTED | sys::NVML_GPU_FABRIC_STATE_IN_PROGRESS, _) => Fabric::Unregistered,
        // NCCL decides in the same way.
        (sys::NVML_GPU_FABRIC_STATE_COMPLETED, Ok(Some(()))) => domain.map_or(Fabric::Ready, Fabric::MultiNode),
        (sys::NVML_GPU_FABRIC_STATE_COMPLETED, Err(error)) => Fabric::Failed(error.to_string()),
        _ => Fabric::Unsupported,
    })
}

/// GPUs reach each other over NVLink if they have the same cluster UUID and clique ID. A UUID of zeros means one node.
fn nvlink_domain(cluster: [u8; 16], clique: u32) -> Option<String> {
    (cluster != [0; 16]).then(|| format!("{:032x}.{clique}", u128::from_be_bytes(cluster)))
}

/// Returns the state, its status and the NVLink domain.
///
/// Older drivers lack the versioned call, and newer ones deprecate the other.
fn fabric_info(gpu: &Device<'_>) -> Result<(u8, sys::nvmlReturn_t, Option<String>), NvmlError> {
    let library = gpu.nvml().lib();
    // SAFETY: all zeros is a valid value of these C structs.
    let (mut old, mut new): (sys::nvmlGpuFabricInfo_t, sys::nvmlGpuFabricInfo_v2_t) = unsafe { std::mem::zeroed() };
    // `NVML_STRUCT_VERSION`: the size, with the version number in the top byte.
    new.version = size_of_val(&new) as u32 | 2 << 24;
    if let Ok(call) = &library.nvmlDeviceGetGpuFabricInfoV {
        // SAFETY: the handle is valid and `new` has the layout that its version states.
        if nvml_try(unsafe { call(gpu.handle(), (&raw mut new).cast()) }).is_ok() {
            return Ok((new.state, new.status, nvlink_domain(new.clusterUuid, new.cliqueId)));
        }
    }
    let call = nvml_sym(library.nvmlDeviceGetGpuFabricInfo.as_ref())?;
    // SAFETY: the handle is valid and `old` outlives the call.
    nvml_try(unsafe { call(gpu.handle(), &mut old) })?;
    Ok((old.state, old.status, nvlink_domain(old.clusterUuid, old.cliqueId)))
}

fn address(pci: PciInfo) -> String {
    format!("{:08X}:{:02X}:{:02X}.0", pci.domain, pci.bus, pci.device)
}

fn numa(gpu: &Device<'_>) -> Option<u16> {
    let nodes = *gpu.memory_affinity(1, sys::NVML_AFFINITY_SCOPE_NODE).ok()?.first()?;
    nodes.is_power_of_two().then_some(nodes.trailing_zeros() as u16)
}

/// Calls NVML directly, because `NvLink::remote_device_type` of nvml-wrapper 0.13 discards the result.
fn reaches_switch(gpu: &Device<'_>, link: u32) -> Result<bool, NvmlError> {
    let call = nvml_sym(gpu.nvml().lib().nvmlDeviceGetNvLinkRemoteDeviceType.as_ref())?;
    let mut kind = 0;
    // SAFETY: the handle is valid and `kind` outlives the call.
    nvml_try(unsafe { call(gpu.handle(), link, &mut kind) })?;
    Ok(kind == sys::nvmlIntNvLinkDeviceType_enum_NVML_NVLINK_DEVICE_TYPE_SWITCH)
}

/// From Ada on, a limit may be available only as a margin (T.Limit), which falls as the temperature rises.
fn temperature_limit(gpu: &Device<'_>, threshold: TemperatureThreshold, margin_field: u32) -> Option<i32> {
    if let Ok(celsius @ 1..200) = gpu.temperature_threshold(threshold) {
        return Some(celsius.cast_signed());
    }
    let call = gpu.nvml().lib().nvmlDeviceGetMarginTemperature.as_ref().ok()?;
    let mut margin = sys::nvmlMarginTemperature_t {
        version: size_of::<sys::nvmlMarginTemperature_t>() as u32 | 1 << 24,
        marginTemperature: 0,
    };
    // SAFETY: the handle is valid and `margin` has the layout that its version states.
    nvml_try(unsafe { call(gpu.handle(), &mut margin) }).ok()?;
    let celsius = gpu.temperature(TemperatureSensor::Gpu).ok()?.cast_signed();
    let [at_limit] = fields(gpu, [margin_field]);
    Some(celsius + margin.marginTemperature - at_limit.ok()? as i32)
}

pub(super) fn status(gpu: &Device<'_>, units: &[(Unit, Device<'_>)]) -> Result<Status, NvmlError> {
    let board = sample(gpu)?;
    let mut status = Status {
        power_limit_mw: gpu.enforced_power_limit().ok(),
        recovery: recovery_action(gpu),
        fabric: fabric(gpu).ok(),
        ..Status::default()
    };
    // Where GPU memory is a NUMA node (Grace), the kernel keeps page cache in it.
    let holds_cache = gpu.numa_node_id().is_ok_and(|node| node != u32::MAX);
    for (unit, device) in units {
        let memory = reading(memory(device));
        let sample = Sample {
            memory_used_mib: memory.clone().map(|(memory, _)| mib(memory.used)),
            memory_free_mib: memory.clone().map(|(memory, _)| mib(memory.free)),
            ..board.clone()
        };
        // Compute instances such as `1c.3g.40gb` share the memory of their GPU instance.
        let is_shared = holds_cache || unit.name.contains("c.");
        let allocated_mib = memory.ok().and_then(|(_, allocated)| allocated).filter(|_| !is_shared);
        status.samples.push((unit.id, sample));
        status.usage.push((unit.id, usage(device, allocated_mib)));
    }
    Ok(status)
}

fn usage(device: &Device<'_>, allocated_mib: Option<u32>) -> Usage {
    let compute = device
        .running_compute_processes()
        .or_else(|_| device.running_compute_processes_v2());
    let graphics = device
        .running_graphics_processes()
        .or_else(|_| device.running_graphics_processes_v2());
    let idle = compute.as_ref().is_ok_and(Vec::is_empty);
    let mut clients: BTreeMap<u32, Client> = BTreeMap::new();
    for (processes, is_compute) in [(compute, true), (graphics, false)] {
        for process in processes.unwrap_or_default() {
            let client = clients.entry(process.pid).or_default();
            client.pid = process.pid;
            client.compute |= is_compute;
            client.graphics |= !is_compute;
            // Both lists give the process's total.
            if let UsedGpuMemory::Used(bytes) = process.used_gpu_memory {
                client.mib = client.mib.max(mib(bytes));
            }
        }
    }
    Usage {
        clients: clients.into_values().collect(),
        idle,
        allocated_mib,
    }
}

/// Reads everything except memory, which belongs to the unit.
fn sample(gpu: &Device<'_>) -> Result<Sample, NvmlError> {
    let temperature = match gpu.temperature(TemperatureSensor::Gpu) {
        Err(error @ (NvmlError::GpuLost | NvmlError::ResetRequired)) => return Err(error),
        other => reading(other),
    };
    let [memory_c, correctable, uncorrectable, pending, failed, crc] = fields(
        gpu,
        [
            field_id::NVML_FI_DEV_MEMORY_TEMP,
            field_id::NVML_FI_DEV_REMAPPED_COR,
            field_id::NVML_FI_DEV_REMAPPED_UNC,
            field_id::NVML_FI_DEV_REMAPPED_PENDING,
            field_id::NVML_FI_DEV_REMAPPED_FAILURE,
            field_id::NVML_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL,
        ],
    );
    let utilization = reading(gpu.utilization_rates());
    Ok(Sample {
        temperature_c: temperature.map(u32::cast_signed),
        // A GPU without the sensor may report 0.
        memory_temperature_c: memory_c.and_then(|celsius| {
            (celsius != 0)
                .then_some(celsius as i32)
                .ok_or(ReadingError::NotSupported)
        }),
        power_mw: reading(gpu.power_usage()),
        energy_mj: reading(gpu.total_energy_consumption()),
        utilisation_percent: utilization.clone().map(|rates| rates.gpu),
        memory_utilisation_percent: utilization.map(|rates| rates.memory),
        memory_used_mib: Err(ReadingError::NotSupported),
        memory_free_mib: Err(ReadingError::NotSupported),
        sm_clock_mhz: reading(gpu.clock_info(Clock::SM)),
        memory_clock_mhz: reading(gpu.clock_info(Clock::Memory)),
        throttle_reasons: reading(gpu.current_throttle_reasons()).map(|reasons| reasons.bits()),
        ecc_single_bit: reading(gpu.total_ecc_errors(MemoryError::Corrected, EccCounter::Volatile)),
        ecc_double_bit: reading(gpu.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile)),
        remapped_correctable: correctable.map(|rows| rows as u32),
        remapped_uncorrectable: uncorrectable.map(|rows| rows as u32),
        remap_pending: pending.map(|flag| flag != 0),
        remap_failed: failed.map(|flag| flag != 0),
        pcie_replays: reading(gpu.pcie_replay_counter()).map(u64::from),
        nvlink_crc_errors: crc,
        coolant_decic: Err(ReadingError::NotSupported),
        optical_rx_centidbm: Err(ReadingError::NotSupported),
    })
}

pub(super) fn recovery_action(gpu: &Device<'_>) -> Option<u32> {
    let [action] = fields(gpu, [field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION]);
    action.ok().map(|action| action as u32)
}

fn fields<const N: usize>(gpu: &Device<'_>, ids: [u32; N]) -> [Reading<u64>; N] {
    scoped_fields(gpu, 0, ids)
}

/// Reads integer fields as raw bits. Calls NVML directly, because nvml-wrapper 0.13 rejects signed 32-bit values.
fn scoped_fields<const N: usize>(gpu: &Device<'_>, scope: u32, ids: [u32; N]) -> [Reading<u64>; N] {
    // SAFETY: all zeros is a valid value of this C struct.
    let blank: sys::nvmlFieldValue_t = unsafe { std::mem::zeroed() };
    let mut values = ids.map(|id| sys::nvmlFieldValue_t {
        fieldId: id,
        scopeId: scope,
        ..blank
    });
    let call = nvml_sym(gpu.nvml().lib().nvmlDeviceGetFieldValues.as_ref());
    // SAFETY: the handle is valid and `values` has N elements.
    let called = reading(call.and_then(|call| nvml_try(unsafe { call(gpu.handle(), N as i32, values.as_mut_ptr()) })));
    values.map(|field| {
        called.clone().and(reading(nvml_try(field.nvmlReturn)))?;
        // SAFETY: the whole union is initialized, and narrower values fill its low bytes.
        Ok(unsafe { field.value.ullVal })
    })
}

/// Returns the memory in bytes and, if the driver counts its own reservation separately, the allocated MiB.
fn memory(device: &Device<'_>) -> Result<(sys::nvmlMemory_t, Option<u32>), NvmlError> {
    let mut memory = sys::nvmlMemory_t {
        total: 0,
        free: 0,
        used: 0,
    };
    if let Some(info) = optional(device.memory_info())? {
        (memory.total, memory.free, memory.used) = (info.total, info.free, info.used);
        return Ok((memory, Some(mib(info.used))));
    }
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref())?;
    // SAFETY: the handle is valid and `memory` outlives the call.
    nvml_try(unsafe { call(device.handle(), &mut memory) })?;
    Ok((memory, None))
}

fn mib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX)
}

fn optional<T>(result: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
    match result {
        Err(NvmlError::NotSupported | NvmlError::FunctionNotFound | NvmlError::FailedToLoadSymbol(_)) => Ok(None),
        other => other.map(Some),
    }
}

fn reading<T>(result: Result<T, NvmlError>) -> Reading<T> {
    let value = optional(result).map_err(|error| ReadingError::Failed(error.to_string()))?;
    value.ok_or(ReadingError::NotSupported)
}
