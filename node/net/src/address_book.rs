//! Peer addresses ([`AddressBook`]) and the deny list of removed nodes ([`Admission`]).
//!
//! Both follow the applied state. An address is only a hint for dialling: a peer's identity always comes from its
//! certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeAddress;
use tokio::sync::watch;

use crate::Lane;
use crate::learners::Learners;

/// An address at which a node may be listening.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerAddress {
    /// A host name or IP address and a port, as committed to the log.
    Named(String, u16),
    /// The observed source address of the node's packets.
    Heard(SocketAddr),
}

impl std::fmt::Display for PeerAddress {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Named(host, port) if host.contains(':') => write!(out, "[{host}]:{port}"),
            Self::Named(host, port) => write!(out, "{host}:{port}"),
            Self::Heard(address) => write!(out, "{address}"),
        }
    }
}

#[derive(Debug, Default)]
struct Entry {
    committed: Option<NodeAddress>,
    observed: BTreeMap<Lane, SocketAddr>,
    /// The node's main address, as observed by another member.
    reported: Option<SocketAddr>,
    /// Index of the address to try first, modulo their number. It points at the newest and advances on each failure.
    cursor: BTreeMap<Lane, usize>,
}

/// Known addresses by node ID.
#[derive(Debug, Default)]
pub struct AddressBook {
    entries: RwLock<BTreeMap<NodeId, Entry>>,
    learners: Arc<Learners>,
}

impl AddressBook {
    /// The nodes that do not vote.
    #[doc(hidden)]
    pub fn learners(&self) -> &Arc<Learners> {
        &self.learners
    }

    /// Records a committed address. It is tried first only if it has changed.
    pub fn commit(&self, node: NodeId, address: &NodeAddress) {
        self.change(node, |entry| {
            if entry.committed.as_ref() != Some(address) {
                entry.committed = Some(address.clone());
                entry.cursor.clear();
            }
        });
    }

    /// Records the source address of an authenticated packet. Nodes send from the sockets on which they listen.
    pub fn observe(&self, node: NodeId, lane: Lane, from: SocketAddr) {
        self.change(node, |entry| {
            if entry.observed.insert(lane, from) != Some(from) {
                // Try the new address first. It is listed after the committed one.
                entry.cursor.insert(lane, usize::from(entry.committed.is_some()));
            }
        });
    }

    /// Records a node's main address as reported by another member.
    pub fn add_reported(&self, node: NodeId, from: SocketAddr) {
        self.change(node, |entry| {
            if entry.reported.replace(from) != Some(from) {
                let before =
                    usize::from(entry.committed.is_some()) + usize::from(entry.observed.contains_key(&Lane::Main));
                entry.cursor.insert(Lane::Main, before);
            }
        });
    }

    /// The main addresses that this node has observed itself.
    pub fn observed(&self) -> Vec<(NodeId, SocketAddr)> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let nodes = entries.iter();
        nodes
            .filter_map(|(node, entry)| Some((*node, *entry.observed.get(&Lane::Main)?)))
            .collect()
    }

    /// All nodes with a known address.
    pub fn nodes(&self) -> Vec<NodeId> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        entries.keys().copied().collect()
    }

    /// Moves on to the next address after a failed dial.
    pub fn failed(&self, node: NodeId, lane: Lane) {
        self.change(node, |entry| *entry.cursor.entry(lane).or_default() += 1);
    }

    /// The addresses to dial, best first.
    pub fn addresses(&self, node: NodeId, lane: Lane) -> Vec<PeerAddress> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let Some(entry) = entries.get(&node) else {
            return Vec::new();
        };
        let mut addresses = Vec::new();
        if let Some(address) = &entry.committed {
            let port = match lane {
                Lane::Main => address.main_port,
                Lane::Lease => address.lease_port,
                Lane::Bulk => address.bulk_port,
            };
            addresses.push(PeerAddress::Named(address.host.clone(), port));
        }
        let reported = entry.reported.filter(|_| lane == Lane::Main);
        addresses.extend(
            entry
                .observed
                .get(&lane)
                .copied()
                .into_iter()
                .chain(reported)
                .map(PeerAddress::Heard),
        );
        if !addresses.is_empty() {
            let cursor = entry.cursor.get(&lane).copied().unwrap_or(0) % addresses.len();
            addresses.rotate_left(cursor);
        }
        addresses
    }

    /// Forgets a node.
    pub fn forget(&self, node: NodeId) {
        self.entries
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&node);
    }

    fn change(&self, node: NodeId, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.entries.write().unwrap_or_else(PoisonError::into_inner);
        change(entries.entry(node).or_default());
    }
}

