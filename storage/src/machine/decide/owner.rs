//! Authorizes members' commands, and records the owners of new resources.
//!
//! `draft.level()` is the cluster version, and `books` is the billing state.

use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::command::{Command, CreateLease, Envelope};
use holdfast_proto::customer::member::{Resource, personal_secret, split_secret};
use holdfast_proto::customer::{CustomerAction, CustomerProblem};
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::gate::GateAction;
use holdfast_proto::id::{LeaseId, ReservationId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::{ServiceAction, ServiceName};
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{Principal, Role};
use holdfast_proto::version::{RELEASE_0_4, SELF_SERVICE};
use holdfast_proto::volume::{VolumeAction, VolumeKind, VolumeName};

use super::super::State;
use super::super::draft::Draft;
use super::super::owner::entity_of;
use super::{fields, validate};

/// Determines the owner of any resource that a command creates, and checks that a member may issue the command.
pub(super) fn authorize(draft: &mut Draft, envelope: &Envelope) -> Result<(), Rejection> {
    if draft.level() < SELF_SERVICE {
        return Ok(());
    }
    let (state, (command, fields)) = (draft.state(), envelope.command.split());
    let user = user_of(state, &envelope.principal);
    // The leases of a workspace, service or array belong to its owner, not to the caller. Otherwise its stored request
    // could name the caller's secrets and volumes.
    let owner = parent(state, command, fields).map_or(user, |parent| state.ownership(&parent).owner);
    // An administrator's workload has a member's role, but no member's limits.
    let mut is_unrestricted = false;
    if let Principal::Bearer { token, tenant, .. } = &envelope.principal
        && state.lease_of_token(*token).is_some()
    {
        super::lease_token::authorize(state, *token, command, owner)?;
        is_unrestricted = !(tenant.as_ref().zip(user)).is_some_and(|(tenant, user)| state.is_restricted(tenant, user));
    }
    if let Principal::Bearer {
        role: Role::Member,
        tenant,
        ..
    } = &envelope.principal
        && !is_unrestricted
    {
        let known = tenant
            .as_ref()
            .zip(user)
            .filter(|(tenant, user)| state.is_member(tenant, user) && state.is_restricted(tenant, user));
        let (tenant, user) = known.ok_or(CustomerProblem::MemberUnknown)?;
        let member = Member { state, tenant, user };
        member.may_issue(command, fields, owner)?;
        if let Some(entity) = deleted_from(state, command, user).filter(|_| draft.level() >= RELEASE_0_4) {
            member.owns(&entity)?;
        }
    }
    draft.owner = owner.map(str::to_owned);
    Ok(())
}

fn user_of<'a>(state: &'a State, principal: &Principal) -> Option<&'a str> {
    match principal {
        Principal::Bearer { token, .. } => state.user_of(*token),
        Principal::Node(_) => None,
    }
}

fn service_entity(service: &ServiceName) -> Entity {
    Entity::Service(service.tenant.clone(), service.name.clone())
}

/// Returns the resource that a user's command deletes, wholly or in part. Sharing never grants that.
fn deleted_from(state: &State, command: &Command, user: &str) -> Option<Entity> {
    match command {
        Command::ChangeCheckpoints { lease, change } => {
            matches!(**change, CheckpointChange::Delete { .. } | CheckpointChange::Purge)
                .then_some(Entity::Lease(*lease))
        }
        Command::Service { service, action } => {
            let entity = service_entity(service);
            let mut key_owners = state.fields_of(&entity).key_owners.iter().flatten();
            let deletes = match **action {
                ServiceAction::RevokeKey(key) => !key_owners.any(|(id, owner)| *id == key && owner == user),
                ref other => matches!(other, ServiceAction::Delete),
            };
            deletes.then_some(entity)
        }
        Command::Set { setting } if let Setting::Volume(name, action) = &**setting => {
            let deletes = match **action {
                // This discards a working copy that cannot be saved.
                VolumeAction::Restore(_) => state.volume(name).is_ok_and(|volume| volume.status.over_limit),
                ref other => matches!(other, VolumeAction::DeleteSnapshots(_)),
            };
            deletes.then(|| Entity::Volume(name.clone()))
        }
        _ => None,
    }
}

