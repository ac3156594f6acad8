//! The history of a GPU, or of a lease's GPUs: rollups from the event log, continued by the samples that the nodes still have.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::future::join_all;
use holdfast_client::wire::telemetry::{GpuSeries, SeriesSet};
use holdfast_device::telemetry::{ROLLUP_PERIOD_MS, SAMPLE_PERIOD_MS};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::state::State as Machine;
use serde::Deserialize;

use super::grid::{Grid, PERIOD_MS_MAX, SAMPLED_MS};
use super::holding::{self, Holding};
use super::rollups::Measured;
use crate::auth::{AuthPolicy, Caller};
use crate::problem::Failure;
use crate::read::read;
use crate::{Api, peer};

/// Maximum series per response. More would make a chart unreadable.
const SERIES_MAX: usize = 8;
/// Time that one request may spend on reading rollups that are not cached.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
pub(crate) struct SeriesQuery {
    since_ms: Option<u64>,
    consistency: Option<String>,
}

/// One GPU to chart.
struct ChartedGpu {
    gpu: DeviceId,
    node: NodeId,
    /// A measurement is shown only if it falls entirely within one of these periods. An ongoing period ends at
    /// `u64::MAX`.
    periods: Vec<Range<u64>>,
}

/// Returns a GPU's utilization, temperature, power and memory over time. Requires a token that sees every tenant.
#[utoipa::path(get, path = "/v1/gpus/{gpu}/series", tag = "nodes",
    params(("gpu" = String, Path, description = "GPU UUID"),
        ("since_ms" = Option<u64>, Query, description = "Start of the series; by default and at most 24 hours ago"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "One series", body = SeriesSet)))]
pub(crate) async fn of_gpu(
    State(api): State<Api>,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<SeriesQuery>,
) -> Result<Response, Failure> {
    // The history spans every tenant that held the GPU.
    caller.check(AuthPolicy::Everything)?;
    let (gpu, reading): (DeviceId, _) = (id.parse()?, read(&api, query.consistency.as_deref()).await?);
    let slot = reading.state.devices.get(&gpu).ok_or_else(|| {
        let detail = format!("device {gpu} not found; list devices with `holdfast gpu list`");
        Failure::new(StatusCode::NOT_FOUND, "device-unknown", detail)
    })?;
    let charted = ChartedGpu {
        gpu,
        node: slot.node,
        periods: std::iter::once(0..u64::MAX).collect(),
    };
    let period = cap_length(query.since_ms.unwrap_or(0)..peer::cluster_ms(&api));
    Ok(reading.respond(&chart(&api, &reading.state, &[charted], period, None).await?))
}

/// Returns the utilization, temperature, power and memory of a lease's GPUs while it held them.
#[utoipa::path(get, path = "/v1/leases/{lease}/series", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("since_ms" = Option<u64>, Query, description = "Start of the series; by default the first placement, and at most 24 hours before the end"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "One series for each of up to 8 GPUs", body = SeriesSet)))]
pub(crate) async fn of_lease(
    State(api): State<Api>,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<SeriesQuery>,
) -> Result<Response, Failure> {
    let (lease, reading): (LeaseId, _) = (id.parse()?, read(&api, query.consistency.as_deref()).await?);
    let (state, log) = (&reading.state, &*api.parts().committed);
    if let Err(unknown) = caller.lease(state, &id) {
        let ended = log.ended_lease(lease).await?;
        ended
            .filter(|ended| caller.sees_lease(state, &ended.tenant, lease))
            .ok_or(unknown)?;
    }
    let (mut holdings, now_ms) = (holding::all(log, state, lease).await?, peer::cluster_ms(&api));
    let start = holdings.iter().map(|held| held.from_ms).min().unwrap_or(now_ms);
    let end = holdings.iter().map(|held| held.until_ms.unwrap_or(now_ms)).max();
    let period = cap_length(start.max(query.since_ms.unwrap_or(0))..end.unwrap_or(start));
    holdings.retain(|held| held.until_ms.is_none_or(|until| until > period.start));
    let mut charted_gpus = charted_gpus(holdings);
    let total = u32::try_from(charted_gpus.len()).unwrap_or(u32::MAX);
    charted_gpus.truncate(SERIES_MAX);
    let mut set = chart(&api, state, &charted_gpus, period, Some(lease)).await?;
    set.series.sort_by(|left, right| left.label.cmp(&right.label));
    Ok(reading.respond(&SeriesSet { total, ..set }))
}

fn cap_length(period: Range<u64>) -> Range<u64> {
    period.start.max(period.end.saturating_sub(PERIOD_MS_MAX))..period.end
}

