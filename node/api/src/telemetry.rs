//! `/v1/telemetry`: the latest reading of each GPU. [`series`] serves their history.
//!
//! A tenant sees only measurements taken entirely while it held the GPU. These routes do not support historical reads
//! (`at`), which would let a former holder see current readings.

mod grid;
mod holding;
pub(crate) mod rollups;
pub(crate) mod series;

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::response::Response;
use holdfast_client::wire::telemetry::{GpuReading, GpuReadings};
use holdfast_device::telemetry::{ROLLUP_PERIOD_MS, SAMPLE_PERIOD_MS};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_storage::machine::state::{Slot, State as Machine};
use serde::Deserialize;

use crate::Api;
use crate::auth::Caller;
use crate::peer::{self, GpuMetrics};
use crate::problem::Failure;
use crate::read::read;

/// A GPU whose newest sample is older than this is considered unresponsive.
const SAMPLE_AGE_MS_MAX: u64 = 10 * SAMPLE_PERIOD_MS;
/// Maximum age of a rollup that substitutes for a missing sample.
const ROLLUP_AGE_MS_MAX: u64 = 2 * ROLLUP_PERIOD_MS;
/// Time that one request may spend on reading rollups that are not cached.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Deserialize)]
pub(crate) struct TelemetryQuery {
    node: Option<String>,
    consistency: Option<String>,
}

/// A GPU whose readings the caller may see.
struct VisibleGpu {
    gpu: DeviceId,
    node: NodeId,
    /// The lease that gives the caller access. `None` if the caller can see every tenant.
    lease: Option<LeaseId>,
    /// When that lease got the GPU. Earlier measurements are hidden.
    since_ms: u64,
}

/// Returns the latest reading of each GPU; for a tenant, of those that it holds.
///
/// For a node that does not respond, its last rollup stands in for two minutes.
#[utoipa::path(get, path = "/v1/telemetry", tag = "nodes",
    params(("node" = Option<String>, Query, description = "Filter by node name or ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Readings", body = GpuReadings)))]
pub(crate) async fn latest(
    State(api): State<Api>,
    caller: Caller,
    Query(query): Query<TelemetryQuery>,
) -> Result<Response, Failure> {
    let reading = read(&api, query.consistency.as_deref()).await?;
    let state = &reading.state;
    let slots: Vec<_> = match &query.node {
        Some(name) => (state.node_named(name).into_iter())
            .flat_map(|node| state.devices_of(node.spec.node))
            .collect(),
        None => state.devices.values().collect(),
    };
    let visible: Vec<VisibleGpu> = slots
        .iter()
        .filter_map(|slot| visible_gpu(state, slot, &caller))
        .collect();
    let nodes: BTreeSet<NodeId> = visible.iter().map(|entry| entry.node).collect();
    let replies = peer::latest(&api, &Vec::from_iter(nodes)).await;

    let (mut readings, mut unreported) = (Vec::new(), Vec::new());
    for entry in visible {
        let reply = replies.get(&entry.node);
        match reply.and_then(|reply| Some((reply.at_ms, reply.report.as_deref()?))) {
            Some((at_ms, report)) => readings.extend(sampled(&entry, at_ms, report)),
            None => unreported.push(entry),
        }
    }
    if !unreported.is_empty() {
        readings.extend(rolled_up(&api, &unreported).await?);
    }
    Ok(reading.respond(&GpuReadings { readings }))
}

fn visible_gpu(state: &Machine, slot: &Slot, caller: &Caller) -> Option<VisibleGpu> {
    let (gpu, node) = (slot.device.id, slot.node);
    let (lease, since_ms) = match caller.sees_all() {
        true => (None, 0),
        false => state.holders(gpu).iter().find_map(|holder| {
            let lease = state.leases.get(&holder.lease)?;
            let placement = lease.placements().find(|placement| placement.epoch == holder.epoch)?;
            let is_own = caller.sees_lease(state, &lease.requested.tenant, lease.id());
            is_own.then_some((Some(holder.lease), placement.granted.0))
        })?,
    };
    Some(VisibleGpu {
        gpu,
        node,
        lease,
        since_ms,
    })
}

fn sampled(visible: &VisibleGpu, reported_ms: u64, report: &peer::Report) -> Option<GpuReading> {
    let report = report.gpus.iter().find(|report| report.gpu == visible.gpu)?;
    let (age_ms, metrics) = *report.samples.last()?;
    let at_ms = reported_ms.saturating_sub(age_ms);
    let is_held = visible.lease.is_none_or(|lease| report.leases.contains(&lease));
    (is_held && age_ms <= SAMPLE_AGE_MS_MAX && at_ms >= visible.since_ms + SAMPLE_PERIOD_MS)
        .then(|| view(visible.gpu, at_ms, metrics))
}

async fn rolled_up(api: &Api, visible: &[VisibleGpu]) -> Result<Vec<GpuReading>, Failure> {
    let now_ms = peer::cluster_ms(api);
    let oldest_ms = now_ms.saturating_sub(ROLLUP_AGE_MS_MAX);
    let gpus: Vec<DeviceId> = visible.iter().map(|entry| entry.gpu).collect();
    let log = &*api.parts().committed;
    let found = api.rollups.find(log, &gpus, oldest_ms..now_ms, READ_TIMEOUT).await?;
    let last = |entry: &VisibleGpu| {
        let (span, metrics) = found.by_gpu.get(&entry.gpu)?.iter().max_by_key(|(span, _)| span.end)?;
        (span.end >= oldest_ms && span.start >= entry.since_ms).then(|| view(entry.gpu, span.end, *metrics))
    };
    Ok(visible.iter().filter_map(last).collect())
}

fn view(gpu: DeviceId, at_ms: u64, metrics: GpuMetrics) -> GpuReading {
    let [utilisation_permille, temperature_c, power_mw, memory_used_mib] = metrics;
    GpuReading {
        gpu,
        at_ms,
        utilisation_permille,
        temperature_c,
        power_mw,
        memory_used_mib,
    }
}

#[cfg(test)]
mod tests;
