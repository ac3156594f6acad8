//! Compares a spec with the host. A spec goes stale with a driver upgrade, a reboot or a new MIG layout.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use holdfast_proto::host::GpuDetails;

use super::{Edits, Node, Specs};
use crate::failed;

const NVIDIA_MAJOR: u32 = 195;
/// This minor and the next are `nvidia-modeset` and `nvidiactl`, which all GPUs share.
const SHARED_MINOR: u32 = 254;
const DRM_MAJOR: u32 = 226;
const CONTROL: &str = "/dev/nvidiactl";
const UVM: &str = "/dev/nvidia-uvm";
const MIG_MINORS: &str = "/proc/driver/nvidia-caps/mig-minors";

/// The per-lease resource that a device node grants access to.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    /// By its minor.
    Gpu(u32),
    /// By the minor of its capability.
    MigInstance(u32),
}

fn access(node: &Node) -> Option<Access> {
    let minor = node.minor.unwrap_or(0);
    if node.major == Some(NVIDIA_MAJOR) {
        return (minor < SHARED_MINOR).then_some(Access::Gpu(minor));
    }
    // Capabilities have a dynamic major.
    let capability = fs::metadata(format!("/dev/nvidia-caps/nvidia-cap{minor}"));
    let is_capability = capability.is_ok_and(|found| Some(rustix::fs::major(found.rdev())) == node.major);
    (is_capability || node.path.starts_with("/dev/nvidia-caps")).then_some(Access::MigInstance(minor))
}

/// Returns the resources that make up a GPU or MIG instance, according to the driver.
fn required(gpu: &GpuDetails) -> Option<BTreeSet<Access>> {
    let minor = gpu.minor?;
    let mut all = BTreeSet::from([Access::Gpu(minor)]);
    if gpu.mig_parent.is_some() {
        let ((instance, compute), table) = (gpu.mig_instance?, fs::read_to_string(MIG_MINORS).ok()?);
        for part in [String::new(), format!("/ci{compute}")] {
            let name = format!("gpu{minor}/gi{instance}{part}/access ");
            let listed = table.lines().find_map(|line| line.strip_prefix(&name))?;
            all.insert(Access::MigInstance(listed.trim().parse().ok()?));
        }
    }
    Some(all)
}

/// Whether a node under `/dev/dri` belongs to another PCI device. Such nodes are numbered in driver load order.
fn is_foreign_drm(node: &Node, gpu: &GpuDetails) -> bool {
    let (Some(DRM_MAJOR), Some(minor), Some(own)) = (node.major, node.minor, &gpu.pci_bus_id) else {
        return false;
    };
    let device = fs::read_link(format!("/sys/dev/char/{DRM_MAJOR}:{minor}/device")).unwrap_or_default();
    // NVML pads the PCI domain to eight digits, and sysfs to four.
    device
        .file_name()
        .is_some_and(|address| !own.to_lowercase().ends_with(&*address.to_string_lossy()))
}

fn check_files(edits: &Edits) -> io::Result<()> {
    let find = |path: &Path| path.metadata().map_err(|error| failed(path.display(), &error));
    // The source of a tmpfs is only a name.
    for mount in edits.mounts.iter().filter(|mount| mount.host_path.is_absolute()) {
        find(&mount.host_path)?;
    }
    // The program of a `startContainer` hook is in the image.
    for hook in edits.hooks.iter().filter(|hook| hook.hook_name != "startContainer") {
        if find(hook.program())?.mode() & 0o111 == 0 {
            return Err(io::Error::other(format!(
                "{} is not executable",
                hook.program().display()
            )));
        }
    }
    Ok(())
}

/// Checks that the spec is for the loaded driver, since an upgrade may leave old libraries behind. NVML's version
/// equals the kernel module's, whereas libcuda may be newer.
fn check_version(edits: &Edits, driver: &str) -> io::Result<()> {
    let names = edits
        .mounts
        .iter()
        .filter_map(|mount| mount.host_path.file_name()?.to_str());
    let mut versions = names.filter_map(|name| name.strip_prefix("libnvidia-ml.so."));
    match versions.find(|version| version.contains('.') && *version != driver) {
        Some(version) => Err(io::Error::other(format!(
            "it is for driver {version}, but {driver} is loaded"
        ))),
        None => Ok(()),
    }
}

fn check_gpu(edits: &mut Edits, gpu: &GpuDetails, driver: Option<&str>) -> io::Result<()> {
    check_files(edits)?;
    driver.map_or(Ok(()), |driver| check_version(edits, driver))?;
    edits.device_nodes = edits
        .device_nodes
        .iter()
        .map(Node::on_host)
        .collect::<io::Result<_>>()?;
    let (uuid, granted) = (
        gpu.uuid(),
        BTreeSet::from_iter(edits.device_nodes.iter().filter_map(access)),
    );
    // WSL, for one, has none of the kernel module's nodes.
    let has_module = edits.has_node(CONTROL.as_ref()) || Path::new(CONTROL).exists();
    if granted.is_empty() && !has_module {
        return Ok(());
    }
    let required =
        required(gpu).ok_or_else(|| io::Error::other(format!("the driver reports no device numbers for {uuid}")))?;
    let is_foreign = |node: &&Node| access(node).is_some_and(|it| !required.contains(&it)) || is_foreign_drm(node, gpu);
    if let Some(node) = edits.device_nodes.iter().find(is_foreign) {
        return Err(io::Error::other(format!(
            "{} does not belong to {uuid}",
            node.source().display()
        )));
    }
    if granted != required {
        return Err(io::Error::other(format!("a device node of {uuid} is missing")));
    }
    // The toolkit omits nodes that did not exist when it ran, and CUDA cannot start without these.
    for path in [CONTROL, UVM].map(Path::new) {
        if has_module && !edits.has_node(path) {
            edits.add_node(path)?;
        }
    }
    Ok(())
}

impl Specs {
    /// Returns the container edits for a GPU or MIG instance, with the host's device numbers. They grant access to that
    /// device only.
    pub(crate) fn gpu(&self, gpu: &GpuDetails, driver: Option<&str>) -> io::Result<Edits> {
        let mut edits = Edits::default();
        if !self.add(&gpu.uuid(), &mut edits) {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("no CDI spec names {}", gpu.uuid()),
            ));
        }
        check_gpu(&mut edits, gpu, driver).map_err(|error| failed("the CDI spec does not match this host", &error))?;
        Ok(edits)
    }

    /// Returns the container edits for an adapter, or a simulated or declared device, if a spec lists it. They grant
    /// access to none of `gpus`.
    pub(crate) fn device(&self, name: &str, gpus: &[GpuDetails]) -> io::Result<Option<Edits>> {
        let mut edits = Edits::default();
        if !self.add(name, &mut edits) {
            return Ok(None);
        }
        let stale = |error| failed(format!("the CDI spec of {name} does not match this host"), &error);
        check_files(&edits).map_err(stale)?;
        for node in &mut edits.device_nodes {
            // A hand-written spec may give a device another's path and identify it by its numbers. Shared nodes have one path.
            if node.major.is_none() || node.host_path.is_some() || node.path.to_string_lossy().starts_with(UVM) {
                *node = node.on_host().map_err(stale)?;
            }
            if !gpus.is_empty() && access(node).is_some() {
                return Err(stale(io::Error::other(format!(
                    "{} belongs to a GPU",
                    node.source().display()
                ))));
            }
        }
        Ok(Some(edits))
    }
}
