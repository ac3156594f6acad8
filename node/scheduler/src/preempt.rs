//! Chooses the victims to preempt for a lease that does not fit.
//!
//! Spot leases go first. Lower-priority leases follow only if the operator has enabled that and spot does not suffice.
//! A victim's cost is its lost progress: its device count times the time since its placement, or times one minute if it
//! has a checkpoint. The cheapest set found wins, and every victim in it is necessary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::displacement::{Cause, OutrankedCause};
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::{Precedence, State};

use crate::cluster_view::{ClusterView, NodeView};
use crate::demand::Demand;
use crate::plan::find;

/// Maximum candidates per waiting lease, cheapest first.
pub(crate) const CANDIDATES_MAX: usize = 256;

/// A lease that may be preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    /// The progress that it would lose, in device milliseconds.
    pub(crate) cost: u64,
    pub(crate) lease: LeaseId,
}

/// Which leases may be preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Spot leases.
    Spot,
    /// Spot leases, and leases up to this priority.
    UpTo(u8),
}

/// Returns the leases to preempt for `demand`; empty if preemption would not make it fit.
pub(crate) fn victims(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    (precedence, scope): (Precedence, Scope),
    now: Timestamp,
) -> Vec<Candidate> {
    let sets = victim_sets(state, view, demand, &candidates(state, precedence, scope, now));
    let best = sets.into_iter().min_by_key(|set| (cost(set), set.clone()));
    best.unwrap_or_default()
}

/// Returns victims from the lowest priorities that suffice. Higher ones would preempt others in turn, causing a
/// cascade.
pub(crate) fn priority_victims(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    precedence: Precedence,
    now: Timestamp,
) -> Vec<Candidate> {
    let is_preemptible =
        |lease: &&Arc<Lease>| lease.keeps_placement() && state.yields_after(lease, precedence).is_some();
    let priorities = state
        .live_leases()
        .filter(is_preemptible)
        .map(|lease| lease.precedence().priority);
    let priorities: Vec<u8> = priorities.collect::<BTreeSet<u8>>().into_iter().collect();
    // Freed capacity grows with the priority threshold, so binary search finds the lowest that suffices.
    let (mut low, mut high, mut found) = (0, priorities.len(), Vec::new());
    while low < high {
        let middle = low.midpoint(high);
        match victims(state, view, demand, (precedence, Scope::UpTo(priorities[middle])), now) {
            none if none.is_empty() => low = middle + 1,
            some => (found, high) = (some, middle),
        }
    }
    found
}

/// Returns the commands that preempt `victims` for the lease `by`.
pub(crate) fn evict(state: &State, victims: &[Candidate], by: LeaseId, now: Timestamp) -> Vec<Command> {
    let commands = victims.iter().filter_map(|victim| {
        let lease = state.leases.get(&victim.lease)?;
        let (id, epoch) = (lease.id(), lease.epoch);
        Some(match lease.requested.terms.plan {
            Plan::Spot => Command::PreemptLease { lease: id, epoch, by },
            Plan::OnDemand | Plan::Reserved => Command::DisplaceLease {
                lease: id,
                epoch,
                cause: Cause::Outranked(Box::new(OutrankedCause {
                    by,
                    cost_device_ms: unsaved_device_ms(state, lease, now),
                })),
            },
        })
    });
    commands.collect()
}

/// Returns the GPU time that a lease has used since its placement or its newest checkpoint. The tenant sees this, and
/// not the estimate that ranks victims, which may exceed the lease's whole run.
pub(crate) fn unsaved_device_ms(state: &State, lease: &Lease, now: Timestamp) -> u64 {
    lease.placement.as_ref().map_or(0, |placement| {
        let since = state
            .last_saved(lease)
            .map_or(placement.granted, |saved| saved.max(placement.granted));
        now.since(since).0.saturating_mul(placement.devices().into())
    })
}

/// Returns the total cost of a set of victims.
pub(crate) fn cost(set: &[Candidate]) -> u64 {
    let costs = set.iter().map(|candidate| candidate.cost);
    costs.fold(0, u64::saturating_add)
}

