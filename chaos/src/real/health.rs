//! Decides from each voter's own status whether the cluster would survive losing its leader.
//!
//! This check precedes every fault. A voter that is unreachable or lagging counts as already down.

use holdfast_client::wire::cluster::ClusterView;
use holdfast_proto::id::NodeId;

/// Maximum replication lag, in entries: about one second of the test's writes.
const LAG_MAX: u64 = 200;
/// Maximum time since a voter's last contact with the leader: a few heartbeats.
const HEARTBEAT_AGE_MS_MAX: u64 = 500;

/// A voter and its view of the cluster.
#[derive(Debug, Clone)]
pub struct Voter {
    /// The node.
    pub node: NodeId,
    /// Its label.
    pub label: String,
    /// `None` if the voter did not respond.
    pub view: Option<ClusterView>,
}

/// The current leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// The leader's index among the polled voters.
    pub place: usize,
    /// Its term.
    pub term: u64,
}

/// Returns the leader if the cluster would keep its quorum without it.
///
/// At most `down_max` voters may be down at once, including the leader.
///
/// # Errors
/// A message that explains why losing the leader is unsafe.
pub fn expendable_leader(voters: &[Voter], down_max: usize) -> Result<Leader, String> {
    let views = || voters.iter().filter_map(|voter| voter.view.as_ref());
    let Some(term) = views().map(|view| view.term).max() else {
        return Err("no voter is reachable".to_owned());
    };
    let newest = views().map(|view| view.applied).max().unwrap_or_default();
    let is_caught_up = |view: &ClusterView| {
        let has_contact = view
            .leader_heard_ms_ago
            .is_some_and(|age_ms| age_ms <= HEARTBEAT_AGE_MS_MAX);
        has_contact && view.term == term && view.applied + LAG_MAX >= newest
    };
    let is_up = |voter: &Voter| voter.view.as_ref().is_some_and(is_caught_up);
    let is_leader =
        |voter: &Voter| is_up(voter) && voter.view.as_ref().is_some_and(|view| view.leader == Some(voter.node));
    let Some(place) = voters.iter().position(is_leader) else {
        return Err(format!("no leader in the latest term, {term}"));
    };
    let down: Vec<&str> = voters
        .iter()
        .filter(|voter| !is_up(voter))
        .map(|voter| voter.label.as_str())
        .collect();
    let remaining = voters.len() - down.len() - 1;
    let quorum = voters.len() / 2 + 1;
    let missing = match down.is_empty() {
        true => String::new(),
        false => format!(" (unreachable or lagging: {})", down.join(", ")),
    };
    if remaining < quorum {
        return Err(format!(
            "losing the leader would leave {remaining} of {} voters, but the quorum is {quorum}{missing}",
            voters.len()
        ));
    }
    if down.len() + 1 > down_max {
        return Err(format!(
            "{} voters would be down at once, but the limit is {down_max}{missing}",
            down.len() + 1
        ));
    }
    Ok(Leader { place, term })
}

#[cfg(test)]
mod tests {
    use holdfast_client::wire::cluster::Disk;
    use holdfast_proto::id::Cursor;

    use super::*;

    /// A voter that follows node 1 in term 7.
    fn voter(node: u64) -> Voter {
        let view = ClusterView {
            id: None,
            era: 0,
            machine_level: 1,
            leader: Some(NodeId(1)),
            term: 7,
            leader_heard_ms_ago: Some(100),
            voters: Vec::new(),
            nodes: 0,
            nodes_ready: 0,
            devices: 0,
            devices_free: 0,
            leases: 0,
            leases_pending: 0,
            applied: 1_000,
            time_ms: 0,
            cursor: Cursor::default(),
            preemption_run_ms: None,
            currency: String::new(),
            served_by: NodeId(node),
            drills: false,
            disk: Disk::default(),
        };
        Voter {
            node: NodeId(node),
            label: format!("n{node}"),
            view: Some(view),
        }
    }

    fn cluster(size: u64, change: impl Fn(u64, &mut ClusterView)) -> Vec<Voter> {
        let mut voters: Vec<Voter> = (1..=size).map(voter).collect();
        for voter in &mut voters {
            voter
                .view
                .as_mut()
                .into_iter()
                .for_each(|view| change(voter.node.0, view));
        }
        voters
    }

    #[test]
    fn three_or_five_healthy_voters_survive_leader_loss() {
        let leader = Leader { place: 0, term: 7 };
        for size in [3, 5] {
            assert_eq!(expendable_leader(&cluster(size, |_, _| {}), 1), Ok(leader));
        }
    }

    #[test]
    fn one_or_two_voters_do_not_survive_leader_loss() {
        for size in [1, 2] {
            assert!(expendable_leader(&cluster(size, |_, _| {}), 1).is_err());
        }
    }

    #[test]
    fn lagging_partitioned_or_stale_voter_is_reported_as_down() {
        let behind: fn(&mut ClusterView) = |view| view.applied = 10;
        let partitioned: fn(&mut ClusterView) = |view| view.leader_heard_ms_ago = Some(5_000);
        let old: fn(&mut ClusterView) = |view| view.term = 6;
        for change in [behind, partitioned, old] {
            let change = |node, view: &mut ClusterView| {
                if node == 3 {
                    change(view);
                }
            };
            let why = expendable_leader(&cluster(3, change), 1).expect_err("one of three voters is not a quorum");
            assert!(why.contains("n3") && why.contains("the quorum is 2"), "{why}");
            let five = cluster(5, change);
            assert!(expendable_leader(&five, 1).is_err_and(|why| why.contains("2 voters would be down")));
            assert!(expendable_leader(&five, 2).is_ok());
        }
    }

    #[test]
    fn deposed_leader_is_ignored() {
        let voters = cluster(3, |node, view| {
            if node != 1 {
                (view.term, view.leader) = (8, Some(NodeId(2)));
            }
        });
        assert!(expendable_leader(&voters, 1).is_err());
        assert!(expendable_leader(&[], 1).is_err());
    }
}
