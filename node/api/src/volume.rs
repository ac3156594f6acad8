//! Helpers for requests about workspaces, volumes and saved images: names, mounts and fresh snapshots.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::try_join_all;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::wire::workspace::{SNAPSHOT_PENDING, WorkspaceStart};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, Name, NodeId, RequestId, TenantId};
use holdfast_proto::image::Image;
use holdfast_proto::job::Output;
use holdfast_proto::lease::{LeaseKind, Spread};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::volume::shared::SharedAccess;
use holdfast_proto::volume::{Mount, Volume, VolumeAction, VolumeKind, VolumeName};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::RequestName;
use holdfast_storage::machine::volume::VolumeRef;
use serde::{Deserialize, Serialize};

use crate::Api;
use crate::auth::{Caller, tenant_of};
use crate::command::{AppliedCommand, issue};
use crate::problem::Failure;
use crate::read::fresh;

/// How long one request waits for a snapshot. Clients try another node after four seconds.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(2_500);
/// How long a save may take to succeed once a replica's node is back.
const RECOVERY_MS: u64 = 60_000;

/// The content of [`Volume::request`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Defaults {
    pub(crate) start: WorkspaceStart,
    /// The image's `NVIDIA_REQUIRE_CUDA`, so that a start needs no registry.
    pub(crate) require_cuda: Option<String>,
    /// Replaces `require_cuda` once the image has been changed, since a restore can bring back any earlier one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) require_cuda_by_image: BTreeMap<String, String>,
}

impl Defaults {
    pub(crate) fn of(record: &Volume) -> Self {
        serde_json::from_str(&record.request).unwrap_or_default()
    }

    pub(crate) fn require_cuda_of(&self, image: &Image) -> Option<String> {
        let listed = image
            .pinned
            .as_ref()
            .and_then(|pinned| self.require_cuda_by_image.get(pinned));
        listed.or(self.require_cuda.as_ref()).cloned()
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

/// An auxiliary command that a request issues in addition to its main command.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    /// Creates a workspace, or changes its image, before its start.
    Create,
    /// Stores a workspace's defaults for its next start.
    Remember,
    /// Deletes a new workspace whose first start was rejected.
    Undo,
    Snapshot(LeaseId),
}

impl Step {
    /// Derives the step's request ID from the main one, which makes retries idempotent.
    pub(crate) fn of(self, request: RequestId) -> RequestId {
        let number = match self {
            Self::Create => 1,
            Self::Remember => 2,
            Self::Undo => 3,
            Self::Snapshot(volume) => 4 + volume.index,
        };
        // Mix into all bits to avoid collisions with a client's sequential IDs.
        let random = request.random ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        RequestId { random, ..request }
    }
}

/// Returns the outcome of a request that was already applied or rejected, from the deduplication table.
pub(crate) fn outcome(state: &State, caller: &Caller, request: RequestId) -> Option<Result<AppliedCommand, Failure>> {
    let outcome = state.requests.get(&RequestName::of(&caller.principal(), request))?;
    let (index, events) = (outcome.index, Vec::new());
    Some(match outcome.refused.clone() {
        Some(rejection) => Err(Failure::rejected(*rejection, Some(index))),
        None => Ok(AppliedCommand { request, index, events }),
    })
}

pub(crate) fn name_of(
    caller: &Caller,
    tenant: Option<TenantId>,
    kind: VolumeKind,
    name: &str,
) -> Result<VolumeName, Failure> {
    Ok(VolumeName::new(&tenant_of(caller, tenant)?, kind, &name.parse()?))
}

/// Returns the kind of volume that a request's path is about.
pub(crate) fn kind_in(path: &str) -> Option<VolumeKind> {
    match path.split('/').nth(2)? {
        "workspaces" => Some(VolumeKind::Workspace),
        "volumes" => Some(VolumeKind::Volume),
        "saved-images" => Some(VolumeKind::Image),
        _ => None,
    }
}

pub(crate) fn find<'a>(state: &'a State, name: &VolumeName) -> Result<VolumeRef<'a>, Failure> {
    state
        .volume(name)
        .map_err(|rejection| Failure::rejected(rejection, None))
}

