//! Versions, PCIe width, persistence mode and GPUDirect RDMA.

use std::path::Path;

use holdfast_device::nvml::view::View;
use holdfast_device::sysfs::attribute;

use crate::doctor::driver::{Gpus, describe};
use crate::doctor::{Check, rdma};

const UNREPORTED: &str = "not reported by the driver";
/// Where NCCL looks for nvidia_peermem and its predecessor.
const PEER_MEMORY: [&str; 3] = [
    "module/nvidia_peermem",
    "kernel/mm/memory_peers/nv_mem",
    "kernel/mm/memory_peers/nv_mem_nc",
];
/// The first Linux whose RDMA drivers can register a DMA-BUF.
const DMA_BUF_LINUX_MIN: (u32, u32) = (5, 12);

pub(super) fn checks(view: &View) -> Vec<Check> {
    let gpus: Gpus<'_> = view.devices.values().map(|device| (device.gpu.index, device)).collect();
    let version = format!(
        "{} on Linux {}, {}",
        holdfast_client::release::current(),
        linux(),
        std::env::consts::ARCH
    );
    vec![Check::ok("holdfast", version), pcie(&gpus), persistence(&gpus)]
}

fn linux() -> String {
    attribute(Path::new("/proc/sys/kernel"), "osrelease")
}

// The link's generation is not compared, because an idle GPU lowers it.
fn pcie(gpus: &Gpus<'_>) -> Check {
    let is_narrow = gpus
        .values()
        .filter_map(|device| device.gpu.pcie_width)
        .any(|(current, max)| current < max);
    match describe(gpus, |device| {
        device
            .gpu
            .pcie_width
            .map(|(current, max)| format!("x{current} of x{max}"))
    }) {
        Some(detail) if is_narrow => Check::warning(
            "pcie",
            detail,
            "unless the slot has fewer lanes, reseat the GPU and its riser",
        ),
        Some(detail) => Check::ok("pcie", detail),
        None => Check::skipped("pcie", UNREPORTED),
    }
}

fn persistence(gpus: &Gpus<'_>) -> Check {
    let is_off = gpus.values().any(|device| device.gpu.persistence == Some(false));
    match describe(gpus, |device| {
        Some(if device.gpu.persistence? { "on" } else { "off" }.to_owned())
    }) {
        Some(detail) if is_off => Check::warning(
            "persistence",
            detail,
            "run nvidia-persistenced, and `sudo nvidia-smi -pm 1`",
        ),
        Some(detail) => Check::ok("persistence", detail),
        None => Check::skipped("persistence", UNREPORTED),
    }
}

/// Checks GPUDirect RDMA support. `dma_buf` is whether CUDA supports DMA-BUF on every tested GPU.
pub(super) fn gpudirect(sysfs: &Path, dma_buf: bool) -> Check {
    if rdma::ports(sysfs).is_empty() {
        Check::skipped("gpudirect", "no RDMA adapter")
    } else if PEER_MEMORY.iter().any(|path| sysfs.join(path).exists()) {
        Check::ok("gpudirect", "nvidia_peermem is loaded")
    } else if dma_buf && crate::doctor::major_minor(&linux()) >= Some(DMA_BUF_LINUX_MIN) {
        Check::ok("gpudirect", "the driver and the kernel support DMA-BUF")
    } else {
        Check::warning(
            "gpudirect",
            "neither nvidia_peermem nor DMA-BUF is available, so RDMA passes through host memory",
            "run `sudo modprobe nvidia_peermem`, or use NVIDIA's open kernel modules on Linux 5.12 or newer",
        )
    }
}
