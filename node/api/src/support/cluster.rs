//! The files of a support bundle that describe the whole cluster, as the collecting node has applied it.

use axum::extract::State;
use axum::response::Response;
use holdfast_proto::event::Event;
use holdfast_proto::id::Cursor;

use super::{Content, FILE_TIMEOUT, redact, with_timeout};
use crate::auth::Caller;
use crate::backend::{CommittedState, HistoryError};
use crate::event::scan;
use crate::problem::Failure;
use crate::read::stale;
use crate::{Api, cluster, gpu, node};

const EVENTS_MAX: usize = 10_000;
/// The log can only be read forwards, so the search steps backwards in windows of this many entries.
const WINDOW_ENTRIES: u64 = 2_048;

pub(super) async fn collect(api: Api, caller: Caller) -> [(&'static str, Content); 4] {
    let status = cluster::status(State(api.clone()), caller.clone(), stale(&api));
    let (status, nodes, gpus, events) = tokio::join!(
        with_timeout(redacted(status, redact::STATUS)),
        with_timeout(redacted(node::list(State(api.clone()), stale(&api)), redact::NODES)),
        with_timeout(redacted(gpu::list(caller, stale(&api)), redact::GPUS)),
        with_timeout(events(api.clone())),
    );
    [
        ("status.json", status),
        ("nodes.json", nodes),
        ("gpus.json", gpus),
        ("events.jsonl", events),
    ]
}

async fn redacted(endpoint: impl Future<Output = Result<Response, Failure>>, allowed: &'static str) -> Content {
    let response = endpoint.await.map_err(|failure| failure.problem().code.clone())?;
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.ok();
    let value = body
        .and_then(|body| serde_json::from_slice(&body).ok())
        .ok_or("malformed response")?;
    Ok(format!("{:#}\n", redact::json(value, allowed)))
}

/// Returns the newest events that can be found in half the file timeout, oldest first.
async fn events(api: Api) -> Content {
    let (log, clock) = (&*api.parts().committed, &api.parts().clock);
    let until_ms = clock.boot_ms() + FILE_TIMEOUT.as_secs() * 1_000 / 2;
    let (mut through, mut lines) = (log.state().cluster.cursor, Vec::new());
    while lines.len() < EVENTS_MAX && clock.boot_ms() < until_ms {
        let earlier = through.index.checked_sub(WINDOW_ENTRIES).map(scan::end_of);
        let after = earlier.map_or(log.floor(), |earlier| earlier.max(log.floor()));
        if after >= through {
            break;
        }
        match window(log, after, through).await {
            Ok(found) => lines.extend(found.into_iter().rev()),
            Err(_) if lines.is_empty() => return Err("cannot read the event log".to_owned()),
            // Retention may just have removed them.
            Err(_) => break,
        }
        through = after;
    }
    Ok(lines.into_iter().take(EVENTS_MAX).rev().collect())
}

async fn window(log: &dyn CommittedState, mut after: Cursor, through: Cursor) -> Result<Vec<String>, HistoryError> {
    let (mut tags, mut lines) = (Vec::new(), Vec::new());
    for (tag, name, _) in Event::TABLE {
        tags.extend(redact::is_listed(redact::EVENT_TYPES, name).then_some(*tag));
    }
    while after < through
        && let Some(batch) = scan::batch(log, after, |tag| tags.contains(&tag)).await?
    {
        after = batch.last.cursor;
        let records = batch.wanted.iter().filter(|record| record.cursor <= through);
        lines.extend(records.map(|record| format!("{}\n", redact::event(record))));
    }
    Ok(lines)
}
