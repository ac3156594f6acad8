//! Matches a lease under the reserved plan to one of its tenant's reservations.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::condition::milli;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::calendar::Reserved;
use holdfast_storage::machine::state::State as Machine;

use super::{conditions, resources};

/// Returns the plan that the state machine records for a lease: reserved prices belong to reservations.
pub(crate) fn billed_plan(state: &Machine, plan: Plan) -> Plan {
    match plan {
        Plan::Reserved if state.books.month().is_some() => Plan::OnDemand,
        plan => plan,
    }
}

/// Gives a `reserved` order a current reservation with room for it, if there is one. Otherwise it is on-demand overage.
///
/// Of those that outlast the lease, the first to end is taken; failing that, the last to end.
pub(crate) fn claim(state: &Machine, tenant: &TenantId, order: &mut LeaseOrder, now: Timestamp) {
    if billed_plan(state, order.plan) == order.plan || order.reservation.is_some() {
        return;
    }
    let earliest_end = now.plus(Span(order.grace_ms));
    let end = earliest_end.plus(Span(order.duration_ms));
    let current = |one: &&Reserved| one.made.window.has(now) && one.made.window.until > earliest_end;
    let own = state.reservations_of(tenant).map(|one| &**one).filter(current);
    let best = own.filter(|one| has_room(state, one, order)).min_by_key(|one| {
        let until = one.made.window.until;
        (until < end, until.0.abs_diff(end.0))
    });
    order.reservation = best.map(|one| one.made.reservation);
}

/// Whether the order fits beside the leases that claim the reservation, waiting ones included.
fn has_room(state: &Machine, reserved: &Reserved, order: &LeaseOrder) -> bool {
    let (request, conditions) = (resources(order.clone()), conditions(order));
    let allocations = &reserved.made.allocations;
    let nodes: Vec<_> = allocations.iter().map(|part| part.node).collect();
    let slots = allocations.iter().flat_map(|part| &part.devices);
    let slots = slots.filter_map(|device| state.devices.get(device));
    let suitable = slots.filter(|slot| request.models.is_empty() || request.models.contains(&slot.device.model));
    let has = [
        suitable.count() as u64 * u64::from(DEVICE_MILLI),
        allocations.iter().map(|part| u64::from(part.cpu_milli)).sum(),
        allocations.iter().map(|part| u64::from(part.memory_mib)).sum(),
    ];
    // A lease that is ending frees its GPUs within its grace period, which is better waited for than paid as overage.
    let staying = state.claimants(reserved.made.reservation);
    let staying = staying.filter(|lease| lease.end_reason().is_none()).map(|lease| {
        let request = &lease.requested.request;
        let devices = lease.devices_now().max(request.devices_min);
        (request, devices, state.milli_of(lease.id()))
    });
    let mut needs = [0_u64; 3];
    for (request, devices, milli) in staying.chain([(&request, request.devices_min, milli(&conditions))]) {
        let each = [
            milli.into(),
            request.cpu_milli_per_device,
            request.memory_mib_per_device,
        ];
        for (sum, amount) in needs.iter_mut().zip(each) {
            *sum = sum.saturating_add(u64::from(amount) * u64::from(devices));
        }
    }
    needs.iter().zip(has).all(|(needs, has)| *needs <= has)
        && state.most_on(&nodes, &request, &conditions) >= request.devices_min
}
