//! `/v1/storage`: what counts towards a tenant's storage quota, and how the tenant deletes it.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::future::try_join_all;
use holdfast_client::wire::storage::{LeaseStorage, NodeFiles, StorageDeleted, StorageView};
use holdfast_client::wire::workspace::VolumeStorage;
use holdfast_proto::checkpoint::{CheckpointChange, CheckpointSet};
use holdfast_proto::command::Command;
use holdfast_proto::id::{LeaseId, Name, NodeId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::array::Array;

use crate::Api;
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::IdempotencyKey;
use crate::command::issue;
use crate::problem::Failure;
use crate::read::fresh;

/// Maximum leases in one response.
const LEASES_MAX: usize = 1_000;
/// Maximum array tasks whose scratch is deleted concurrently.
const DELETIONS_MAX: usize = 8;

fn known_tenant(state: &Machine, caller: &Caller, query: OfTenant) -> Result<TenantId, Failure> {
    let tenant = tenant_of(caller, query.tenant)?;
    match state.tenants.contains_key(&tenant) {
        true => Ok(tenant),
        false => Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None)),
    }
}

fn node_name(state: &Machine, node: NodeId) -> Option<Name> {
    Some(state.nodes.get(&node)?.spec.label.clone())
}

/// Shows a tenant's storage quota and what uses it.
#[utoipa::path(get, path = "/v1/storage", tag = "tenants", operation_id = "show_storage",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Its stored files", body = StorageView)))]
pub(crate) async fn show(
    State(api): State<Api>,
    caller: Caller,
    Query(query): Query<OfTenant>,
) -> Result<Response, Failure> {
    let reading = fresh(&api).await?;
    let (state, tenant) = (&reading.state, known_tenant(&reading.state, &caller, query)?);
    let mut view = StorageView::default();
    for (node, files) in api.jobs()?.clone().node_storage(tenant.clone()).await {
        match files {
            Some(files) => view.nodes.extend(Some(files).filter(|files| files.total() > 0)),
            None => view.unreachable.extend(node_name(state, node)),
        }
    }
    let stored = state.stored_by(&tenant);
    (view.upload_bytes, view.output_bytes, view.checkpoint_bytes) =
        (stored.uploads, stored.outputs, stored.checkpoints);
    let largest = view.nodes.iter().map(|node| node.total()).max();
    view.used_bytes = stored.total().saturating_add(largest.unwrap_or(0));
    view.quota_bytes = state.storage_quota(&tenant);
    let sets = state
        .checkpoint_sets()
        .filter(|(id, set)| set.tenant == tenant && !set.is_empty() && state.volume_by_id(*id).is_none())
        .filter(|(id, _)| caller.sees_lease(state, &tenant, *id));
    view.volume_bytes = stored.volumes;
    let volumes = state
        .volumes()
        .filter(|volume| volume.name.tenant == tenant && caller.sees_volume(state, volume.name));
    view.volumes.extend(volumes.map(|volume| VolumeStorage {
        kind: volume.name.kind,
        name: volume.name.name.clone(),
        snapshot_bytes: state.volume_bytes(volume),
        upload_bytes: volume.files.uploads.iter().map(|archive| archive.bytes).sum(),
    }));
    view.leases = rows(state, sets);
    view.leases.sort_by_key(|lease| {
        let kept = lease.output_bytes.saturating_add(lease.checkpoint_bytes);
        std::cmp::Reverse(kept.saturating_add(lease.upload_bytes))
    });
    view.leases.truncate(LEASES_MAX);
    Ok(reading.respond(&view))
}

