//! `/v1/leases/{lease}/files`: a workload's files, from its node or else from its replicated outputs.

mod merged;
mod saved;

use axum::body::{Body, to_bytes};
use axum::extract::{Path, Query, State};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt};
use holdfast_client::segment;
use holdfast_client::wire::FORWARDED;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::version;
use holdfast_storage::machine::State as Machine;
use serde::Deserialize;

use crate::Api;
use crate::auth::Caller;
use crate::backend::{Archive, JobError};
use crate::forward::{self, node_of};
use crate::merge::Selection;
use crate::problem::Failure;
use crate::read::Reading;

/// Enough for every entry of the largest merge.
const SELECTION_BYTES_MAX: usize = merged::MEMORY_BYTES_MAX / 8;

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct FileQuery {
    #[serde(default)]
    path: String,
    rank: Option<u32>,
    #[serde(default)]
    merge: bool,
    /// Between nodes only: `listing`, or `members` with their hashes as the body.
    select: Option<String>,
    consistency: Option<String>,
}

/// Downloads a file or directory as a tar archive whose one top-level entry it is. Symlinks are archived, never followed.
#[utoipa::path(get, path = "/v1/leases/{lease}/files", tag = "leases", operation_id = "download_files",
    params(("lease" = String, Path, description = "Lease ID"),
        ("path" = Option<String>, Query, description = "Relative to the working directory (default: all of it)"),
        ("rank" = Option<u32>, Query, description = "Node rank (default 0)"),
        ("merge" = Option<bool>, Query, description = "Without `rank`, merge the files of all ranks of a gang. A JSON object then \
            follows the archive's last zero byte, with `differing` paths, `differing_count`, `missing` ranks and `incomplete`")),
    responses((status = 200, description = "A tar archive", content_type = "application/x-tar", body = Vec<u8>)))]
pub(crate) async fn download(
    State(api): State<Api>,
    caller: Caller,
    Reading { state, .. }: Reading,
    Path(id): Path<String>,
    Query(query): Query<FileQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let mut slot = api.admit_download(&api.party(&caller))?;
    if query.select.is_some() {
        // A merge reads the ranks in turn.
        slot.idle_max = crate::admission::STREAM_IDLE_MAX;
    }
    let (lease, rank, is_forwarded) = (id.parse()?, query.rank.unwrap_or(0), headers.contains_key(FORWARDED));
    crate::array::require_workload(&state, &caller, lease)?;
    // Nodes of earlier releases cannot list their files.
    let should_merge = query.merge && query.rank.is_none() && state.cluster.level >= version::ACCOUNTING;
    let selection = match query.select.as_deref().filter(|_| is_forwarded) {
        Some("listing") => Selection::Listing,
        Some("members") => {
            let hashes = to_bytes(body, SELECTION_BYTES_MAX).await;
            let hashes = hashes.map_err(|error| Failure::bad_request(error.to_string()))?;
            Selection::Members(hashes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect())
        }
        _ => Selection::All,
    };
    let download = Download {
        api,
        lease,
        query,
        headers,
    };
    let ranks = download.ranks(&caller, &state);
    let archive = if is_forwarded {
        download
            .read_node(download.node(&caller, &state, rank).await?, rank, selection)
            .await?
    } else if should_merge && ranks.iter().any(|rank| *rank > 0) {
        merged::archive(download, &caller, &state, ranks).await?
    } else {
        download.read_rank(&caller, &state, rank).await?
    };
    let body = Body::from_stream(archive);
    Ok((axum::Extension(slot), [(CONTENT_TYPE, "application/x-tar")], body).into_response())
}

/// A request for one path of a lease.
#[derive(Clone)]
struct Download {
    api: Api,
    lease: LeaseId,
    query: FileQuery,
    headers: HeaderMap,
}

/// One rank's replicated outputs.
type Outputs = (TenantId, Shard);

impl Download {
    /// Returns the ranks of the last attempt or, if they are unknown, all ranks up to the highest that has outputs.
    fn ranks(&self, caller: &Caller, state: &Machine) -> Vec<u32> {
        let lease = caller.lease(state, &self.lease.to_string()).ok();
        let set = state
            .checkpoints_of(self.lease)
            .filter(|set| caller.sees_lease(state, &set.tenant, self.lease));
        let recorded = set
            .and_then(|_| state.output_history(self.lease))
            .map(|history| history.ranks);
        let placed = || Some(lease?.placement.as_ref()?.members.len() as u32);
        let highest = || Some(set?.outputs.last()?.rank + 1);
        (0..recorded.or_else(placed).or_else(highest).unwrap_or(0)).collect()
    }

    async fn node(&self, caller: &Caller, state: &Machine, rank: u32) -> Result<NodeId, Failure> {
        if !state.leases.contains_key(&self.lease)
            && (crate::array::enclosing(state, caller, self.lease).is_some()
                || matches!(crate::archive::find(&self.api, caller, self.lease).await, Ok(Some(_))))
        {
            return Err(JobError::NotFound(format!(
                "{} has no saved outputs, and its working directory is gone",
                self.lease
            ))
            .into());
        }
        node_of(caller.lease(state, &self.lease.to_string())?, rank)
    }

    fn outputs(&self, caller: &Caller, state: &Machine, rank: u32) -> Option<Outputs> {
        let set = state
            .checkpoints_of(self.lease)
            .filter(|set| caller.sees_lease(state, &set.tenant, self.lease))?;
        let shard = set.outputs.iter().find(|shard| shard.rank == rank)?;
        Some((set.tenant.clone(), shard.clone()))
    }

    async fn read_rank(&self, caller: &Caller, state: &Machine, rank: u32) -> Result<Archive, Failure> {
        let from_node = async {
            self.read_node(self.node(caller, state, rank).await?, rank, Selection::All)
                .await
        };
        match (from_node.await, self.outputs(caller, state, rank)) {
            (Err(failure), Some(outputs)) => match saved::archive(self, state, outputs).await {
                // While the lease is still in the state, its node's error is more informative.
                Err(JobError::NotFound(_)) if state.leases.contains_key(&self.lease) => Err(failure),
                archive => Ok(archive?),
            },
            (result, _) => result,
        }
    }

    async fn read_node(&self, node: NodeId, rank: u32, selection: Selection) -> Result<Archive, Failure> {
        let Self {
            api,
            lease,
            query,
            headers,
        } = self;
        if node == api.parts().node {
            return Ok(api
                .jobs()?
                .clone()
                .scratch(*lease, query.path.clone(), selection)
                .await?);
        }
        let (select, body) = match selection {
            Selection::All => ("all", None),
            Selection::Listing => ("listing", None),
            Selection::Members(hashes) => ("members", Some(hashes.into_iter().flat_map(u64::to_le_bytes).collect())),
        };
        let (path, consistency) = (
            segment(&query.path),
            segment(query.consistency.as_deref().unwrap_or("linearizable")),
        );
        let url = format!("/v1/leases/{lease}/files?rank={rank}&path={path}&select={select}&consistency={consistency}");
        let response = forward::get(api, node, *lease, &url, headers, body).await?;
        Ok(response.bytes_stream().map_err(std::io::Error::other).boxed())
    }

    async fn read_outputs(&self, (tenant, shard): Outputs, selection: Selection) -> Result<Archive, JobError> {
        self.api
            .jobs()?
            .clone()
            .output(self.lease, tenant, shard, self.query.path.clone(), selection)
            .await
    }
}
