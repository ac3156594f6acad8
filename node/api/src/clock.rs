//! `/v1/cluster/time`: compares cluster time with the voters' clocks, and sets it to them.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::{Applied, ClockView, ClusterWarning, TimeOrder};
use holdfast_consensus::ReadError;
use holdfast_consensus::clock::{SKEW_MS_MAX, skew_warning};
use holdfast_proto::billing::Action;
use holdfast_proto::command::Command;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State as Machine;

use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue_idempotent;
use crate::problem::Failure;
use crate::report::unreadable;
use crate::{Api, read};

/// How far the caller's clock may be from the voters'.
const CALLER_SKEW_MS_MAX: u64 = 300_000;
/// 2026-01-01. A clock that shows an earlier date has been reset, and a rewind to it would reopen every month.
const DATE_MIN: Timestamp = Timestamp(1_767_225_600_000);

pub(crate) async fn view(api: &Api) -> Option<ClockView> {
    let (consensus, mut view) = (&api.parts().standing, ClockView::default());
    view.wall_ms = consensus.wall_time().await?.0;
    view.cluster_ms = consensus.live_time()?.0;
    Some(view)
}

pub(crate) fn warning(view: &ClockView) -> Option<ClusterWarning> {
    let (code, message) = skew_warning(Timestamp(view.cluster_ms), Timestamp(view.wall_ms))?;
    let code = code.to_owned();
    Some(ClusterWarning { code, message })
}

/// Sets cluster time to the voters' clocks. A difference of up to a minute is left to slewing, so a retry is safe.
#[utoipa::path(put, path = "/v1/cluster/time", tag = "cluster", request_body = TimeOrder,
    responses((status = 200, description = "Cluster time agrees with the voters' clocks", body = Applied)))]
pub(crate) async fn set_time(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(order): JsonBody<TimeOrder>,
) -> Result<Response, Failure> {
    let state = read::fresh(&api).await?.state;
    let view = view(&api).await.ok_or_else(|| ReadError {
        reason: "a quorum of voters has not reported its clocks".to_owned(),
    })?;
    let (time, wall) = (Timestamp(view.cluster_ms), Timestamp(view.wall_ms));
    if order.time_ms.abs_diff(wall.0) > CALLER_SKEW_MS_MAX {
        let caller_time = Timestamp(order.time_ms);
        let detail =
            format!("the voters' clocks show {wall}, but yours shows {caller_time}; correct the wrong one first");
        return Err(Failure::new(StatusCode::CONFLICT, "clocks-disagree", detail));
    }
    // Propose without request IDs: their timestamps come from the wall clock, which disagrees with cluster time.
    if wall.since(time).0 > SKEW_MS_MAX {
        check_no_restart(&state, time)?;
        issue_idempotent(&api, &caller, request, Command::SetTime { time: wall }).await?;
    } else if time.since(wall).0 > SKEW_MS_MAX {
        if wall < DATE_MIN {
            let detail = format!("the voters' clocks show {wall}, which is older than this program; correct them");
            return Err(Failure::new(StatusCode::CONFLICT, "clocks-disagree", detail));
        }
        if !order.rewind {
            let detail = format!("cluster time would go back from {time} to {wall}; take a backup, then pass --rewind");
            return Err(Failure::new(StatusCode::CONFLICT, "rewind-required", detail));
        }
        // Replicas detect a rewind by a timestamp below their last entry's. In an idle log that entry may be a minute
        // old, so append a fresh one first.
        issue_idempotent(&api, &caller, request, note(format!("rewinding to {wall}"))).await?;
        issue_idempotent(&api, &caller, request, rewind(&api, state, wall).await?).await?;
    }
    // A forward jump takes effect at the next log entry, so append one to end the gap in the log.
    let note = note(format!(
        "{} confirmed the time {wall} at cluster time {time}",
        caller.token
    ));
    Ok(issue_idempotent(&api, &caller, request, note).await?.applied())
}

fn note(text: String) -> Command {
    let subject = "clock".parse().expect("it is a valid name");
    Command::Annotate { subject, text }
}

/// Builds the command that rewinds cluster time to `wall`, plus the time spent here finding what was billed after it.
async fn rewind(api: &Api, state: Arc<Machine>, wall: Timestamp) -> Result<Command, Failure> {
    let started_ms = api.parts().clock.boot_ms();
    // Search the ledger (`books`).
    let overbilled = tokio::task::spawn_blocking(move || state.books.overbilled(wall)).await;
    let overbilled = overbilled
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(unreadable)?;
    let to = wall.plus(Span(api.parts().clock.boot_ms() - started_ms));
    Ok(Action::Rewind { to, overbilled }.into())
}

fn check_no_restart(state: &Machine, time: Timestamp) -> Result<(), Failure> {
    state.restarting_with_workloads(time).map_or(Ok(()), |node| {
        let detail = format!(
            "node {} is restarting; start it, or retry in two minutes",
            node.spec.label
        );
        Err(Failure::new(StatusCode::CONFLICT, "node-restarting", detail))
    })
}
