//! Log lines for changes of this node's leader, quorum and node lease.
//!
//! The node lease is the node's liveness lease, which it keeps renewing. A [`LeaseId`] is unrelated: it names a
//! tenant's job.

use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::Isolation;
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::time::Span;
use holdfast_storage::machine::State;

use super::{Line, label, list};

/// An ordinary start finds its leader within this time.
const START_MS: u64 = 3_000;

pub(super) struct Observation {
    pub(super) now_ms: u64,
    /// The last known leader and its term. Without a quorum it may be long gone.
    pub(super) leader: Option<(NodeId, u64)>,
    pub(super) has_quorum: bool,
    /// When the node lease expires; `None` before the first renewal.
    pub(super) node_lease_expiry_ms: Option<u64>,
    /// The tenants' leases with a workload on this node.
    pub(super) leases: Vec<LeaseId>,
}

/// The conditions that have already been logged.
#[derive(Default)]
pub(super) struct ConnectivityLog {
    leader: Option<(NodeId, u64)>,
    no_quorum_since_ms: Option<u64>,
    /// Whether the missing quorum was logged as a fault; `None` if it was not logged.
    no_quorum_is_fault: Option<bool>,
    expired_ms: Option<u64>,
}

impl ConnectivityLog {
    pub(super) fn lines(&mut self, state: &State, observation: &Observation) -> Vec<Line> {
        let quorum = match observation.has_quorum {
            true => self.leader(state, observation),
            false => self.no_quorum(state, observation.now_ms),
        };
        quorum.into_iter().chain(self.node_lease(state, observation)).collect()
    }

    fn leader(&mut self, state: &State, observation: &Observation) -> Option<Line> {
        // A node that is joining does not know the leader's label yet.
        let (leader, term) = observation
            .leader
            .filter(|_| observation.node_lease_expiry_ms.is_some())?;
        let (before, name) = (self.leader.replace((leader, term)), label(state, leader));
        self.no_quorum_since_ms = None;
        let text = match (before, self.no_quorum_is_fault.take()) {
            (Some(_), None) if before == observation.leader => return None,
            (Some(_), None) => format!("{name} was elected leader in term {term}"),
            _ => format!("leader found: {name}, elected in term {term}"),
        };
        Some(Line { is_fault: false, text })
    }

    fn no_quorum(&mut self, state: &State, now_ms: u64) -> Option<Line> {
        let waited_ms = now_ms - *self.no_quorum_since_ms.get_or_insert(now_ms);
        let is_starting = self.leader.is_none();
        let is_expected = is_starting || self.no_quorum_is_fault.is_some() || state.is_quorum_stopping();
        let is_fault = !is_expected || waited_ms > NODE_QUIET_MS_MAX;
        // `None < Some(false) < Some(true)`, so an outage is logged again only when it escalates to a fault.
        let is_already_logged = self.no_quorum_is_fault >= Some(is_fault);
        if (is_starting && waited_ms < START_MS) || is_already_logged {
            return None;
        }
        self.no_quorum_is_fault = Some(is_fault);
        let voters = state.cluster.voters.iter().filter_map(|voter| state.nodes.get(voter));
        let voters = list(voters.map(|voter| format!("{} at {}", voter.spec.label, voter.spec.address)));
        let text = match is_fault {
            true => format!("quorum lost: this node is partitioned, or too few voters respond ({voters})"),
            false => format!("waiting for a leader: a quorum of voters must be running and connected ({voters})"),
        };
        Some(Line { is_fault, text })
    }

    fn node_lease(&mut self, state: &State, observation: &Observation) -> Option<Line> {
        let node_lease_expiry_ms = observation.node_lease_expiry_ms?;
        let is_fault = node_lease_expiry_ms <= observation.now_ms;
        let text = if !is_fault {
            let lapse = Span(observation.now_ms - self.expired_ms.take()?);
            format!("this node's lease was renewed after {lapse}; frozen workloads thaw unless they have moved")
        } else if self.expired_ms.is_none() && !observation.leases.is_empty() {
            self.expired_ms = Some(node_lease_expiry_ms);
            let effect = |id: &LeaseId| match state.leases.get(id).map(|lease| lease.requested.terms.isolation) {
                Some(Isolation::Keep) => format!("{id} keeps running"),
                Some(Isolation::Stop) => format!("{id} is stopped"),
                Some(Isolation::Freeze) | None => format!("{id} is frozen"),
            };
            format!(
                "this node's lease expired: {}",
                list(observation.leases.iter().map(effect))
            )
        } else {
            return None;
        };
        Some(Line { is_fault, text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time in seconds, the term of a reachable leader, the node lease deadline in seconds, and the expected lines
    /// as `(is_fault, text)`.
    type Step = (u64, Option<u64>, Option<u64>, &'static [(bool, &'static str)]);

    fn check_steps(steps: &[Step]) {
        let mut connectivity = ConnectivityLog::default();
        for (second, term, deadline, expected) in steps {
            let observation = Observation {
                now_ms: second * 1_000,
                leader: Some((NodeId(1), term.unwrap_or(0))),
                has_quorum: term.is_some(),
                node_lease_expiry_ms: deadline.map(|second| second * 1_000),
                leases: vec![LeaseId::from_index(7)],
            };
            let lines = connectivity.lines(&State::default(), &observation);
            assert_eq!(lines.len(), expected.len(), "at {second} s: {lines:?}");
            for (line, (is_fault, text)) in lines.iter().zip(*expected) {
                assert!(line.is_fault == *is_fault && line.text.contains(text), "{line:?}");
            }
        }
    }

    #[test]
    fn each_election_partition_and_recovery_is_logged_once() {
        check_steps(&[
            (0, None, None, &[]),
            (1, Some(1), Some(5), &[(false, "leader found")]),
            (4, Some(1), Some(8), &[]),
            (6, Some(2), Some(9), &[(false, "was elected leader in term 2")]),
            (9, None, Some(9), &[(true, "quorum lost"), (true, "lease-7 is frozen")]),
            (10, None, Some(9), &[]),
            (188, None, Some(9), &[]),
            (189, Some(2), Some(193), &[(false, "leader found"), (false, "after 3m")]),
            (193, None, Some(193), &[(true, "quorum lost"), (true, "expired")]),
        ]);
    }

    #[test]
    fn a_start_without_a_quorum_is_a_fault_only_after_two_minutes() {
        check_steps(&[
            (0, None, None, &[]),
            (3, None, None, &[(false, "waiting for a leader")]),
            (120, None, None, &[]),
            (121, None, None, &[(true, "quorum lost")]),
            (122, None, None, &[]),
        ]);
    }
}
