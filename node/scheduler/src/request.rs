//! Builds a lease's demand, and checks whether the lease may be placed yet.
//!
//! All planning starts here, so placements, forecasts and explanations agree.

use holdfast_proto::billing::account::Cause;
use holdfast_proto::catalog;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::condition::{Condition, labels, milli, only, preferred};
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::limits::LEASE_ATTEMPTS_MAX;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Member, Placement};

use crate::cluster_view::ClusterView;
use crate::demand::{BaseDemand, Demand, Network};
use crate::limits::Limits;
use crate::reason::{Reason, diagnose};

/// How long after its grace period a displaced lease waits for the preempting lease to be placed.
const YIELD_MS: u64 = 60_000;
/// Tasks of an input whose holders are checked before a placement. The node waits for the rest while it prepares.
const INPUT_TASKS_MAX: usize = 1_024;

/// Builds a lease's demand, capped by quota but not by its tenant's other limits.
pub(crate) fn of<'a>(state: &'a State, lease: &'a Lease) -> Demand<'a> {
    let requested = &lease.requested;
    let request = &requested.request;
    let conditions = state.conditions_of(lease.id());
    let (mut models, alike) = models(state, (request, conditions), requested.terms.plan, requested.tariff);
    models.retain(|model| !state.exceeds_ceiling(lease, model));
    let alike = alike.min(models.len().max(1));
    let fields = state.lease_fields(lease.id());
    let base = BaseDemand {
        lease: lease.id(),
        request,
        models,
        alike,
        devices_max: state.most_devices(lease).min(quota_left(state, lease)),
        milli: state.milli_of(lease.id()),
        failed_on: &lease.failed_on,
        prefer: preferred(conditions),
        only: only(conditions),
        labels: labels(conditions),
    };
    Demand {
        context: Some(crate::demand::LeaseContext(state, lease)),
        ..Demand::new(state, base, &requested.tenant, fields)
    }
}

/// Sentinel id for a request that is not a lease, and so owns no allocation.
pub(crate) const NO_LEASE: LeaseId = LeaseId {
    cell: u32::MAX,
    index: u64::MAX,
};

/// Builds the demand of a request that is not yet a lease.
pub(crate) fn of_new<'a>(
    state: &'a State,
    (request, conditions): (&'a ResourceRequest, &'a [Condition]),
    plan: Plan,
) -> Demand<'a> {
    let (models, alike) = models(state, (request, conditions), plan, state.cluster.tariff);
    let base = BaseDemand {
        lease: NO_LEASE,
        request,
        models,
        alike,
        devices_max: request.devices_max,
        milli: milli(conditions),
        failed_on: &[],
        prefer: preferred(conditions),
        only: only(conditions),
        labels: labels(conditions),
    };
    Demand {
        network: Network::of(state),
        ..base.into()
    }
}