/// Like [`find`], but reports another member's private volume as not found.
pub(crate) fn find_for<'a>(state: &'a State, caller: &Caller, name: &VolumeName) -> Result<VolumeRef<'a>, Failure> {
    find_if(state, name, caller.sees_volume(state, name)).map_err(|failure| match caller.role {
        // An operator's lists cover all tenants, but a name is looked up in one.
        Role::Operator => {
            let hint = format!("; pass --tenant if it belongs to a tenant other than {}", name.tenant);
            failure.append_detail(&hint)
        }
        _ => failure,
    })
}

/// Finds a volume that a user's workloads may mount.
fn find_usable<'a>(state: &'a State, user: Option<&str>, name: &VolumeName) -> Result<VolumeRef<'a>, Failure> {
    let member = user.filter(|user| state.is_restricted(&name.tenant, user));
    let ownership = state.ownership(&Entity::Volume(name.clone()));
    find_if(state, name, member.is_none_or(|user| ownership.admits(user)))
}

fn find_if<'a>(state: &'a State, name: &VolumeName, is_visible: bool) -> Result<VolumeRef<'a>, Failure> {
    if !is_visible {
        let volume = Box::new(name.clone());
        return Err(Failure::rejected(Rejection::VolumeUnknown { volume }, None));
    }
    find(state, name)
}

pub(crate) async fn propose_action(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    name: &VolumeName,
    action: VolumeAction,
) -> Result<AppliedCommand, Failure> {
    issue(api, caller, request, action.on(name.clone())).await
}

/// Returns the name of the volume with this ID, or `None` if there is no such volume. Volumes and leases share one ID
/// space.
pub(crate) fn describe(state: &State, id: LeaseId) -> Option<String> {
    let name = state.volume_by_id(id)?.name;
    Some(format!("{} {}/{}", name.kind, name.tenant, name.name))
}

pub(crate) fn node_name(state: &State, node: NodeId) -> String {
    state
        .nodes
        .get(&node)
        .map_or_else(|| node.to_string(), |node| node.spec.label.to_string())
}

/// The time between two timestamps, rounded up to whole seconds.
pub(crate) fn age(then: Timestamp, now: Timestamp) -> Span {
    Span::seconds(now.since(then).0.div_ceil(1_000))
}

/// Says why a volume's newest files cannot be saved, and how old its snapshot is.
pub(crate) fn unsaved(state: &State, volume: VolumeRef<'_>, now: Timestamp) -> Option<String> {
    let (node, saved) = (node_name(state, volume.status.dirty?.node), volume.status.saved);
    let cause = match state.unsaved_node(volume) {
        Some(_) => format!(
            "node {node} keeps the newest files and cannot save them: {}",
            volume.status.failure.as_ref()?
        ),
        None => format!("node {node} is lost with the newest files"),
    };
    Some(format!(
        "{cause}; the saved files are from {saved} ({} ago)",
        age(saved, now)
    ))
}

/// Whether a replica's node has just come back, whose absence may be why the last save failed.
fn is_recovering(state: &State, volume: VolumeRef<'_>, now: Timestamp) -> bool {
    let holders = volume.head().into_iter().flat_map(|head| &head.holders);
    let mut nodes = holders.filter_map(|id| state.nodes.get(id));
    state.unsaved_node(volume).is_some()
        && nodes.any(|node| {
            node.status == NodeStatus::Ready
                && node.since > volume.status.saved
                && now.since(node.since).0 < RECOVERY_MS
        })
}