/// Returns the existing service, array or workspace whose owner a command's leases inherit.
pub(super) fn parent(state: &State, command: &Command, fields: &Fields) -> Option<Entity> {
    let tenant = match command {
        Command::Service { service, .. } => {
            return state.services.contains_key(service).then(|| service_entity(service));
        }
        Command::CreateLease(create) => &create.tenant,
        Command::CreateLeaseWith(create) => &create.lease.tenant,
        _ => return None,
    };
    if let Some(array) = fields.rerun {
        return Some(Entity::Lease(array));
    }
    let root = fields
        .mounts
        .iter()
        .flatten()
        .find(|mount| mount.is_root() && mount.writable)?;
    Some(Entity::Volume(root.of(tenant)))
}

/// Checks a new lease against its owner's rights and limit.
pub(super) fn check_lease(draft: &Draft, create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    let (state, tenant, owner) = (draft.state(), &create.tenant, draft.owner.as_deref());
    if let Some(user) = owner.filter(|user| state.is_restricted(tenant, user)) {
        Member { state, tenant, user }.may_launch(fields, owner)?;
    }
    if let Some(user) = owner.filter(|user| !state.is_member(tenant, user) && draft.level() >= RELEASE_0_4) {
        check_former_owner(state, tenant, user, fields)?;
    }
    let left = match fields.is_gated() {
        true => owner.and_then(|user| state.membership(tenant, user)?.devices_max),
        false => state.devices_left_for(tenant, owner),
    };
    match (create.request.devices_min, left) {
        (asked, Some(left)) if asked > left => Err(CustomerProblem::MemberQuota(asked, left).into()),
        _ => Ok(()),
    }
}

/// Rejects the start of a removed user's workspace with their private secrets. What already runs keeps them.
fn check_former_owner(state: &State, tenant: &TenantId, user: &str, fields: &Fields) -> Result<(), Rejection> {
    let is_workspace = fields
        .mounts
        .iter()
        .flatten()
        .any(|mount| mount.is_root() && mount.writable);
    let is_private = |name: &&String| {
        let stored = personal_secret(name, user);
        state.secret_for(tenant, Some(user), name).as_ref() == Some(&stored)
            && !state.ownership(&Entity::Secret(tenant.clone(), stored)).is_shared
    };
    let mut names = fields.job.iter().filter(|_| is_workspace).flat_map(|job| &job.secrets);
    names.find(is_private).map_or(Ok(()), |name| {
        let allowed =
            "shared, because its owner was removed; or transfer the workspace, or start it with `--reset secret`";
        Err(validate::out_of_range("secret", name, allowed))
    })
}

struct Member<'a> {
    state: &'a State,
    tenant: &'a TenantId,
    user: &'a str,
}

