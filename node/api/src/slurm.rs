//! `/v1/slurm`: partitions, nodes and jobs, as `holdfast slurm` shows them.

mod row;

use std::collections::BTreeSet;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::slurm::{PartitionAlias, SlurmJobs, SlurmNode, SlurmSite};
use holdfast_proto::catalog;
use holdfast_proto::command::Command;
use holdfast_proto::event::LeaseRequested;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, Name, TenantId};
use holdfast_proto::job::Volume;
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::setting::Setting;
use holdfast_proto::slurm::name_for;
use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::state::Node;
use holdfast_storage::machine::view::FreeResources;
use serde::Deserialize;

use self::row::Rows;
use crate::auth::{Caller, tenant_of};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};
use crate::{Api, archive};

/// Archived leases that one request examines, and those whose events it reads.
const SCAN_MAX: usize = 100_000;
const READ_MAX: usize = 5_000;
/// IDs that one request may name.
const IDS_MAX: usize = 1_000;
/// Archived leases read under one lock of the index.
const SCAN_BATCH: usize = 2_000;

/// Shows the nodes and partition aliases that the caller can submit to.
#[utoipa::path(get, path = "/v1/slurm", tag = "leases", operation_id = "show_slurm_site",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The site", body = SlurmSite)))]
pub(crate) async fn site(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let (state, tenant, mut site) = (&reading.state, tenant_of(&caller, None)?, SlurmSite::default());
    site.aliases = state.fields_of(&Entity::Cluster).partitions.clone().unwrap_or_default();
    let nodes = state.present_nodes().filter(|node| node.spec.role != NodeRole::Witness);
    site.nodes = nodes.map(|node| node_view(state, &tenant, node)).collect();
    site.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    site.is_trusted = state.sandbox_uid(&tenant).is_none();
    if site.is_trusted {
        site.roots = state.shared_roots().values().map(|root| root.path.clone()).collect();
    }
    Ok(reading.respond(&site))
}

fn node_view(state: &Machine, tenant: &TenantId, node: &Node) -> SlurmNode {
    let (id, capacity, mut view) = (node.spec.node, FreeResources::capacity_of(node), SlurmNode::default());
    let slots = Vec::from_iter(node.devices.iter().filter_map(|device| state.devices.get(device)));
    for slot in &slots {
        *view.gpus.entry(slot.device.model.clone()).or_default() += 1;
    }
    view.used_gpus = slots.iter().filter(|slot| slot.holder.is_some()).count() as u32;
    view.used_cpu_milli = capacity
        .cpu_milli
        .saturating_sub(state.free_resources(node, None).cpu_milli);
    let is_busy = view.used_gpus > 0;
    let name = match (node.status, node.cordoned.is_some(), is_busy) {
        (NodeStatus::Ready, true, true) => "draining",
        (NodeStatus::Ready, true, false) => "drained",
        (NodeStatus::Ready, _, false) => "idle",
        (NodeStatus::Ready, ..) if slots.iter().all(|slot| slot.holder.is_some()) => "allocated",
        (NodeStatus::Ready, ..) => "mixed",
        _ => "down",
    };
    (view.name, view.state) = (node.spec.label.to_string(), name.to_owned());
    (view.cpu_milli, view.memory_mib) = (capacity.cpu_milli, capacity.memory_mib);
    if let Some(spare) = state.cpu_capacity(node, tenant) {
        (view.spare_cpu_milli, view.spare_memory_mib) = (spare.cpu_milli, spare.memory_mib);
    }
    if let Some(containers) = state.host_of(id).and_then(|host| host.containers.as_ref()) {
        let is_offered = |path: &String| {
            let (source, target, writable) = (path.clone(), path.clone(), None);
            containers
                .shares(
                    tenant,
                    &Volume {
                        source,
                        target,
                        writable,
                    },
                )
                .is_some()
        };
        let paths = containers.volumes.iter().map(|shared| shared.path.clone());
        view.paths = paths.filter(is_offered).collect();
    }
    view
}

/// Creates or replaces a partition alias.
#[utoipa::path(put, path = "/v1/slurm/partitions/{name}", tag = "cluster", operation_id = "set_partition", request_body = PartitionAlias,
    params(("name" = String, Path, description = "Partition name")),
    responses((status = 200, description = "Alias stored", body = Applied)))]
pub(crate) async fn set_partition(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    JsonBody(alias): JsonBody<PartitionAlias>,
) -> Result<Response, Failure> {
    let present = api.parts().committed.state().models();
    let models = alias.models.iter().map(|model| catalog::resolve(model, &present));
    let setting = Box::new(Setting::Partition(name.parse()?, Some(models.collect())));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

/// Deletes a partition alias. Jobs that have named it are not affected.
#[utoipa::path(delete, path = "/v1/slurm/partitions/{name}", tag = "cluster", operation_id = "delete_partition",
    params(("name" = String, Path, description = "Partition name")),
    responses((status = 200, description = "Alias deleted", body = Applied)))]
pub(crate) async fn delete_partition(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::Partition(name.parse()?, None));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

