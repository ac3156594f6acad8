//! Matches a lease under the reserved plan to one of its tenant's reservations.

use std::cell::LazyCell;
use std::sync::Arc;

use holdfast_proto::condition::{Condition, milli};
use holdfast_proto::id::{ReservationId, TenantId};
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::{Span, Timestamp};

use super::calendar::ReservationRecord;
use super::state::{Node, State};

impl State {
    /// Returns a current reservation with room for a lease of this duration and grace period.
    ///
    /// Prefers reservations whose GPUs are all available. Among those, picks the first to end that outlasts the lease,
    /// or else the last to end.
    #[doc(hidden)]
    #[must_use]
    pub fn reservation_for(
        &self,
        tenant: &TenantId,
        request: &ResourceRequest,
        conditions: &[Condition],
        (duration, grace): (Span, Span),
        now: Timestamp,
    ) -> Option<ReservationId> {
        let earliest_end = now.plus(grace);
        let end = earliest_end.plus(duration);
        // A record's `made` is the reservation itself.
        let current =
            |record: &&ReservationRecord| record.made.window.has(now) && record.made.window.until > earliest_end;
        let candidates = self.reservations_of(tenant).map(|record| &**record).filter(current);
        let best = candidates
            .filter(|record| fits_reservation(self, record, (request, conditions), false))
            .min_by_key(|record| {
                let until = record.made.window.until;
                let is_degraded = self.available_to(record).len() < record.made.request.devices_min as usize;
                (is_degraded, until < end, until.0.abs_diff(end.0))
            });
        best.map(|record| record.made.reservation)
    }

    /// Returns a copy of the state in which no lease claims a reservation. If all reservations are full, a lease behind
    /// a scheduling gate chooses one from this copy and waits for it.
    #[doc(hidden)]
    #[must_use]
    pub fn without_claims(&self) -> Self {
        Self {
            conditions: super::map::Map::new(),
            ..self.clone()
        }
    }
}

/// Whether a request fits beside the leases that claim the reservation, waiting ones included. Guests count only against
/// another guest.
pub(super) fn fits_reservation(
    state: &State,
    reserved: &ReservationRecord,
    (request, conditions): (&ResourceRequest, &[Condition]),
    is_guest: bool,
) -> bool {
    let allocations = &reserved.made.allocations;
    let nodes: Vec<_> = allocations.iter().map(|part| part.node).collect();
    // Waiting for a briefly unreachable node is better than paying overage. Lost and cordoned nodes count too if no
    // node outside the reservation could run the lease.
    let is_up = |node: &Arc<Node>| node.status != NodeStatus::Lost && node.cordoned.is_none();
    let has_others = LazyCell::new(|| {
        let others = state
            .present_nodes()
            .filter(|node| is_up(node))
            .map(|node| node.spec.node);
        let others: Vec<_> = others.filter(|node| !nodes.contains(node)).collect();
        state.most_on(&others, request, conditions) >= request.devices_min
    });
    let serves = |node: &Arc<Node>| is_up(node) || !*has_others;
    let parts = allocations
        .iter()
        .filter(|part| state.nodes.get(&part.node).is_some_and(serves));
    let slots = parts
        .flat_map(|part| &part.devices)
        .filter_map(|device| state.devices.get(device));
    // Skip devices whose health (`grade`) forces workloads to migrate.
    let slots = slots.filter(|slot| !slot.grade.ends_work());
    let suitable = slots.filter(|slot| request.models.is_empty() || request.models.contains(&slot.device.model));
    // GPU thousandths, millicores and MiB, as in `needs` below.
    let capacity = [
        suitable.count() as u64 * u64::from(DEVICE_MILLI),
        allocations.iter().map(|part| u64::from(part.cpu_milli)).sum(),
        allocations.iter().map(|part| u64::from(part.memory_mib)).sum(),
    ];
    // A lease that is ending frees its GPUs within its grace period. Waiting for that is better than paying overage.
    let staying = state
        .claimants(reserved.made.reservation)
        .filter(|lease| state.gate(lease).is_none() && (is_guest || !state.is_guest(lease.id())));
    let staying = staying.filter(|lease| lease.end_reason().is_none()).map(|lease| {
        let request = &lease.requested.request;
        let devices = lease.devices_now().max(request.devices_min);
        (request, devices, state.milli_of(lease.id()))
    });
    let mut needs = [0_u64; 3];
    for (request, devices, milli) in staying.chain([(request, request.devices_min, milli(conditions))]) {
        let per_gpu = [
            milli.into(),
            request.cpu_milli_per_device,
            request.memory_mib_per_device,
        ];
        for (sum, amount) in needs.iter_mut().zip(per_gpu) {
            *sum = sum.saturating_add(u64::from(amount) * u64::from(devices));
        }
    }
    needs.iter().zip(capacity).all(|(needs, capacity)| *needs <= capacity)
        && state.most_on(&nodes, request, conditions) >= request.devices_min
}
