//! The files of a volume or a workspace without a lease: downloads, uploads and mirrors.

pub(crate) mod mirror;
mod shared;
mod upload;

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::problem::code;
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::{Digest, RequestId};
use holdfast_proto::volume::{NewSnapshot, VolumeAction, VolumeName, VolumeProblem};
use holdfast_storage::machine::{State as Machine, volume::VolumeRef};
use serde::Deserialize;

use crate::auth::{Caller, grant};
use crate::backend::VolumePath;
use crate::command::{AppliedCommand, dry_run};
use crate::connect::{accept, splice};
use crate::problem::Failure;
use crate::read::Reading;
use crate::volume::{find_for, propose_action, unsaved};
use crate::workspace::Target;
use crate::{Api, worker};

const COMMIT_TRIES: u32 = 10;
const COMMIT_PAUSE: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
pub(crate) struct FileQuery {
    #[serde(default)]
    path: String,
    snapshot: Option<u64>,
    #[serde(default)]
    hard_links: bool,
}

/// Finds the volume of a request. One that a node has forwarded names it by its ID.
fn find<'a>(
    state: &'a Machine,
    caller: &Caller,
    name: &VolumeName,
    headers: &HeaderMap,
) -> Result<VolumeRef<'a>, Failure> {
    let id = name.name.as_str().parse().ok().filter(|_| grant::is_present(headers));
    let by_id = id.and_then(|id| state.volume_by_id(id));
    (by_id.filter(|volume| caller.sees_volume(state, volume.name))).map_or_else(|| find_for(state, caller, name), Ok)
}

/// Downloads a file or directory of a snapshot, as a tar archive whose one top-level entry it is.
///
/// While a lease writes, first `POST` to `snapshots` to get its latest changes. After a directory of a workspace's image follows a
/// JSON object, whose `missing` says what the archive lacks.
#[utoipa::path(get, path = "/v1/workspaces/{name}/files", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("path" = Option<String>, Query, description = "Relative to the volume's root, or to `/workspace` (default: all of it)"),
        ("snapshot" = Option<u64>, Query, description = "Snapshot ID (default: the current one)"),
        ("hard_links" = Option<bool>, Query, description = "Archive a file's further names as hard links, not as copies")),
    responses((status = 200, description = "A tar archive", content_type = "application/x-tar", body = Vec<u8>)))]
pub(crate) async fn download(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Target(name): Target,
    Query(query): Query<FileQuery>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let (slot, volume) = (
        api.admit_download(&api.party(&caller))?,
        find(&reading.state, &caller, &name, &headers)?,
    );
    if let Some(id) = query.snapshot.filter(|id| volume.snapshot(*id).is_none()) {
        return Err(Failure::rejected(
            volume.conflict(VolumeProblem::SnapshotUnknown(id)),
            None,
        ));
    }
    let path = VolumePath {
        volume: volume.id(),
        snapshot: query.snapshot.or(volume.status.head),
        path: query.path,
        hard_links: query.hard_links,
    };
    let body = match shared::download(&api, (&reading.state, volume), (&uri, &headers)).await? {
        Some(body) => body,
        None => Body::from_stream(api.jobs()?.clone().read_volume(path).await?),
    };
    Ok((axum::Extension(slot), [(CONTENT_TYPE, "application/x-tar")], body).into_response())
}

#[derive(Deserialize)]
pub(crate) struct ImportQuery {
    #[serde(default)]
    bytes: u64,
    mirror: Option<String>,
    #[serde(default)]
    create: bool,
}

/// Opens a WebSocket that makes a new current snapshot, from an upload or from a mirror. No lease may be writing.
///
/// A shared volume has no snapshots: it gets each file as that arrives, beside any other writer.
///
/// Messages are those of a lease's `connect`. For an upload, the client sends `{"put": "PATH"}`, a tar archive on stream 0, and then
/// `{"exit": 0}`, without which nothing changes. For a mirror it sends nothing, and gets progress on stream 2 and a summary on
/// stream 1. The server ends with `{"exit": 0}` once the snapshot is replicated and current, or with `{"error": "…"}`.
#[utoipa::path(get, path = "/v1/workspaces/{name}/import", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("bytes" = Option<u64>, Query, description = "The size of the upload, to check the quota and the disk before it is sent"),
        ("mirror" = Option<String>, Query, description = "Restore the mirror at this `s3://` URL"),
        ("create" = Option<bool>, Query, description = "Restore the mirror as a new volume, or as a new, stopped workspace")),
    responses((status = 101, description = "Switched to WebSocket")))]