impl Member<'_> {
    /// Commands that are not listed are for administrators only.
    fn may_issue(&self, command: &Command, fields: &Fields, owner: Option<&str>) -> Result<(), Rejection> {
        match command {
            Command::CreateLease(_) | Command::CreateLeaseWith(_) => {
                self.may_launch(fields, owner).and(self.may_charge(owner))
            }
            Command::RenewLease { lease, .. } | Command::ResizeLease { lease, .. } => self
                .may_use(&Entity::Lease(*lease))
                .and(self.may_charge(self.state.owner_of(lease.index))),
            Command::ReleaseLease { lease }
            | Command::MigrateLease { lease, .. }
            | Command::ChangeCheckpoints { lease, .. } => self.may_use(&Entity::Lease(*lease)),
            Command::Service { service, action } => self.may_change(service, action, owner),
            Command::Set { setting } => self.may_set(setting),
            _ => Err(CustomerProblem::AdministratorOnly.into()),
        }
    }

    fn may_change(&self, name: &ServiceName, action: &ServiceAction, owner: Option<&str>) -> Result<(), Rejection> {
        if let ServiceAction::Create { template, .. } = action {
            // Gateways match service names before model names, so a service named after another's model would take its
            // requests.
            let mut others = self.state.services_of(self.tenant);
            if others.any(|(_, other)| other.settings.model.as_deref() == Some(name.name.as_str())) {
                return Err(Rejection::ServiceExists {
                    service: name.to_string(),
                });
            }
            return self.may_launch(&template.fields, Some(self.user));
        }
        self.may_use(&service_entity(name))?;
        let added = match action {
            ServiceAction::Update { template, .. } => template.as_deref(),
            ServiceAction::Rollback(_) => None,
            _ => return Ok(()),
        };
        // A rollback, or an update that fails, brings back an earlier revision with its secrets.
        let service = self.state.services.get(name).filter(|_| owner != Some(self.user));
        let earlier = service
            .into_iter()
            .flat_map(|service| service.revisions.iter())
            .map(|revision| &revision.template);
        earlier
            .chain(added)
            .try_for_each(|template| self.may_launch(&template.fields, owner))?;
        self.may_charge(owner)
    }

    /// Checks that the member may incur charges for `owner`. A member with a limit may not spend in another user's
    /// name, which would bypass the limit.
    fn may_charge(&self, owner: Option<&str>) -> Result<(), Rejection> {
        let is_limited = self.state.books.account(self.tenant).members.contains_key(self.user)
            || self
                .state
                .membership(self.tenant, self.user)
                .is_some_and(|member| member.devices_max.is_some());
        (owner == Some(self.user) || !is_limited)
            .then_some(())
            .ok_or(CustomerProblem::OwnerOnly.into())
    }

    fn may_set(&self, setting: &Setting) -> Result<(), Rejection> {
        match setting {
            Setting::Gate(GateAction::ReleaseTask(task)) => self.may_use(&Entity::Lease(task.array)),
            Setting::ReleaseTasks(array, _) => self.may_use(&Entity::Lease(*array)),
            Setting::OwnToken(_) | Setting::RevokeOwn(_) => Ok(()),
            Setting::Secret { name, .. } if split_secret(name).1 == Some(self.user) => Ok(()),
            Setting::SshKey(tenant, name, _) => match self.state.ssh_key(tenant, name) {
                Some(key) if key.person.as_deref() != Some(self.user) => {
                    self.owns(&Entity::SshKey(tenant.clone(), name.clone()))
                }
                _ => Ok(()),
            },
            Setting::Volume(name, action) => match &**action {
                VolumeAction::Create { source, .. } => source.iter().try_for_each(|source| {
                    self.may_use(&Entity::Volume(VolumeName::new(self.tenant, source.kind, &source.name)))
                }),
                VolumeAction::CreateShared { .. } => Ok(()),
                // A mirror and a later start run with the owner's credentials.
                VolumeAction::SetMirror(_)
                | VolumeAction::SetRequest(_)
                | VolumeAction::Delete
                | VolumeAction::Rename(_)
                | VolumeAction::SetImage { .. } => self.owns(&Entity::Volume(name.clone())),
                _ => self.may_use(&Entity::Volume(name.clone())),
            },
            // A shared image replaces the registry's image of its name, also in administrators' workloads.
            Setting::Customer(action)
                if matches!(
                    **action,
                    CustomerAction::Share(_, Resource::Volume(VolumeKind::Image, _), true)
                ) =>
            {
                Err(CustomerProblem::AdministratorOnly.into())
            }
            Setting::Customer(action) if let CustomerAction::Share(tenant, resource, _) = &**action => {
                self.owns(&entity_of(tenant, resource))
            }
            Setting::Customer(action) if matches!(**action, CustomerAction::SetLanguage(_)) => Ok(()),
            _ => Err(CustomerProblem::AdministratorOnly.into()),
        }
    }

    /// Checks that the member may use the volumes, leases and secrets that a lease of `owner` would read.
    fn may_launch(&self, fields: &Fields, owner: Option<&str>) -> Result<(), Rejection> {
        let volumes = fields
            .mounts
            .iter()
            .flatten()
            .map(|mount| Entity::Volume(mount.of(self.tenant)));
        volumes
            .chain(
                fields
                    .dependencies()
                    .chain(fields.resume_from)
                    .chain(fields.rerun)
                    .map(Entity::Lease),
            )
            .try_for_each(|entity| self.may_use(&entity))?;
        if fields.sealed_environment.is_some() && owner != Some(self.user) {
            return Err(CustomerProblem::OwnerOnly.into());
        }
        let Some(job) = fields.job.as_ref().filter(|_| owner != Some(self.user)) else {
            return Ok(());
        };
        let mut secrets = job
            .secrets
            .iter()
            .filter_map(|name| self.state.secret_for(self.tenant, owner, name));
        let is_private = |stored| self.may_use(&Entity::Secret(self.tenant.clone(), stored)).is_err();
        match job.urls().next().is_some() || secrets.any(is_private) {
            true => Err(CustomerProblem::OwnerOnly.into()),
            false => Ok(()),
        }
    }

    /// Another member's private resource is reported as not found.
    fn may_use(&self, entity: &Entity) -> Result<(), Rejection> {
        self.state
            .ownership(entity)
            .admits(self.user)
            .then_some(())
            .ok_or_else(|| not_found(entity))
    }

    fn owns(&self, entity: &Entity) -> Result<(), Rejection> {
        self.may_use(entity)?;
        (self.state.ownership(entity).owner == Some(self.user))
            .then_some(())
            .ok_or(CustomerProblem::OwnerOnly.into())
    }
}