/// Makes a row for each lease, and one for all the runs and tasks of an array.
fn rows<'a>(state: &Machine, sets: impl Iterator<Item = (LeaseId, &'a CheckpointSet)>) -> Vec<LeaseStorage> {
    let (mut rows, mut uploads) = (BTreeMap::<LeaseId, LeaseStorage>::new(), BTreeSet::new());
    for (lease, set) in sets {
        let array = state.enclosing_array(lease);
        let mut row = LeaseStorage::of(array.map_or(lease, Array::run), set);
        row.label = state.outcome_of(row.lease).and_then(|(_, label, _)| label.cloned());
        if let Some(array) = array {
            // A rerun usually has the same upload.
            let new = set
                .uploads
                .iter()
                .filter(|shard| uploads.insert((array.id, shard.root.digest)));
            row.upload_bytes = new.map(|shard| shard.bytes).fold(0, u64::saturating_add);
            let purged = array.is_purged.then_some(state.applied.stamp);
            row.expires_ms = purged.or(array.expires()).map(|at| at.0);
        }
        row.expires_ms.take_if(|_| state.reader_of(row.lease).is_some());
        let add = |sum: &mut LeaseStorage| {
            sum.upload_bytes = sum.upload_bytes.saturating_add(row.upload_bytes);
            sum.output_bytes = sum.output_bytes.saturating_add(row.output_bytes);
            sum.checkpoint_bytes = sum.checkpoint_bytes.saturating_add(row.checkpoint_bytes);
        };
        rows.entry(row.lease).and_modify(add).or_insert(row);
    }
    rows.into_values().collect()
}

/// Deletes the uploads, outputs, checkpoints and scratch of an ended lease or array.
#[utoipa::path(delete, path = "/v1/leases/{lease}/storage", tag = "leases", operation_id = "delete_lease_storage",
    params(("lease" = String, Path, description = "Lease ID")),
    responses((status = 200, description = "Where files are left", body = StorageDeleted)))]
pub(crate) async fn delete_lease(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(lease): Path<String>,
) -> Result<Response, Failure> {
    let (lease, change) = (lease.parse()?, Box::new(CheckpointChange::Purge));
    // Read the state first, because the lease's record may be pruned right after the command.
    let before = fresh(&api).await?.state;
    let array = before
        .array(lease)
        .map(|array| array.id)
        .or(before.lease_fields(lease).rerun)
        .unwrap_or(lease);
    let done = issue(&api, &caller, request, Command::ChangeCheckpoints { lease, change }).await?;
    let state = fresh(&api).await?.state;
    // No request can read the scratch of a pruned lease.
    let is_task = |id| state.lease_fields(id).task.is_some_and(|task| task.array == array);
    let ended = state.ended.values().filter(|id| **id == lease || is_task(**id));
    let leases = Vec::from_iter(ended.filter_map(|id| caller.lease(&before, &id.to_string()).ok()));
    let mut remaining = StorageDeleted::default();
    for batch in leases.chunks(DELETIONS_MAX) {
        let mut deletions = Vec::new();
        for ended_lease in batch {
            deletions.push(delete_on_nodes(
                &api,
                &state,
                ended_lease.requested.tenant.clone(),
                NodeFiles::Scratch,
                Some(ended_lease.id()),
            ));
        }
        for deleted in try_join_all(deletions).await? {
            remaining.in_use.extend(deleted.in_use);
            remaining.unreachable.extend(deleted.unreachable);
        }
    }
    for nodes in [&mut remaining.in_use, &mut remaining.unreachable] {
        nodes.sort();
        nodes.dedup();
    }
    Ok(done.respond(StatusCode::OK, &remaining))
}

/// Deletes a tenant's cache, its unpacked images, its uploads that no lease uses or its ended leases' scratch, on every node.
#[utoipa::path(delete, path = "/v1/storage/{files}", tag = "tenants", operation_id = "delete_node_storage",
    params(("files" = String, Path, description = "`cache`, `images`, `uploads` or `scratch`"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Where files are left", body = StorageDeleted)))]
pub(crate) async fn delete_files(
    State(api): State<Api>,
    caller: Caller,
    Path(files): Path<NodeFiles>,
    Query(query): Query<OfTenant>,
) -> Result<Json<StorageDeleted>, Failure> {
    let state = fresh(&api).await?.state;
    let tenant = known_tenant(&state, &caller, query)?;
    Ok(Json(delete_on_nodes(&api, &state, tenant, files, None).await?))
}

async fn delete_on_nodes(
    api: &Api,
    state: &Machine,
    tenant: TenantId,
    files: NodeFiles,
    lease: Option<LeaseId>,
) -> Result<StorageDeleted, Failure> {
    let mut deleted = StorageDeleted::default();
    for (node, is_gone) in api.jobs()?.clone().delete_files(tenant, files, lease).await {
        match is_gone {
            Some(true) => {}
            Some(false) => deleted.in_use.extend(node_name(state, node)),
            None => deleted.unreachable.extend(node_name(state, node)),
        }
    }
    Ok(deleted)
}
