//! Gives a resource, with its running leases, to another user.

use holdfast_proto::billing::account::Scope;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::customer::member::Resource;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::job::BUCKET_VARIABLES;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;

use super::super::State;
use super::super::billing::funds::Gauge;
use super::super::draft::Draft;
use super::{fields, owner, validate, volume};

pub(super) fn decide(draft: &mut Draft, tenant: &TenantId, resource: &Resource, user: &str) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "transfers of ownership")?;
    if let Resource::Secret(name) = resource {
        return Err(validate::out_of_range("secret", name, "set again by its new owner"));
    }
    let state = draft.state();
    let entity = owner::owned(state, tenant, resource, "transferred")?;
    if !state.is_member(tenant, user) {
        return Err(CustomerProblem::MemberUnknown.into());
    }
    if state.ownership(&entity).owner == Some(user) {
        return Ok(());
    }
    let live = state.live_leases().filter(|lease| lease.requested.tenant == *tenant);
    let live = live.filter(|lease| state.parent_resource(lease.id()).unwrap_or(Entity::Lease(lease.id())) == entity);
    let (leases, devices): (Vec<_>, Vec<_>) = live.map(|lease| (lease.id(), lease.devices)).unzip();
    let devices = devices.into_iter().fold(0, u32::saturating_add);
    if let Some(left) = state
        .devices_left_for(tenant, Some(user))
        .filter(|left| devices > *left)
    {
        return Err(CustomerProblem::MemberQuota(devices, left).into());
    }
    let gauges = state.funds_of(tenant, draft.at()).gauges;
    let is_spent = |gauge: &Gauge| gauge.scope == Scope::Member(user.to_owned()) && gauge.left_micros <= 0;
    if !leases.is_empty() && gauges.iter().any(is_spent) {
        let allowed = "a user with budget left, or its workloads would stop";
        return Err(validate::out_of_range("new owner", user, allowed));
    }
    if let Some(name) = changed_secret(state, tenant, &entity, &leases, user) {
        let allowed = format!(
            "a user who gets the same secret {name}; share or delete the secret, or first stop the workload or mirror"
        );
        return Err(validate::out_of_range("new owner", user, &allowed));
    }
    let children = leases.into_iter().map(Entity::Lease).filter(|lease| *lease != entity);
    for entity in Vec::from_iter(children).into_iter().chain([entity.clone()]) {
        fields::change(draft, entity, |fields| fields.owner = Some(user.to_owned()));
    }
    if let Entity::Volume(name) = &entity {
        volume::shared::end_home(draft, name);
    }
    Ok(())
}

/// Returns a secret that a resource uses by itself, and would lose or would take from its new owner.
fn changed_secret<'a>(
    state: &'a State,
    tenant: &'a TenantId,
    entity: &Entity,
    leases: &[LeaseId],
    user: &str,
) -> Option<&'a str> {
    let owner = state.ownership(entity).owner;
    let is_changed = |name: &&str, find: fn(&State, &TenantId, Option<&str>, &str) -> Option<String>| {
        find(state, tenant, owner, name) != find(state, tenant, Some(user), name)
    };
    let is_mirrored = |name| state.volume(name).is_ok_and(|volume| volume.record.mirror.is_some());
    let templates = match entity {
        Entity::Lease(id) => Vec::from_iter(state.array(*id).map(|array| &array.template.fields)),
        Entity::Service(_, name) => {
            let services = state.services_of(tenant).filter(|(service, _)| service.name == *name);
            let revisions = services.flat_map(|(_, service)| service.revisions.iter());
            revisions.map(|revision| &revision.template.fields).collect()
        }
        _ => Vec::new(),
    };
    let running = leases.iter().filter_map(|lease| state.job_of(*lease));
    let jobs = Vec::from_iter(running.chain(templates.into_iter().filter_map(|fields| fields.job.as_deref())));
    let for_mirror = matches!(entity, Entity::Volume(name) if is_mirrored(name)).then_some(BUCKET_VARIABLES);
    let mut credentials = (jobs.iter().flat_map(|job| job.credentials())).chain(for_mirror.into_iter().flatten());
    let mut named = jobs.iter().flat_map(|job| &job.secrets).map(String::as_str);
    named
        .find(|name| is_changed(name, State::secret_for))
        .or_else(|| credentials.find(|name| is_changed(name, State::credential_for)))
}
