//! Gives a resource, with its running leases, to another user.

use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::customer::member::{Resource, split_secret};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;

use super::super::State;
use super::super::draft::Draft;
use super::{fields, owner, validate};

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
    let secrets = state.secrets_of(tenant);
    let has_secrets = secrets.iter().any(|(name, _)| split_secret(name).1 == Some(user));
    if has_secrets && uses_credentials(state, &entity, &leases) {
        let allowed = "a user without secrets of their own, which it would use; stop it, or remove its mirror, first";
        return Err(validate::out_of_range("new owner", user, allowed));
    }
    let children = leases.into_iter().map(Entity::Lease).filter(|lease| *lease != entity);
    for entity in Vec::from_iter(children).into_iter().chain([entity.clone()]) {
        fields::change(draft, entity, |fields| fields.owner = Some(user.to_owned()));
    }
    Ok(())
}

/// Whether a resource would use its owner's secrets without that owner asking for anything.
fn uses_credentials(state: &State, entity: &Entity, leases: &[LeaseId]) -> bool {
    let templates = match entity {
        Entity::Volume(name) if state.volume(name).is_ok_and(|volume| volume.record.mirror.is_some()) => return true,
        Entity::Lease(id) => Vec::from_iter(state.array(*id).map(|array| &array.template.fields)),
        Entity::Service(tenant, name) => {
            let services = state.services_of(tenant).filter(|(service, _)| service.name == *name);
            let revisions = services.flat_map(|(_, service)| service.revisions.iter());
            revisions.map(|revision| &revision.template.fields).collect()
        }
        _ => Vec::new(),
    };
    let running = leases.iter().filter_map(|lease| state.job_of(*lease));
    let mut jobs = running.chain(templates.into_iter().filter_map(|fields| fields.job.as_deref()));
    jobs.any(|job| !job.secrets.is_empty() || job.urls().next().is_some())
}