/// Returns a state in which a volume's current snapshot has everything that was written before the request was first sent.
pub(crate) async fn sync(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    name: &VolumeName,
) -> Result<Arc<State>, Failure> {
    let (reading, committed) = (fresh(api).await?, &api.parts().committed);
    let (before, now) = (find_for(&reading.state, caller, name)?, reading.now);
    let step = Step::Snapshot(before.id()).of(request);
    // A rollback between retries must fail the request, just like a rollback while it waits.
    let is_retry = outcome(&reading.state, caller, step).is_some();
    let rollback = before.status.rollback;
    let known_rollback = rollback.filter(|lost| !is_retry || lost.at.0 < request.client_ms);
    if (before.status.dirty.is_none() && !is_retry) || outcome(&reading.state, caller, request).is_some() {
        return Ok(reading.state.clone());
    }
    let index = propose_action(api, caller, step, name, VolumeAction::RequestSnapshot)
        .await?
        .index;
    let failed = |reason: &str| {
        Failure::new(
            StatusCode::CONFLICT,
            "snapshot-failed",
            format!("cannot take a snapshot of {name}: {reason}"),
        )
    };
    let mut deadline = std::pin::pin!(tokio::time::sleep(SNAPSHOT_WAIT));
    loop {
        let state = committed.state();
        let volume = find(&state, name)?;
        if let Some(lost) = volume.status.rollback.filter(|new| known_rollback != Some(*new)) {
            return Err(failed(&format!(
                "its node was lost; try again to use the files from {}",
                lost.files_from
            )));
        }
        if volume.status.dirty.is_none() || volume.status.saved_index >= index {
            return Ok(state);
        }
        // Report an earlier save failure only at the deadline, because the requested snapshot may still succeed.
        let cause = || unsaved(&state, volume, now).filter(|_| !is_recovering(&state, volume, now));
        tokio::select! {
            () = committed.advanced(state.applied.index) => {}
            () = &mut deadline => return Err(match cause() {
                Some(reason) => failed(&reason),
                None => Failure::new(StatusCode::SERVICE_UNAVAILABLE, SNAPSHOT_PENDING, format!("waiting for a snapshot of {name}")),
            }),
        }
    }
}

/// Takes fresh snapshots of everything that a lease with these fields reads.
pub(crate) async fn sync_mounts(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    tenant: &TenantId,
    fields: &Fields,
) -> Result<(), Failure> {
    let read = fields.mounts.iter().flatten();
    let read = read.filter(|mount| !mount.writable && mount.access.is_none());
    let names: Vec<_> = read.map(|mount| mount.of(tenant)).collect();
    try_join_all(names.iter().map(|name| sync(api, caller, request, name)))
        .await
        .map(drop)
}

/// Returns the root mount for `from_workspace`.
pub(crate) fn copied_root(options: &LeaseOptions) -> Option<Mount> {
    Some(Mount::new(
        VolumeKind::Workspace,
        options.from_workspace.clone()?,
        String::new(),
        false,
    ))
}

/// Returns the root mount if `image` names a saved image. Saved images take precedence over the catalog and the
/// registry. A member's private image does so only for that member, or it would shadow a public image for everyone.
fn saved_root(state: &State, tenant: &TenantId, user: Option<&str>, image: &Image) -> Option<Mount> {
    let mount = Mount::new(VolumeKind::Image, image.name.parse().ok()?, String::new(), false);
    let ownership = state.ownership(&Entity::Volume(mount.of(tenant)));
    let is_member = |user: Option<&str>| user.is_some_and(|user| state.is_restricted(tenant, user));
    let applies = ownership.is_shared || ownership.owner == user || !(is_member(user) || is_member(ownership.owner));
    (applies && image.archive.is_none() && state.volume(&mount.of(tenant)).is_ok()).then_some(mount)
}

