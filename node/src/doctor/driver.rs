//! The NVIDIA driver and the CUDA version that it supports.

use std::path::Path;

use holdfast_device::nvml::NOT_INSTALLED;
use holdfast_device::nvml::view::View;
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
    vec![driver, cuda]
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::Status;
    use super::*;

    #[test]
    fn a_missing_driver_is_an_error_only_on_a_gpu_host() {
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
