//! NVLink groups and CUDA indexes.

use super::protocol::Gpu;

/// Returns the NVLink group of each GPU. Within a group every pair is linked, directly or through NVSwitch.
pub(super) fn islands<'a>(gpus: impl Iterator<Item = &'a Gpu>) -> Vec<u16> {
    let linked = |a: &Gpu, b: &Gpu| {
        let direct = b.pci.as_ref().is_some_and(|pci| a.peers.contains(pci));
        !a.mig && !b.mig && (direct || a.nvswitch && b.nvswitch)
    };
    let mut groups: Vec<Vec<&Gpu>> = Vec::new();
    let assign = |gpu| {
        let fitting = groups
            .iter()
            .position(|group| group.iter().all(|member| linked(gpu, member)));
        let at = fitting.unwrap_or(groups.len());
        groups.resize(groups.len().max(at + 1), Vec::new());
        groups[at].push(gpu);
        at as u16
    };
    gpus.map(assign).collect()
}

/// Returns a GPU's index under `CUDA_DEVICE_ORDER=PCI_BUS_ID`, if it is certain. `host` has every GPU that NVML counts,
/// with its description if there is one, and whether it works.
///
/// CUDA may or may not enumerate a broken GPU, which shifts all later indexes, and its numbering on hosts with MIG depends
/// on the driver version. A wrong index would put a workload on another tenant's GPU.
pub(super) fn cuda_index(gpu: &Gpu, host: &[(Option<&Gpu>, bool)]) -> Option<u32> {
    host.iter().try_fold(0, |index, (other, works)| {
        let other = other.filter(|other| !other.mig)?;
        match other.pci.as_ref()? < gpu.pci.as_ref()? {
            true => works.then_some(index + 1),
            false => Some(index),
        }
    })
}
