//! Renews this node's certificate. A node with the CA key signs its own, and any other requests one from a voter.
//!
//! Certificates last a year and are renewed halfway through. Peers ignore validity dates, so a node or cluster that was
//! offline past expiry still renews automatically. A certificate is issued only for the key that authenticated the
//! connection, and for the host that the log records for that node.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::Clock;
use holdfast_base::identity::ca::NodeKey;
use holdfast_base::identity::certificate::node_id_of;
use holdfast_base::identity::data_dir::write_durably;
use holdfast_base::identity::secret::Secret;
use holdfast_base::identity::{Identity, IdentityError};
use holdfast_consensus::clock::ClusterClock;
use holdfast_consensus::poll::aligned;
use holdfast_net::{Class, Refusal, Service};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeRole;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use rustls::pki_types::CertificateDer;

use crate::context::Shared;

/// How often the certificate is checked. Clients cannot connect for this long after a step of the clock invalidates it.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Backoff after a renewal that did not help, because of clock skew between this node and the signer.
const SKEWED_WAIT: Duration = Duration::from_secs(300);
/// Backoff after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Timeout of a signing request to one voter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A key file may be added or damaged at any time, and a voter's removal waits until the others have its keys.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Frame kinds.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// [`super::SignRequest`].
    pub const SIGN_REQUEST: u16 = NODE + 0x80;
    /// [`super::SignResponse`].
    pub(super) const SIGN_RESPONSE: u16 = NODE + 0x81;

    released_names!(certificate::kind);
}

/// A certificate signing request to a voter.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct SignRequest {
    /// The requesting node's public key (SubjectPublicKeyInfo, DER).
    public_key: Vec<u8>,
    /// Its advertised host.
    host: String,
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct SignResponse {
    /// The certificate, DER.
    certificate: Vec<u8>,
}

/// Renews this node's certificate, and signs those of peers if this node has the CA key.
pub struct Signer {
    identity: Arc<Identity>,
    directory: PathBuf,
    host: String,
    clock: Arc<dyn Clock>,
    /// Set once the node has started.
    state: OnceLock<ReadState>,
    cluster_clock: OnceLock<Arc<ClusterClock>>,
}

impl Signer {
    /// `directory` is the node's identity directory, and `host` its advertised host.
    pub fn new(identity: Arc<Identity>, directory: PathBuf, host: String, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            identity,
            directory,
            host,
            clock,
            state: OnceLock::new(),
            cluster_clock: OnceLock::new(),
        })
    }

    /// Spawns the renewal loop for this node's certificate.
    pub fn start(self: Arc<Self>, shared: &Shared) {
        let (me, state, transport) = (shared.me, shared.state.clone(), shared.transport.clone());
        self.cluster_clock.get_or_init(|| shared.replica.clock().clone());
        self.state.get_or_init(|| state.clone());
        tokio::spawn(async move {
            loop {
                match self.is_due() {
                    Ok(true) => {}
                    Ok(false) => {
                        tokio::time::sleep(aligned(CHECK_INTERVAL)).await;
                        continue;
                    }
                    Err(error) => return tracing::error!(%error, "cannot read the node certificate"),
                }
                let mut signed = self.sign_own();
                for voter in state().cluster.voters.iter().filter(|voter| **voter != me) {
                    if signed.is_ok() {
                        break;
                    }
                    let call = transport.call(*voter, Class::Control, self.encode_request());
                    signed = match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
                        Ok(Ok(response)) => decode_response(&response),
                        Ok(Err(error)) => Err(Refusal(error.to_string())),
                        Err(_) => Err(Refusal(format!("node {voter} did not respond"))),
                    };
                }
                let renewed = signed.and_then(|new| self.identity.renew(&self.directory, new).map_err(rpc_error));
                match renewed {
                    Ok(()) if self.is_due().unwrap_or(true) => {
                        tracing::warn!(
                            "the renewed node certificate does not match this node's clock; check the clock"
                        );
                        tokio::time::sleep(SKEWED_WAIT).await;
                    }
                    Ok(()) => tracing::info!("node certificate renewed"),
                    Err(why) => {
                        let left = self.identity.certificate_left(self.clock.wall_ms()).unwrap_or(0);
                        tracing::warn!(%why, "cannot renew the node certificate ({left} % of its lifetime left); retrying");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        });
    }

    fn is_due(&self) -> Result<bool, IdentityError> {
        let wall_ms = self.clock.wall_ms();
        match self.cluster_ms() {
            Some(cluster_ms) => self.identity.is_renewal_due_at(wall_ms, cluster_ms),
            None => Ok(!self.identity.validity_ms()?.contains(&wall_ms)),
        }
    }

    /// Cluster time, once this node has had contact with a leader.
    fn cluster_ms(&self) -> Option<u64> {
        Some(self.cluster_clock.get()?.live_time()?.0)
    }

    fn sign_own(&self) -> Result<CertificateDer<'static>, Refusal> {
        self.sign(&self.identity.public_key().map_err(rpc_error)?, &self.host)
    }

    fn sign(&self, public_key: &[u8], host: &str) -> Result<CertificateDer<'static>, Refusal> {
        let ca = self.identity.load_ca(&self.directory).map_err(rpc_error)?;
        let ca = ca.ok_or_else(|| Refusal("this node does not have the CA key".into()))?;
        let hosts = [host.to_owned()];
        // Without a leader, the start of the current certificate is the only other evidence of the date.
        let issued_ms = self.identity.validity_ms().map_err(rpc_error)?.start;
        let times = [self.clock.wall_ms(), self.cluster_ms().unwrap_or(issued_ms)];
        let signed = ca.issue_spanning(public_key, self.identity.cluster, &hosts, times);
        signed.map_err(rpc_error)
    }

    fn encode_request(&self) -> Bytes {
        let request = SignRequest {
            public_key: self.identity.public_key().unwrap_or_default(),
            host: self.host.clone(),
        };
        frame::encode(kind::SIGN_REQUEST, &request)
    }

    fn handle_request(&self, from: NodeId, encoded: &Bytes) -> Result<Bytes, Refusal> {
        let request: SignRequest = frame::decode(kind::SIGN_REQUEST, encoded).map_err(rpc_error)?;
        if node_id_of(&request.public_key) != from {
            tracing::warn!(%from, "rejected a request to sign another node's key");
            return Err(Refusal("a node may request a certificate only for its own key".into()));
        }
        let state = self.state.get().ok_or_else(|| Refusal("the node is starting".into()))?();
        let hosts = state
            .present_nodes()
            .map(|node| (node.spec.node, node.spec.role, &*node.spec.address.host));
        if !is_authorized_for_host(from, &request.host, hosts) {
            tracing::warn!(%from, host = ?request.host, "rejected a request to sign for another host");
            return Err(Refusal(
                "a node may request a certificate only for its own recorded host".into(),
            ));
        }
        let certificate = self.sign(&request.public_key, &request.host)?.to_vec();
        Ok(frame::encode(kind::SIGN_RESPONSE, &SignResponse { certificate }))
    }
}

