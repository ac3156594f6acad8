//! Peer address discovery, for when the addresses in the log are stale.
//!
//! A whole cluster may restart at new addresses. An operator then gives one node the addresses of some peers. Without
//! discovery those peers would know only that node, and could elect a leader that one of them cannot reach. So a node
//! without a leader queries its reachable peers for the addresses that they have observed. These are only hints:
//! certificates still authenticate every peer.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, ready};
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::poll::aligned;
use holdfast_net::address_book::AddressBook;
use holdfast_net::{Class, Refusal, Service};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;

use crate::context::{NodeReplica, Shared};

/// How often a node checks whether it has a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time without leader contact after which discovery starts.
const LEADER_TIMEOUT_MS: u64 = 5_000;
/// Timeout of a request to one peer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Frame kinds.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// A request for peer addresses. Its payload is empty.
    pub const PEERS_REQUEST: u16 = NODE + 0x82;
    /// [`super::PeerAddresses`].
    pub(super) const PEERS_RESPONSE: u16 = NODE + 0x83;

    released_names!(discovery::kind);
}

/// The source addresses that a node has observed for its peers.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct PeerAddresses {
    /// Node ids, each with the address of its main socket.
    heard: Vec<(u64, String)>,
}

/// Serves the peer addresses that this node has observed.
pub struct DiscoveryService(pub Arc<AddressBook>);

impl Service for DiscoveryService {
    fn call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let observed = self
            .0
            .observed()
            .into_iter()
            .map(|(node, at)| (node.0, at.to_string()))
            .collect();
        Box::pin(ready(Ok(frame::encode(
            kind::PEERS_RESPONSE,
            &PeerAddresses { heard: observed },
        ))))
    }
}

/// Spawns a loop that queries all peers for addresses whenever this node has no leader.
pub fn discover_peers(shared: &Shared, book: Arc<AddressBook>) {
    let (me, state, transport) = (shared.me, shared.state.clone(), shared.transport.clone());
    let replica = Arc::downgrade(&shared.replica);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(aligned(CHECK_INTERVAL)).await;
            match has_leader(&replica) {
                Some(true) => continue,
                Some(false) => {}
                None => return,
            }
            let nodes = state().nodes.clone();
            let others = nodes.values().filter(|node| node.status != NodeStatus::Removed);
            let others = others.map(|node| node.spec.node).filter(|node| *node != me);
            let calls = others.map(|other| {
                let request = frame::encode_payload(kind::PEERS_REQUEST, &[]);
                tokio::time::timeout(REQUEST_TIMEOUT, transport.call(other, Class::Control, request))
            });
            for response in join_all(calls).await.into_iter().flatten().flatten() {
                let Ok(peers) = frame::decode::<PeerAddresses>(kind::PEERS_RESPONSE, &response) else {
                    continue;
                };
                for (node, at) in peers.heard {
                    if let (false, Ok(at)) = (node == me.0, at.parse::<SocketAddr>()) {
                        book.add_reported(NodeId(node), at);
                    }
                }
            }
        }
    });
}

/// Whether this node has had recent contact with a leader; `None` once the replica has stopped.
pub(crate) fn has_leader(replica: &Weak<NodeReplica>) -> Option<bool> {
    let replica = replica.upgrade()?;
    let is_recent = replica
        .last_contact_ms_ago()
        .is_some_and(|elapsed_ms| elapsed_ms < LEADER_TIMEOUT_MS);
    Some(is_recent && replica.leadership().leader.is_some())
}

released_names!(discovery);
