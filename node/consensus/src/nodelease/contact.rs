//! When each node was last known to be up. It dates an outage for billing, and no safety rule depends on it.

use std::collections::BTreeMap;

use holdfast_proto::id::NodeId;
use holdfast_proto::time::Timestamp;

use super::server::Now;

/// Last contact times on this replica's boot clock, kept across terms.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// When another leader last registered this daemon or renewed its lease.
    leader_ms: Option<u64>,
    /// Renewal requests received since then.
    nodes: BTreeMap<NodeId, u64>,
    pub(super) registered_ms: Option<u64>,
}

impl Contacts {
    /// Records a renewal request from a node whose lease is still valid.
    pub(super) fn requested(&mut self, node: NodeId, now_ms: u64) {
        self.nodes.insert(node, now_ms);
    }

    /// Records that another leader renewed this node's lease. That leader was up and would have marked any failed node
    /// unreachable, so this counts as contact with every node.
    pub(super) fn renewed_elsewhere(&mut self, now_ms: u64) {
        self.leader_ms = Some(now_ms);
        self.nodes.clear();
    }

    /// Records this daemon's registration; only the first call counts. It may win an election before its first renewal, and then the
    /// registration is its only contact with the old leader.
    pub(super) fn registered(&mut self, now_ms: u64, leads: bool) {
        if self.registered_ms.is_none() && !leads {
            self.leader_ms.get_or_insert(now_ms);
        }
        self.registered_ms.get_or_insert(now_ms);
    }

    /// `None` if this daemon has had no contact with the node or with another leader.
    pub(super) fn last_ms(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).copied().or(self.leader_ms)
    }
}

/// Converts a past reading of the boot clock to cluster time.
pub(super) fn cluster_time(now: Now, boot_ms: u64) -> Timestamp {
    Timestamp(now.stamp.0.saturating_sub(now.boot_ms.saturating_sub(boot_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_contact_defaults_to_that_with_the_old_leader() {
        let [old_leader, stale, survivor] = [1, 2, 3].map(NodeId);
        let mut contacts = Contacts::default();
        assert_eq!(contacts.last_ms(old_leader), None);
        contacts.requested(stale, 1_000);
        contacts.renewed_elsewhere(60_000);
        contacts.requested(survivor, 62_000);
        assert_eq!(
            [old_leader, stale, survivor].map(|node| contacts.last_ms(node)),
            [60_000, 60_000, 62_000].map(Some)
        );
    }
}
