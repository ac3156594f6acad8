//! Stops a workload whose duration, spending cap or tenant's funds run out during a partition or daemon restart, when
//! no stop request can reach it.
//!
//! A lease's runway is the time until its cap or its tenant's funds run out. The node estimates it while connected, and
//! passes it to the supervisor as the lease's expiry.

use std::collections::BTreeMap;

use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, Isolation, LeaseStatus};
use holdfast_proto::tariff::affordable;
use holdfast_proto::time::Span;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::core::RunPermit;

/// Time between two estimates, each a pass over the cluster's running leases.
const ESTIMATE_MS: u64 = 1_000;
/// Slack that lets a connected node receive the committed stop before its local estimate expires.
const MARGIN_MS: u64 = 3_000;

#[derive(Debug, Default)]
pub(crate) struct Runways {
    next_ms: u64,
    until_ms: BTreeMap<LeaseId, u64>,
    /// Estimated expiries of leases that started too recently to be listed in a node lease renewal.
    provisional_ms: BTreeMap<LeaseId, u64>,
}

impl Runways {
    /// Caps each lease's expiry at the last estimate made under a valid node lease.
    pub(crate) fn shorten(&mut self, permit: &mut RunPermit, state: &State, node: NodeId, now_ms: u64) {
        let has_node_lease = permit.permit_until_ms.is_some_and(|until| now_ms < until);
        let leases = state.leases_on(node).into_iter().filter_map(|id| state.leases.get(&id));
        let unlisted = leases.filter(|lease| has_started(lease) && !permit.run_until_ms.contains_key(&lease.id()));
        let provisional = unlisted.filter_map(|lease| {
            let known = self.provisional_ms.get(&lease.id()).copied();
            let is_due = has_node_lease && (known.is_none() || now_ms >= self.next_ms);
            let estimate = is_due.then(|| (now_ms + MARGIN_MS).saturating_add(time_left(state, lease).0));
            Some((lease.id(), estimate.or(known)?))
        });
        self.provisional_ms = provisional.collect();
        permit.run_until_ms.extend(&self.provisional_ms);
        if now_ms >= self.next_ms && has_node_lease {
            self.next_ms = now_ms + ESTIMATE_MS;
            let estimate = |id| {
                let lease = state.leases.get(&id)?;
                // `meter.open` is the lease's open billing interval, which has no rate while suspended.
                let until_ms = match lease.meter.open?.suspended {
                    None => (now_ms + MARGIN_MS).saturating_add(runway(state, lease)?.0),
                    Some(since) => {
                        let left_ms = time_left(state, lease).0;
                        // A new daemon has no earlier estimate.
                        let known_ms = self.until_ms.get(&id).copied().filter(|until_ms| now_ms < *until_ms);
                        let known_ms = known_ms.unwrap_or((now_ms + MARGIN_MS).saturating_add(left_ms));
                        // A payment may have arrived since.
                        let left_ms = left_ms.saturating_sub(state.applied.stamp.since(since).0);
                        known_ms.max(now_ms.saturating_add(left_ms))
                    }
                };
                Some((id, until_ms))
            };
            self.until_ms = state.leases_on(node).into_iter().filter_map(estimate).collect();
        }
        // A daemon restart is announced as downtime (`restart_grace_end`) and extends the node's deadlines. They stay
        // extended briefly after billing resumes.
        let is_extended =
            |lease: &Lease| lease.status == LeaseStatus::Active && state.restart_grace_end(node).is_some();
        if !has_node_lease {
            // A frozen workload spends nothing, so its estimate would be too early once it is thawed.
            let keeps_running =
                |lease: &Lease| lease.requested.terms.isolation == Isolation::Keep || is_extended(lease);
            self.until_ms
                .retain(|id, _| state.leases.get(id).is_some_and(|lease| keeps_running(lease)));
        }
        for (id, until_ms) in &self.until_ms {
            let lease = state.leases.get(id);
            let lease = lease.filter(|lease| may_run_unobserved(lease) || is_extended(lease));
            if let Some(end_ms) = lease.and(permit.run_until_ms.get_mut(id)) {
                *end_ms = (*end_ms).min(*until_ms);
            }
        }
    }
}

fn has_started(lease: &Lease) -> bool {
    matches!(lease.status, LeaseStatus::Starting | LeaseStatus::Active)
}

/// Returns an upper bound on a lease's remaining run time, without relying on its meter.
fn time_left(state: &State, lease: &Lease) -> Span {
    let rate = lease
        .placement
        .as_ref()
        .map_or(0, |placement| placement.micros_per_hour);
    let capped = State::cap_left(lease, state.applied.stamp).and_then(|cap| affordable(cap, rate));
    let left = lease
        .expires
        .map_or(lease.duration, |expires| expires.since(state.applied.stamp));
    capped.into_iter().chain(state.funded_span(lease)).fold(left, Span::min)
}

/// Returns the time until the lease reaches its spending cap or exhausts its tenant's funds, if either applies.
fn runway(state: &State, lease: &Lease) -> Option<Span> {
    let capped = state
        .lease_due(lease)
        .filter(|(_, reason)| *reason == EndReason::Capped);
    let cap = capped.map(|(at, _)| at.since(state.applied.stamp));
    cap.into_iter().chain(state.funded_runway(lease)).min()
}

/// Whether a workload keeps running while its node is unreachable. Others are frozen, and spend nothing.
fn may_run_unobserved(lease: &Lease) -> bool {
    lease.requested.terms.isolation == Isolation::Keep || (lease.status == LeaseStatus::Active && !lease.meter.runs())
}
