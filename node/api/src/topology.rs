//! `/v1/topology`: the levels of the network.

use axum::extract::State;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::topology::TopologyView;
use holdfast_proto::command::Command;
use holdfast_proto::id::Name;
use holdfast_proto::setting::Setting;
use holdfast_proto::topology::Topology;

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::Reading;

/// Shows the levels of the network, and each node's domains.
#[utoipa::path(get, path = "/v1/topology", tag = "cluster", operation_id = "show_topology",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The topology", body = TopologyView)))]
pub(crate) async fn show(reading: Reading) -> Response {
    let (state, mut view) = (&reading.state, TopologyView::default());
    view.topology = state.topology().cloned().unwrap_or_default();
    for node in state.present_nodes().map(|node| &node.spec) {
        let domain = |level: &Name| Some((level.clone(), state.domain_of(node.node, level)?.to_owned()));
        view.domains
            .insert(node.label.clone(), state.levels().iter().filter_map(domain).collect());
    }
    reading.respond(&view)
}

/// Replaces the levels of the network. Running leases stay where they are.
#[utoipa::path(put, path = "/v1/topology", tag = "cluster", operation_id = "set_topology", request_body = Topology,
    responses((status = 200, description = "Topology stored", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(topology): JsonBody<Topology>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::Topology(Box::new(topology)));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}
