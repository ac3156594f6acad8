//! Confirms leadership from a quorum of heartbeat responses.
//!
//! A voter counts only if it accepted this leader in response to a heartbeat sent after the round began. openraft's own
//! check also counts appends, and infers from the acknowledged log position which request was answered. A wrong guess
//! would confirm a deposed leader, so reads and node leases rely only on responses that are paired with their requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_storage::types::LeaderId;
use openraft::AsyncRuntime;
use openraft_rt::watch::{Watch, WatchReceiver, WatchSender};

use crate::learners::Learners;

type Responses<RT> = BTreeMap<u64, HeartbeatResponse<RT>>;
type Sender<RT> = <<RT as AsyncRuntime>::Watch as Watch>::Sender<Responses<RT>>;

/// A node's latest heartbeat response.
struct HeartbeatResponse<RT: AsyncRuntime> {
    leader: LeaderId,
    sent: RT::Instant,
    accepts_leader: bool,
}

/// Tracks each node's latest heartbeat response.
pub struct Heartbeats<RT: AsyncRuntime> {
    responses: Mutex<Sender<RT>>,
    /// Learners, whose responses do not count towards a quorum.
    pub(crate) learners: Arc<Learners<RT>>,
}

impl<RT: AsyncRuntime> Default for Heartbeats<RT> {
    fn default() -> Self {
        let (responses, _) = RT::Watch::channel(BTreeMap::new());
        Self {
            responses: Mutex::new(responses),
            learners: Arc::default(),
        }
    }
}

impl<RT: AsyncRuntime> Heartbeats<RT> {
    /// Records the response to a heartbeat that `leader` sent at time `sent`.
    pub(crate) fn record(&self, node: u64, leader: LeaderId, sent: RT::Instant, accepts_leader: bool) {
        let responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        responses.send_if_modified(|responses| {
            responses.insert(
                node,
                HeartbeatResponse {
                    leader,
                    sent,
                    accepts_leader,
                },
            );
            true
        });
    }

    /// Waits until a quorum has acknowledged heartbeats sent since `begun`. Returns false if any node rejects `leader`.
    /// During joint consensus, `voters` holds two sets and each needs a quorum.
    pub(crate) async fn confirm(&self, leader: LeaderId, begun: RT::Instant, voters: &[BTreeSet<u64>]) -> bool {
        let mut responses = self
            .responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .subscribe();
        loop {
            let responded = followers::<RT>(&responses.borrow_and_update(), leader, begun);
            match responded {
                None => return false,
                Some(followers) if is_quorum(voters, &followers) => return true,
                Some(_) => {}
            }
            if responses.changed().await.is_err() {
                return false;
            }
        }
    }
}

/// Returns the leader and the nodes that accepted it since `begun`, or `None` if any node has rejected it.
fn followers<RT: AsyncRuntime>(
    responses: &Responses<RT>,
    leader: LeaderId,
    begun: RT::Instant,
) -> Option<BTreeSet<u64>> {
    let mut followers = BTreeSet::from([leader.node_id]);
    for (node, response) in responses.iter().filter(|(_, response)| response.leader == leader) {
        if !response.accepts_leader {
            return None;
        }
        if response.sent >= begun {
            followers.insert(*node);
        }
    }
    Some(followers)
}

fn is_quorum(voters: &[BTreeSet<u64>], followers: &BTreeSet<u64>) -> bool {
    let has_quorum = |set: &BTreeSet<u64>| set.intersection(followers).count() * 2 > set.len();
    voters.iter().all(has_quorum)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use openraft::Instant as _;

    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    const LEADER: LeaderId = LeaderId { term: 3, node_id: 1 };

    fn set(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().copied().collect()
    }

    #[test]
    fn each_voter_set_needs_a_quorum() {
        type Row<'a> = (&'a [&'a [u64]], &'a [u64], bool);
        let table: [Row<'_>; 7] = [
            (&[&[1]], &[1], true),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[1, 2, 3, 4]], &[1, 2], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 2], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4], true),
            // A learner does not count.
            (&[&[1, 2, 3]], &[1, 9], false),
        ];
        for (voters, followers, enough) in table {
            let voters: Vec<_> = voters.iter().map(|nodes| set(nodes)).collect();
            assert_eq!(is_quorum(&voters, &set(followers)), enough, "{voters:?} {followers:?}");
        }
    }

    #[test]
    fn only_heartbeats_sent_during_a_round_confirm_it() {
        let heartbeats = Heartbeats::<Rt>::default();
        let begun = <Rt as AsyncRuntime>::Instant::now();
        let before = begun - Duration::from_millis(1);
        let voters = [set(&[1, 2, 3])];
        let confirmed = || heartbeats.confirm(LEADER, begun, &voters).now_or_never();
        heartbeats.record(2, LEADER, before, true);
        heartbeats.record(3, LeaderId { term: 2, node_id: 1 }, begun, true);
        assert_eq!(confirmed(), None);
        heartbeats.record(2, LEADER, begun, true);
        assert_eq!(confirmed(), Some(true));
        heartbeats.record(3, LEADER, before, false);
        assert_eq!(confirmed(), Some(false));
    }
}
