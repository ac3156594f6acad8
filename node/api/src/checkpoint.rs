//! `/v1/leases/{lease}/checkpoints` and `/v1/transfers`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use holdfast_base::error::chain;
use holdfast_client::wire::checkpoint::{CheckpointList, CheckpointView, FailoverView, TransferList};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::CopyReport;
use holdfast_client::wire::problem::code;
use holdfast_proto::checkpoint::{CheckpointChange, CheckpointSet, Shard, ShardedCheckpoint};
use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Digest, LeaseId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::{Lease, State as Machine};
use serde::Deserialize;

use crate::auth::Caller;
use crate::body::IdempotencyKey;
use crate::command::issue;
use crate::problem::Failure;
use crate::read::Reading;
use crate::{Api, archive};

/// How long a daemon restart may delay checkpoints before a warning. Equals the time for which files may stay
/// unprotected.
const RESTART_WARNING_MS: u64 = 10_000;

fn visible<'a>(state: &'a Machine, caller: &Caller, lease: LeaseId) -> Option<&'a CheckpointSet> {
    state
        .checkpoints_of(lease)
        .filter(|set| caller.sees_lease(state, &set.tenant, lease))
}

fn view(state: &Machine, checkpoint: &ShardedCheckpoint) -> CheckpointView {
    let zones = |shard: &Shard| -> Vec<_> {
        let holders = shard.holders.iter().filter_map(|node| state.nodes.get(node));
        holders
            .filter(|node| node.status == NodeStatus::Ready)
            .map(|node| &node.spec.zone)
            .collect()
    };
    let shards = checkpoint.shards.iter().map(zones);
    CheckpointView {
        checkpoint: checkpoint.clone(),
        replicas: shards.clone().map(|zones| zones.len()).min().unwrap_or(0),
        zones: shards.map(|zones| BTreeSet::from_iter(zones).len()).min().unwrap_or(0),
    }
}

/// When the running workload started. A spot price change opens a new billing interval but takes no checkpoint.
fn running_since(lease: &Lease) -> Option<Timestamp> {
    // `meter` holds the open billing interval and the lines already charged.
    let open = lease.meter.open?;
    let lines = lease.meter.lines.iter().filter(|line| line.epoch == open.epoch);
    Some(lines.rfold(
        open.from,
        |from, line| if line.until == from { line.from } else { from },
    ))
}

/// Whether a daemon restart, whose grace period ends at `grace_until`, has held up checkpoints for too long. `saved` is
/// the time of the newest checkpoint.
fn is_stalled(grace_until: Timestamp, saved: Option<Timestamp>, now: Timestamp) -> bool {
    let announced = Timestamp(grace_until.0.saturating_sub(NODE_QUIET_MS_MAX));
    // A node that stays up during a voter's restart also gets a restart grace period, and may still commit.
    saved <= Some(announced) && now.0 >= announced.0 + RESTART_WARNING_MS
}

/// Warns if a daemon restart is delaying checkpoints. Derived from replicated state, because the checkpoint
/// coordinator's own daemon may be the one that is down.
fn restart_warning(state: &Machine, lease: &Lease, saved: Option<Timestamp>, now: Timestamp) -> Option<String> {
    if lease.status != LeaseStatus::Active || !lease.requested.workload.checkpoints {
        return None;
    }
    lease.placement.as_ref()?.members.iter().find_map(|member| {
        let node = state.nodes.get(&member.allocation.node)?;
        let label = &node.spec.label;
        // `quiet_until` is the end of the node's announced downtime.
        is_stalled(node.quiet_until?, saved, now)
            .then(|| format!("new checkpoints are not protected: {label} is waiting for a daemon restart"))
    })
}

