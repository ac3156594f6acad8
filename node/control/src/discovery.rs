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
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Time without leader contact after which discovery starts.
const SILENT_MS: u64 = 5_000;
/// Timeout of a request to one peer.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// Frame kinds.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// A request for peer addresses. Its payload is empty.
    pub const ASKED: u16 = NODE + 0x82;
    /// [`super::Told`].
    pub(super) const TOLD: u16 = NODE + 0x83;
}

/// The source addresses that a node has observed for its peers.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Told {
    /// Node ids, each with the address of its main socket.
    heard: Vec<(u64, String)>,
}

/// Serves the peer addresses that this node has observed.
pub struct Whereabouts(pub Arc<AddressBook>);

impl Service for Whereabouts {
    fn call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let heard = self
            .0
            .observed()
            .into_iter()
            .map(|(node, at)| (node.0, at.to_string()))
            .collect();
        Box::pin(ready(Ok(frame::encode(kind::TOLD, &Told { heard }))))
    }
}

/// Spawns a loop that queries all peers for addresses whenever this node has no leader.
pub fn look_for_others(shared: &Shared, book: Arc<AddressBook>) {
    let (me, state, transport) = (shared.me, shared.state.clone(), shared.transport.clone());
    let replica = Arc::downgrade(&shared.replica);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(aligned(LOOK_EVERY)).await;
            match is_led(&replica) {
                Some(true) => continue,
                Some(false) => {}
                None => return,
            }
            let nodes = state().nodes.clone();
            let others = nodes.values().filter(|node| node.status != NodeStatus::Removed);
            let others = others.map(|node| node.spec.node).filter(|node| *node != me);
            let asking = others.map(|other| {
                let question = frame::encode_payload(kind::ASKED, &[]);
                tokio::time::timeout(ANSWER_WAIT, transport.call(other, Class::Control, question))
            });
            for answer in join_all(asking).await.into_iter().flatten().flatten() {
                let Ok(told) = frame::decode::<Told>(kind::TOLD, &answer) else {
                    continue;
                };
                for (node, at) in told.heard {
                    if let (false, Ok(at)) = (node == me.0, at.parse::<SocketAddr>()) {
                        book.add_reported(NodeId(node), at);
                    }
                }
            }
        }
    });
}

/// Whether this node has had recent contact with a leader; `None` once the replica has stopped.
pub(crate) fn is_led(replica: &Weak<NodeReplica>) -> Option<bool> {
    let replica = replica.upgrade()?;
    let heard = replica.last_contact_ms_ago().is_some_and(|silent| silent < SILENT_MS);
    Some(heard && replica.leadership().leader.is_some())
}
