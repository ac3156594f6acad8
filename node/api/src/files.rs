//! `/v1/leases/{lease}/files`: a workload's files, from its node or else from its replicated outputs.

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt};
use holdfast_client::wire::FORWARDED;
use holdfast_proto::id::LeaseId;
use holdfast_storage::machine::State as Machine;
use serde::Deserialize;

use crate::Api;
use crate::auth::Caller;
use crate::backend::{Archive, JobError};
use crate::forward::{node_of, relay};
use crate::problem::Failure;
use crate::read::Reading;

#[derive(Debug, Deserialize)]
pub(crate) struct FileQuery {
    #[serde(default)]
    path: String,
    #[serde(default)]
    rank: u32,
}

/// Downloads a file or directory as a tar archive whose one top-level entry it is. Symlinks are archived, never followed.
#[utoipa::path(get, path = "/v1/leases/{lease}/files", tag = "leases", operation_id = "download_files",
    params(("lease" = String, Path, description = "Lease ID"),
        ("path" = Option<String>, Query, description = "Relative to the working directory (default: all of it)"),
        ("rank" = Option<u32>, Query, description = "Node rank (default 0)")),
    responses((status = 200, description = "A tar archive", content_type = "application/x-tar", body = Vec<u8>)))]
pub(crate) async fn download(
    State(api): State<Api>,
    caller: Caller,
    Reading { state, .. }: Reading,
    Path(id): Path<String>,
    Query(query): Query<FileQuery>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let slot = api.admit_download(&caller.party())?;
    let lease = id.parse()?;
    let from_node = async {
        match node_of(caller.lease(&state, &id)?, query.rank)? {
            node if node == api.parts().node => Ok(api.jobs()?.clone().scratch(lease, query.path.clone()).await?),
            node => Ok(relay(&api, node, lease, &uri, &headers)
                .await?
                .bytes_stream()
                .map_err(std::io::Error::other)
                .boxed()),
        }
    };
    let archive = match from_node.await {
        Ok(archive) => archive,
        Err(failure) if headers.contains_key(FORWARDED) => return Err(failure),
        Err(failure) => replicated(&api, &caller, &state, lease, query).await?.ok_or(failure)?,
    };
    let body = Body::from_stream(archive.inspect(move |_| {
        let _held = &slot;
    }));
    Ok(([(CONTENT_TYPE, "application/x-tar")], body).into_response())
}

async fn replicated(
    api: &Api,
    caller: &Caller,
    state: &Machine,
    lease: LeaseId,
    FileQuery { path, rank }: FileQuery,
) -> Result<Option<Archive>, Failure> {
    let Some(set) = state.checkpoints_of(lease).filter(|set| caller.sees(&set.tenant)) else {
        return Ok(None);
    };
    let Some(shard) = set.outputs.iter().find(|shard| shard.rank == rank) else {
        return Ok(None);
    };
    match api
        .jobs()?
        .clone()
        .output(lease, set.tenant.clone(), shard.clone(), path)
        .await
    {
        // While the lease is known, its node's error says more.
        Err(JobError::NotFound(_)) if state.leases.contains_key(&lease) => Ok(None),
        archive => Ok(Some(archive?)),
    }
}
