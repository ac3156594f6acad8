//! `/v1/workspaces`, `/v1/volumes` and `/v1/saved-images`.

mod image;
pub(crate) mod lifecycle;
mod view;

use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::workspace::{
    CopyOrder, RenameOrder, RestoreOrder, SavedImageList, SnapshotList, VolumeList, VolumeOrder, VolumeView,
    WorkspaceList, WorkspaceStart,
};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Name, RequestId, TenantId};
use holdfast_proto::volume::{VolumeAction, VolumeKind, VolumeName, VolumeSource};
use serde::Deserialize;

use crate::Api;
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::AppliedCommand;
use crate::problem::Failure;
use crate::read::{Reading, fresh};
use crate::volume::{Defaults, find_for, kind_in, name_of, propose_action, sync};

/// The volume named by a request's path and `tenant` parameter.
pub(crate) struct Target(pub(crate) VolumeName);

impl FromRequestParts<Api> for Target {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct Segments {
            name: String,
        }
        #[derive(Deserialize)]
        struct ReadQuery {
            tenant: Option<TenantId>,
        }
        // A misspelt parameter must not make a write hit another tenant, or every snapshot.
        let tenant = match parts.method.is_safe() {
            true => Query::<ReadQuery>::try_from_uri(&parts.uri)?.0.tenant,
            false => Query::<OfTenant>::try_from_uri(&parts.uri)?.0.tenant,
        };
        let kind = kind_in(parts.uri.path()).unwrap_or(VolumeKind::Image);
        let path = Path::<Segments>::from_request_parts(parts, api).await;
        let path = path.map_err(|rejection| Failure::bad_request(rejection.body_text()))?;
        name_of(&Caller::from_request_parts(parts, api).await?, tenant, kind, &path.name).map(Self)
    }
}

fn created(done: &AppliedCommand) -> Response {
    done.respond(StatusCode::CREATED, &Applied { index: done.index })
}

/// The response to a request that needed no command.
fn unchanged(request: RequestId, index: u64) -> Response {
    AppliedCommand {
        request,
        index,
        events: Vec::new(),
    }
    .applied()
}

/// Lists workspaces.
#[utoipa::path(get, path = "/v1/workspaces", tag = "workspaces",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Workspaces", body = WorkspaceList)))]
pub(crate) async fn list(State(api): State<Api>, caller: Caller, reading: Reading) -> Response {
    let workspaces = view::all(&api, &caller, &reading, VolumeKind::Workspace);
    reading.respond(&WorkspaceList { workspaces })
}

/// Lists volumes.
#[utoipa::path(get, path = "/v1/volumes", tag = "workspaces",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Volumes", body = VolumeList)))]
pub(crate) async fn list_volumes(State(api): State<Api>, caller: Caller, reading: Reading) -> Response {
    let volumes = view::all(&api, &caller, &reading, VolumeKind::Volume);
    reading.respond(&VolumeList { volumes })
}

/// Lists the images that were saved from workspaces.
#[utoipa::path(get, path = "/v1/saved-images", tag = "workspaces",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Saved images", body = SavedImageList)))]
pub(crate) async fn list_images(State(api): State<Api>, caller: Caller, reading: Reading) -> Response {
    let images = view::all(&api, &caller, &reading, VolumeKind::Image);
    reading.respond(&SavedImageList { images })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CreateQuery {
    tenant: Option<TenantId>,
    #[serde(default)]
    shared: bool,
    root: Option<Name>,
    #[serde(default)]
    home: bool,
}

/// Creates an empty volume.
#[utoipa::path(post, path = "/v1/volumes", tag = "workspaces", request_body = VolumeOrder,
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("shared" = Option<bool>, Query, description = "Create it on a shared root, for any number of writers"),
        ("root" = Option<String>, Query, description = "That root, if the cluster has several; implies `shared`"),
        ("home" = Option<bool>, Query, description = "Mount it in all workloads of its owner; implies `shared`")),
    responses((status = 201, description = "Volume created", body = Applied)))]
pub(crate) async fn create_volume(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(CreateQuery {
        tenant,
        shared,
        root,
        home,
    }): Query<CreateQuery>,
    JsonBody(order): JsonBody<VolumeOrder>,
) -> Result<Response, Failure> {
    let name = VolumeName::new(&tenant_of(&caller, tenant)?, VolumeKind::Volume, &order.name);
    let action = match shared || home || root.is_some() {
        true => VolumeAction::CreateShared {
            root,
            home,
            key: request.random,
        },
        false => VolumeAction::Create {
            image: None,
            request: String::new(),
            source: None,
        },
    };
    Ok(created(&propose_action(&api, &caller, request, &name, action).await?))
}

/// Renames a workspace that no lease uses. Its snapshots, mirror, links, owner and sharing stay.
#[utoipa::path(post, path = "/v1/workspaces/{name}/rename", tag = "workspaces", request_body = RenameOrder,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Renamed", body = Applied)))]
pub(crate) async fn rename(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
    JsonBody(order): JsonBody<RenameOrder>,
) -> Result<Response, Failure> {
    let action = VolumeAction::Rename(order.name);
    Ok(propose_action(&api, &caller, request, &name, action).await?.applied())
}

/// Copies a workspace into a new, stopped one.
#[utoipa::path(post, path = "/v1/workspaces/{name}/fork", tag = "workspaces", request_body = CopyOrder,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 201, description = "Workspace created", body = Applied)))]
pub(crate) async fn fork(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(source): Target,
    JsonBody(order): JsonBody<CopyOrder>,
) -> Result<Response, Failure> {
    copy(&api, &caller, request, source, VolumeKind::Workspace, order).await
}

