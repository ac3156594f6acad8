//! `/v1/queue`: waiting leases in scheduling order, and each tenant's fair-share usage.
//!
//! Queue positions count all waiting leases, but callers see only the leases that they may read.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Query;
use axum::response::Response;
use holdfast_client::history::wording;
use holdfast_client::wire::page::Page;
use holdfast_client::wire::queue::{QueueLease, QueueTenant, QueueView};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_scheduler::forecast;
use holdfast_scheduler::queue::head;
use holdfast_storage::machine::state::{Lease, State as Machine};

use crate::auth::Caller;
use crate::lease::list::{Filter, ListQuery};
use crate::list::{PAGE_MAX, decode, encode};
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};
use crate::tenant::devices_of;

/// Returns the first page of the queue.
pub async fn queue(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    page(caller, reading, Query::default()).await
}

/// Lists waiting leases in queue order.
#[utoipa::path(get, path = "/v1/queue", tag = "leases",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Queued leases", body = QueueView)))]
pub(crate) async fn page(
    caller: Caller,
    reading: Reading,
    Query(query): Query<ListQuery>,
) -> Result<Response, Failure> {
    off_runtime(move || Ok(reading.respond(&select(&caller, &reading, &query)?))).await
}

fn select(caller: &Caller, reading: &Reading, query: &ListQuery) -> Result<Page<QueueView>, Failure> {
    let state = &reading.state;
    let filter = Filter::new(query, caller, state)?;
    let limit = query.limit.unwrap_or(PAGE_MAX).min(PAGE_MAX);
    let (mut queued_per_tenant, mut total) = (BTreeMap::<&TenantId, u32>::new(), 0);
    let is_queued = |lease: &Lease| lease.queue_key().is_some() && state.gate(lease).is_none();
    for lease in state.leases.values().filter(|lease| is_queued(lease)) {
        *queued_per_tenant.entry(&lease.requested.tenant).or_default() += 1;
        total += usize::from(filter.passes(lease));
    }
    // Positions change, so the cursor names the leases on both sides of the page break. If both have left the queue, so
    // have most of those ahead of them, and the page starts at the head.
    let page_break: Option<[LeaseId; 2]> = decode("queue", query.cursor.as_deref())?;
    let is_listed = |id: &LeaseId| {
        let lease = state.leases.get(id);
        lease.is_some_and(|lease| is_queued(lease) && filter.passes(lease))
    };
    let from = page_break.and_then(|[last, next]| [(next, 0), (last, 1)].into_iter().find(|(id, _)| is_listed(id)));
    // Returns whether a prefix of the queue is long enough, and the page's positions in it. One extra row shows
    // whether there is a next page.
    let select_page = |queue: &[&Arc<Lease>]| {
        let positions: Vec<usize> = (0..queue.len())
            .filter(|position| filter.passes(queue[*position]))
            .collect();
        let start = from.map_or(Some(0), |(id, skip)| {
            Some(positions.iter().position(|position| queue[*position].id() == id)? + skip)
        });
        let page: Vec<usize> = positions[start.unwrap_or(positions.len())..]
            .iter()
            .copied()
            .take(limit + 1)
            .collect();
        (page.len() > limit || positions.len() == total, page)
    };
    let queue = head(state, limit + 1, |queue| select_page(queue).0);
    let (_, positions) = select_page(&queue);
    let starts = forecast::starts(state, reading.now);
    let row = |position: &usize| {
        let lease = queue[*position];
        QueueLease {
            place: u32::try_from(position + 1).unwrap_or(u32::MAX),
            lease: lease.id(),
            tenant: lease.requested.tenant.clone(),
            devices: lease.requested.request.devices_min,
            models: lease.requested.request.models.clone(),
            plan: lease.requested.terms.plan,
            priority: lease.requested.terms.priority,
            requested_ms: lease.requested_at.0,
            starts_by_ms: starts.get(&lease.id()).map(|at| at.0),
            waits_because: lease.reason.as_deref().map(wording::reason),
            guaranteed: state.is_guaranteed(lease),
        }
    };
    let page_break = limit.checked_sub(1).and_then(|last| positions.get(last..=limit));
    Ok(Page {
        list: QueueView {
            waiting: queued_per_tenant.values().sum(),
            leases: positions.iter().take(limit).map(row).collect(),
            tenants: tenants(state, caller, &queued_per_tenant),
        },
        total: Some(total as u64),
        total_is_partial: false,
        next: page_break.map(|page_break| encode("queue", &[0, 1].map(|side| queue[page_break[side]].id()))),
    })
}

/// Summarizes each visible tenant that has queued leases, or current or past GPU usage.
fn tenants(state: &Machine, caller: &Caller, queued_per_tenant: &BTreeMap<&TenantId, u32>) -> Vec<QueueTenant> {
    let now = state.applied.stamp;
    let allocated = devices_of(state);
    let mut borrowed = BTreeMap::<&TenantId, (u32, u64)>::new();
    for (lease, from) in state
        .live_leases()
        .filter_map(|lease| Some((lease, state.reclaimable_from(lease)?)))
    {
        let (devices, first) = borrowed.entry(&lease.requested.tenant).or_insert((0, from.0));
        (*devices, *first) = (*devices + lease.devices, from.0.min(*first));
    }
    let all = state.tenants.keys().filter(|tenant| caller.sees_common(tenant));
    let row = |tenant: &TenantId| QueueTenant {
        tenant: tenant.clone(),
        waiting: queued_per_tenant.get(tenant).copied().unwrap_or(0),
        devices: allocated.get(tenant).copied().unwrap_or(0),
        had_device_ms: u64::try_from(state.usage_of(tenant).decayed(now)).unwrap_or(u64::MAX),
        borrowed: borrowed.get(tenant).map_or(0, |(devices, _)| *devices),
        reclaimable_from_ms: borrowed.get(tenant).map(|(_, from)| *from),
    };
    all.map(row)
        .filter(|row| row.waiting > 0 || row.devices > 0 || row.had_device_ms > 0)
        .collect()
}
