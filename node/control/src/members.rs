//! Keeps the transport's member list in sync with the applied state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_net::address_book::{AddressBook, Admission};
use holdfast_proto::id::NodeId;
use holdfast_storage::machine::map::Map;

use crate::context::{Shared, Stopper};
use crate::departure::REMOVED;

/// Time for a removed node to respond to the request that removed it.
const LINGER: Duration = Duration::from_secs(2);

/// Keeps the address book and the set of removed nodes at the applied state. Both are current when this returns.
pub fn follow(shared: &Shared, book: Arc<AddressBook>, admission: Arc<Admission>) {
    let (state, me, stopper) = (shared.state.clone(), shared.me, shared.stopper.clone());
    let mut workload_changes = shared.source.arranged();
    let (mut seen, mut voters) = (Map::new(), Vec::new());
    let mut update = move |stopper: &Stopper| {
        let state = state();
        let nodes = state.nodes.clone();
        // Most entries change no node.
        if !nodes.is_same(&seen) || voters != state.cluster.voters {
            voters.clone_from(&state.cluster.voters);
            let learners = nodes.keys().copied().filter(|node| !voters.contains(node));
            book.learners().set(learners.collect());
            for node in nodes.values() {
                book.commit(node.spec.node, &node.spec.address);
            }
            let removed: BTreeSet<NodeId> = state.removed_nodes().collect();
            if removed.contains(&me) {
                let stopper = stopper.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(LINGER).await;
                    stopper.stop(REMOVED);
                });
            }
            admission.set_removed(removed);
            seen = nodes;
        }
    };
    update(&stopper);
    tokio::spawn(async move {
        while workload_changes.changed().await.is_some() {
            update(&stopper);
        }
        stopper.stop("replica stopped: cannot read or write its log or state; see the errors above");
    });
}