fn not_found(entity: &Entity) -> Rejection {
    match entity.clone() {
        Entity::Lease(lease) => Rejection::LeaseUnknown { lease },
        Entity::Volume(volume) => Rejection::VolumeUnknown {
            volume: Box::new(volume),
        },
        Entity::Service(tenant, name) => Rejection::ServiceUnknown {
            service: ServiceName { tenant, name }.to_string(),
        },
        Entity::Secret(_, name) => validate::out_of_range("secret", name, "one of `holdfast secret list`"),
        _ => CustomerProblem::OwnerOnly.into(),
    }
}

/// Returns the entity of a resource that has its own owner. `verb` says what is done to it.
pub(super) fn owned(state: &State, tenant: &TenantId, resource: &Resource, verb: &str) -> Result<Entity, Rejection> {
    let resource = match resource {
        Resource::Lease(id) if let Some(array) = state.array(*id) => &Resource::Lease(array.id),
        other => other,
    };
    let entity = entity_of(tenant, resource);
    let exists = match resource {
        Resource::Lease(id) => tenant_of(state, *id) == Some(tenant),
        Resource::Service(_) => state.has_entity(&entity),
        Resource::Volume(..) | Resource::Secret(_) => state.fields.contains_key(&entity),
    };
    if !exists {
        return Err(not_found(&entity));
    }
    if let Resource::Lease(id) = resource
        && state.parent_resource(*id).is_some()
    {
        let parent = state.task_id(*id).map_or("workspace or service", |_| "array");
        return Err(validate::out_of_range(
            "lease",
            id,
            &format!("{verb} through its {parent}"),
        ));
    }
    Ok(entity)
}

pub(super) fn share(
    draft: &mut Draft,
    tenant: &TenantId,
    resource: &Resource,
    is_shared: bool,
) -> Result<(), Rejection> {
    let entity = owned(draft.state(), tenant, resource, "shared")?;
    if draft.state().ownership(&entity).is_shared != is_shared {
        super::volume::shared::check_share(draft.state(), &entity)?;
        let mut fields = Fields::default();
        fields.shared = Some(is_shared);
        draft.emit(Event::FieldsSet(Box::new(FieldsSet { entity, fields })));
    }
    Ok(())
}

pub(super) fn tenant_of(state: &State, id: LeaseId) -> Option<&TenantId> {
    let files = state.checkpoints_of(id).filter(|_| state.volume_by_id(id).is_none());
    state
        .leases
        .get(&id)
        .map(|lease| &lease.requested.tenant)
        .or(files.map(|files| &files.tenant))
        .or_else(|| Some(&state.enclosing_array(id)?.template.requested.tenant))
}

pub(super) fn record(draft: &mut Draft, entity: Entity) {
    let owner = draft.owner.clone();
    fields::change(draft, entity, |fields| fields.owner = owner);
}

/// Records the owner of the resource that an accepted command created. The lease handler does this itself, because
/// services also call it.
pub(super) fn store(draft: &mut Draft, principal: &Principal, command: &Command) {
    let entity = match command {
        _ if draft.level() < SELF_SERVICE => return,
        Command::ReserveDevices(_) | Command::ReserveDevicesWith(_) => {
            Entity::Reservation(ReservationId(draft.index()))
        }
        Command::Service { service, action } => match **action {
            ServiceAction::Create { .. } => service_entity(service),
            ServiceAction::CreateKey { key, .. } if let Some(user) = user_of(draft.state(), principal) => {
                let (entity, stored) = (service_entity(service), draft.state().services.get(service));
                let mut owners = draft.state().fields_of(&entity).key_owners.clone().unwrap_or_default();
                owners.retain(|(id, _)| *id != key && stored.is_some_and(|stored| stored.keys.contains_key(id)));
                owners.push((key, user.to_owned()));
                return fields::change(draft, entity, |fields| fields.key_owners = Some(owners));
            }
            _ => return,
        },
        Command::Set { setting } => match &**setting {
            Setting::Volume(name, action)
                if matches!(
                    **action,
                    VolumeAction::Create { .. } | VolumeAction::CreateShared { .. }
                ) =>
            {
                Entity::Volume(name.clone())
            }
            Setting::SshKey(tenant, name, Some(_)) => Entity::SshKey(tenant.clone(), name.clone()),
            Setting::Secret {
                tenant,
                name,
                sealed: Some(_),
            } => {
                draft.owner = split_secret(name).1.map(str::to_owned).or(draft.owner.take());
                Entity::Secret(tenant.clone(), name.clone())
            }
            _ => return,
        },
        _ => return,
    };
    record(draft, entity);
}
