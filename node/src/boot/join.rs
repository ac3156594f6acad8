//! Joins a node to a cluster. Safe to retry after a failure at any step.

use std::error::Error as _;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;

use futures_util::future::select_ok;
use holdfast_base::env::{Clock, OsClock};
use holdfast_base::error::chain;
use holdfast_base::identity::Identity;
use holdfast_base::identity::ca::NodeKey;
use holdfast_base::identity::certificate::cluster_of_ca;
use holdfast_base::identity::data_dir::{DataDir, write_durably};
use holdfast_base::identity::secret::Secret;
use holdfast_base::join::{JoinRequest, JoinToken, PROBE_HEADER, Peer, TokenError, probe};
use holdfast_client::wire::cluster::JoinResponse;
use holdfast_client::wire::problem::Problem;
use holdfast_job::diagnosis;
use holdfast_net::quic::Listen;
use holdfast_net::quic::client::ClientSocket;
use holdfast_net::tls::{is_ca_mismatch, joining_client, lane_client};
use holdfast_proto::id::NodeId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::{Span, Timestamp};
use rustls::pki_types::CertificateDer;

use super::bootstrap::{NodeSetup, parse_node_options, settings_to_store};
use super::settings::write_error;
use super::sockets::open_sockets;
use crate::cli::daemon::DaemonError;
use crate::cli::error::code;
use crate::cli::render::plain;
use crate::config::Config;
use crate::ports::ssh_port;

/// Requests admission from the node at `address`, and stores the resulting identity.
pub(super) fn join(config: &Config, address: &str, token: &JoinToken) -> Result<NodeSetup, DaemonError> {
    let (label, zone, simulate, script) = parse_node_options(config)?;
    let toward = address.parse::<SocketAddr>().ok().map(|address| address.ip());
    let sockets = open_sockets(config, toward)?;
    let data_dir = DataDir::create(&config.data, None).map_err(|error| DaemonError::rejected(&error))?;
    super::raft_directory::check(config)?;
    let key_path = data_dir.part("identity").join("node.key");
    let key = pending_key(&key_path)?;
    let request = JoinRequest::new(token, &key, label.clone(), zone.clone(), sockets.address.clone());
    let JoinResponse {
        answer: admission,
        warnings,
        peers,
    } = super::block_on(async {
        echo_probes(&sockets.listen, key.node_id()).await?;
        // It accepts the cluster's probe. If the port is taken, the server will choose another.
        let port = ssh_port(config, sockets.listen.main_port, sockets.listen.lease_port);
        let ssh = config
            .ssh
            .enabled
            .then(|| TcpListener::bind((sockets.listen.ip, port)).ok())
            .flatten();
        let ssh_port = ssh
            .as_ref()
            .and_then(|listener| Some(listener.local_addr().ok()?.port()));
        request_admission(address, token, &request, &key_path, ssh_port).await
    })??;
    let (certificate, ca) = admission
        .verify(token, &key, OsClock.wall_ms())
        .map_err(|error| DaemonError::rejected(&error))?;
    super::block_on(reach_cluster(&ca, &admission.nodes, key.node_id()))??;
    let stored = settings_to_store(
        config,
        &sockets,
        zone.clone(),
        token.role,
        false,
        admission.nodes.clone(),
    );
    stored.write(&data_dir)?;
    let (identity, file) = Identity::persist(&data_dir, label.as_str(), &key, certificate, ca)
        .map_err(|error| DaemonError::failed(&error))?;
    // These only warn: a node works without SSH or gangs, and the other end may be at fault.
    let reached = super::block_on(diagnosis::reach((key.node_id(), sockets.address.host.clone()), &peers))?;
    for warning in warnings
        .into_iter()
        .map(|warning| warning.message)
        .chain(reached.problems)
    {
        eprintln!("warning: {}", plain(&warning));
    }
    Ok(NodeSetup {
        data_dir,
        file,
        identity: Arc::new(identity),
        label,
        zone,
        role: token.role,
        sockets,
        bootstraps: false,
        peers: admission.nodes,
        simulate,
        script,
        config: config.clone(),
    })
}

/// Returns the node's key, stored before it is used. If the cluster admits the node and the response is lost, the next attempt
/// is the same node, and needs neither another token nor another name.
fn pending_key(path: &Path) -> Result<NodeKey, DaemonError> {
    let stored = std::fs::read_to_string(path).ok();
    if let Some(key) = stored.and_then(|pem| NodeKey::from_pem(&Secret::new(pem)).ok()) {
        return Ok(key);
    }
    let key = NodeKey::generate().map_err(|error| DaemonError::failed(&error))?;
    write_durably(path, key.to_pem().expose().as_bytes(), 0o600).map_err(|error| write_error(path, &error))?;
    Ok(key)
}

/// Echoes the cluster's reachability probes on the node's UDP ports, until the runtime ends.
async fn echo_probes(listen: &Listen, node: NodeId) -> Result<(), DaemonError> {
    for port in [listen.main_port, listen.lease_port, listen.bulk_port] {
        let socket = tokio::net::UdpSocket::bind((listen.ip, port)).await;
        let socket = socket.map_err(|error| DaemonError::failed(&error))?;
        tokio::spawn(async move {
            let expected = probe(node).into_bytes();
            let mut datagram = vec![0; expected.len()];
            while let Ok((length, from)) = socket.recv_from(&mut datagram).await {
                if datagram[..length] == expected {
                    // The prober retries if the reply is lost.
                    drop(socket.send_to(&expected, from).await);
                }
            }
        });
    }
    Ok(())
}

