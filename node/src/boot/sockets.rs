//! Binds a node's ports and chooses the address that it advertises.
//!
//! Ports are bound before anything is written to disk, so a port conflict leaves no partial state.

use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::sync::Arc;

use holdfast_net::quic::Listen;
use holdfast_net::tls::custom::CustomCertificate;
use holdfast_proto::node::NodeAddress;

use crate::cli::daemon::DaemonError;
use crate::cli::error::code;
use crate::config::{BULK_PORT, Config, LEASE_PORT, MAIN_PORT};

/// The node's HTTPS listener, listen ports and advertised address.
pub(super) struct Sockets {
    pub(super) https: TcpListener,
    pub(super) certificate: Option<Arc<CustomCertificate>>,
    pub(super) listen: Listen,
    pub(super) address: NodeAddress,
}

/// Maximum number of attempts to find an ephemeral port that is free for both TCP and UDP.
const ANY_PORT_TRIES: u32 = 20;

/// Binds the HTTPS port and checks the UDP ports, which are released on return for QUIC to bind. All three are held
/// until then, so that ephemeral ports are distinct.
pub(super) fn open_sockets(config: &Config, toward: Option<IpAddr>) -> Result<Sockets, DaemonError> {
    let certificate = super::https::load(&config.https)?;
    let node = &config.node;
    let ip = node.bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let host = advertised(node.host.as_deref(), ip, toward)?;
    let wanted = [
        node.port.unwrap_or(MAIN_PORT),
        node.lease_port.unwrap_or(LEASE_PORT),
        node.bulk_port.unwrap_or(BULK_PORT),
    ];
    for (index, port) in wanted.iter().enumerate() {
        if *port != 0 && wanted[..index].contains(port) {
            return Err(usage(format!(
                "port {port} is specified twice; --port, --lease-port and --bulk-port must differ"
            )));
        }
    }
    let [port, lease_port, bulk_port] = wanted;
    let bind_main_port = || {
        let https = TcpListener::bind((ip, port)).map_err(|error| bind_error("TCP", ip, port, &error))?;
        let main_port = https.local_addr().map_err(|error| DaemonError::failed(&error))?.port();
        Ok((https, main_port, udp(ip, main_port)?))
    };
    // A port that is free for TCP may be taken for UDP.
    let found = (0..ANY_PORT_TRIES)
        .filter(|_| port == 0)
        .find_map(|_| bind_main_port().ok());
    let (https, main_port, main) = found.map_or_else(bind_main_port, Ok)?;
    let (lease, bulk) = (udp(ip, lease_port)?, udp(ip, bulk_port)?);
    let port = |socket: &UdpSocket| {
        let local = socket.local_addr().map_err(|error| DaemonError::failed(&error))?;
        Ok(local.port())
    };
    let listen = Listen {
        ip,
        main_port: port(&main)?,
        lease_port: port(&lease)?,
        bulk_port: port(&bulk)?,
    };
    let address = NodeAddress {
        host,
        main_port,
        lease_port: listen.lease_port,
        bulk_port: listen.bulk_port,
    };
    Ok(Sockets {
        https,
        certificate,
        listen,
        address,
    })
}

/// Binds a UDP socket. Port 0 selects an ephemeral port.
fn udp(ip: IpAddr, wanted: u16) -> Result<UdpSocket, DaemonError> {
    UdpSocket::bind((ip, wanted)).map_err(|error| bind_error("UDP", ip, wanted, &error))
}

fn bind_error(kind: &str, ip: IpAddr, port: u16, error: &std::io::Error) -> DaemonError {
    let reason = format!(
        "cannot listen on {kind} {ip}:{port}: {error}; free the port, or choose others with --port, \
         --lease-port and --bulk-port"
    );
    DaemonError {
        reason,
        exit_code: code::REJECTED,
    }
}

