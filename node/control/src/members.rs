//! Keeps the transport's view of the members at the applied state.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_net::address_book::{AddressBook, Admission};
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::map::Map;

use crate::context::{Shared, Stopper};

/// Keeps the address book and the set of removed nodes at the applied state. Both are current when this returns.
pub fn follow(shared: &Shared, book: Arc<AddressBook>, admission: Arc<Admission>) {
    let (state, me, stopper) = (shared.state.clone(), shared.me, shared.stopper.clone());
    let mut arranged = shared.source.arranged();
    let mut seen = Map::new();
    let mut update = move |stopper: &Stopper| {
        let nodes = state().nodes.clone();
        // Most entries change no node.
        if !nodes.is_same(&seen) {
            for node in nodes.values() {
                book.commit(node.spec.node, &node.spec.address);
            }
            let removed = nodes.values().filter(|node| node.status == NodeStatus::Removed);
            let removed: BTreeSet<NodeId> = removed.map(|node| node.spec.node).collect();
            if removed.contains(&me) {
                stopper.stop("this node was removed from the cluster; move its data directory away before rejoining");
            }
            admission.set_removed(removed);
            seen = nodes;
        }
    };
    update(&stopper);
    tokio::spawn(async move {
        while arranged.changed().await.is_some() {
            update(&stopper);
        }
        stopper.stop("replica stopped: cannot read or write its log or state; see the errors above");
    });
}
