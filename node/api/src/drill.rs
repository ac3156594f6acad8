//! `/v1/drills`: fault injection, on nodes where the operator has enabled it.
//!
//! A drill names the Raft term that it targets, so a delayed or duplicate request cannot kill a later leader.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::cluster::{Drill, DrillOrder};
use holdfast_client::wire::problem::code;

use crate::Api;
use crate::auth::Caller;
use crate::body::JsonBody;
use crate::problem::Failure;

/// Time to send the response before the daemon is killed.
const KILL_DELAY_MS: u64 = 100;

/// Kills this daemon if it is the leader in the given term. Its service manager must restart it.
#[utoipa::path(post, path = "/v1/drills/leader-kill", tag = "cluster", request_body = DrillOrder,
    responses((status = 202, description = "The daemon is about to be killed", body = Drill)))]
pub async fn kill_leader(
    State(api): State<Api>,
    caller: Caller,
    JsonBody(body): JsonBody<DrillOrder>,
) -> Result<Response, Failure> {
    let Some(kill) = api.parts().kill.clone() else {
        let detail = "drills are disabled on this node; start it with --drills, or set `drills = true` under [node] in \
            its configuration";
        return Err(Failure::new(StatusCode::FORBIDDEN, code::DRILLS_OFF, detail));
    };
    let leadership = api.parts().standing.leadership();
    if leadership.leader != Some(api.parts().node) || leadership.term != body.term {
        let detail = format!(
            "this node is not the leader in term {}; its latest known term is {}",
            body.term, leadership.term
        );
        return Err(Failure::new(StatusCode::CONFLICT, code::NOT_LEADING, detail));
    }
    tracing::warn!(token = %caller.token, term = body.term, "killing the daemon for a drill requested by an operator");
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(KILL_DELAY_MS)).await;
        kill();
    });
    Ok((StatusCode::ACCEPTED, Json(Drill { in_ms: KILL_DELAY_MS })).into_response())
}