/// Returns the host to advertise. A wildcard is never advertised: it is replaced by the source address of the route to
/// `toward`, or of the default route.
fn advertised(host: Option<&str>, ip: IpAddr, toward: Option<IpAddr>) -> Result<String, DaemonError> {
    match host {
        Some("0.0.0.0" | "::") => Err(usage(
            "--host: cannot advertise a wildcard address; use one that other nodes can reach".to_owned(),
        )),
        Some(host) => Ok(host.to_owned()),
        None if !ip.is_unspecified() => Ok(ip.to_string()),
        None => {
            // Connecting a UDP socket sends nothing, but makes the kernel choose a source address.
            // 192.0.2.1 is reserved for documentation, so it takes the default route. Port 9 is the discard service.
            let remote = toward.unwrap_or(IpAddr::from([192, 0, 2, 1]));
            let local = UdpSocket::bind((ip, 0)).and_then(|socket| {
                socket.connect((remote, 9))?;
                socket.local_addr()
            });
            match local {
                Ok(address) if !address.ip().is_unspecified() => Ok(address.ip().to_string()),
                _ => Err(usage(
                    "cannot detect an address to advertise; set one with --host".to_owned(),
                )),
            }
        }
    }
}

pub(super) fn usage(reason: String) -> DaemonError {
    DaemonError {
        reason,
        exit_code: code::USAGE,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn config(ports: [u16; 3], host: Option<&str>, bind: &str) -> Config {
        let mut config = Config::default();
        [config.node.port, config.node.lease_port, config.node.bulk_port] = ports.map(Some);
        config.node.host = host.map(str::to_owned);
        config.node.bind = Some(bind.parse().unwrap());
        config
    }

    fn open_error(config: &Config) -> DaemonError {
        open_sockets(config, None).map(|_| ()).unwrap_err()
    }

    #[test]
    fn busy_or_duplicate_port_is_reported_with_advice() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let (tcp, udp_port) = (tcp.local_addr().unwrap().port(), udp.local_addr().unwrap().port());
        for (ports, exit_code, expected) in [
            ([tcp, 0, 0], code::REJECTED, format!("TCP 127.0.0.1:{tcp}")),
            ([0, udp_port, 0], code::REJECTED, format!("UDP 127.0.0.1:{udp_port}")),
            ([0, 0, udp_port], code::REJECTED, format!("UDP 127.0.0.1:{udp_port}")),
            ([7, 7, 0], code::USAGE, "port 7 is specified twice".to_owned()),
            ([0, 7, 7], code::USAGE, "port 7 is specified twice".to_owned()),
        ] {
            let error = open_error(&config(ports, None, "127.0.0.1"));
            assert!(
                error.reason.contains(&expected) && error.reason.contains("--lease-port"),
                "{error}"
            );
            assert_eq!(error.exit_code, exit_code, "{error}");
        }
        let sockets = open_sockets(&config([0, 0, 0], None, "127.0.0.1"), None).unwrap();
        let Listen {
            main_port,
            lease_port,
            bulk_port,
            ..
        } = sockets.listen;
        assert!(main_port != lease_port && lease_port != bulk_port && bulk_port != main_port);
    }

    #[test]
    fn wildcard_address_is_never_advertised() {
        for host in ["0.0.0.0", "::"] {
            let error = open_error(&config([0, 0, 0], Some(host), "127.0.0.1"));
            assert!(
                error.reason.contains("--host") && error.exit_code == code::USAGE,
                "{error}"
            );
        }
        let advertised_host = |bind, host, toward: Option<&str>| {
            let toward = toward.map(|address| address.parse().unwrap());
            open_sockets(&config([0, 0, 0], host, bind), toward).map(|sockets| sockets.address.host)
        };
        assert_eq!(advertised_host("127.0.0.1", None, None).unwrap(), "127.0.0.1");
        assert_eq!(
            advertised_host("127.0.0.1", Some("gpu1.example"), None).unwrap(),
            "gpu1.example"
        );
        // With a wildcard bind, the node advertises the source address that the peer would see.
        assert_eq!(
            advertised_host("0.0.0.0", None, Some("127.0.0.1")).unwrap(),
            "127.0.0.1"
        );
        match advertised_host("0.0.0.0", None, None) {
            Ok(host) => assert!(!host.parse::<IpAddr>().unwrap().is_unspecified(), "{host}"),
            Err(error) => assert!(error.reason.contains("set one with --host"), "{error}"),
        }
    }
}
