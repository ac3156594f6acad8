//! The NVIDIA driver: its CUDA version, its unified memory module, the NVSwitch fabric and NVLinks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use holdfast_device::nvml::NOT_INSTALLED;
use holdfast_device::nvml::protocol::Fabric;
use holdfast_device::nvml::view::{DiscoveredGpu, View};
use holdfast_device::sysfs::{attribute, entries};

use super::Check;

const CUDA_MIN: (u32, u32) = (12, 0);
/// 525 is the first driver branch for CUDA 12.
const INSTALL: &str = "install NVIDIA driver 525 or newer";
const DIAGNOSE: &str = "check `nvidia-smi` and `dmesg`; after a driver upgrade or a GPU fault, drain and reboot";

/// Whether the PCI bus has an NVIDIA display or 3D controller. This needs no driver.
pub(crate) fn has_pci_gpu(sysfs: &Path) -> bool {
    let devices = entries(&sysfs.join("bus/pci/devices"));
    devices
        .iter()
        .any(|device| attribute(device, "vendor") == "0x10de" && attribute(device, "class").starts_with("0x03"))
}

pub(crate) fn checks(view: &View, has_pci_gpu: bool) -> Vec<Check> {
    let summary = view.summary();
    let is_absent = view
        .problem
        .as_ref()
        .is_none_or(|problem| problem.starts_with(NOT_INSTALLED));
    let driver = match (view.devices.is_empty(), &view.problem) {
        (false, None) => Check::ok("driver", summary),
        // A machine without GPUs is still useful as a voter.
        (true, _) if is_absent && !has_pci_gpu => Check::warning(
            "driver",
            summary,
            format!("on a GPU host, {INSTALL}; elsewhere, use --simulate"),
        ),
        (true, Some(_)) if is_absent => Check::error("driver", summary, INSTALL),
        // Some GPUs can still be leased.
        (false, Some(_)) => Check::warning("driver", summary, DIAGNOSE),
        (true, _) => Check::error("driver", summary, DIAGNOSE),
    };
    let cuda = match &view.driver.cuda {
        Some(version) => Check::version("cuda", version, CUDA_MIN, INSTALL),
        None => Check::warning("cuda", "version unknown", "resolve the driver check first"),
    };
    let gpus: Gpus<'_> = view
        .devices
        .values()
        .map(|discovered| (discovered.gpu.index, discovered))
        .collect();
    let optional = [uvm(&gpus), fabric(&gpus), nvlink(&gpus)];
    [driver, cuda]
        .into_iter()
        .chain(optional.into_iter().flatten())
        .collect()
}

/// Physical GPUs by index.
pub(super) type Gpus<'a> = BTreeMap<u32, &'a DiscoveredGpu>;

/// Groups GPUs with the same text, as in `GPU 0, 1: 18 up; GPU 2: 17 up`.
pub(super) fn describe(gpus: &Gpus<'_>, text_of: impl Fn(&DiscoveredGpu) -> Option<String>) -> Option<String> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (index, text) in gpus
        .iter()
        .filter_map(|(index, discovered)| Some((index, text_of(discovered)?)))
    {
        groups.entry(text).or_default().push(index.to_string());
    }
    let groups = groups
        .iter()
        .map(|(text, indexes)| format!("GPU {}: {text}", indexes.join(", ")));
    groups.reduce(|all, next| format!("{all}; {next}"))
}

fn uvm(gpus: &Gpus<'_>) -> Option<Check> {
    Some(match gpus.values().find_map(|discovered| discovered.uvm.as_ref())? {
        Ok(()) => Check::ok("uvm", "/dev/nvidia-uvm is present"),
        Err(problem) => Check::error(
            "uvm",
            problem,
            "run `sudo nvidia-modprobe -u -c=0`, and check `dmesg` if that fails",
        ),
    })
}

fn fabric(gpus: &Gpus<'_>) -> Option<Check> {
    if let Some(problems) = describe(gpus, |discovered| discovered.fabric.problem()) {
        let fix = "check `systemctl status nvidia-fabricmanager`; its version must be the driver's";
        return Some(Check::error("fabric", problems, fix));
    }
    let ready = describe(gpus, |discovered| {
        matches!(discovered.fabric, Fabric::Ready | Fabric::MultiNode(_)).then(|| "registered".to_owned())
    });
    Some(Check::ok("fabric", ready?))
}

fn nvlink(gpus: &Gpus<'_>) -> Option<Check> {
    let fix = "check `nvidia-smi nvlink --status`; drain the node and reset the GPU, or reseat its bridges";
    if let Some(problems) = describe(gpus, |discovered| discovered.link_problem.clone()) {
        return Some(Check::warning("nvlink", problems, fix));
    }
    let detail = describe(gpus, |DiscoveredGpu { links, .. }| {
        (links.active + links.down > 0).then(|| format!("{} active", links.active))
    })?;
    let counts = BTreeSet::from_iter(
        gpus.values()
            .map(|discovered| discovered.links.active)
            .filter(|active| *active > 0),
    );
    Some(match counts.len() {
        0 | 1 => Check::ok("nvlink", detail),
        _ => Check::warning("nvlink", detail, format!("if these GPUs are wired alike, {fix}")),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::Status;
    use super::*;

    #[test]
    fn a_missing_driver_is_an_error_only_on_a_gpu_host() {
        // An NVIDIA 3D controller, an NVIDIA bridge, and another vendor's VGA controller.
        for (vendor, class, status) in [
            ("0x10de\n", "0x030200\n", Status::Error),
            ("0x10de\n", "0x068000\n", Status::Warning),
            ("0x1a03\n", "0x030000\n", Status::Warning),
        ] {
            let sysfs = tempfile::tempdir().unwrap();
            let device = sysfs.path().join("bus/pci/devices/0000:53:00.0");
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("vendor"), vendor).unwrap();
            fs::write(device.join("class"), class).unwrap();
            let mut view = View::default();
            view.problem = Some(NOT_INSTALLED.to_owned());
            assert_eq!(checks(&view, has_pci_gpu(sysfs.path()))[0].status, status);
        }
    }
}
