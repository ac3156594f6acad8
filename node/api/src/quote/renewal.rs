//! `/v1/leases/{lease}/renew/quote`: prices the time that a renewal would add.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::response::Response;
use holdfast_client::wire::lease::{LeaseOrder, LeaseRenewal, Quote};
use holdfast_client::wire::pricing::Fees;
use holdfast_proto::command::Command;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::state::{Lease, State as Machine};

use super::cost::fees;
use super::{models_to_price, price_beyond_commitment, price_models};
use crate::Api;
use crate::auth::Caller;
use crate::body::JsonBody;
use crate::command::dry_run;
use crate::problem::Failure;
use crate::read::fresh;

/// Prices the time that a renewal would add, which has the tariff in force now.
#[utoipa::path(post, path = "/v1/leases/{lease}/renew/quote", tag = "leases", operation_id = "quote_renewal", request_body = LeaseRenewal,
    params(("lease" = String, Path, description = "Lease ID")),
    responses((status = 200, description = "Price quote", body = Quote)))]
pub(crate) async fn quote(
    State(api): State<Api>,
    caller: Caller,
    Path(id): Path<String>,
    JsonBody(renewal): JsonBody<LeaseRenewal>,
) -> Result<Response, Failure> {
    let reading = fresh(&api).await?;
    let (lease, more) = (caller.lease(&reading.state, &id)?, Span(renewal.more_ms));
    dry_run(
        &api,
        &caller,
        &reading.state,
        Command::RenewLease {
            lease: lease.id(),
            more,
        },
    )?;
    let mut state = Machine::clone(&reading.state);
    // Below this cluster version (`level`), added time keeps the lease's tariff.
    if state.cluster.level < RELEASE_0_4 {
        state.cluster.tariff = lease.requested.tariff;
    }
    let (tenant, mut order) = (&lease.requested.tenant, order_for(&state, lease, more));
    if state.is_guest(lease.id()) {
        let added_from = state
            .expiry(lease, reading.now)
            .unwrap_or(reading.now.plus(lease.duration));
        price_beyond_commitment(&state, &mut order, added_from);
    }
    // The minimum charge and the grace period are billed once for each lease.
    let fees = fees(&state, tenant, more, Span(0)).map(|fees| Fees { minimum_ms: 0, ..fees });
    let models = match lease.keeps_placement() && order.devices > 0 {
        true => Ok(order.models.clone()),
        false => models_to_price(&state, tenant, &order),
    };
    let quote = models.and_then(|models| price_models(&state, tenant, &order, &models, fees));
    let mut quote = quote.map_err(|rejection| Failure::rejected(rejection, None))?;
    quote.guest = state.is_guest(lease.id()) && quote.reservation.is_some();
    quote.idle_reservation = state.idle_beside(lease, reading.now);
    Ok(reading.respond(&quote))
}

/// Returns a request for the lease's GPUs, with the fields that affect its price.
fn order_for(state: &Machine, lease: &Lease, duration: Span) -> LeaseOrder {
    let (id, request) = (lease.id(), &lease.requested.request);
    let placements = lease.placement.iter().filter(|_| lease.keeps_placement());
    let devices = placements
        .flat_map(|placement| &placement.members)
        .flat_map(|member| &member.allocation.devices);
    let placed =
        BTreeSet::from_iter(devices.filter_map(|device| Some(state.devices.get(device)?.device.model.clone())));
    LeaseOrder {
        devices_max: Some(state.most_devices(lease)),
        models: if placed.is_empty() {
            request.models.clone()
        } else {
            placed.into_iter().collect()
        },
        share_milli: Some(state.milli_of(id)).filter(|milli| *milli < DEVICE_MILLI),
        cpu_milli_per_device: request.cpu_milli_per_device,
        memory_mib_per_device: request.memory_mib_per_device,
        plan: lease.requested.terms.plan,
        spot_ceiling_micros: state.lease_fields(id).spot_ceiling_micros,
        reservation: state.claim_of(id),
        grace_ms: 0,
        ..LeaseOrder::new(request.devices_min, duration.0, Vec::new())
    }
}