/// Whether a node may have a certificate for a host. A node reports its own address, so a worker must not share a voter's, unless
/// it is loopback, which names no machine to anyone else.
fn is_authorized_for_host<'a>(
    node: NodeId,
    host: &str,
    nodes: impl Iterator<Item = (NodeId, NodeRole, &'a str)>,
) -> bool {
    let name = |host: &str| host.trim_end_matches('.').to_ascii_lowercase();
    let address = |host: &str| {
        host.trim_matches(['[', ']'])
            .parse::<IpAddr>()
            .ok()
            .map(|ip| ip.to_canonical())
    };
    let is_same = |other: &str| name(other) == name(host) || address(other).is_some_and(|ip| Some(ip) == address(host));
    let (own, others): (Vec<_>, Vec<_>) = nodes
        .filter(|(.., other)| is_same(other))
        .partition(|(id, ..)| *id == node);
    let is_loopback = host == "localhost" || address(host).is_some_and(|ip| ip.is_loopback());
    let is_taken = !is_loopback && others.iter().any(|(_, role, _)| *role != NodeRole::Worker);
    !host.contains('*') && own.iter().any(|(_, role, _)| *role != NodeRole::Worker || !is_taken)
}

impl Service for Signer {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(std::future::ready(self.handle_request(from, &request)))
    }
}

fn decode_response(response: &Bytes) -> Result<CertificateDer<'static>, Refusal> {
    let signed: SignResponse = frame::decode(kind::SIGN_RESPONSE, response).map_err(rpc_error)?;
    Ok(CertificateDer::from(signed.certificate))
}

fn rpc_error(error: impl std::fmt::Display) -> Refusal {
    Refusal(error.to_string())
}

