//! Defaults that depend on the host, which a tenant cannot know.

mod nccl;
mod python;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::{env, io};

use holdfast_executor::core::PrepareRequest;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::DEFAULTS_FILE;
use holdfast_proto::id::NodeId;
use holdfast_storage::machine::State;

use crate::network;

/// Writes a run's defaults into its directory, once that is otherwise prepared. Blocks.
pub(crate) fn write(state: &State, request: &PrepareRequest) -> io::Result<()> {
    let Some(lease) = state.leases.get(&request.run.lease) else {
        return Ok(());
    };
    // `request.work` is the rank's spec, and `request.folder` is the run's directory.
    let (spec, fields) = (&request.work, state.lease_fields(lease.id()));
    let is_set = |name: &str| spec.requested.workload.environment.iter().any(|(set, _)| set == name);
    let mut defaults = BTreeMap::new();
    if spec.members.len() > 1 && fields.private_network != Some(true) {
        // gloo would listen on the address of the host's name, which Debian and Ubuntu map to 127.0.1.1.
        let interface = interface(state, spec.allocation.node, &spec.members);
        defaults.extend(interface.map(|name| ("GLOO_SOCKET_IFNAME", name)));
    }
    if fields.rdma == Some(true) && nccl::relies_on_verbs(state, request)? {
        // Without libibverbs or a usable adapter, NCCL would fall back to TCP and mention it only in its debug log.
        defaults.insert("NCCL_NET", "IB".to_owned());
    }
    let is_host_process = !state.is_contained(state.needs_of(lease));
    let is_multi_node = state
        .host_of(spec.allocation.node)
        .is_some_and(|host| host.imex_channels.is_some());
    let has_channel = !is_host_process && state.imex_channel(lease.id()).is_some();
    if is_multi_node && !has_channel && !nccl::is_set(request, nccl::MNNVL)? {
        // NCCL would fail without a channel, and outside a container it would use the one that all tenants share.
        defaults.insert(nccl::MNNVL, "0".to_owned());
    }
    if is_host_process {
        defaults.extend(driver_directory().map(|path| ("LD_LIBRARY_PATH", path)));
    }
    if is_host_process && !is_set("HOME") && !is_set("PYTHONUSERBASE") {
        match python::link_packages(&request.folder) {
            Ok(path) => defaults.extend(path.map(|path| ("PYTHONPATH", path))),
            // The upload may have a file in the way, which is not the node's fault.
            Err(error) => {
                tracing::warn!(run = %request.run, %error, "cannot link the Python packages of the daemon's user")
            }
        }
    }
    match defaults.is_empty() {
        true => Ok(()),
        false => record::write_atomic(&request.folder, DEFAULTS_FILE, &defaults),
    }
}

/// The directory in the daemon's `LD_LIBRARY_PATH` from which the GPU kernel check loads CUDA.
///
/// `None` if the linker finds CUDA anyway, because the directory's other libraries would shadow a job's own.
fn driver_directory() -> Option<String> {
    const LIBCUDA: &str = "libcuda.so.1";
    let found = env::split_paths(&env::var_os("LD_LIBRARY_PATH")?).find(|path| path.join(LIBCUDA).exists())?;
    if String::from_utf8_lossy(&std::fs::read("/etc/ld.so.cache").unwrap_or_default()).contains(LIBCUDA) {
        return None;
    }
    Some(std::path::absolute(found).ok()?.to_str()?.to_owned())
}

/// The interface with the node's advertised address. Behind NAT, or for a name that is loopback here, the one that leads to a peer.
fn interface(state: &State, own: NodeId, members: &[NodeId]) -> Option<String> {
    network::own_addresses(state, own, members).find_map(interface_with)
}

fn interface_with(ip: IpAddr) -> Option<String> {
    let found = nix::ifaddrs::getifaddrs().ok()?.find(|interface| {
        interface.address.is_some_and(|address| {
            address.as_sockaddr_in().is_some_and(|v4| v4.ip() == ip)
                || address.as_sockaddr_in6().is_some_and(|v6| v6.ip() == ip)
        })
    });
    found.map(|interface| interface.interface_name)
}