/// The deny list of removed nodes.
///
/// Any other node with a certificate from the cluster CA is admitted. It may have joined after this replica's last
/// applied entry, and rejecting it could cost the quorum that the replica needs to catch up.
#[derive(Debug)]
pub struct Admission {
    removed: watch::Sender<BTreeSet<NodeId>>,
    quarantined: watch::Sender<bool>,
    rejected: Mutex<BTreeSet<NodeId>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            removed: watch::Sender::new(BTreeSet::new()),
            quarantined: watch::Sender::new(false),
            rejected: Mutex::default(),
        }
    }
}

impl Admission {
    /// Replaces the set of removed nodes.
    pub fn set_removed(&self, removed: BTreeSet<NodeId>) {
        self.removed.send_if_modified(|old| {
            let differs = *old != removed;
            *old = removed;
            differs
        });
    }

    /// Whether the node was removed, which blocks traffic in both directions.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.borrow().contains(&node)
    }

    /// Records that a removed node was rejected, and returns whether it is the first time.
    pub(crate) fn note_rejection(&self, node: NodeId) -> bool {
        self.rejected
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(node)
    }

    /// Isolates this node while it checks at startup that no other process has its identity. It then exchanges only
    /// probes with other nodes: its own requests fail, and theirs wait.
    pub fn set_quarantined(&self, quarantined: bool) {
        self.quarantined.send_replace(quarantined);
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        *self.quarantined.borrow()
    }

    /// Waits until this node's quarantine ends.
    pub(crate) async fn until_released(&self) {
        // Waiting fails only without a sender, and `self` holds it.
        let _ = self.quarantined.subscribe().wait_for(|quarantined| !quarantined).await;
    }

    /// Waits until the node is removed.
    pub async fn until_removed(&self, node: NodeId) {
        let mut changes = self.removed.subscribe();
        if changes.wait_for(|removed| removed.contains(&node)).await.is_err() {
            // The sender was dropped at shutdown, so no removal can follow.
            std::future::pending::<()>().await;
        }
    }
}

released_names!(address_book);

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn address(port: u16) -> NodeAddress {
        NodeAddress {
            host: "host".into(),
            main_port: port,
            lease_port: port + 1,
            bulk_port: port + 2,
        }
    }

    fn named(port: u16) -> PeerAddress {
        PeerAddress::Named("host".into(), port)
    }

    fn observed(port: u16) -> (SocketAddr, PeerAddress) {
        let from = SocketAddr::from(([10, 0, 0, 1], port));
        (from, PeerAddress::Heard(from))
    }

    #[test]
    fn each_lane_has_its_own_port() {
        let book = AddressBook::default();
        book.commit(NODE, &address(10));
        for (lane, port) in [(Lane::Main, 10), (Lane::Lease, 11), (Lane::Bulk, 12)] {
            assert_eq!(book.addresses(NODE, lane), [named(port)]);
        }
        assert_eq!(book.addresses(NodeId(2), Lane::Main), []);
    }

    #[test]
    fn a_newly_observed_address_is_tried_first() {
        let book = AddressBook::default();
        book.commit(NODE, &address(10));
        let (from, observed_at) = observed(99);
        book.observe(NODE, Lane::Main, from);
        assert_eq!(book.addresses(NODE, Lane::Main), [observed_at.clone(), named(10)]);
        assert_eq!(book.addresses(NODE, Lane::Lease), [named(11)]);

        book.commit(NODE, &address(99));
        assert_eq!(book.addresses(NODE, Lane::Main), [named(99), observed_at]);
    }

    #[test]
    fn failures_rotate_through_the_addresses() {
        let book = AddressBook::default();
        book.commit(NODE, &address(10));
        let (from, observed_at) = observed(99);
        book.observe(NODE, Lane::Main, from);
        book.failed(NODE, Lane::Main);
        assert_eq!(book.addresses(NODE, Lane::Main)[0], named(10));
        book.failed(NODE, Lane::Main);
        assert_eq!(book.addresses(NODE, Lane::Main)[0], observed_at);
        // Observing the same address again does not reset the rotation.
        book.failed(NODE, Lane::Main);
        book.observe(NODE, Lane::Main, from);
        assert_eq!(book.addresses(NODE, Lane::Main)[0], named(10));
    }

    #[test]
    fn a_reported_address_is_tried_on_the_main_lane() {
        let book = AddressBook::default();
        book.commit(NODE, &address(10));
        let ((first, observed_at), (second, reported_at)) = (observed(98), observed(99));
        book.observe(NODE, Lane::Main, first);
        book.add_reported(NODE, second);
        assert_eq!(book.addresses(NODE, Lane::Main), [reported_at, named(10), observed_at]);
        assert_eq!(book.addresses(NODE, Lane::Lease), [named(11)]);
        // Reported addresses are not passed on.
        assert_eq!(book.observed(), [(NODE, first)]);
    }

    #[test]
    fn only_removed_nodes_are_rejected() {
        let admission = Admission::default();
        assert!(!admission.is_removed(NODE));
        admission.set_removed(BTreeSet::from([NODE]));
        assert!(admission.is_removed(NODE));
        assert!(!admission.is_removed(NodeId(2)));
    }
}