/// Fetches the CA key whenever this node is a voter without a valid one, so that nodes can join through any voter. The
/// standby of a two-node cluster fetches it too, because it may have to take over.
pub fn sync_ca_key(shared: &Shared, path: PathBuf) {
    let (state, me, replica) = (shared.state.clone(), shared.me, Arc::downgrade(&shared.replica));
    let mut workload_changes = shared.source.arranged();
    tokio::spawn(async move {
        let mut is_reported = false;
        loop {
            if read_key(&path).is_some() {
                if std::mem::take(&mut is_reported) {
                    tracing::info!("the CA key is valid again");
                }
                tokio::time::sleep(aligned(KEY_POLL_INTERVAL)).await;
                continue;
            }
            if path.exists() && !std::mem::replace(&mut is_reported, true) {
                tracing::warn!(
                    ?path,
                    "the CA key is damaged; a voter fetches it from another one, and if none has it, restore a saved copy"
                );
            }
            let voters = state().cluster.voters.clone();
            let is_voter = voters.contains(&me);
            if !is_voter && !is_standby(&state(), me) {
                match workload_changes.changed().await {
                    Some(_) => continue,
                    None => return,
                }
            }
            for voter in voters.into_iter().filter(|voter| *voter != me) {
                // A voter of an earlier release sends its file even if that is damaged.
                if let Some(replica) = replica.upgrade()
                    && let Some(key) = replica.fetch_ca_key([voter]).await.filter(is_key)
                {
                    if let Err(error) = write_durably(&path, key.expose().as_bytes(), 0o600) {
                        tracing::warn!(%error, "cannot store the CA key");
                    }
                    break;
                }
            }
            // A voter of an earlier release rejects a standby, and logs it each time.
            tokio::time::sleep(Duration::from_millis(if is_voter { 500 } else { 5_000 })).await;
        }
    });
}

fn is_key(pem: &Secret<String>) -> bool {
    NodeKey::from_pem(pem).is_ok()
}

/// Reads a key file, unless it is malformed or half copied.
#[doc(hidden)]
pub fn read_key(path: &Path) -> Option<Secret<String>> {
    std::fs::read_to_string(path).ok().map(Secret::new).filter(is_key)
}

/// Fetches the CA key from before a restore, which decrypts restored secrets, wherever the current key is kept.
#[doc(hidden)]
pub fn keep_previous_key(shared: &Shared, path: PathBuf) {
    let (state, me, replica) = (shared.state.clone(), shared.me, Arc::downgrade(&shared.replica));
    let holders = move || {
        let state = state();
        let is_entitled = state.cluster.voters.contains(&me) || is_standby(&state, me);
        (is_entitled && state.cluster.level >= RESILIENCE).then(|| state.cluster.voters.clone())
    };
    tokio::spawn(async move {
        while read_key(&path).is_none() {
            if let Some(voters) = holders()
                && let Some(replica) = replica.upgrade()
                && let Some(key) = replica.fetch_previous_key(voters).await
                && let Err(error) = write_durably(&path, key.expose().as_bytes(), 0o600)
            {
                tracing::warn!(%error, "cannot store the previous CA key");
            }
            tokio::time::sleep(aligned(KEY_POLL_INTERVAL)).await;
        }
    });
}

/// Whether `me` is the only node that could replace a single voter.
fn is_standby(state: &State, me: NodeId) -> bool {
    let eligible = state.present_nodes().filter(|node| node.spec.role != NodeRole::Worker);
    let others = eligible
        .map(|node| node.spec.node)
        .filter(|node| !state.cluster.voters.contains(node));
    state.cluster.voters.len() == 1 && others.eq([me])
}

released_names!(certificate);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_or_truncated_file_is_not_a_key() {
        let pem = NodeKey::generate().expect("a new key").to_pem();
        let prefix = |bytes: usize| Secret::new(pem.expose()[..bytes].to_owned());
        assert_eq!([&prefix(0), &prefix(60), &pem].map(is_key), [false, false, true]);
    }

    #[test]
    fn a_node_gets_a_certificate_only_for_its_own_host() {
        let (voter, worker) = (NodeId(1), NodeId(2));
        for (voter_host, worker_host, requester, host, allowed) in [
            ("gpu1", "gpu2", worker, "gpu2", true),
            ("gpu1", "gpu2", worker, "gpu1", false),
            ("gpu1", "gpu2", worker, "console.example", false),
            ("gpu1", "gpu2", NodeId(3), "gpu2", false),
            ("gpu1", "GPU1.", worker, "GPU1.", false),
            ("gpu1", "gpu1", voter, "gpu1", true),
            ("fd00::1", "fd00:0::1", worker, "fd00:0::1", false),
            ("gpu1.example", "*.example", worker, "*.example", false),
            ("127.0.0.1", "127.0.0.1", worker, "127.0.0.1", true),
        ] {
            let nodes = [
                (voter, NodeRole::Replica, voter_host),
                (worker, NodeRole::Worker, worker_host),
            ];
            assert_eq!(
                is_authorized_for_host(requester, host, nodes.into_iter()),
                allowed,
                "{host} of {worker_host}"
            );
        }
    }
}