/// Saves a workspace's files as an image of its tenant.
#[utoipa::path(post, path = "/v1/workspaces/{name}/save-image", tag = "workspaces", request_body = CopyOrder,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 201, description = "Image saved", body = Applied)))]
pub(crate) async fn save_image(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(source): Target,
    JsonBody(order): JsonBody<CopyOrder>,
) -> Result<Response, Failure> {
    if crate::image::is_listed(&api.parts().committed.state(), &order.name) {
        let detail = format!("the catalog has an image named {}; choose another name", order.name);
        return Err(Failure::new(StatusCode::CONFLICT, "image-exists", detail));
    }
    copy(&api, &caller, request, source, VolumeKind::Image, order).await
}

async fn copy(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    source: VolumeName,
    kind: VolumeKind,
    CopyOrder { name, snapshot }: CopyOrder,
) -> Result<Response, Failure> {
    let state = match snapshot {
        Some(_) => fresh(api).await?.state,
        None => sync(api, caller, request, &source).await?,
    };
    let mut defaults = Defaults::of(find_for(&state, caller, &source)?.record);
    if kind == VolumeKind::Image {
        defaults.start = WorkspaceStart::default();
    }
    // Drop another member's job settings. In the copy, their secret and volume names would resolve to the new owner's
    // resources.
    let author = state.ownership(&Entity::Volume(source.clone())).owner;
    if author != state.user_of(caller.token) && author.is_some_and(|user| state.is_restricted(&source.tenant, user)) {
        defaults.start.0.remove("job");
    }
    // A copy does not inherit public access: its ports become private.
    if let Some(serde_json::Value::Array(mut ports)) = defaults.start.0.remove("public_ports") {
        let private = defaults.start.0.get("ports").and_then(|ports| ports.as_array());
        ports.extend(private.into_iter().flatten().cloned());
        defaults.start.0.insert("ports".to_owned(), ports.into());
    }
    let name = VolumeName::new(&source.tenant, kind, &name);
    let source = Some(VolumeSource {
        kind: source.kind,
        name: source.name,
        snapshot,
    });
    let action = VolumeAction::Create {
        image: None,
        request: defaults.encode(),
        source,
    };
    Ok(created(&propose_action(api, caller, request, &name, action).await?))
}

/// Shows a workspace, volume or saved image.
#[utoipa::path(get, path = "/v1/workspaces/{name}", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Its state", body = VolumeView)))]
pub(crate) async fn show(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Target(name): Target,
) -> Result<Response, Failure> {
    let volume = find_for(&reading.state, &caller, &name)?;
    Ok(reading.respond(&view::one(&api, &caller, &reading, volume).await))
}

/// Deletes a workspace, volume or saved image with all its snapshots, unless it is in use.
#[utoipa::path(delete, path = "/v1/workspaces/{name}", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Deleted", body = Applied)))]
pub(crate) async fn delete(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
) -> Result<Response, Failure> {
    Ok(propose_action(&api, &caller, request, &name, VolumeAction::Delete)
        .await?
        .applied())
}

/// Lists snapshots, newest first.
#[utoipa::path(get, path = "/v1/workspaces/{name}/snapshots", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Snapshots", body = SnapshotList)))]
pub(crate) async fn snapshots(caller: Caller, reading: Reading, Target(name): Target) -> Result<Response, Failure> {
    let volume = find_for(&reading.state, &caller, &name)?;
    let all = volume.files.list.iter().rev();
    let snapshots = all.map(|one| view::snapshot(&reading.state, volume, one)).collect();
    Ok(reading.respond(&SnapshotList { snapshots }))
}

/// Returns once the current snapshot has everything that was written before the request.
#[utoipa::path(post, path = "/v1/workspaces/{name}/snapshots", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Saved", body = Applied)))]
pub(crate) async fn take_snapshot(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
) -> Result<Response, Failure> {
    Ok(unchanged(
        request,
        sync(&api, &caller, request, &name).await?.applied.index,
    ))
}

/// Deletes all snapshots except the current one and those that leases read.
#[utoipa::path(delete, path = "/v1/workspaces/{name}/snapshots", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Snapshots deleted", body = Applied)))]
pub(crate) async fn delete_snapshots(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
) -> Result<Response, Failure> {
    let action = VolumeAction::DeleteSnapshots(None);
    Ok(propose_action(&api, &caller, request, &name, action).await?.applied())
}

#[derive(Deserialize)]
pub(crate) struct SnapshotPath {
    snapshot: u64,
}

/// Deletes an earlier snapshot.
#[utoipa::path(delete, path = "/v1/workspaces/{name}/snapshots/{snapshot}", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"), ("snapshot" = u64, Path, description = "Snapshot ID"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Snapshot deleted", body = Applied)))]
pub(crate) async fn delete_snapshot(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
    Path(path): Path<SnapshotPath>,
) -> Result<Response, Failure> {
    let action = VolumeAction::DeleteSnapshots(Some(path.snapshot));
    Ok(propose_action(&api, &caller, request, &name, action).await?.applied())
}

/// Makes a snapshot current, unless a lease writes. The files that it replaces remain as a snapshot.
#[utoipa::path(post, path = "/v1/workspaces/{name}/restore", tag = "workspaces", request_body = RestoreOrder,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Snapshot restored", body = Applied)))]
pub(crate) async fn restore(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
    JsonBody(order): JsonBody<RestoreOrder>,
) -> Result<Response, Failure> {
    let action = VolumeAction::Restore(order.snapshot);
    Ok(propose_action(&api, &caller, request, &name, action).await?.applied())
}
