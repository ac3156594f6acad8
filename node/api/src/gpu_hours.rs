//! `/v1/utilization`: GPU hours by use. A node scans its event log at the first request, and incrementally afterwards.

mod tally;

use std::time::Duration;

use axum::extract::{Query, State};
use axum::response::Response;
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_client::wire::fleet::Utilization;
use holdfast_proto::id::Cursor;
use serde::Deserialize;

use self::tally::{HOUR_MS, Tally};
use crate::Api;
use crate::backend::HistoryError;
use crate::event::scan;
use crate::problem::Failure;
use crate::read::{Reading, read};

/// Time that one request, or one scrape, may spend reading the log.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(200);

/// The tally, and how far the log has been read into it.
#[derive(Default)]
pub(crate) struct Cache(tokio::sync::Mutex<Option<(Cursor, Tally)>>);

async fn report(api: &Api, reading: &Reading, since_ms: u64, within: Duration) -> Utilization {
    let (log, mut cache) = (&*api.parts().committed, api.utilization.0.lock().await);
    let floor = log.floor();
    cache.take_if(|(read, _)| *read < floor);
    let (position, tally) = cache.get_or_insert_with(|| (floor, Tally::beginning_after(floor, &reading.state)));
    let catch_up = async {
        while let Some(batch) = scan::batch(log, *position, Tally::wants).await? {
            batch.wanted.iter().for_each(|record| tally.add(record));
            *position = batch.last.cursor;
            tokio::task::yield_now().await;
        }
        Ok::<_, HistoryError>(())
    };
    let is_complete = matches!(tokio::time::timeout(within, catch_up).await, Ok(Ok(())));
    if is_complete {
        tally.advance(reading.now.0, 0);
    }
    tally.report(since_ms, is_complete)
}

#[derive(Deserialize)]
pub(crate) struct UtilizationQuery {
    since_ms: Option<u64>,
    consistency: Option<String>,
}

/// Returns allocated and busy GPU hours, energy, and the lost hours by cause, for each model and tenant.
#[utoipa::path(get, path = "/v1/utilization", tag = "nodes",
    params(("since_ms" = Option<u64>, Query, description = "Start, rounded down to the hour (default: 24 hours ago)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Utilization", body = Utilization)))]
pub(crate) async fn utilization(
    State(api): State<Api>,
    Query(query): Query<UtilizationQuery>,
) -> Result<Response, Failure> {
    let reading = read(&api, query.consistency.as_deref()).await?;
    let since_ms = query.since_ms.unwrap_or(reading.now.0.saturating_sub(24 * HOUR_MS));
    Ok(reading.respond(&report(&api, &reading, since_ms, READ_TIMEOUT).await))
}

/// Writes the utilization metrics. Only the leader exports them, so that other nodes need not scan their logs.
pub(crate) async fn write_metrics(api: &Api, reading: &Reading, out: &mut Exposition) {
    let day = report(api, reading, reading.now.0.saturating_sub(24 * HOUR_MS), SCRAPE_TIMEOUT).await;
    out.family(
        "holdfast_day_utilization_ratio",
        Kind::Gauge,
        "Share of a model's GPU time in the last day, by use; on the leader only.",
    );
    for model in day
        .models
        .iter()
        .filter(|model| day.complete && model.total_hours > 0.0)
    {
        for (name, hours) in model.hours.parts() {
            out.sample(&[("model", &model.name), ("use", name)], hours / model.total_hours);
        }
    }
}
