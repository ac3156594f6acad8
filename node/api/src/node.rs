//! `/v1/nodes`: list, cordon and remove nodes.

use axum::extract::{Path, State};
use axum::response::Response;
use holdfast_client::wire::cluster::{Applied, LEADER_SILENT_MS};
use holdfast_client::wire::node::{CordonOrder, NodeList, NodeView};
use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version;
use holdfast_storage::machine::state::{Node, State as Machine};

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::Reading;

/// Lists nodes, excluding removed ones.
#[utoipa::path(get, path = "/v1/nodes", tag = "nodes",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Nodes", body = NodeList)))]
pub async fn list(State(api): State<Api>, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    // `standing` is this node's view of Raft.
    let leadership = api.parts().standing.leadership();
    // Raft remembers the last leader indefinitely, so report it only after recent contact.
    let is_reachable = leadership.heard_ms_ago.is_some_and(|age_ms| age_ms <= LEADER_SILENT_MS);
    let leader = leadership.leader.filter(|_| is_reachable);
    let present = state.nodes.values().filter(|node| node.status != NodeStatus::Removed);
    let mut nodes: Vec<NodeView> = present.map(|node| view(state, node, leader)).collect();
    nodes.sort_by(|left, right| left.label.cmp(&right.label));
    Ok(reading.respond(&NodeList { nodes }))
}

/// Cordons a node: no new workloads are scheduled on it.
#[utoipa::path(post, path = "/v1/nodes/{node}/cordon", tag = "nodes", request_body = CordonOrder,
    params(("node" = String, Path, description = "Node ID or label")),
    responses((status = 200, description = "Node cordoned", body = Applied)))]
pub async fn cordon(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    JsonBody(order): JsonBody<CordonOrder>,
) -> Result<Response, Failure> {
    let node = find(&api.parts().committed.state(), &name)?;
    let command = Command::CordonNode {
        node,
        cordoned: true,
        reason: order.reason,
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Uncordons a node.
#[utoipa::path(post, path = "/v1/nodes/{node}/uncordon", tag = "nodes",
    params(("node" = String, Path, description = "Node ID or label")),
    responses((status = 200, description = "Node uncordoned", body = Applied)))]
pub async fn uncordon(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let node = find(&api.parts().committed.state(), &name)?;
    let command = Command::CordonNode {
        node,
        cordoned: false,
        reason: String::new(),
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Removes a node permanently. A voter first hands over its vote.
#[utoipa::path(delete, path = "/v1/nodes/{node}", tag = "nodes",
    params(("node" = String, Path, description = "Node ID or label")),
    responses((status = 200, description = "Node removed", body = Applied)))]
pub async fn remove(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let state = api.parts().committed.state();
    let node = find(&state, &name)?;
    let is_idle = state.leases_on(node).is_empty() || state.status_of(node) == NodeStatus::Lost;
    let is_removable = is_idle && !state.cluster.voters.contains(&node) && state.status_of(node) != NodeStatus::Removed;
    // Waiting cannot help a lost node, and the clients of older cluster versions (`level`) cannot accept the loss.
    let is_exempt = state.cluster.level < version::ACCOUNTING && state.status_of(node) == NodeStatus::Lost;
    // The state machine decides, but not in older cluster versions. This also keeps a waiting client's retries out of the log.
    if is_removable
        && !is_exempt
        && let Err(rejection) = state.check_replicas(node)
    {
        return Err(with_remedy(&state, Failure::rejected(rejection, None)));
    }
    let removed = issue(&api, &caller, request, Command::RemoveNode { node }).await;
    Ok(removed.map_err(|failure| with_remedy(&state, failure))?.applied())
}

/// Removes a node permanently, even if that loses the last replica of checkpoints, uploads or outputs.
#[utoipa::path(post, path = "/v1/nodes/{node}/abandon", tag = "nodes",
    params(("node" = String, Path, description = "Node ID or label")),
    responses((status = 200, description = "Node removed", body = Applied)))]
pub(crate) async fn abandon(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let (state, mut fields) = (api.parts().committed.state(), Fields::default());
    let node = find(&state, &name)?;
    fields.accept_data_loss = (state.cluster.level >= version::ACCOUNTING).then_some(true);
    let removed = issue(&api, &caller, request, Command::RemoveNode { node }.with_fields(fields)).await;
    Ok(removed.map_err(|failure| with_remedy(&state, failure))?.applied())
}

