//! Starts the SSH server, and advertises it.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use holdfast_api::Api;
use holdfast_consensus::poll::aligned;
use holdfast_control::context::Shared;
use holdfast_proto::ssh::SshServer;
use holdfast_ssh::key::KeyPair;
use holdfast_ssh::server::Server;

use super::bootstrap::NodeSetup;
use super::network::Network;
use crate::ports::ssh_port;

/// A node gets the CA key when it becomes a voter, which may be at any time.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Never fails: without a listener, the node's leases are reachable through other nodes.
pub(super) fn start(setup: &NodeSetup, shared: &Shared, network: &Network, api: &Api) {
    if !setup.config.ssh.enabled {
        return;
    }
    // Handshakes and encryption stay off the threads that serve the API.
    let _on_gateway_threads = network.gateway_runtime.enter();
    let (port, listener) = match listen(setup) {
        Ok(bound) => bound,
        Err(error) => return tracing::warn!(%error, "cannot listen for SSH; clients must use another node"),
    };
    let (server, mut advertised) = (Server::start(listener, Arc::new(api.clone())), SshServer::default());
    (advertised.port, advertised.address) = (port, setup.config.ssh.address.clone());
    let (identity, directory, host) = (
        setup.identity.clone(),
        setup.data_dir.part("identity"),
        shared.host.clone(),
    );
    tokio::spawn(async move {
        while advertised.host_key.is_none() {
            if let Ok(Some(ca)) = identity.load_ca(&directory) {
                let key = KeyPair::from_seed(ca.derive("holdfast 2026 SSH host key", &[]).expose());
                advertised.host_key = Some(key.public());
                server.set_host_key(key);
            }
            host.send_if_modified(|host| host.ssh.replace(advertised.clone()) != host.ssh);
            tokio::time::sleep(aligned(KEY_CHECK_INTERVAL)).await;
        }
    });
}

fn listen(setup: &NodeSetup) -> io::Result<(u16, tokio::net::TcpListener)> {
    let own = &setup.sockets.listen;
    let wanted = ssh_port(&setup.config, own.main_port, own.lease_port);
    let listener = TcpListener::bind((own.ip, wanted)).or_else(|error| {
        let listener = TcpListener::bind((own.ip, 0))?;
        let used = listener.local_addr()?.port();
        tracing::warn!(%error, "SSH cannot use port {wanted} and listens on {used}; set `port` under [ssh]");
        io::Result::Ok(listener)
    })?;
    listener.set_nonblocking(true)?;
    Ok((
        listener.local_addr()?.port(),
        tokio::net::TcpListener::from_std(listener)?,
    ))
}