pub(crate) async fn import(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Target(name): Target,
    Query(query): Query<ImportQuery>,
    mut request: Request,
) -> Result<Response, Failure> {
    let (slot, state, bytes) = (api.admit_stream(&api.party(&caller))?, &reading.state, query.bytes);
    let found = find(state, &caller, &name, request.headers());
    if let Some(volume) = found.as_ref().ok().filter(|volume| volume.record.on_root.is_some()) {
        return shared::upload((api, caller, slot), (state, *volume), &query, request).await;
    }
    if grant::is_present(request.headers()) {
        // A forwarded import. The client-facing node commits the snapshot that this node builds.
        let (volume, jobs) = (found?.id(), api.jobs()?.clone());
        let build =
            move |input, output| async move { Ok(jobs.write_volume(volume, bytes, input, output).await.map(|()| 0)?) };
        return accept(api, caller, request, slot, build).await;
    }
    let volume = match (&query.mirror, query.create) {
        (None, true) => {
            return Err(Failure::bad_request(
                "invalid query parameter `create`: it needs `mirror`",
            ));
        }
        (_, true) => {
            let create = VolumeAction::Create {
                image: None,
                request: String::new(),
                source: None,
            };
            dry_run(&api, &caller, state, create.on(name.clone())).map(|()| None)?
        }
        (_, false) => Some(found?),
    };
    volume.map_or(Ok(()), |volume| check_writable(&api, &caller, state, volume))?;
    // An upload would silently discard the unsaved files that a lost node may still recover.
    if let Some(why) = volume
        .filter(|_| query.mirror.is_none())
        .and_then(|volume| unsaved(state, volume, reading.now))
    {
        let detail = format!("cannot copy to {name}: {why}; to continue from those, restore its current snapshot");
        return Err(Failure::new(
            axum::http::StatusCode::CONFLICT,
            "snapshot-failed",
            detail,
        ));
    }
    if request.headers_mut().remove(FORWARDED).is_none() && !state.may_vote(api.parts().node) {
        let peer = worker::relay_upgrade(&api, request.uri(), request.headers()).await?;
        return Ok(splice(api, caller, request, peer, slot));
    }
    let (volume, headers) = (volume.map(VolumeRef::id), request.headers().clone());
    let import = Import {
        api: api.clone(),
        caller: caller.clone(),
        name,
    };
    accept(api, caller, request, slot, move |input, output| async move {
        match (query.mirror, volume) {
            (None, Some(volume)) => import.upload(volume, bytes, headers, input).await,
            (url, _) => {
                drop(input);
                import.restore(volume, url.unwrap_or_default(), output).await
            }
        }
        .map(|()| 0)
    })
    .await
}

/// Dry-runs the import, so that a rejection comes before the transfer instead of after it.
fn check_writable(api: &Api, caller: &Caller, state: &Machine, volume: VolumeRef<'_>) -> Result<(), Failure> {
    let root = Chunk {
        digest: Digest::default(),
        bytes: 0,
    };
    let shard = Shard {
        rank: 0,
        root,
        bytes: 0,
        holders: vec![api.parts().node],
    };
    let empty_import = VolumeAction::Import(
        volume.id(),
        NewSnapshot {
            shard,
            parent: volume.status.head,
            shared_bytes: 0,
        },
    );
    dry_run(api, caller, state, empty_import.on(volume.name.clone())).map_err(|failure| {
        let writer = state
            .writer_of(volume)
            .filter(|lease| lease.end_reason().is_none() && caller.sees_lease(state, &volume.name.tenant, lease.id()))
            .map(|lease| lease.id());
        let mut mounts = writer.into_iter().flat_map(|lease| state.mounts_of(lease));
        match writer.zip(mounts.find(|mount| !mount.is_root() && mount.name == volume.name.name)) {
            Some((lease, mount)) => {
                failure.append_detail(&format!("; to add files now, copy them to {lease}:{}/", mount.target))
            }
            None => failure,
        }
    })
}

/// A request for a new snapshot, on a node that may commit for its caller.
#[derive(Clone)]
struct Import {
    api: Api,
    caller: Caller,
    name: VolumeName,
}

impl Import {
    /// Repeats a command while its outcome is unknown, so that an election does not waste a long transfer.
    async fn commit(&self, action: VolumeAction) -> Result<AppliedCommand, Failure> {
        let (parts, mut tries) = (self.api.parts(), 1..COMMIT_TRIES);
        let request = RequestId {
            client_ms: parts.clock.wall_ms(),
            random: parts.entropy.random_u64(),
        };
        loop {
            match propose_action(&self.api, &self.caller, request, &self.name, action.clone()).await {
                Err(failure) if failure.problem().code == code::OUTCOME_UNKNOWN && tries.next().is_some() => {
                    tokio::time::sleep(COMMIT_PAUSE).await
                }
                outcome => return outcome,
            }
        }
    }
}
