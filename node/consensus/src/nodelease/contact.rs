//! When each node was last known to be up. It dates an outage for billing, and no safety rule depends on it.

use std::collections::BTreeMap;

use holdfast_proto::id::NodeId;

/// One replica's evidence, on its boot clock. It outlives terms.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// When another leader last registered this daemon or renewed its lease.
    leader_ms: Option<u64>,
    /// Renewal requests received since then.
    nodes: BTreeMap<NodeId, u64>,
    registered: bool,
}

impl Contacts {
    /// A node whose lease is in force has asked this replica to renew it.
    pub(super) fn requested(&mut self, node: NodeId, now_ms: u64) {
        self.nodes.insert(node, now_ms);
    }

    /// Another node has renewed this one's lease. That leader was up, and it would have marked any silent node unreachable, so
    /// this replaces what is known of every node.
    pub(super) fn renewed_elsewhere(&mut self, now_ms: u64) {
        self.leader_ms = Some(now_ms);
        self.nodes.clear();
    }

    /// This daemon is registered; only the first call counts. It may win an election before its first renewal, and then the
    /// registration is its only contact with the old leader.
    pub(super) fn registered(&mut self, now_ms: u64, leads: bool) {
        if !std::mem::replace(&mut self.registered, true) && !leads {
            self.leader_ms.get_or_insert(now_ms);
        }
    }

    /// `None` if this daemon has heard neither the node nor another leader.
    pub(super) fn last_ms(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).copied().or(self.leader_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_dates_unheard_nodes_to_its_last_contact_with_the_old_one() {
        let [old_leader, heard_long_ago, survivor] = [1, 2, 3].map(NodeId);
        let mut contacts = Contacts::default();
        assert_eq!(contacts.last_ms(old_leader), None);
        contacts.requested(heard_long_ago, 1_000);
        contacts.renewed_elsewhere(60_000);
        contacts.requested(survivor, 62_000);
        assert_eq!(
            [old_leader, heard_long_ago, survivor].map(|node| contacts.last_ms(node)),
            [60_000, 60_000, 62_000].map(Some)
        );
    }
}
