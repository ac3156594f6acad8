//! `/v1/nodes/{node}/drain`: starts a drain and reports its progress.
//!
//! A node counts as drained only once the log confirms that every lease has stopped on it.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::node::{DrainLease, DrainOrder, DrainView};
use holdfast_client::wire::problem::code;
use holdfast_proto::command::Command;
use holdfast_proto::rejection::status_name;
use holdfast_proto::time::Span;
use holdfast_proto::version::RESILIENCE;
use holdfast_scheduler::drain::{EvictionTiming, eviction_timing};
use holdfast_storage::machine::state::Lease;

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::node::find;
use crate::problem::Failure;
use crate::read::Reading;

/// Drains a node: cordons it, moves checkpointed leases as soon as they fit elsewhere, and moves the rest at the
/// deadline. Repeating the request resets the deadline; `uncordon` cancels the drain.
#[utoipa::path(post, path = "/v1/nodes/{node}/drain", tag = "nodes", request_body = DrainOrder,
    params(("node" = String, Path, description = "Node ID or label")),
    responses((status = 200, description = "Drain started", body = Applied)))]
pub async fn drain(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    JsonBody(body): JsonBody<DrainOrder>,
) -> Result<Response, Failure> {
    let node = find(&api.parts().committed.state(), &name)?;
    let command = Command::DrainNode {
        node,
        span: Span(body.deadline_ms),
        reason: body.reason,
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Returns the progress of a node's drain.
#[utoipa::path(get, path = "/v1/nodes/{node}/drain", tag = "nodes",
    params(("node" = String, Path, description = "Node ID or label"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Drain progress", body = DrainView)))]
pub async fn drained(reading: Reading, Path(name): Path<String>) -> Result<Response, Failure> {
    Ok(reading.respond(&view(&reading, &name)?))
}

/// As [`drained`], and adds `logs_copied`, which the state does not record.
pub(crate) async fn progress(
    State(api): State<Api>,
    reading: Reading,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let mut view = view(&reading, &name)?;
    // `level` is the cluster version.
    if reading.state.cluster.level >= RESILIENCE {
        view.logs_copied = Some(api.jobs().is_ok_and(|jobs| jobs.logs_copied(view.node)));
    }
    Ok(reading.respond(&view))
}

fn view(reading: &Reading, name: &str) -> Result<DrainView, Failure> {
    let state = &reading.state;
    let node = find(state, name)?;
    let label = state.nodes.get(&node).map(|node| node.spec.label.to_string());
    let label = label.unwrap_or_default();
    let Some(drain) = state.drains.get(&node) else {
        let detail = format!("node {label} is not draining; start a drain with `holdfast node drain {label}`");
        return Err(Failure::new(StatusCode::NOT_FOUND, code::NOT_DRAINED, detail));
    };
    let leases = state.leases_on(node);
    let leases = leases.iter().filter_map(|lease| state.leases.get(lease));
    Ok(DrainView {
        node,
        label,
        since_ms: drain.since.0,
        until_ms: drain.until.0,
        drained_ms: drain.drained.map(|at| at.0),
        leases: leases.map(|lease| row(lease)).collect(),
        logs_copied: None,
    })
}

fn row(lease: &Lease) -> DrainLease {
    DrainLease {
        lease: lease.id(),
        tenant: lease.requested.tenant.clone(),
        status: status_name(lease.status).to_owned(),
        leaves: match eviction_timing(lease) {
            EvictionTiming::Stops => "stops",
            EvictionTiming::WhenPlaced => "when-placed",
            EvictionTiming::AtDeadline => "at-deadline",
        }
        .to_owned(),
        checkpoint_step: lease.checkpoints.last().map(|checkpoint| checkpoint.step),
    }
}