#[derive(Debug, Deserialize)]
pub(crate) struct JobQuery {
    ids: Option<String>,
    ended_since_ms: Option<u64>,
    name: Option<String>,
}

/// Whether a lease with this label may be a job of the wanted name, or one of its tasks.
fn may_name(wanted: Option<&Name>, label: Option<&Name>) -> bool {
    wanted.is_none_or(|wanted| label.is_some_and(|label| label.as_str().starts_with(wanted.as_str())))
}

/// Lists the jobs that the caller may see, without workspaces and services. An array's tasks that have not started are one item.
#[utoipa::path(get, path = "/v1/slurm/jobs", tag = "leases", operation_id = "show_slurm_jobs",
    params(("ids" = Option<String>, Query, description = "Only these comma-separated lease numbers; an array's stands for all its tasks"),
        ("ended_since_ms" = Option<u64>, Query, description = "Also the jobs that have ended since this time"),
        ("name" = Option<String>, Query, description = "Only jobs of this name"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Jobs", body = SlurmJobs)))]
pub(crate) async fn jobs(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Query(query): Query<JobQuery>,
) -> Result<Response, Failure> {
    let (ids, mut is_partial) = select(&api, &caller, &reading, &query).await?;
    let (state, mut archived) = (&reading.state, Vec::new());
    if query.ended_since_ms.is_some() && !reading.past {
        let tasks = |id: LeaseId| {
            state
                .array(id)
                .into_iter()
                .flat_map(|array| state.task_history(array.id, 0))
        };
        let all = ids.iter().flat_map(|id| tasks(*id).map(|task| task.lease).chain([*id]));
        let mut evicted = BTreeSet::from_iter(all.filter(|id| !state.leases.contains_key(id)))
            .into_iter()
            .rev();
        for id in evicted.by_ref().take(READ_MAX) {
            archived.extend(archive::find(&api, &caller, id).await?.map(|found| (id, found)));
        }
        // A task's record has its state, if not its times.
        is_partial |= evicted.any(|id| state.enclosing_array(id).is_none());
    }
    off_runtime(move || {
        let mut rows = Rows::new(&reading, &caller, query.ended_since_ms, archived.into_iter().collect())?;
        ids.into_iter().for_each(|id| rows.add(id));
        let mut list = SlurmJobs::default();
        (list.jobs, list.is_partial) = (rows.finish(), is_partial);
        list.jobs
            .retain(|row| query.name.as_ref().is_none_or(|name| *name == row.job.name));
        Ok(reading.respond(&list))
    })
    .await
}

/// Returns the single leases and arrays that a query may concern, and whether the archive has more.
async fn select(
    api: &Api,
    caller: &Caller,
    reading: &Reading,
    query: &JobQuery,
) -> Result<(BTreeSet<LeaseId>, bool), Failure> {
    let state = &reading.state;
    let is_visible = |requested: &LeaseRequested| caller.sees_lease(state, &requested.tenant, requested.lease);
    if let Some(ids) = &query.ids {
        let invalid = |_| Failure::bad_request("invalid query parameter `ids`: expected numbers, separated by commas");
        let ids = ids
            .split(',')
            .map(|id| id.parse().map(LeaseId::from_index).map_err(invalid));
        let mut ids: BTreeSet<_> = ids.collect::<Result<_, _>>()?;
        if ids.len() > IDS_MAX {
            return Err(Failure::bad_request(format!(
                "invalid query parameter `ids`: expected at most {IDS_MAX}"
            )));
        }
        ids.retain(|id| {
            state
                .array(*id)
                .is_none_or(|array| is_visible(&array.template.requested))
        });
        return Ok((ids, false));
    }
    let whole = |id| state.enclosing_array(id).map_or(id, |array| array.id);
    let (wanted, mut ids) = (query.name.as_deref().and_then(name_for), BTreeSet::new());
    let is_recent = |at: u64| query.ended_since_ms.is_some_and(|since| at >= since);
    for lease in state.leases.values() {
        if (!lease.status.is_ended() || is_recent(lease.since.0))
            && may_name(wanted.as_ref(), lease.requested.label.as_ref())
            && is_visible(&lease.requested)
        {
            ids.insert(whole(lease.id()));
        }
    }
    if query.ended_since_ms.is_none() || reading.past {
        return Ok((ids, false));
    }
    let (tenant, mut before) = (caller.tenant.as_ref().filter(|_| !caller.sees_all()), None);
    for _ in 0..SCAN_MAX / SCAN_BATCH {
        let batch = api.parts().committed.ended(tenant.cloned(), before, SCAN_BATCH).await?;
        let matching = batch.iter().filter(|ended| {
            is_recent(ended.ended_at.0)
                && may_name(wanted.as_ref(), ended.label.as_ref())
                && caller.sees_lease(state, &ended.tenant, ended.lease)
        });
        ids.extend(matching.map(|ended| whole(ended.lease)));
        match batch.get(SCAN_BATCH - 1).filter(|last| is_recent(last.ended_at.0)) {
            Some(last) => before = Some(last.end),
            None => return Ok((ids, false)),
        }
    }
    Ok((ids, true))
}
