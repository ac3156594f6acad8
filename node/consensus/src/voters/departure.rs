//! Chooses the voters when some are drained or removed. Unlike the ordinary plan, it may choose fewer.

use std::collections::BTreeSet;

use holdfast_proto::id::NodeId;

use super::{Candidate, choose, target_size};

/// Pending drains and removals, according to applied state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Departures {
    /// Nodes that are drained or being removed. They hand over leadership, and are promoted only as `reserves`.
    pub departing: BTreeSet<NodeId>,
    /// Departing nodes that must be demoted.
    pub yielding: BTreeSet<NodeId>,
    /// The other nodes that may vote and are up.
    pub successors: BTreeSet<NodeId>,
    /// Drained nodes that may vote, are up and are not being removed.
    pub reserves: BTreeSet<NodeId>,
}

impl Departures {
    /// Returns the next set of voters, if one must be demoted, their number is even or a drained node must vote. The
    /// set always includes the leader, and a quorum of it is `responsive`.
    pub(crate) fn plan(
        &self,
        candidates: &[Candidate],
        voters: &BTreeSet<NodeId>,
        responsive: &BTreeSet<NodeId>,
        leader: NodeId,
    ) -> Option<BTreeSet<NodeId>> {
        if voters.is_disjoint(&self.yielding) && !voters.len().is_multiple_of(2) {
            return self.with_reserve(voters, responsive);
        }
        let is_eligible = |candidate: &&Candidate| match voters.contains(&candidate.node) {
            true => !candidate.removed && !self.yielding.contains(&candidate.node),
            false => self.successors.contains(&candidate.node) && responsive.contains(&candidate.node),
        };
        let pool = Vec::from_iter(candidates.iter().filter(is_eligible).map(|candidate| Candidate {
            alive: responsive.contains(&candidate.node),
            ..candidate.clone()
        }));
        // A node that is still catching up must not cost the cluster its fault tolerance.
        let live = pool.iter().filter(|candidate| candidate.alive).count();
        if live == 0 || (live < 3 && self.successors.len() >= 3) {
            return None;
        }
        let all = Vec::from_iter(&pool);
        let size = target_size(&all, &BTreeSet::new()).min(2 * live - 1);
        let by_id = pool.iter().map(|candidate| (candidate.node, candidate)).collect();
        let chosen = choose(&all, voters, &by_id, size, Some(leader));
        // Only a voter can fetch the CA key and take over leadership, so the successors first vote beside this leader.
        let next = if chosen.contains(&leader) {
            chosen
        } else {
            &chosen | voters
        };
        (next != *voters).then_some(next)
    }

    /// Grows a single voter to three: two successors and a drained node. The successors form a quorum, so the drained
    /// node need not be demoted again.
    fn with_reserve(&self, voters: &BTreeSet<NodeId>, responsive: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        let reserve = *self.reserves.intersection(responsive).next()?;
        let pair = &self.successors;
        (pair.len() == 2 && voters.is_subset(pair) && pair.is_subset(responsive))
            .then(|| pair | &BTreeSet::from([reserve]))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{describe_plan, parse};
    use super::*;

    /// Extends the layout syntax of `parse`: `L` leader, `d` drained but keeps any vote, `y` must be demoted.
    fn planned(layout: &str) -> String {
        let (candidates, voters) = parse(layout);
        let marked = |marks: &[char], has: bool| {
            let words = layout.split_whitespace().zip(&candidates);
            let found = words.filter(|(word, _)| word[2..].contains(marks) == has);
            BTreeSet::from_iter(found.map(|(_, candidate)| candidate.node))
        };
        let departures = Departures {
            departing: marked(&['d', 'y'], true),
            reserves: marked(&['d'], true),
            yielding: marked(&['y'], true),
            successors: marked(&['d', 'y', '!', 't', 'x'], false),
        };
        let leader = marked(&['L'], true).pop_first().expect("a leader");
        describe_plan(departures.plan(&candidates, &voters, &marked(&['!', '-'], false), leader))
    }

    #[test]
    fn voters_leave_without_risk_to_the_quorum() {
        for (why, layout, expected) in [
            ("nobody yields", "1a*L 2b* 3c*d", "same"),
            ("a drained node votes again", "1a*L 2b 3cd", "1 2 3"),
            ("only one of them", "1a*L 2b 3cd 4dd", "1 2 3"),
            ("and is not exchanged", "1a*L 2b* 3cd 4d*d", "same"),
            ("not while it is down", "1a*L 2b 3c!d", "same"),
            ("not while a successor lags", "1a*L 2b- 3cd", "same"),
            ("not beside one successor", "1a*L 2bd 3cd", "same"),
            ("a spare takes over", "1a*L 2b* 3c*y 4c", "1 2 4"),
            ("five stay five", "1a*L 2b* 3c* 4a* 5b*y 6c", "1 2 3 4 6"),
            ("seven become five", "1a*L 2b* 3c* 4d* 5e* 6f* 7g*y", "1 2 3 4 5"),
            ("five become three, in three zones", "1a*L 2a* 3b* 4c* 5c*y", "1 3 4"),
            ("the leader stays", "1a* 2a*L 3b* 4c* 5c*y", "2 3 4"),
            ("three become one", "1a* 2b*L 3c*y", "2"),
            ("live ones before zones", "1a*!y 2b*! 3c*L 4c* 5c*", "3 4 5"),
            ("two of three are a quorum", "1a*L 2b* 3c*y 4a*! 5b*!", "1 2 4"),
            ("one of three is not", "1a*L 2b*y 3c*y 4a*! 5b*!", "1"),
            ("a spare is catching up", "1a*L 2b* 3c*y 4c-", "same"),
            ("no spare is eligible", "1a*L 2b* 3c*y 4cd 5ct 6c! 7cx", "1"),
            ("a successor votes first", "1a*Ly 2b", "1 2"),
            ("then it must lead", "1a*Ly 2b*", "same"),
            ("then it votes alone", "1a*y 2b*L", "2"),
            ("a cancelled handover", "1a*L 2b*", "1"),
            ("all voters are drained", "1a*Ly 2b*y 3c*y 4a", "1 2 3 4"),
            ("no successor responds", "1a*Ly 2b-", "same"),
        ] {
            assert_eq!(planned(layout), expected, "{why}");
        }
    }
}
