//! Expires old events.

use std::time::Duration;

use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::event_log::{EventLog, Retention};
use holdfast_storage::source::ReadState;
use tokio::task::spawn_blocking;

/// The interval between retention passes.
const RETENTION_INTERVAL: Duration = Duration::from_secs(60);

/// Deletes whole segments of events that are older than `days` or exceed `mib` in total. Runs until dropped.
pub async fn run(events: EventLog, state: ReadState, days: u32, mib: u64) {
    run_with_telemetry(events, state, (days, mib), (None, None)).await;
}

/// Like [`run`], with lower limits for telemetry.
#[doc(hidden)]
pub async fn run_with_telemetry(
    events: EventLog,
    state: ReadState,
    (days, mib): (u32, u64),
    (telemetry_days, telemetry_mib): (Option<u32>, Option<u64>),
) {
    loop {
        tokio::time::sleep(RETENTION_INTERVAL).await;
        let now = state().applied.stamp;
        let limit = |days: u32, mib: u64| Retention {
            bytes_max: mib.saturating_mul(1 << 20),
            since: Timestamp(now.0.saturating_sub(u64::from(days) * 24 * 3_600_000)),
        };
        let all = limit(days, mib);
        // `level` is the cluster version.
        if state().cluster.level >= RESILIENCE {
            // By age first, so that nothing is rewritten only to be deleted.
            expire(events.clone(), limit(days, u64::MAX)).await;
            let telemetry = limit(telemetry_days.unwrap_or(days), telemetry_mib.unwrap_or(mib));
            while expire_telemetry(events.clone(), telemetry, all.bytes_max).await {}
        }
        expire(events.clone(), all).await;
    }
}

async fn expire(events: EventLog, retention: Retention) {
    if let Ok(Err(error)) = spawn_blocking(move || events.retain(retention)).await {
        tracing::warn!(%error, "cannot delete expired events");
    }
}

/// Compacts at most one segment, which bounds the delay of a shutdown. Returns whether one was due.
async fn expire_telemetry(events: EventLog, retention: Retention, log_bytes_max: u64) -> bool {
    let expired = spawn_blocking(move || events.expire_telemetry(retention, log_bytes_max)).await;
    if let Ok(Err(error)) = &expired {
        tracing::warn!(%error, "cannot delete expired telemetry");
    }
    matches!(expired, Ok(Ok(true)))
}
