//! Historical reads (`?at=INDEX`), which rebuild the state by replaying the event log.
//!
//! The last result is cached, so a read at a later index replays only the difference. A read fails if any event up to
//! its index is missing.

use std::sync::Arc;

use axum::http::StatusCode;
use holdfast_client::wire::problem::code;
use holdfast_storage::machine::state::State;

use crate::Api;
use crate::backend::HistoryError;
use crate::problem::Failure;
use crate::read::fresh;

/// Events replayed before yielding to other tasks.
const BATCH_EVENTS: usize = 4_096;

/// Caches the most recently rebuilt state.
#[derive(Debug, Default)]
pub struct ReplayCache(tokio::sync::Mutex<Option<Arc<State>>>);

/// Returns the state after entry `index`.
pub async fn at(api: &Api, index: u64) -> Result<Arc<State>, Failure> {
    let committed = &api.parts().committed;
    let mut current = committed.state();
    if index > current.applied.index {
        current = fresh(api).await?.state;
    }
    if index > current.applied.index {
        let detail = format!(
            "entry {index} does not exist yet; the latest is {}",
            current.applied.index
        );
        return Err(Failure::new(StatusCode::BAD_REQUEST, code::CURSOR_FROM_FUTURE, detail));
    }
    if index == current.applied.index {
        return Ok(current);
    }
    // Serialize these reads, because each may replay the whole log.
    let mut cached = api.past.0.lock().await;
    let start = cached.take().filter(|state| state.applied.index <= index);
    let state = replay(api, start.unwrap_or_default(), index).await?;
    *cached = Some(state.clone());
    Ok(state)
}

async fn replay(api: &Api, mut state: Arc<State>, index: u64) -> Result<Arc<State>, Failure> {
    let committed = &api.parts().committed;
    loop {
        let records = committed
            .events(state.cluster.cursor, BATCH_EVENTS)
            .await
            .map_err(history_failure)?;
        let through = committed.telemetry_floor();
        if state.cluster.cursor < through {
            return Err(history_failure(HistoryError::Compacted { through }));
        }
        let past = Arc::make_mut(&mut state);
        let mut ended = records.is_empty();
        for record in &records {
            ended = record.cursor.index > index;
            if ended {
                break;
            }
            past.fold(record);
            past.applied.stamp = record.at;
        }
        past.applied.index = if ended { index } else { past.cluster.cursor.index };
        if ended {
            return Ok(state);
        }
        tokio::task::yield_now().await;
    }
}

fn history_failure(error: HistoryError) -> Failure {
    match error {
        HistoryError::Compacted { through } | HistoryError::Reset { through } => {
            let detail = format!(
                "historical reads need the full event log, but this node lacks events up to {through}; another node may \
                 have them, unless the cluster was restored"
            );
            Failure::new(StatusCode::GONE, code::COMPACTED, detail)
        }
        error => error.into(),
    }
}

released_names!(read::past);
