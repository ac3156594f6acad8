//! Finds the device nodes of RDMA adapters in sysfs.

use std::path::{Path, PathBuf};
use std::{fs, io};

use holdfast_proto::host::HostReport;

use crate::cdi::{Edits, Specs};

const NODES: &str = "/dev/infiniband";

/// Finds an adapter's uverbs device. Searches the sysfs class, because a software adapter has no parent device, and one
/// PCI function can have several adapters.
fn verbs_node(adapter: &str) -> Option<PathBuf> {
    let mut entries = fs::read_dir("/sys/class/infiniband_verbs").ok()?.flatten();
    let own = entries
        .find(|entry| fs::read_to_string(entry.path().join("ibdev")).is_ok_and(|name| name.trim() == adapter))?;
    Some(Path::new(NODES).join(own.file_name()))
}

/// Returns the edits for every adapter of the node's fabric. An operator's spec that names one adds to them.
pub(super) fn edits(host: &HostReport, specs: &Specs) -> io::Result<Edits> {
    let (mut edits, manager) = (Edits::default(), Path::new(NODES).join("rdma_cm"));
    for port in host.fabric.iter().flat_map(|fabric| &fabric.ports) {
        let (adapter, described) = (&port.device, specs.device(&port.device, &host.gpus)?);
        described.iter().for_each(|more| edits.add(more));
        match verbs_node(adapter) {
            Some(node) => edits.add_node(&node)?,
            None if described.is_some() => {}
            None => {
                return Err(io::Error::other(format!(
                    "{adapter} has no uverbs device; run `modprobe ib_uverbs`"
                )));
            }
        }
    }
    // NCCL works without the connection manager.
    if manager.exists() {
        edits.add_node(&manager)?;
    }
    Ok(edits)
}