/// Describes the work that a failover would lose. Returns `None` if there is nothing to report, or if the lease's
/// checkpoints predate cluster version 10 and so have no timestamp.
pub(crate) fn failover(state: &Machine, lease: &Lease, now: Timestamp) -> Option<FailoverView> {
    let (set, fields) = (state.checkpoints_of(lease.id()), state.lease_fields(lease.id()));
    let newest = set.and_then(|set| state.restorable(set).ok().flatten());
    let since = running_since(lease).map(|from| from.max(newest.map_or(Timestamp(0), |newest| newest.taken)));
    let mut failover = FailoverView {
        checkpoint: newest.map(|newest| newest.name.clone()),
        would_lose_ms: since.map(|since| now.since(since).0),
        zones: newest.map_or(0, |newest| view(state, newest).zones),
        warning: restart_warning(state, lease, newest.map(|newest| newest.taken), now)
            .or_else(|| fields.checkpoint_warning.clone().filter(|warning| !warning.is_empty())),
        retries: fields.retries.unwrap_or(0),
        retries_used: fields.retries_used.unwrap_or(0),
    };
    // A workspace restarts from its snapshot.
    if let Some((workspace, since)) = state.workspace_of(lease.id()).zip(since) {
        let head = workspace.status.head.and_then(|id| workspace.snapshot(id));
        failover.checkpoint = head.map(|head| format!("snapshot {}", head.id));
        failover.zones = head.map_or(0, |head| view(state, head).zones);
        failover.would_lose_ms = Some(now.since(since.max(workspace.status.saved)).0);
    }
    (failover != FailoverView::default() && (set.is_some() || lease.checkpoints.is_empty())).then_some(failover)
}

/// The names of a lease's checkpoints. The events that commit or restore one have only its number and digest.
pub(crate) struct Names<'a>(BTreeMap<(u64, Digest), &'a str>);

impl<'a> Names<'a> {
    pub(crate) fn new(retained: Option<&'a CheckpointSet>, records: &'a [Arc<EventRecord>]) -> Self {
        let earlier = records.iter().filter_map(|record| match &record.event {
            Event::FieldsSet(set) => set.fields.checkpoints.as_deref(),
            _ => None,
        });
        let all = earlier.chain(retained).flat_map(|set| &set.list);
        Self(
            all.map(|checkpoint| ((checkpoint.step, checkpoint.manifest), checkpoint.name.as_str()))
                .collect(),
        )
    }

    pub(crate) fn of(&self, event: &Event) -> Option<&'a str> {
        let key = match event {
            Event::CheckpointCommitted { checkpoint, .. } => (checkpoint.step, checkpoint.manifest),
            Event::PlacementCommitted {
                restore: Some(restore), ..
            } => (restore.step, restore.manifest),
            _ => return None,
        };
        self.0.get(&key).copied()
    }
}

/// Lists a lease's checkpoints, which outlive it.
#[utoipa::path(get, path = "/v1/leases/{lease}/checkpoints", tag = "leases", operation_id = "list_checkpoints",
    params(("lease" = String, Path, description = "Lease ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Checkpoints", body = CheckpointList)))]
pub(crate) async fn list(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let (state, lease) = (&reading.state, id.parse()?);
    let set = visible(state, &caller, lease);
    if let (None, Err(unknown)) = (set, caller.lease(state, &id)) {
        archive::find(&api, &caller, lease).await?.ok_or(unknown)?;
    }
    let checkpoints = set
        .iter()
        .flat_map(|set| &set.list)
        .rev()
        .map(|checkpoint| view(state, checkpoint))
        .collect();
    let expires_ms = set.and_then(|set| set.expires).map(|at| at.0);
    Ok(reading.respond(&CheckpointList {
        lease,
        expires_ms,
        checkpoints,
    }))
}

#[derive(Deserialize)]
pub(crate) struct DownloadQuery {
    id: Option<u64>,
    #[serde(default)]
    rank: u32,
    #[serde(default)]
    all: bool,
    #[serde(default)]
    report: bool,
}

/// Downloads a checkpoint: the union of its shards. The connection is broken off if any data fails verification.
#[utoipa::path(get, path = "/v1/leases/{lease}/checkpoints/archive", tag = "leases", operation_id = "download_checkpoint",
    params(("lease" = String, Path, description = "Lease ID"),
        ("id" = Option<u64>, Query, description = "Checkpoint ID (default: the newest)"),
        ("all" = Option<bool>, Query, description = "Include the steps that a framework saved before its newest"),
        ("report" = Option<bool>, Query, description = "After the archive's last zero byte, add a JSON object with the `differing` paths"),
        ("rank" = Option<u32>, Query, description = "Whose file to take where ranks wrote the same path (default 0)")),
    responses((status = 200, description = "A tar archive", content_type = "application/x-tar", body = Vec<u8>)))]
