//! Leadership transfer (Raft dissertation, section 3.10), and the checks before a voter is demoted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use holdfast_base::identity::secret::Secret;
use holdfast_net::NetError;
use holdfast_proto::id::NodeId;
use holdfast_storage::types::Types;
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, RaftMetrics};
use openraft_rt::watch::WatchReceiver;

use crate::leadership::{Lead, Leadership};
use crate::replica::Replica;
use crate::voters::Departures;
use crate::wire::{ControlRequest, ControlResponse};

/// A slower node is treated as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Entries that a node may be behind and still count as caught up.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// Longest wait for the successor's election.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

impl<RT, SM> Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Makes the membership task react to drains and removals.
    #[doc(hidden)]
    pub fn follow_departures(&self, read: impl Fn() -> Option<Departures> + Send + Sync + 'static) {
        let is_first = self.departures.set(Arc::new(read)).is_ok();
        assert!(is_first, "departures are wired once, while the node boots");
    }

    /// Shares the CA key from before a restore with the nodes that may have the current one.
    #[doc(hidden)]
    pub fn share_previous_key(&self, read: impl Fn() -> Option<Secret<String>> + Send + Sync + 'static) {
        let is_first = self.previous_key.set(Arc::new(read)).is_ok();
        assert!(is_first, "the key is wired once, while the node boots");
    }

    /// Fetches the CA key from before a restore, from the first of `voters` that has it.
    #[doc(hidden)]
    pub async fn fetch_previous_key(&self, voters: Vec<NodeId>) -> Option<Secret<String>> {
        for voter in voters {
            if voter != self.me
                && let Ok(ControlResponse::AuthorityKey(key)) = self
                    .call_with_timeout(RESPONSE_TIMEOUT, voter, &ControlRequest::PreviousKey)
                    .await
                && !key.is_empty()
            {
                return Some(Secret::new(key));
            }
        }
        None
    }

    /// If this replica leads, transfers leadership to the first voter among `successors` that responds.
    #[doc(hidden)]
    pub async fn hand_over(&self, successors: &BTreeSet<NodeId>) {
        let (metrics, before) = (self.raft.metrics().borrow_watched().clone(), self.leadership());
        let voters = metrics.membership_config.voter_ids().map(NodeId);
        let eligible =
            voters.filter(|node| *node != self.me && successors.contains(node) && is_caught_up(*node, &metrics));
        // openraft cannot cancel a transfer: if it fails, nothing commits until an election timeout. So only a fresh response counts.
        let mut probes = FuturesUnordered::from_iter(eligible.map(|node| async move {
            // `Wall` requests the peer's wall clock, and serves here as a ping.
            let response = self
                .call_with_timeout(RESPONSE_TIMEOUT, node, &ControlRequest::Wall)
                .await;
            response.ok().map(|_| node)
        }));
        while let Some(response) = probes.next().await {
            let Some(successor) = response else { continue };
            tracing::info!(%successor, "handing over leadership");
            if self.raft.trigger().transfer_leader(successor.0).await.is_ok() {
                // After the timeout, an ordinary election settles it.
                let _ = RT::timeout(SUCCESSOR_TIMEOUT, self.wait_for_successor(before)).await;
            }
            return;
        }
    }

    async fn wait_for_successor(&self, mut seen: Leadership) {
        while seen.leader.is_none_or(|leader| leader == self.me) {
            seen = self.changed(seen).await;
        }
    }

    /// Sends a key request to the peers in `nodes`. Returns those that respond, and whether each has the key.
    pub(crate) async fn key_holders(
        &self,
        nodes: &BTreeSet<NodeId>,
        request: &ControlRequest,
    ) -> BTreeMap<NodeId, bool> {
        let probe = |node: NodeId| async move {
            match self.call_with_timeout(RESPONSE_TIMEOUT, node, request).await {
                Ok(ControlResponse::AuthorityKey(key)) => Some((node, !Secret::new(key).expose().is_empty())),
                Err(NetError::Refused { .. }) => Some((node, false)),
                _ => None,
            }
        };
        let others = Vec::from_iter(nodes.iter().copied().filter(|node| *node != self.me).map(probe));
        join_all(others).await.into_iter().flatten().collect()
    }
}

/// Whether this replica leads, and the node has nearly all of its log.
pub(crate) fn is_caught_up<RT: AsyncRuntime>(node: NodeId, metrics: &RaftMetrics<Types<RT>>) -> bool {
    let committed = metrics.cluster_committed.map_or(0, |committed| committed.index);
    let matched = metrics.replication.as_ref().and_then(|all| *all.get(&node.0)?);
    matched.is_some_and(|matched| matched.index + LAG_ENTRIES_MAX >= committed)
}

/// Whether both halves of the joint configuration have a responding quorum, and no holder of the CA key is demoted before the
/// remaining voters have it. `has_key` lists the nodes that have just responded.
pub(crate) fn is_safe(old: &BTreeSet<NodeId>, new: &BTreeSet<NodeId>, has_key: &BTreeMap<NodeId, bool>) -> bool {
    let has_quorum = |set: &BTreeSet<NodeId>| 2 * has_key.keys().filter(|node| set.contains(node)).count() > set.len();
    let demotes_key_holder = old.difference(new).any(|node| has_key.get(node) == Some(&true));
    let remaining_have_key = old.intersection(new).filter_map(|node| has_key.get(node)).min() == Some(&true);
    has_quorum(old) && has_quorum(new) && (remaining_have_key || !demotes_key_holder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_waits_for_both_quorums_and_for_the_key() {
        let set = |digits: &str| BTreeSet::from_iter(digits.bytes().map(|digit| NodeId(digit.into())));
        // Each digit is a node: old voters, new voters, responding nodes and holders of the CA key.
        for (old, new, responding, holders, safe) in [
            ("123", "2", "123", "12", true),
            ("123", "2", "123", "13", false),
            ("123", "2", "2", "2", false),
            ("123", "2", "13", "13", false),
            ("123", "124", "1234", "123", true),
            ("123", "145", "123", "123", false),
            ("1", "12", "12", "1", true),
            ("1", "12", "1", "1", false),
            // Waiting cannot bring back a key that is lost.
            ("123", "2", "23", "", true),
        ] {
            let has_key = set(responding)
                .into_iter()
                .map(|node| (node, set(holders).contains(&node)));
            assert_eq!(
                is_safe(&set(old), &set(new), &has_key.collect()),
                safe,
                "{old} to {new}: {responding}, {holders}"
            );
        }
    }
}
