//! Connects the gateway with the replica, the other nodes and this node's workloads.

use std::io;
use std::net::{IpAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;

use holdfast_api::backend::MetricSource;
use holdfast_base::identity::data_dir::write_durably;
use holdfast_control::context::Shared;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter::{OwnPorts, SOCKETS_DIR};
use holdfast_gateway::link::Domain;
use holdfast_gateway::{Gateway, Parts};
use holdfast_net::Class;
use rustix::process::{Resource, getrlimit};
use rustls::ServerConfig;

use super::bootstrap::NodeSetup;
use super::network::Network;
use crate::config::{Config, MAIN_PORT};

/// Each client uses two file descriptors, and the Raft log and the API need some too.
const FILES_PER_CLIENT: u64 = 4;
const CLIENTS_MAX: u64 = 65_536;

pub(super) struct NodeGateway(pub(super) Gateway);

impl MetricSource for NodeGateway {
    fn write(&self, out: &mut String) {
        self.0.write_metrics(out);
    }
}

/// Never fails: without a listener, the node still serves its instances to other gateways.
pub(super) fn start(setup: &NodeSetup, shared: &Shared, network: &Network, tls: ServerConfig) -> Arc<NodeGateway> {
    let _on_own_threads = network.gateway_runtime.enter();
    let (runs, ports) = (setup.data_dir.part("executor"), OwnPorts::default());
    let gateway = Gateway::start(Parts {
        node: shared.me,
        config: setup.config.gateway.clone(),
        source: shared.source.clone(),
        lead: shared.replica.clone(),
        linearize: shared.replica.clone(),
        propose: shared.propose.clone(),
        transport: shared.transport.clone(),
        connect: Arc::new(move |lease, fence, port| {
            let run = RunKey {
                lease,
                epoch: fence.epoch,
                attempt: fence.attempt,
            };
            let directory = runs.join(format!("lease-{run}"));
            ports.connect(&directory, port).map_err(|error| {
                // A template's supervisor creates this file when the template fails.
                let marker = directory.join(SOCKETS_DIR).join(format!("{port}.failed"));
                match marker.symlink_metadata() {
                    Ok(_) => io::ErrorKind::ConnectionAborted.into(),
                    Err(_) => error,
                }
            })
        }),
        spool: setup.data_dir.root().to_owned(),
    });
    gateway.trust(setup.identity.ca_certificate().clone());
    if let Some(domain) = Domain::of(&setup.config.gateway)
        && !setup
            .sockets
            .certificate
            .as_ref()
            .is_some_and(|own| own.covers(&domain.host("any-link")))
    {
        tracing::warn!(
            "browsers will distrust links: no certificate under [https] covers {}",
            domain.host("*")
        );
    }
    network.router.register(Class::Gateway, gateway.service());
    match listen(setup, &gateway, tls) {
        Ok(url) => shared.host.send_modify(|host| host.gateway = Some(url)),
        Err(error) => tracing::warn!(%error, "cannot start the gateway; clients must use another node's"),
    }
    Arc::new(NodeGateway(gateway))
}

/// Returns the gateway's URL.
fn listen(setup: &NodeSetup, gateway: &Gateway, tls: ServerConfig) -> io::Result<String> {
    let (config, sockets) = (&setup.config.gateway, &setup.sockets);
    let (listener, previous) = bind(sockets.listen.ip, config.port, &setup.data_dir.part("gateway-port"))?;
    let mut address = sockets.address.clone();
    address.main_port = listener.local_addr()?.port();
    let (wanted, used) = (config.port, address.main_port);
    // Nodes that share a machine have their own main ports, and cannot all have the gateway's default.
    let is_expected = sockets.listen.main_port != MAIN_PORT && wanted == Config::default().gateway.port;
    match wanted == 0 || wanted == used {
        true => {}
        false if is_expected => tracing::info!("the gateway listens on port {used}, because {wanted} is taken"),
        false => {
            tracing::warn!("the gateway cannot use port {wanted} and listens on {used}; set `port` under [gateway]")
        }
    }
    let clients = getrlimit(Resource::Nofile)
        .current
        .map_or(CLIENTS_MAX, |files| CLIENTS_MAX.min(files / FILES_PER_CLIENT));
    previous.map_or(Ok(()), |previous| {
        gateway.listen(previous, tls.clone(), clients as usize)
    })?;
    gateway.listen(listener, tls, clients as usize)?;
    Ok(config.url.clone().unwrap_or_else(|| format!("https://{address}")))
}

/// Binds the configured port, or else an ephemeral one. The file `record` stores both port numbers across restarts.
///
/// If the configured port is available again, also returns a listener on the previous ephemeral port.
fn bind(ip: IpAddr, wanted: u16, record: &Path) -> io::Result<(TcpListener, Option<TcpListener>)> {
    let (recorded, prefix) = (
        std::fs::read_to_string(record).unwrap_or_default(),
        format!("{wanted} "),
    );
    let recorded_port: Option<u16> = recorded.strip_prefix(&prefix).and_then(|port| port.trim().parse().ok());
    let previous = recorded_port.and_then(|port| TcpListener::bind((ip, port)).ok());
    if wanted != 0
        && let Ok(listener) = TcpListener::bind((ip, wanted))
    {
        return Ok((listener, previous));
    }
    let listener = previous.map_or_else(|| TcpListener::bind((ip, 0)), Ok)?;
    let used = listener.local_addr()?.port();
    if recorded_port != Some(used)
        && let Err(error) = write_durably(record, format!("{prefix}{used}\n").as_bytes(), 0o644)
    {
        tracing::warn!(%error, "cannot record the gateway's port; a restart may change it");
    }
    Ok((listener, None))
}