/// Groups holdings by GPU. Placements are interleaved, so that a truncated list shows GPUs from before and after a
/// failover.
fn charted_gpus(mut holdings: Vec<Holding>) -> Vec<ChartedGpu> {
    holdings.sort_by_key(|held| (held.position, Reverse(held.epoch)));
    let (mut charted_gpus, mut indexes) = (Vec::new(), BTreeMap::new());
    for Holding {
        gpu,
        node,
        from_ms,
        until_ms,
        ..
    } in holdings
    {
        let index = *indexes.entry(gpu).or_insert_with(|| {
            let periods = Vec::new();
            charted_gpus.push(ChartedGpu { gpu, node, periods });
            charted_gpus.len() - 1
        });
        charted_gpus[index].periods.push(from_ms..until_ms.unwrap_or(u64::MAX));
    }
    charted_gpus
}

async fn chart(
    api: &Api,
    state: &Machine,
    charted_gpus: &[ChartedGpu],
    period: Range<u64>,
    lease: Option<LeaseId>,
) -> Result<SeriesSet, Failure> {
    let gpus: Vec<DeviceId> = charted_gpus.iter().map(|charted| charted.gpu).collect();
    let rollups = api
        .rollups
        .find(&*api.parts().committed, &gpus, period.clone(), READ_TIMEOUT);
    let (rollups, mut samples) = tokio::join!(rollups, samples(api, state, charted_gpus, &period, lease));
    let (mut rollups, grid) = (rollups?, Grid::covering(&period));
    let series = charted_gpus.iter().map(|charted| {
        let is_shown = |(span, _): &Measured| {
            let mut periods = charted.periods.iter();
            periods.any(|period| period.start <= span.start && span.end <= period.end)
        };
        let mut measured = samples.remove(&charted.gpu).unwrap_or_default();
        measured.retain(is_shown);
        let sampled_from = measured.first().map_or(u64::MAX, |(span, _)| span.start);
        let earlier = rollups
            .by_gpu
            .remove(&charted.gpu)
            .into_iter()
            .flatten()
            .filter(is_shown);
        measured.extend(earlier.map(|(span, metrics)| (span.start..span.end.min(sampled_from), metrics)));
        GpuSeries {
            gpu: charted.gpu,
            label: label(state, charted),
            utilisation_permille: grid.means(&measured, 0),
            temperature_c: grid.means(&measured, 1),
            power_mw: grid.means(&measured, 2),
            memory_used_mib: grid.means(&measured, 3),
        }
    });
    Ok(SeriesSet {
        series: series.collect(),
        step_ms: grid.step_ms,
        times_ms: grid.times_ms(),
        total: u32::try_from(charted_gpus.len()).unwrap_or(u32::MAX),
        partial: rollups.is_partial,
    })
}

/// Fetches samples from the nodes: for all of a short period, or for the end of a long one, which no rollup covers yet.
async fn samples(
    api: &Api,
    state: &Machine,
    charted_gpus: &[ChartedGpu],
    period: &Range<u64>,
    lease: Option<LeaseId>,
) -> BTreeMap<DeviceId, Vec<Measured>> {
    let now_ms = peer::cluster_ms(api);
    let from_ms = match period.end.saturating_sub(period.start) {
        ..=SAMPLED_MS => period.start,
        _ => period.end - 2 * ROLLUP_PERIOD_MS,
    };
    let mut by_node: BTreeMap<NodeId, Vec<DeviceId>> = BTreeMap::new();
    for ChartedGpu { gpu, node, .. } in charted_gpus {
        let is_ready = state
            .nodes
            .get(node)
            .is_some_and(|node| node.status == NodeStatus::Ready);
        if is_ready && period.end + SAMPLED_MS > now_ms {
            by_node.entry(*node).or_default().push(*gpu);
        }
    }
    let fetch = |(node, gpus)| async move {
        (
            node,
            peer::samples(api, node, gpus, now_ms.saturating_sub(from_ms)).await,
        )
    };
    let replies: BTreeMap<_, _> = join_all(by_node.into_iter().map(fetch)).await.into_iter().collect();
    let samples_of = |charted: &ChartedGpu| {
        let reply = replies.get(&charted.node)?.as_ref()?;
        let report = reply
            .report
            .as_ref()?
            .gpus
            .iter()
            .find(|report| report.gpu == charted.gpu)?;
        let is_open = charted.periods.iter().any(|period| period.end == u64::MAX);
        // This replica may not know yet that the GPU has passed to another lease.
        if is_open && lease.is_some_and(|lease| !report.leases.contains(&lease)) {
            return None;
        }
        let measured = report.samples.iter().map(|(age_ms, metrics)| {
            let end = reply.at_ms.saturating_sub(*age_ms);
            (end.saturating_sub(SAMPLE_PERIOD_MS)..end, *metrics)
        });
        Some((charted.gpu, measured.collect()))
    };
    charted_gpus.iter().filter_map(samples_of).collect()
}

fn label(state: &Machine, charted: &ChartedGpu) -> String {
    let on_node = state.nodes.get(&charted.node).and_then(|node| {
        let position = node.devices.iter().position(|gpu| *gpu == charted.gpu)?;
        Some(format!("{} #{position}", node.spec.label))
    });
    on_node.unwrap_or_else(|| charted.gpu.to_string())
}
