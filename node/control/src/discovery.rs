//! Finds the others again when they are not where the log says: a node without a leader asks whom it reaches where they hear the rest.
//!
//! A cluster may come back at new addresses altogether. An operator then tells one node where some others are, and that one learns who
//! answers; without this the others would know of it alone, and elect a leader that one of them never finds. The one rule: what is told
//! here is only a place to try, and who answers there is decided by the certificate.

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

/// How often a node looks whether it has a leader.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Silence of a leader after which the node looks for others.
const SILENT_MS: u64 = 5_000;
/// Time for one of them to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// Kinds of frames.
pub mod kind {
    use holdfast_proto::frame::kind::NODE;

    /// Asks; there is nothing in it.
    pub const ASKED: u16 = NODE + 0x82;
    /// [`super::Told`].
    pub(super) const TOLD: u16 = NODE + 0x83;
}

/// Where a node hears others from.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Told {
    /// Node ids, each with the address of its main socket.
    heard: Vec<(u64, String)>,
}

/// Tells members where this node hears others from.
pub struct Whereabouts(pub Arc<AddressBook>);

impl Service for Whereabouts {
    fn call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let heard = self
            .0
            .heard()
            .into_iter()
            .map(|(node, at)| (node.0, at.to_string()))
            .collect();
        Box::pin(ready(Ok(frame::encode(kind::TOLD, &Told { heard }))))
    }
}

/// Asks around for as long as the node lives, whenever it has heard no leader for a while.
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
                        book.tell(NodeId(node), at);
                    }
                }
            }
        }
    });
}

/// Whether a leader was heard lately; `None` when the replica has ended.
pub(crate) fn is_led(replica: &Weak<NodeReplica>) -> Option<bool> {
    let replica = replica.upgrade()?;
    let heard = replica.heard_ms_ago().is_some_and(|silent| silent < SILENT_MS);
    Some(heard && replica.leadership().leader.is_some())
}
