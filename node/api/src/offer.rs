//! `/v1/offers`: capacity and prices by GPU model.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use holdfast_client::wire::offer::{GpuOffer, OfferList, ZoneOffer};
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::Window;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::calendar::START_MS;
use holdfast_storage::machine::state::State as Machine;
use serde::Deserialize;

use crate::auth::{Caller, tenant_of};
use crate::problem::Failure;
use crate::read::Reading;

#[derive(Deserialize)]
pub(crate) struct OfferQuery {
    tenant: Option<TenantId>,
}

/// Lists each GPU model with its free capacity and prices.
#[utoipa::path(get, path = "/v1/offers", tag = "leases",
    params(("tenant" = Option<String>, Query, description = "Tenant whose discount applies (default: the token's)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Offers", body = OfferList)))]
pub(crate) async fn list(
    caller: Caller,
    reading: Reading,
    Query(query): Query<OfferQuery>,
) -> Result<Response, Failure> {
    let (state, is_named) = (&reading.state, query.tenant.is_some());
    let tenant = tenant_of(&caller, query.tenant)?;
    if is_named && !state.tenants.contains_key(&tenant) {
        return Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None));
    }
    Ok(reading.respond(&OfferList {
        currency: state.currency(state.cluster.tariff).to_owned(),
        offers: offers(state, Some(&tenant), reading.now),
    }))
}

pub(crate) fn offers(state: &Machine, tenant: Option<&TenantId>, now: Timestamp) -> Vec<GpuOffer> {
    // No lease is placed on a GPU whose reservation begins within the time allowed for a start.
    let soon = Window {
        from: now,
        until: now.plus(Span(START_MS)),
    };
    let mut nodes: Vec<_> = state.present_nodes().collect();
    nodes.sort_by_key(|node| &node.spec.zone);
    let mut offers = BTreeMap::new();
    for node in nodes {
        let (id, zone) = (node.spec.node, &node.spec.zone);
        let mut gpus_on_node = BTreeMap::new();
        for slot in state.devices_of(id).filter(|slot| slot.device.kind == DeviceKind::Gpu) {
            let gpu = &slot.device;
            let is_reserved = state
                .reserved_on(id, soon)
                .any(|reservation| reservation.has_any(id, &[gpu.id]));
            let free = u32::from(node.is_schedulable() && state.is_free(slot) && !is_reserved);
            let offer = offers
                .entry(&gpu.model)
                .or_insert_with(|| empty_offer(state, tenant, gpu));
            offer.memory_mib = offer.memory_mib.min(gpu.memory_mib);
            offer.compute_capability = offer.compute_capability.min(gpu.compute_capability);
            offer.node_gpus = offer.node_gpus.max(
                *gpus_on_node
                    .entry(&gpu.model)
                    .and_modify(|count| *count += 1)
                    .or_insert(1),
            );
            offer.simulated &= node.inventory.as_ref().is_some_and(|inventory| inventory.simulated);
            offer.total += 1;
            offer.free += free;
            match offer.zones.last_mut().filter(|last| last.zone == *zone) {
                Some(last) => (last.total, last.free) = (last.total + 1, last.free + free),
                None => offer.zones.push(ZoneOffer {
                    zone: zone.clone(),
                    total: 1,
                    free,
                }),
            }
        }
    }
    offers.into_values().collect()
}

/// Returns what a tenant pays for one GPU with this list price.
pub(crate) fn discounted(state: &Machine, tenant: Option<&TenantId>, micros: u64) -> u64 {
    tenant.map_or(micros, |tenant| {
        state.net_rate(state.cluster.tariff, tenant, micros, DEVICE_MILLI)
    })
}

fn empty_offer(state: &Machine, tenant: Option<&TenantId>, gpu: &Device) -> GpuOffer {
    let tariff = state.cluster.tariff;
    let price = |plan| Some(discounted(state, tenant, state.price(tariff, &gpu.model, plan)?));
    GpuOffer {
        model: gpu.model.clone(),
        memory_mib: gpu.memory_mib,
        compute_capability: gpu.compute_capability,
        node_gpus: 0,
        simulated: true,
        total: 0,
        free: 0,
        zones: Vec::new(),
        on_demand_micros: price(Plan::OnDemand),
        spot_micros: price(Plan::Spot),
        reserved_micros: price(Plan::Reserved).or_else(|| price(Plan::OnDemand)),
    }
}
