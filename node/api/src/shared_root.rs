//! `/v1/shared-roots`: the operator's file systems, which hold shared volumes.

use axum::extract::{Path, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::shared_root::{SharedRootList, SharedRootOrder, SharedRootView};
use holdfast_proto::command::Command;
use holdfast_proto::host::NOT_MOUNTED;
use holdfast_proto::id::Name;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::setting::Setting;
use holdfast_proto::volume::shared::{RootAction, SharedRoot};
use holdfast_storage::machine::State as Machine;

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::{dry_run, issue};
use crate::problem::Failure;
use crate::read::{Reading, fresh};

fn view(state: &Machine, name: &Name, root: &SharedRoot) -> SharedRootView {
    let mut view = SharedRootView::default();
    (view.name, view.path, view.directory) = (name.to_string(), root.path.clone(), root.directory());
    view.quota_command.clone_from(&root.quota_command);
    for volume in state.volumes_on(name) {
        view.volumes += 1;
        view.bytes = view.bytes.saturating_add(state.volume_bytes(volume));
    }
    for node in state.present_nodes() {
        let not_ready = (node.status != NodeStatus::Ready).then_some("is on a node that is not ready");
        match not_ready.or(state.mount_problem(node.spec.node, &view.directory)) {
            Some(problem) => drop(view.problems.insert(node.spec.label.clone(), problem.to_owned())),
            None => view.nodes.push(node.spec.label.clone()),
        }
    }
    view.nodes.sort();
    view
}

fn command(name: Name, action: RootAction) -> Command {
    let setting = Box::new(Setting::SharedRoot(name, Box::new(action)));
    Command::Set { setting }
}

/// Lists the shared roots, and the nodes that offer each.
#[utoipa::path(get, path = "/v1/shared-roots", tag = "cluster", operation_id = "list_shared_roots",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Shared roots", body = SharedRootList)))]
pub(crate) async fn list(reading: Reading) -> Response {
    let (state, mut list) = (&reading.state, SharedRootList::default());
    list.roots
        .extend(state.shared_roots().iter().map(|(name, root)| view(state, name, root)));
    reading.respond(&list)
}

/// Creates a shared root, with one new directory on its file system, or changes its path and its quota command.
#[utoipa::path(put, path = "/v1/shared-roots/{name}", tag = "cluster", operation_id = "set_shared_root",
    request_body = SharedRootOrder, params(("name" = String, Path, description = "Its name")),
    responses((status = 200, description = "Shared root stored", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    JsonBody(order): JsonBody<SharedRootOrder>,
) -> Result<Response, Failure> {
    let (name, state, mut root): (Name, _, _) = (name.parse()?, fresh(&api).await?.state, SharedRoot::default());
    // A retry makes the same directory.
    (root.id, root.path, root.quota_command) = (request.random as u32, order.path, order.quota_command);
    let command = command(name.clone(), RootAction::Set(root.clone()));
    let known = state.shared_roots().get(&name);
    if known.is_none_or(|known| known.path != root.path) {
        root.id = known.map_or(root.id, |known| known.id);
        dry_run(&api, &caller, &state, command.clone())?;
        api.jobs()?.clone().create_shared_root(root, order.local).await?;
    }
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Deletes a shared root that has no volumes. Its directory stays.
#[utoipa::path(delete, path = "/v1/shared-roots/{name}", tag = "cluster", operation_id = "delete_shared_root",
    params(("name" = String, Path, description = "Its name")),
    responses((status = 200, description = "Deleted", body = Applied)))]
pub(crate) async fn delete(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let command = command(name.parse()?, RootAction::Delete);
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Says that no node offers a root, if none does.
pub(crate) fn unavailable(state: &Machine, root: &SharedRoot) -> Option<String> {
    let (directory, nodes) = (root.directory(), state.present_nodes());
    let reported = nodes.filter_map(|node| state.host_of(node.spec.node)?.mounts.get(&directory)?.as_deref());
    // The reason of a node that has the mount says more than that of one that lacks it.
    let why = reported.min_by_key(|why| *why == NOT_MOUNTED).unwrap_or(NOT_MOUNTED);
    let is_unavailable = state.nodes_offering(root).next().is_none();
    is_unavailable.then(|| format!("no node offers {}, which {why}", state.describe_mount(&directory)))
}