/// Builds a lease's demand within its tenant's limits, or returns why it may not be placed yet.
pub(crate) fn ready<'a>(
    state: &'a State,
    limits: &mut Limits,
    lease: &'a Lease,
    now: Timestamp,
) -> Result<Demand<'a>, Reason> {
    let node_name = |node| {
        let known = state.nodes.get(&node);
        known.map_or_else(|| node.to_string(), |node| node.spec.label.to_string())
    };
    // `given_up` marks a placement that was abandoned, as after a preemption.
    // A preempted spot lease must release everything first, or it could retake the devices that it was preempted for.
    let spot = lease.requested.terms.plan == Plan::Spot;
    let is_preempted = |placement: &Placement| spot && placement.given_up;
    let holds = |member: &Member| match lease.placement.as_ref().is_some_and(is_preempted) {
        true => !member.released,
        false => member.may_run(),
    };
    let members = || lease.placement.iter().flat_map(|placement| &placement.members);
    // A new placement would kill the ranks that are still writing their last checkpoint or their outputs.
    let has_outputs = || state.job_of(lease.id()).is_some_and(|job| !job.outputs.is_empty());
    let saving = |placement: &Placement| placement.given_up && (lease.requested.workload.checkpoints || has_outputs());
    let awaits_all = lease
        .placement
        .as_ref()
        .is_some_and(|placement| is_preempted(placement) || saving(placement));
    if !lease.is_placeable() || (awaits_all && members().any(holds)) {
        let running = members().filter(|member| holds(member));
        return Err(Reason::StillRuns {
            nodes: running.map(|member| node_name(member.allocation.node)).collect(),
        });
    }
    if state.disk_wait(now).is_some() {
        return Err(Reason::everywhere(
            "the restored cluster is waiting for its surviving disks".to_owned(),
        ));
    }
    if let Some(holders) = unreachable_holders(state, lease) {
        return Err(Reason::StateAway {
            holders: holders.into_iter().map(node_name).collect(),
        });
    }
    let mut uploads = state.uploads_of(lease.id()).1.iter();
    let is_unreachable = |holders: &[NodeId]| {
        let any = |wanted: fn(NodeStatus) -> bool| holders.iter().any(|node| wanted(state.status_of(*node)));
        !any(|status| status == NodeStatus::Ready) && any(|status| status != NodeStatus::Removed)
    };
    if let Some(upload) = uploads.find(|upload| is_unreachable(&upload.holders)) {
        return Err(Reason::UploadAway(
            upload.holders.iter().copied().map(node_name).collect(),
        ));
    }
    if let Some(input) = inputs_at_risk(state, lease).find(|input| is_unreachable(&input.holders)) {
        let holders = Vec::from_iter(input.holders.iter().copied().map(node_name)).join(", ");
        return Err(Reason::everywhere(format!(
            "an input is on unreachable nodes: {holders}"
        )));
    }
    if state.awaits_tasks(lease) {
        return Err(Reason::everywhere(
            "an array uses the tenant's GPU quota; it starts as tasks end".to_owned(),
        ));
    }
    if let Some(cause) = state.account_hold(lease) {
        return Err(Reason::Billing(cause));
    }
    let mut demand = of(state, lease).backing_off(state, lease, now);
    if demand.models.is_empty() && state.lease_fields(lease.id()).spot_ceiling_micros.is_some() {
        return Err(Reason::Billing(Cause::PriceCeiling));
    }
    // A reservation was checked against the limits when it was created.
    if state.claim_of(lease.id()).is_none() {
        limits.narrow(state, lease, &mut demand)?;
    }
    Ok(demand)
}

/// Returns the outputs that a lease reads, if any node is unreachable. Covers only a large array's first tasks, to
/// bound the cost.
fn inputs_at_risk<'a>(state: &'a State, lease: &Lease) -> impl Iterator<Item = &'a Shard> {
    let inputs = state.lease_fields(lease.id()).lease_inputs.iter();
    let inputs = inputs.filter(|_| state.present_nodes().any(|node| node.status != NodeStatus::Ready));
    let sources = inputs.flatten().flat_map(|input| match state.array(input.lease) {
        Some(array) => state
            .task_history(array.id, 0)
            .take(INPUT_TASKS_MAX)
            .filter(|task| task.has_outputs && state.task(array, task.index) == Some(task))
            .map(|task| task.lease)
            .collect(),
        None => vec![input.lease],
    });
    sources
        .filter_map(|id| state.checkpoints_of(id))
        .flat_map(|set| &set.outputs)
}

/// Returns the lease that displaced this one, while that lease is still waiting to be placed.
pub(crate) fn yields_to(state: &State, lease: &Lease, now: Timestamp) -> Option<LeaseId> {
    let by = state.displaced.get(&lease.id())?.by()?;
    let is_queued = state.leases.get(&by).is_some_and(|by| by.queue_key().is_some());
    let until = lease.since.plus(lease.requested.terms.grace).plus(Span(YIELD_MS));
    (is_queued && now < until).then_some(by)
}

/// Returns why a lease does not fit: its victims are still stopping, or the view has an obstacle.
pub(crate) fn wait_reason(state: &State, view: &ClusterView, demand: &Demand<'_>) -> Reason {
    let holds = |lease: &LeaseId| {
        let placement = state.leases.get(lease).and_then(|lease| lease.placement.as_ref());
        placement.is_some_and(|placement| placement.members.iter().any(|member| !member.released))
    };
    let displaced = state.displaced.iter();
    let victims = displaced.filter(|(lease, cause)| cause.by() == Some(demand.lease) && holds(lease));
    match victims.map(|(lease, _)| *lease).collect::<Vec<_>>() {
        leases if leases.is_empty() => diagnose(view, demand),
        leases => Reason::Awaits { leases },
    }
}

