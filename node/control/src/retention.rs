//! Expires old events.

use std::time::Duration;

use holdfast_proto::time::Timestamp;
use holdfast_storage::event_log::{EventLog, Retention};
use holdfast_storage::source::ReadState;

/// Time between two looks at what the event log may let go.
const RETAIN_EVERY: Duration = Duration::from_secs(60);

/// Deletes whole segments of events that are older than `days` or exceed `mib` in total. Runs until dropped.
pub async fn run(events: EventLog, state: ReadState, days: u32, mib: u64) {
    let age_ms = u64::from(days) * 24 * 3_600_000;
    loop {
        tokio::time::sleep(RETAIN_EVERY).await;
        let retention = Retention {
            bytes_max: mib << 20,
            since: Timestamp(state().applied.stamp.0.saturating_sub(age_ms)),
        };
        let events = events.clone();
        let retained = tokio::task::spawn_blocking(move || events.retain(retention)).await;
        if let Ok(Err(error)) = retained {
            tracing::warn!(%error, "cannot delete expired events");
        }
    }
}
