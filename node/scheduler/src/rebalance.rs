//! Replaces one instance at a time while a service could be spread better, as after a zone has returned.

use std::collections::BTreeMap;

use holdfast_proto::command::Command;
use holdfast_proto::id::LeaseId;
use holdfast_proto::placement::Allocation;
use holdfast_proto::service::{Service, ServiceAction, ServiceName};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::UNATTENDED;
use holdfast_storage::machine::State;

use crate::cluster_view::ClusterView;
use crate::pack::WHOLE;
use crate::plan::find;
use crate::plan::spread::Peers;
use crate::reserve::BackfillHold;
use crate::{calendar, request};

/// Interval between rounds. A round checks at most `SERVICES_MAX` services, because each needs a placement search over
/// all nodes.
const ROUND_MS: u64 = 5_000;
const SERVICES_MAX: usize = 16;
/// How long a node must have been back, so that a flapping zone attracts no instance.
const NODE_READY_MIN: Span = Span::seconds(30);
/// The tenant pays for each start, so the delay after a move that did not help doubles up to about six hours.
const BACKOFF_DOUBLINGS_MAX: u32 = 12;

#[derive(Debug, Default)]
pub(crate) struct Rebalancer {
    next_ms: u64,
    services: BTreeMap<ServiceName, Attempts>,
}

#[derive(Debug, Default)]
struct Attempts {
    next_ms: u64,
    /// The sum of the squared per-zone instance counts before the last move.
    skew: usize,
    /// Grows with each move that leaves `skew` unchanged.
    backoff_exponent: u32,
}

impl Rebalancer {
    pub(crate) fn step<'a>(
        &mut self,
        now_ms: u64,
        stamp: Timestamp,
        state: &State,
        holds: impl Iterator<Item = &'a BackfillHold>,
    ) -> Option<Command> {
        // Rebalancing requires cluster version (`level`) `UNATTENDED`. `now_ms` paces it; `stamp` is cluster time.
        if state.cluster.level < UNATTENDED || now_ms < self.next_ms {
            return None;
        }
        self.next_ms = now_ms + ROUND_MS;
        self.services.retain(|name, _| state.services.contains_key(name));
        let next_ms = |name| self.services.get(name).map_or(0, |attempts| attempts.next_ms);
        let mut due = Vec::from_iter(state.services.iter());
        due.retain(|(name, service)| next_ms(*name) <= now_ms && service.desired > 1 && state.is_steady(service));
        due.sort_by_key(|(name, _)| next_ms(*name));
        let mut view = due.first().map(|_| calendar::unreserved(state, stamp))?;
        holds.for_each(|hold| drop(view.grant(hold.lease, WHOLE, &hold.allocations)));
        // Make at most one move per round, because two moves could rely on the same free GPUs.
        due.into_iter().take(SERVICES_MAX).find_map(|(name, service)| {
            let attempts = self.services.entry(name.clone()).or_default();
            attempts.next_ms = now_ms;
            let (lease, skew) = misplaced(state, &view, service, stamp)?;
            let is_same = std::mem::replace(&mut attempts.skew, skew) == skew;
            attempts.backoff_exponent = if is_same {
                BACKOFF_DOUBLINGS_MAX.min(attempts.backoff_exponent + 2)
            } else {
                0
            };
            attempts.next_ms += ROUND_MS << attempts.backoff_exponent;
            Some(ServiceAction::Rebalance(lease).on(name.clone()))
        })
    }
}

/// Returns the newest instance of the most crowded zone if its replacement would be placed better, and the service's skew.
fn misplaced(state: &State, view: &ClusterView, service: &Service, now: Timestamp) -> Option<(LeaseId, usize)> {
    let mut zones = BTreeMap::<_, Vec<_>>::new();
    for member in state.instances(service) {
        zones.entry(state.zone_of(&member)).or_default().push(member);
    }
    let member = zones.values().max_by_key(|members| members.len())?.last()?;
    let lease = member
        .lease
        .filter(|lease| state.claim_of(lease.id()).is_none() && state.account_hold(lease).is_none())?;
    let mut demand = request::of(state, lease);
    demand.lease = request::NO_LEASE;
    let (peers, found) = (Peers::of(view, &demand)?, find(view, None, &demand)?);
    let (old, new) = (&lease.placement.as_ref()?.members.first()?.allocation, found.first()?);
    let price = |allocation: &Allocation| {
        let slot = state.devices.get(allocation.devices.first()?)?;
        state.price(state.cluster.tariff, &slot.device.model, lease.precedence().plan)
    };
    let is_better = peers.crowding(view, new.node) < peers.crowding(view, old.node) && price(new)? <= price(old)?;
    let skew = zones.values().map(|members| members.len().pow(2)).sum();
    (is_better && now.since(state.nodes.get(&new.node)?.since) >= NODE_READY_MIN).then_some((member.id, skew))
}
