//! The node in this machine's data directory, and the ports that it needs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::{fs, io};

use holdfast_device::sysfs::{attribute, entries};
use holdfast_proto::node::NodeAddress;
use serde::Deserialize;

use super::{Check, Status};
use crate::config::{BULK_PORT, Config, LEASE_PORT, MAIN_PORT};
use crate::ports::ssh_port;

/// The node's settings at its last start.
#[derive(Deserialize)]
struct Settings {
    bind: IpAddr,
    address: NodeAddress,
    simulate: Option<String>,
}

fn settings(data: &Path) -> Option<Settings> {
    serde_json::from_slice(&fs::read(data.join("settings.json")).ok()?).ok()
}

pub(super) fn simulates(data: &Path) -> bool {
    settings(data).is_some_and(|settings| settings.simulate.is_some())
}

/// The daemon's process ID. Does not try the lock, which could make a starting node fail.
pub(crate) fn running(data: &Path) -> Option<u32> {
    let lock = data.join("lock").canonicalize().ok()?;
    let pid = attribute(data, "lock").parse().ok()?;
    let files = entries(Path::new(&format!("/proc/{pid}/fd")));
    files
        .iter()
        .any(|fd| fd.read_link().is_ok_and(|file| file == lock))
        .then_some(pid)
}

/// Tries the ports that `holdfast serve` would use.
pub(crate) fn ports(config: &Config, is_running: bool) -> Vec<Check> {
    let (ip, main, lease, bulk) = match settings(&config.data) {
        Some(Settings { bind, address, .. }) => (bind, address.main_port, address.lease_port, address.bulk_port),
        None => (Ipv4Addr::UNSPECIFIED.into(), MAIN_PORT, LEASE_PORT, BULK_PORT),
    };
    let node = &config.node;
    let ports = [
        ("TCP", "--port", node.port, main),
        ("UDP", "--port", node.port, main),
        ("UDP", "--lease-port", node.lease_port, lease),
        ("UDP", "--bulk-port", node.bulk_port, bulk),
    ];
    let checks = ports.map(|(protocol, flag, configured, stored)| {
        let address = SocketAddr::new(node.bind.unwrap_or(ip), configured.unwrap_or(stored));
        let bound = match protocol {
            "TCP" => TcpListener::bind(address).map(drop),
            _ => UdpSocket::bind(address).map(drop),
        };
        port(
            &format!("{protocol} {address}"),
            flag,
            bound,
            is_running && address.port() == stored,
        )
    });
    let wanted = ssh_port(config, node.port.unwrap_or(main), node.lease_port.unwrap_or(lease));
    let ssh = config.ssh.enabled.then(|| {
        let address = SocketAddr::new(node.bind.unwrap_or(ip), wanted);
        let check = port(
            &format!("TCP {address} (SSH)"),
            "`port` under [ssh]",
            TcpListener::bind(address).map(drop),
            is_running,
        );
        // The server falls back to a free port.
        Check {
            status: check.status.min(Status::Warning),
            ..check
        }
    });
    checks.into_iter().chain(ssh).collect()
}

fn port(socket: &str, flag: &str, bound: io::Result<()>, is_ours: bool) -> Check {
    match bound {
        Ok(()) => Check::ok("port", format!("{socket} is free")),
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => Check::error(
            "port",
            format!("cannot listen on {socket}: {error}"),
            format!("choose another --bind or {flag}"),
        ),
        Err(_) if is_ours => Check::ok("port", format!("{socket} is held by this machine's node")),
        Err(_) => Check::error(
            "port",
            format!("{socket} is in use"),
            format!("free it or choose another {flag}; if your node holds it, run as that user with its --data"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{AddrInUse, AddrNotAvailable};

    use super::super::tests::assert_check;
    use super::*;

    #[test]
    fn a_port_must_be_free_or_ours() {
        for (bound, is_ours, status, detail) in [
            (Ok(()), false, Status::Ok, "free"),
            (Err(AddrInUse), true, Status::Ok, "held by"),
            (Err(AddrInUse), false, Status::Error, "in use"),
            (Err(AddrNotAvailable), true, Status::Error, "cannot listen"),
        ] {
            assert_check(
                &port("TCP", "--port", bound.map_err(Into::into), is_ours),
                status,
                detail,
            );
        }
    }

    #[test]
    fn a_stale_lock_file_is_not_a_running_node() {
        let data = tempfile::tempdir().unwrap();
        let locked = holdfast_base::identity::data_dir::DataDir::create(data.path(), None).unwrap();
        assert_eq!(running(data.path()), Some(std::process::id()));
        drop(locked);
        assert_eq!(running(data.path()), None);
    }
}