/// Returns minimal sets of candidates whose removal lets `demand` fit.
pub(crate) fn victim_sets(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    candidates: &[Candidate],
) -> Vec<Vec<Candidate>> {
    if candidates.is_empty() {
        return Vec::new();
    }
    // Each trial clones the view, so drop the full nodes that have no candidate.
    let leases = candidates
        .iter()
        .filter_map(|candidate| state.leases.get(&candidate.lease));
    let candidate_nodes: BTreeSet<NodeId> = leases.flat_map(|lease| lease.nodes()).collect();
    let has_room = |node: &NodeView| {
        node.devices
            .iter()
            .any(|device| device.left(demand.lease) >= demand.milli)
    };
    let relevant = view
        .nodes
        .iter()
        .filter(|(id, node)| candidate_nodes.contains(id) || has_room(node));
    let view = &view.with(relevant.map(|(id, node)| (*id, node.clone())).collect());
    let cluster_wide = minimal_set(view, demand, candidates);
    let single_node = on_single_nodes(state, view, demand, candidates);
    cluster_wide.into_iter().chain(single_node).collect()
}

/// Returns the leases that may be preempted now, cheapest first.
fn candidates(state: &State, precedence: Precedence, scope: Scope, now: Timestamp) -> Vec<Candidate> {
    let in_scope = |lease: &Lease| {
        let own = lease.precedence();
        own.plan == Plan::Spot || matches!(scope, Scope::UpTo(most) if own.priority <= most)
    };
    let leases = state
        .live_leases()
        .filter(|lease| in_scope(lease) && lease.keeps_placement());
    let candidates = leases.filter_map(|lease| candidate(state, lease, precedence, now));
    let mut candidates: Vec<Candidate> = candidates.collect();
    candidates.sort_unstable();
    candidates.truncate(CANDIDATES_MAX);
    candidates
}

fn candidate(state: &State, lease: &Lease, precedence: Precedence, now: Timestamp) -> Option<Candidate> {
    let (placement, min_runtime) = (lease.placement.as_ref()?, state.yields_after(lease, precedence)?);
    if now < placement.granted.plus(min_runtime) || placement.devices() == 0 {
        return None;
    }
    let lost_ms = match lease.checkpoints.is_empty() {
        true => now.since(placement.granted).0,
        false => RESUME_COST_MS,
    };
    Some(Candidate {
        cost: lost_ms.saturating_mul(placement.devices().into()),
        lease: lease.id(),
    })
}

/// Finds the shortest sufficient prefix of `candidates`, then drops those that are not needed.
fn minimal_set(view: &ClusterView, demand: &Demand<'_>, candidates: &[Candidate]) -> Option<Vec<Candidate>> {
    let fits = |ended: &[Candidate]| {
        let mut without = view.clone();
        ended.iter().for_each(|candidate| without.end(candidate.lease));
        find(&without, None, demand).is_some()
    };
    if !fits(candidates) {
        return None;
    }
    let (mut too_few, mut enough) = (0, candidates.len());
    while too_few < enough {
        let middle = too_few.midpoint(enough);
        match fits(&candidates[..middle]) {
            true => enough = middle,
            false => too_few = middle + 1,
        }
    }
    let mut chosen = candidates[..enough].to_vec();
    // Try to spare the most expensive first.
    for at in (0..chosen.len()).rev() {
        let spared = chosen.remove(at);
        if !fits(&chosen) {
            chosen.insert(at, spared);
        }
    }
    Some(chosen)
}

/// Finds a minimal set on each node, because the cheapest candidates overall are often scattered over many.
fn on_single_nodes(
    state: &State,
    view: &ClusterView,
    demand: &Demand<'_>,
    candidates: &[Candidate],
) -> Vec<Vec<Candidate>> {
    let mut by_node: BTreeMap<NodeId, Vec<Candidate>> = BTreeMap::new();
    for candidate in candidates {
        let lease = state.leases.get(&candidate.lease);
        for node in lease.iter().flat_map(|lease| lease.nodes()) {
            by_node.entry(node).or_default().push(*candidate);
        }
    }
    let chosen = by_node
        .iter()
        .filter_map(|(node, candidates)| minimal_set(&view.only(*node), demand, candidates));
    chosen.collect()
}

/// The progress assumed lost when a lease resumes from a checkpoint.
pub(crate) const RESUME_COST_MS: u64 = 60_000;
