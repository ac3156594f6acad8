//! Discovers InfiniBand and RoCE ports in sysfs, and which GPUs each is close to.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use holdfast_proto::host::{GpuDetails, RdmaPort};

use crate::sysfs::{attribute, entries};

/// A port's sysfs attributes.
pub struct Port {
    /// Such as `mlx5_0`.
    pub device: String,
    /// From 1.
    pub number: u8,
    /// `InfiniBand` or `Ethernet`.
    pub link_layer: String,
    /// Such as `ACTIVE`.
    pub state: Option<String>,
    /// In Gb/s.
    pub rate: Option<f64>,
}

/// Lists all ports, active or not.
pub fn ports(sysfs: &Path) -> Vec<Port> {
    let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
    let mut ports = Vec::new();
    for device in entries(&sysfs.join("class/infiniband")) {
        ports.extend(entries(&device.join("ports")).iter().map(|port| {
            Port {
                device: name(&device),
                number: name(port).parse().unwrap_or(1),
                link_layer: attribute(port, "link_layer"),
                state: attribute(port, "state")
                    .split_once(": ")
                    .map(|(_, state)| state.to_owned()),
                rate: attribute(port, "rate")
                    .split_once(" Gb/sec")
                    .and_then(|(rate, _)| rate.parse().ok()),
            }
        }));
    }
    ports
}

/// Returns the active ports of the named devices, fastest first.
///
/// With no names, it takes those with the fastest port's link layer and rate: the others usually serve storage or management.
pub fn active_ports(sysfs: &Path, devices: &[String], gpus: &[GpuDetails]) -> Vec<RdmaPort> {
    let usable =
        |port: &Port| port.state.as_deref() == Some("ACTIVE") && (devices.is_empty() || devices.contains(&port.device));
    let describe = |port: Port| RdmaPort {
        device: port.device,
        port: port.number,
        link_layer: port.link_layer,
        rate_mbps: (port.rate.unwrap_or(0.0) * 1000.0) as u32,
        gpus: Vec::new(),
    };
    let mut ports: Vec<_> = ports(sysfs).into_iter().filter(usable).map(describe).collect();
    let class = |port: &RdmaPort| (Reverse(port.rate_mbps), port.link_layer != "InfiniBand");
    ports.sort_by_key(class);
    let best = ports.first().map(class);
    ports.retain(|port| !devices.is_empty() || Some(class(port)) == best);
    for (gpu, position) in gpus.iter().filter_map(|gpu| Some((gpu.id, pci_position(sysfs, gpu)?))) {
        let closeness = |port: &RdmaPort| {
            let adapter = sysfs
                .join("class/infiniband")
                .join(&port.device)
                .join("device")
                .canonicalize()
                .ok()?;
            let bridges = adapter.iter().zip(&position).take_while(|(a, b)| a == b).count();
            Some((
                bridges,
                attribute(&adapter, "numa_node") == attribute(&position, "numa_node"),
            ))
        };
        let Some(closest) = ports.iter().filter_map(closeness).max() else {
            continue;
        };
        ports
            .iter_mut()
            .filter(|port| closeness(port) == Some(closest))
            .for_each(|port| port.gpus.push(gpu));
    }
    ports
}

/// NVML writes `00000000:3B:00.0` where sysfs has `0000:3b:00.0`.
fn pci_position(sysfs: &Path, gpu: &GpuDetails) -> Option<PathBuf> {
    let (domain, rest) = gpu.pci_bus_id.as_ref()?.split_once(':')?;
    let address = format!("{:04x}:{}", u32::from_str_radix(domain, 16).ok()?, rest.to_lowercase());
    sysfs.join("bus/pci/devices").join(address).canonicalize().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use holdfast_proto::id::DeviceId;

    use super::*;

    #[test]
    fn the_fastest_active_ports_are_paired_with_the_gpus_on_their_switch() {
        let sysfs = tempfile::tempdir().unwrap();
        let root = sysfs.path();
        let link = |name: String, position: String| {
            fs::create_dir_all(root.join(&position)).unwrap();
            fs::create_dir_all(root.join(&name).parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(root.join(position), root.join(name)).unwrap();
        };
        for (at, (state, rate)) in [("ACTIVE", 400), ("ACTIVE", 400), ("DOWN", 400), ("ACTIVE", 25)]
            .into_iter()
            .enumerate()
        {
            link(
                format!("class/infiniband/mlx5_{at}/device"),
                format!("devices/switch{at}/nic"),
            );
            let port = root.join(format!("class/infiniband/mlx5_{at}/ports/1"));
            fs::create_dir_all(&port).unwrap();
            fs::write(port.join("state"), format!("4: {state}\n")).unwrap();
            fs::write(port.join("rate"), format!("{rate} Gb/sec (4X)\n")).unwrap();
        }
        link("bus/pci/devices/0000:3b:00.0".into(), "devices/switch1/gpu".into());
        let mut gpu = GpuDetails::default();
        (gpu.id, gpu.pci_bus_id) = (DeviceId([7; 16]), Some("00000000:3B:00.0".into()));
        let found = |devices: &[String]| -> Vec<_> {
            let ports = active_ports(root, devices, std::slice::from_ref(&gpu));
            ports
                .iter()
                .map(|port| format!("{} {} {}", port.device, port.rate_mbps, port.gpus.len()))
                .collect()
        };
        assert_eq!(found(&[]), ["mlx5_0 400000 0", "mlx5_1 400000 1"]);
        assert_eq!(found(&["mlx5_2".into(), "mlx5_3".into()]), ["mlx5_3 25000 1"]);
    }
}
