//! Chooses the voter set, as a pure function of the cluster view.
//!
//! A change never makes the set worse. A node is promoted only once it has caught up. A voter is demoted only if it was
//! removed, if it is down and can be replaced, or to improve the spread over zones. `departure` plans drains and
//! pending removals.
//!
//! One or two nodes have one voter, since two voters would stop if either failed. Three or four nodes have three, and
//! larger clusters five. Seven voters need at least seven zones.

mod departure;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::id::{NodeId, ZoneId};

#[doc(hidden)]
pub use self::departure::Departures;

/// A node considered for the voter set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// Its failure domain.
    pub zone: ZoneId,
    /// Whether its role lets it vote.
    pub may_vote: bool,
    /// Whether an operator removed it.
    pub removed: bool,
    /// Whether it is reachable.
    pub alive: bool,
    /// Whether its log has caught up with the leader's.
    pub caught_up: bool,
    /// Whether it has no GPUs. Such nodes are preferred, because the scheduler uses voters last.
    pub witness: bool,
}

/// Returns the new voter set, or `None` if no change is needed.
pub fn plan(candidates: &[Candidate], voters: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
    let by_id: BTreeMap<NodeId, &Candidate> = candidates.iter().map(|candidate| (candidate.node, candidate)).collect();
    let is_ready =
        |candidate: &&Candidate| candidate.may_vote && !candidate.removed && candidate.alive && candidate.caught_up;
    let ready: Vec<&Candidate> = candidates.iter().filter(is_ready).collect();

    // Keep unreachable voters that cannot be replaced: a smaller set would be no safer.
    let staying: BTreeSet<NodeId> = voters
        .iter()
        .copied()
        .filter(|node| {
            by_id
                .get(node)
                .is_some_and(|candidate| candidate.may_vote && !candidate.removed)
        })
        .collect();
    let size = target_size(&ready, &staying);

    let chosen = choose(&ready, &staying, &by_id, size, None);
    if chosen.is_empty() || chosen == *voters {
        return None;
    }
    let forced = staying.len() != voters.len();
    let better = score(&chosen, &by_id) < score(&staying, &by_id);
    (forced || better).then_some(chosen)
}

/// How many voters there should be.
fn target_size(ready: &[&Candidate], staying: &BTreeSet<NodeId>) -> usize {
    let eligible = ready
        .iter()
        .map(|candidate| candidate.node)
        .chain(staying.iter().copied())
        .collect::<BTreeSet<_>>()
        .len();
    let zones = ready
        .iter()
        .map(|candidate| &candidate.zone)
        .collect::<BTreeSet<_>>()
        .len();
    let grown = match eligible {
        0..=2 => 1,
        3..=4 => 3,
        5..=6 => 5,
        _ if zones >= 7 => 7,
        _ => 5,
    };
    // Never demote a voter because others left. After a removal, the set stays even until there is a replacement.
    grown.max(staying.len())
}

/// Picks `size` voters, starting with `first`. Prefers reachable nodes, then the zone with the fewest voters so far,
/// then current voters, then witnesses.
fn choose(
    ready: &[&Candidate],
    staying: &BTreeSet<NodeId>,
    by_id: &BTreeMap<NodeId, &Candidate>,
    size: usize,
    first: Option<NodeId>,
) -> BTreeSet<NodeId> {
    let mut pool: BTreeMap<NodeId, &Candidate> = ready.iter().map(|candidate| (candidate.node, *candidate)).collect();
    for node in staying {
        if let Some(candidate) = by_id.get(node) {
            pool.entry(*node).or_insert(candidate);
        }
    }
    let mut chosen = BTreeSet::new();
    let mut in_zone: BTreeMap<&ZoneId, usize> = BTreeMap::new();
    while chosen.len() < size {
        let best = pool.values().min_by_key(|candidate| {
            let stays = staying.contains(&candidate.node);
            // A current voter is penalized for being unreachable, but not for lagging.
            let reachable = candidate.alive;
            (
                first != Some(candidate.node),
                !reachable,
                in_zone.get(&candidate.zone).copied().unwrap_or(0),
                !stays,
                !candidate.witness,
                candidate.node,
            )
        });
        let Some(best) = best.copied() else { break };
        pool.remove(&best.node);
        chosen.insert(best.node);
        *in_zone.entry(&best.zone).or_default() += 1;
    }
    chosen
}