pub(crate) async fn download(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
    Query(query): Query<DownloadQuery>,
) -> Result<Response, Failure> {
    let lease = id.parse()?;
    let unknown = || Failure::rejected(Rejection::CheckpointUnknown { lease }, None);
    let set = visible(&reading.state, &caller, lease).ok_or_else(unknown)?;
    let checkpoint = set
        .list
        .iter()
        .rfind(|one| query.id.is_none_or(|id| id == one.id))
        .ok_or_else(unknown)?;
    let slot = api.admit_download(&api.party(&caller))?;
    let opened = api.checkpoints.as_ref().ok_or_else(unknown)?.archive(
        lease,
        set.tenant.clone(),
        checkpoint.clone(),
        query.rank,
        query.all,
    );
    let (archive, differing) = opened.await.map_err(|error| {
        Failure::new(
            StatusCode::SERVICE_UNAVAILABLE,
            code::NODE_UNREACHABLE,
            format!("cannot read the checkpoint: {}", chain(&error)),
        )
    })?;
    let report = query.report.then(|| Ok(CopyReport::new(differing).to_trailer()));
    let body = Body::from_stream(archive.chain(stream::iter(report)));
    Ok((axum::Extension(slot), [(CONTENT_TYPE, "application/x-tar")], body).into_response())
}

/// Rejects unknown parameters, so that a misspelled `id` cannot delete every checkpoint.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DeleteQuery {
    id: Option<u64>,
}

/// Deletes the checkpoints of an ended lease.
#[utoipa::path(delete, path = "/v1/leases/{lease}/checkpoints", tag = "leases", operation_id = "delete_checkpoints",
    params(("lease" = String, Path, description = "Lease ID"),
        ("id" = Option<u64>, Query, description = "Checkpoint ID (default: all)")),
    responses((status = 200, description = "Checkpoints deleted", body = Applied)))]
pub(crate) async fn delete(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(lease): Path<String>,
    Query(DeleteQuery { id }): Query<DeleteQuery>,
) -> Result<Response, Failure> {
    let (lease, change) = (lease.parse()?, Box::new(CheckpointChange::Delete { id }));
    Ok(
        issue(&api, &caller, request, Command::ChangeCheckpoints { lease, change })
            .await?
            .applied(),
    )
}

/// Lists running and recent checkpoint transfers, from the memory of reachable nodes.
#[utoipa::path(get, path = "/v1/transfers", tag = "leases", operation_id = "list_transfers",
    responses((status = 200, description = "Transfers", body = TransferList)))]
pub(crate) async fn transfers(State(api): State<Api>, caller: Caller) -> Json<TransferList> {
    let mut transfers = match &api.checkpoints {
        Some(checkpoints) => checkpoints.transfers().await,
        None => Vec::new(),
    };
    let state = api.parts().committed.state();
    transfers.retain(|transfer| caller.sees_lease(&state, &transfer.tenant, transfer.lease));
    let ids = transfers.iter().map(|transfer| transfer.lease);
    let volumes = ids
        .filter_map(|id| Some((id.to_string(), crate::volume::describe(&state, id)?)))
        .collect();
    Json(TransferList { transfers, volumes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_stalls_checkpoints_after_ten_seconds_without_one() {
        let until = Timestamp(5_000 + NODE_QUIET_MS_MAX);
        // The restart was announced at 5,000 ms.
        for (saved, now, stalled) in [
            (Some(1_000), 14_999, false),
            (Some(1_000), 15_000, true),
            (None, 15_000, true),
            (Some(6_000), 22_000, false),
        ] {
            assert_eq!(is_stalled(until, saved.map(Timestamp), Timestamp(now)), stalled);
        }
    }
}