/// Converts a lease request's saved image and named volumes into mounts, and sets the request's image to the root
/// mount's base image.
pub(crate) fn take_mounts(
    state: &State,
    tenant: &TenantId,
    user: Option<&str>,
    order: &mut LeaseOrder,
    root: Option<Mount>,
) -> Result<Fields, Failure> {
    if let Some(root) = root.as_ref().filter(|_| order.job.image.is_some()) {
        return Err(Failure::bad_request(format!(
            "invalid field `job.image`: workspace {} keeps its own image",
            root.name
        )));
    }
    let mut mounts = Vec::from_iter(root.or_else(|| saved_root(state, tenant, user, order.job.image.as_ref()?)));
    if let Some(root) = mounts.first() {
        order.job.image = find_usable(state, user, &root.of(tenant))?.image();
        if order
            .job
            .image
            .iter()
            .flat_map(|image| &image.archive)
            .any(|archive| !state.is_stored(archive))
        {
            let detail = format!(
                "{} has lost every replica of its image; restore its mirror",
                root.of(tenant)
            );
            return Err(Failure::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "image-unavailable",
                detail,
            ));
        }
    }
    let spans_nodes = order.nodes.is_some_and(|nodes| nodes > 1) || order.spread == Spread::Zones;
    for named in order
        .job
        .volumes
        .extract_if(.., |volume| !volume.source.starts_with('/'))
    {
        let invalid = |_| {
            Failure::bad_request("invalid field `job.volumes`: `source` must be a volume's name or an absolute path")
        };
        let name: Name = named.source.parse().map_err(invalid)?;
        let volume = find_usable(state, user, &VolumeName::new(tenant, VolumeKind::Volume, &name))?;
        let mount = match (&volume.record.on_root, named.writable) {
            (Some(_), Some(false)) => Mount::shared(name, named.target, SharedAccess::Read),
            (Some(_), _) => Mount::shared(name, named.target, SharedAccess::Write),
            (None, writable) => {
                let writable = writable.unwrap_or(!spans_nodes && order.kind != LeaseKind::Service);
                Mount::new(VolumeKind::Volume, name, named.target, writable)
            }
        };
        if mounts.iter().any(|other| !other.is_root() && other.name == mount.name) {
            return Err(Failure::bad_request(format!(
                "invalid field `job.volumes`: volume {} is mounted twice",
                mount.name
            )));
        }
        check_outputs(&order.job.outputs, &mount)?;
        order.single_node |= mount.writable && !spans_nodes;
        mounts.push(mount);
    }
    let mut fields = Fields::default();
    fields.mounts = (!mounts.is_empty()).then_some(mounts);
    Ok(fields)
}

/// Rejects an output on a shared volume, which no node would save.
fn check_outputs(outputs: &[Output], mount: &Mount) -> Result<(), Failure> {
    let is_on_it = |output: &&Output| Path::new("/workspace").join(&output.path).starts_with(&mount.target);
    match outputs.iter().find(is_on_it).filter(|_| mount.access.is_some()) {
        Some(output) => Err(Failure::bad_request(format!(
            "invalid field `job.outputs`: {} is on shared volume {}, which keeps it; leave that output out",
            output.path, mount.name
        ))),
        None => Ok(()),
    }
}

/// The inverse of [`take_mounts`], for a lease that has no workspace.
pub(crate) fn put_mounts(order: &mut LeaseOrder, mounts: &[Mount]) {
    for mount in mounts {
        let (name, target, writable) = (mount.name.to_string(), mount.target.clone(), Some(mount.may_write()));
        match mount.is_root() {
            true => {
                order.job.image = Some(Image {
                    name,
                    ..Image::default()
                })
            }
            false => order.job.volumes.push(holdfast_proto::job::Volume {
                source: name,
                target,
                writable,
            }),
        }
    }
}

/// Returns mounts as a lease's view has them: each that the workload may change is `writable`.
pub(crate) fn shown(mounts: &[Mount]) -> Vec<Mount> {
    let mut shown = mounts.to_vec();
    shown.iter_mut().for_each(|mount| mount.writable = mount.may_write());
    shown
}