/// Scores a voter set by reachability, then by the most voters in one zone. Lower is better.
fn score(set: &BTreeSet<NodeId>, by_id: &BTreeMap<NodeId, &Candidate>) -> (usize, usize) {
    let members = || set.iter().filter_map(|node| by_id.get(node).copied());
    let reachable = members().filter(|candidate| candidate.alive).count();
    let mut in_zone: BTreeMap<&ZoneId, usize> = BTreeMap::new();
    for candidate in members() {
        *in_zone.entry(&candidate.zone).or_default() += 1;
    }
    let unreachable = set.len() - reachable;
    // An unreachable voter only enlarges the quorum, so it cancels out a reachable one.
    (
        usize::MAX - reachable + unreachable,
        in_zone.values().copied().max().unwrap_or(0),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Parses `1a 2b* 3c! 4d- 5ew 6ft 7gx`: node and zone, then `*` voter, `!` unreachable, `-` lagging, `w` witness,
    /// `t` worker (never votes), `x` removed.
    pub(super) fn parse(layout: &str) -> (Vec<Candidate>, BTreeSet<NodeId>) {
        let mut voters = BTreeSet::new();
        let mut candidates = Vec::new();
        for word in layout.split_whitespace() {
            let mut chars = word.chars();
            let node = NodeId(u64::from(chars.next().unwrap().to_digit(10).unwrap()));
            let zone = chars.next().unwrap().to_string().parse().unwrap();
            let marks: String = chars.collect();
            let has = |mark| marks.contains(mark);
            if has('*') {
                voters.insert(node);
            }
            candidates.push(Candidate {
                node,
                zone,
                may_vote: !has('t'),
                removed: has('x'),
                alive: !has('!'),
                caught_up: !has('-') && !has('!'),
                witness: has('w'),
            });
        }
        (candidates, voters)
    }

    pub(super) fn describe_plan(planned: Option<BTreeSet<NodeId>>) -> String {
        planned.map_or("same".to_owned(), |voters| {
            voters
                .iter()
                .map(|node| node.0.to_string())
                .collect::<Vec<_>>()
                .join(" ")
        })
    }

    fn check(layout: &str, expected: &str) {
        let (candidates, voters) = parse(layout);
        assert_eq!(describe_plan(plan(&candidates, &voters)), expected, "{layout}");
    }

    #[test]
    fn voters_grow_with_the_cluster_and_stay_odd() {
        check("1a*", "same");
        check("1a* 2b", "same");
        check("1a* 2b 3c", "1 2 3");
        check("1a* 2b* 3c* 4a", "same");
        check("1a* 2b* 3c* 4a 5b", "1 2 3 4 5");
        check("1a* 2b* 3c* 4a* 5b* 6c 7a", "same");
        check("1a* 2b* 3c* 4d* 5e* 6f 7g", "1 2 3 4 5 6 7");
    }

    #[test]
    fn lagging_or_unreachable_node_is_not_promoted() {
        check("1a* 2b 3c-", "same");
        check("1a* 2b 3c!", "same");
        check("1a* 2b* 3c* 4a! 5b!", "same");
    }

    #[test]
    fn workers_never_vote() {
        check("1a* 2bt 3ct", "same");
        check("1a* 2b 3ct 4ct", "same");
    }

    #[test]
    fn voters_are_spread_over_zones() {
        check("1a* 2a 3a 4b 5c!", "1 2 4");
        check("1a* 2a 3b 4b 5c", "1 2 3 4 5");
        check("1a* 2a 3b 4c", "1 3 4");
    }

    #[test]
    fn voters_move_when_a_zone_that_had_none_gets_a_node() {
        check("1a* 2a* 3b* 4c", "1 3 4");
        check("1a* 2b* 3c* 4d", "same");
    }

    #[test]
    fn unreachable_voter_is_replaced_when_a_spare_is_ready() {
        check("1a* 2b* 3c*!", "same");
        check("1a* 2b* 3c*! 4c-", "same");
        check("1a* 2b* 3c*! 4c", "1 2 4");
        check("1a* 2b* 3c*! 4a", "1 2 4");
    }

    #[test]
    fn lagging_voter_is_not_demoted() {
        check("1a* 2b* 3c*- 4c", "same");
    }

    #[test]
    fn removed_voter_leaves_even_without_a_replacement() {
        check("1a* 2b* 3c*x", "1 2");
        check("1a* 2b* 3c*x 4c", "1 2 4");
        check("1a* 2b*", "same");
        check("1a* 2b* 4c", "1 2 4");
    }

    #[test]
    fn witnesses_are_preferred_within_a_zone() {
        check("1a* 2b 3bw 4c 5cw-", "1 3 4");
    }

    #[test]
    fn last_voter_is_never_demoted() {
        check("1a*x", "same");
        check("1a*!", "same");
    }
}
