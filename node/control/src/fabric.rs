//! Keeps the RDMA fabric in the host report current, as links go up and down.

use std::path::Path;
use std::time::Duration;

use holdfast_consensus::poll::aligned;
use holdfast_device::fabric::active_ports;
use holdfast_proto::host::Fabric;

use crate::context::Shared;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Without a configured `name`, the nodes of one zone and link layer count as one fabric.
pub fn watch(shared: &Shared, name: Option<String>, trusted: bool, devices: Vec<String>) {
    let (me, state, host) = (shared.me, shared.state.clone(), shared.host.clone());
    let probe = move || {
        let zone = state().nodes.get(&me)?.spec.zone.clone();
        let gpus = host.borrow().gpus.clone();
        let ports = active_ports(Path::new("/sys"), &devices, &gpus);
        let name = ports
            .first()
            .map(|port| name.unwrap_or_else(|| format!("{zone}-{}", port.link_layer.to_lowercase())));
        let fabric = name.map(|name| Fabric { name, trusted, ports });
        Some(host.send_if_modified(|host| std::mem::replace(&mut host.fabric, fabric) != host.fabric))
    };
    tokio::spawn(async move {
        // Reading a port's state queries the adapter's firmware, which may take a while.
        while tokio::task::spawn_blocking(probe.clone()).await.is_ok() {
            tokio::time::sleep(aligned(POLL_INTERVAL)).await;
        }
    });
}