/// Adds the remedy to a rejected removal.
pub(crate) fn with_remedy(state: &Machine, failure: Failure) -> Failure {
    let remedy = match &failure.problem().rejection {
        // In older cluster versions, the vote moves only away from a node that is gone.
        Some(Rejection::NodeInUse { node, .. })
            if state.cluster.level < version::RESILIENCE && state.cluster.voters.contains(node) =>
        {
            ": stop its daemon and wait until `holdfast node list` shows it as lost and another node as voter (join a node \
             first if none can take over); then remove it"
        }
        Some(Rejection::ReplicasNeeded { copying: true, .. }) => {
            "; wait for a copy on a node with free disk space, or pass --accept-data-loss"
        }
        Some(Rejection::ReplicasNeeded { node, .. }) if state.status_of(*node) == NodeStatus::Lost => {
            "; start a node that holds it, or pass --accept-data-loss"
        }
        Some(Rejection::ReplicasNeeded { .. }) => "; join, start or uncordon another node, or pass --accept-data-loss",
        _ => "",
    };
    match failure.problem().rejection {
        Some(Rejection::ReplicasNeeded { lease, .. }) if let Some(volume) = crate::volume::describe(state, lease) => {
            failure.replace_id(&lease.to_string(), &volume).append_detail(remedy)
        }
        _ => failure.append_detail(remedy),
    }
}

/// Finds a node by ID, or by label among the nodes that have not been removed.
pub fn find(state: &Machine, name: &str) -> Result<NodeId, Failure> {
    if let Ok(node) = name.parse::<NodeId>() {
        return match state.nodes.contains_key(&node) {
            true => Ok(node),
            false => Err(Failure::rejected(Rejection::NodeUnknown { node }, None)),
        };
    }
    let labelled =
        |node: &&std::sync::Arc<Node>| node.status != NodeStatus::Removed && node.spec.label.as_str() == name;
    state
        .nodes
        .values()
        .find(labelled)
        .map(|node| node.spec.node)
        .ok_or_else(|| {
            let shown: String = name
                .chars()
                .take(64)
                .map(|c| if c.is_control() { '\u{fffd}' } else { c })
                .collect();
            let detail = format!("node `{shown}` not found; list nodes with `holdfast node list`");
            Failure::new(axum::http::StatusCode::NOT_FOUND, "node-unknown", detail)
        })
}

/// Builds the API view of a node.
pub fn view(state: &Machine, node: &Node, leader: Option<NodeId>) -> NodeView {
    let id = node.spec.node;
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let inventory = node.inventory.as_ref();
    NodeView {
        id,
        label: node.spec.label.clone(),
        zone: node.spec.zone.clone(),
        labels: state.labels_of(id).to_vec(),
        role: node.spec.role,
        status: node.status,
        since_ms: node.since.0,
        address: node.spec.address.to_string(),
        voter: state.cluster.voters.contains(&id),
        leader: leader == Some(id),
        cordoned: node.cordoned.clone(),
        drain: state
            .drains
            .get(&id)
            .map(|drain| drain.drained.map_or("draining", |_| "drained").to_owned()),
        devices: count(state.devices_of(id).count()),
        devices_free: count(state.idle_devices(id).count()),
        cpu_milli: inventory.map_or(0, |inventory| inventory.cpu_milli),
        memory_mib: inventory.map_or(0, |inventory| inventory.memory_mib),
        isolation: inventory.map(|inventory| inventory.isolation),
        simulated: inventory.is_some_and(|inventory| inventory.simulated),
        version: inventory.map(|inventory| inventory.version.clone()),
        // Until a restarted daemon reports, the inventory is that of its predecessor, which may be another release.
        release: (!node.inventory_known()).then(|| holdfast_client::release::UNKNOWN.to_owned()),
        commit: None,
        launch_failures: node.launch_failures,
        clock_offset_ms: node.clock_offset_ms,
        host: state.host_of(id).cloned().map(|mut host| {
            host.gpus.clear();
            host
        }),
    }
    .with_release()
}