/// Checks the other direction: some node responds over UDP at the address that it advertises.
async fn reach_cluster(ca: &CertificateDer<'static>, nodes: &[Peer], me: NodeId) -> Result<(), DaemonError> {
    let cluster = cluster_of_ca(ca).map_err(|error| DaemonError::failed(&error))?;
    let tls = lane_client(ca, cluster).map_err(|error| DaemonError::failed(&error))?;
    let socket = &ClientSocket::open(tls).map_err(|error| DaemonError::failed(&error))?;
    let others = nodes.iter().filter(|peer| peer.node != me);
    let dial = |peer: &Peer| {
        let address = peer.address.to_string();
        Box::pin(async move { socket.dial(&address).await })
    };
    let dials: Vec<_> = others.map(dial).collect();
    if dials.is_empty() {
        return Ok(());
    }
    select_ok(dials).await.map(drop).map_err(|why| DaemonError {
        reason: format!(
            "this machine was admitted but cannot reach the cluster: {why}; then run the same command again"
        ),
        exit_code: code::UNAVAILABLE,
    })
}

/// Describes a failed connection. A CA mismatch means that the token belongs to another cluster.
fn connection_error(address: &str, error: &reqwest::Error) -> DaemonError {
    if is_ca_mismatch(error) {
        return DaemonError::rejected(&TokenError::Foreign {
            address: address.to_owned(),
        });
    }
    DaemonError {
        reason: format!(
            "cannot reach a node at {address}; check that it is running and its TCP port is open ({})",
            chain(error.source().unwrap_or(error))
        ),
        exit_code: code::UNAVAILABLE,
    }
}

/// Sends the join request. TLS verifies the CA fingerprint before the token's secret is sent.
async fn request_admission(
    address: &str,
    token: &JoinToken,
    request: &JoinRequest,
    key_path: &Path,
    ssh_port: Option<u16>,
) -> Result<JoinResponse, DaemonError> {
    // `authority` is the CA's fingerprint.
    let tls = joining_client(token.authority).map_err(|error| DaemonError::failed(&error))?;
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .https_only(true)
        .no_proxy();
    let client = client
        .timeout(JOIN_TIMEOUT)
        .build()
        .map_err(|error| DaemonError::failed(&error))?;
    let sent = client
        .post(format!("https://{address}/v1/join"))
        .header(
            PROBE_HEADER,
            ssh_port.map_or_else(|| "1".to_owned(), |port| format!("ssh={port}")),
        )
        .json(request)
        .send()
        .await;
    let response = sent.map_err(|error| connection_error(address, &error))?;
    if response.status().is_success() {
        return response.json().await.map_err(|error| DaemonError::failed(&error));
    }
    let status = response.status();
    match response.json::<Problem>().await {
        Ok(Problem {
            rejection: Some(Rejection::NodeExists { node } | Rejection::NodeRemoved { node }),
            ..
        }) => {
            std::fs::remove_file(key_path).map_err(|error| write_error(key_path, &error))?;
            Err(DaemonError {
                reason: format!(
                    "an unfinished join made this machine node {node}, which was removed or has another name, zone or \
                     role; run `holdfast node delete {node}` if it is still listed, then join again"
                ),
                exit_code: code::REJECTED,
            })
        }
        Ok(problem) => Err(DaemonError {
            reason: describe_problem(problem, OsClock.wall_ms()),
            // Without a leader, or under load: the same command may succeed later.
            exit_code: if status.is_server_error() || status == 429 {
                code::UNAVAILABLE
            } else {
                code::REJECTED
            },
        }),
        Err(_) => Err(DaemonError {
            reason: format!("the node at {address} returned {status}"),
            exit_code: code::UNAVAILABLE,
        }),
    }
}

/// Returns the error's detail, adding how long ago the token expired if that is the cause.
fn describe_problem(problem: Problem, now_ms: u64) -> String {
    match problem.rejection {
        Some(Rejection::TokenExpired { expired, .. }) => {
            let ago = Span::seconds(Timestamp(now_ms).since(expired).0 / 1_000);
            format!("{} ({ago} ago)", problem.detail)
        }
        _ => problem.detail,
    }
}

/// Admission commits one log entry and signs a certificate.
const JOIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::TcpListener;

    use holdfast_base::env::OsEntropy;
    use holdfast_base::identity::ca::{ClusterCa, fingerprint};
    use holdfast_net::tls::https_server;
    use holdfast_proto::id::ClusterId;
    use holdfast_proto::node::{NodeAddress, NodeRole};

    use super::*;

    #[tokio::test]
    async fn token_of_another_cluster_reports_ca_mismatch() {
        let cluster = ClusterId([3; 16]);
        let now_ms = OsClock.wall_ms();
        let (ours, theirs) = (
            ClusterCa::generate(cluster, now_ms).unwrap(),
            ClusterCa::generate(cluster, now_ms).unwrap(),
        );
        let key = NodeKey::generate().unwrap();
        let certificate = theirs.issue(&key.spki(), cluster, &[], now_ms).unwrap();
        let server = Identity::assemble(&key, certificate, theirs.certificate().clone()).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let session = rustls::ServerConnection::new(Arc::new(https_server(&server).unwrap())).unwrap();
        let serving = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut session = session;
            // Fails when the client rejects the certificate.
            let _ = session.complete_io(&mut socket);
        });

        let token = JoinToken::generate(NodeRole::Replica, fingerprint(ours.certificate()).unwrap(), &OsEntropy);
        let node_address = NodeAddress {
            host: "h".into(),
            main_port: 1,
            lease_port: 2,
            bulk_port: 3,
        };
        let request = JoinRequest::new(&token, &key, "a".parse().unwrap(), "z".parse().unwrap(), node_address);
        let error = request_admission(&address, &token, &request, Path::new(""), None)
            .await
            .unwrap_err();
        assert!(error.reason.contains("does not match the cluster at"), "{error}");
        serving.join().unwrap();
    }
}