/// Returns the holders of the lease's checkpoints if all are unreachable but some may return. The lease waits for them,
/// because starting over would lose its progress.
fn unreachable_holders(state: &State, lease: &Lease) -> Option<Vec<NodeId>> {
    if let Some(snapshot) = state.awaited_snapshot(lease.id()) {
        return Some(snapshot.holders.clone());
    }
    if let Some(set) = state.checkpoints_of(lease.id()) {
        return state.restorable(set).err();
    }
    let status = |node: &NodeId| state.status_of(*node);
    let mut holders: Vec<_> = lease
        .checkpoints
        .iter()
        .flat_map(|checkpoint| &checkpoint.holders)
        .copied()
        .collect();
    holders.sort_unstable();
    holders.dedup();
    holders.retain(|node| status(node) != NodeStatus::Removed);
    let all_unreachable = !holders.is_empty() && holders.iter().all(|node| status(node) != NodeStatus::Ready);
    all_unreachable.then_some(holders)
}

/// Returns the candidate models for a request that names none: only GPUs, unless it selects a device kind or specific
/// devices.
#[must_use]
pub fn default_models(state: &State, conditions: &[Condition]) -> Vec<ModelName> {
    let mut models = state.models();
    if only(conditions).is_none_or(|only| only.kind.is_none() && only.devices.is_empty()) {
        models.retain(|model| !state.is_other(model));
    }
    models
}

/// Returns the acceptable models in the tenant's order, or cheapest first if it names none, and how many tie for first.
fn models(
    state: &State,
    (request, conditions): (&ResourceRequest, &[Condition]),
    plan: Plan,
    tariff: u32,
) -> (Vec<ModelName>, usize) {
    let price = |model: &ModelName| state.price(tariff, model, plan);
    if !request.models.is_empty() {
        // An unpriced model cannot be allocated. Absent models stay in the list so that the reason can name them.
        let present = state.models();
        let offered = |model: &&ModelName| price(model).is_some() || !present.contains(model);
        return (request.models.iter().filter(offered).cloned().collect(), 1);
    }
    // Prefer whole devices to MIG instances.
    let mut priced: Vec<_> = default_models(state, conditions)
        .into_iter()
        .filter_map(|model| Some(((catalog::is_instance(&model), price(&model)?), model)))
        .collect();
    priced.sort();
    let alike = priced
        .iter()
        .take_while(|(sort_key, _)| *sort_key == priced[0].0)
        .count();
    (priced.into_iter().map(|(_, model)| model).collect(), alike)
}

/// Returns the devices that the quota allows this lease, which is never less than it already counts for.
fn quota_left(state: &State, lease: &Lease) -> u32 {
    let name = &lease.requested.tenant;
    let reserved = state.unclaimed(name, state.claim_of(lease.id()), state.applied.stamp);
    let left = state.tenants.get(name).map_or(0, |tenant| {
        let others = tenant.held.saturating_sub(lease.devices).saturating_add(reserved);
        tenant.quota.devices_max.saturating_sub(others)
    });
    // Only an elastic lease can outgrow what its owner's limit has admitted.
    let owner_quota = (lease.requested.request.devices_max > lease.devices).then(|| state.owner_quota(lease.id()));
    left.min(owner_quota.flatten().unwrap_or(u32::MAX)).max(lease.devices)
}

/// Whether this lease may preempt others. One whose launches keep failing would preempt them repeatedly for nothing.
pub(crate) fn may_preempt(state: &State, lease: &Lease) -> bool {
    let keeps_failing = state.launch_backoff(lease).is_some() && lease.failed_attempts >= LEASE_ATTEMPTS_MAX;
    lease.requested.terms.plan != Plan::Spot && crate::billing::is_billed(state, lease.id()) && !keeps_failing
}

released_names!(request);
