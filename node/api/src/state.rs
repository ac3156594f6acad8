//! `/v1/state`: a consistent snapshot of everything visible to the caller, as a starting point for the event stream.

use axum::extract::State;
use axum::response::Response;
use holdfast_client::wire::state::StateView;
use holdfast_proto::node::NodeStatus;

use crate::auth::Caller;
use crate::event::redact::redacted_view;
use crate::problem::Failure;
use crate::read::Reading;
use crate::{Api, cluster, gpu, lease, node, tenant};

/// Returns the full state at one log index. If the event stream fails with `compacted`, reload this snapshot and resume
/// after its `cursor`.
#[utoipa::path(get, path = "/v1/state", tag = "cluster",
    params(("at" = Option<u64>, Query, description = "Return the state as of this log index (default: latest)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "All state visible to the token", body = StateView)))]
pub async fn state(State(api): State<Api>, caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    let leader = api.parts().standing.leadership().leader;
    let nodes = state.nodes.values().filter(|node| node.status != NodeStatus::Removed);
    let leases = state
        .leases
        .values()
        .filter(|lease| caller.sees_lease(state, &lease.requested.tenant, lease.id()));
    let view = StateView {
        index: state.applied.index,
        cursor: state.cluster.cursor,
        cluster: cluster::view(&api, state).await,
        nodes: nodes.map(|node| node::view(state, node, leader)).collect(),
        gpus: state
            .devices
            .values()
            .map(|slot| gpu::view(state, slot, &caller))
            .collect(),
        tenants: tenant::views(state, &caller),
        leases: leases
            .map(|lease| redacted_view(lease::view(state, lease, reading.now), &caller))
            .collect(),
    };
    Ok(reading.respond(&view))
}
