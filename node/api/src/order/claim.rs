//! Matches a lease that names no reservation to one of its tenant's reservations.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{ReservationId, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::state::State as Machine;

use super::{base_command, conditions, resources};

/// Returns the plan that the state machine records for a lease: reserved prices belong to reservations.
pub(crate) fn billed_plan(state: &Machine, plan: Plan) -> Plan {
    match plan {
        Plan::Reserved if state.books.month().is_some() => Plan::OnDemand,
        plan => plan,
    }
}

/// Assigns a `reserved` request to a current reservation with room for it, if any. Otherwise it is on-demand overage.
pub(crate) fn claim(state: &Machine, tenant: &TenantId, order: &mut LeaseOrder, now: Timestamp) {
    if billed_plan(state, order.plan) == order.plan || order.reservation.is_some() {
        return;
    }
    let lengths = (Span(order.duration_ms), Span(order.grace_ms));
    order.reservation = state.reservation_for(tenant, &resources(order.clone()), &conditions(order), lengths, now);
}

/// Chooses a request's reservation as the state machine does. Returns whether that is a commitment that it uses by
/// default.
pub(crate) fn claim_with(
    state: &Machine,
    tenant: &TenantId,
    order: &mut LeaseOrder,
    fields: &Fields,
    now: Timestamp,
) -> bool {
    let (named, shape) = (order.reservation, super::fields(order));
    claim(state, tenant, order, now);
    if fields.is_gated() {
        // It also takes a reservation that is full now.
        claim(&state.without_claims(), tenant, order, now);
    }
    order.reservation = named.or(order
        .reservation
        .filter(|id| state.spans_nodes(*id, order.devices, &shape)));
    if fields.is_gated() {
        // It looks for a commitment only when its gate opens.
        return false;
    }
    let host = commitment(state, tenant, order, fields, now);
    order.reservation = order.reservation.or(host);
    host.is_some()
}

fn commitment(
    state: &Machine,
    tenant: &TenantId,
    order: &LeaseOrder,
    fields: &Fields,
    now: Timestamp,
) -> Option<ReservationId> {
    let (lease, mut all) = (base_command(order.clone(), tenant.clone()), super::fields(order));
    all.merge(fields);
    state.commitment_for(tenant, (&lease.request, &lease.terms, &conditions(order), &all), now)
}

/// Whether one of the tenant's commitments could run a request once it is idle.
pub(crate) fn has_commitment(
    state: &Machine,
    tenant: &TenantId,
    order: &LeaseOrder,
    fields: &Fields,
    now: Timestamp,
) -> bool {
    state.reservations_of(tenant).next().is_some()
        && commitment(&state.without_claims(), tenant, order, fields, now).is_some()
}
