//! Ownership and sharing of resources within a tenant.
#![doc(hidden)]

use holdfast_proto::billing::ledger::Parent;
use holdfast_proto::customer::member::{MembershipStatus, Resource, personal_secret, split_secret};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, TenantId, TokenId};
use holdfast_proto::volume::VolumeName;

use super::State;

/// Who may use a resource, beside operators and the tenant's administrators.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ownership<'a> {
    /// Unset if a token without a user created it.
    pub owner: Option<&'a str>,
    /// All members may use it.
    pub is_shared: bool,
}

impl<'a> Ownership<'a> {
    fn of(fields: &'a Fields) -> Self {
        Self {
            owner: fields.owner.as_deref(),
            is_shared: fields.shared == Some(true),
        }
    }

    /// Whether a member of its tenant may use it.
    #[must_use]
    pub fn admits(self, user: &str) -> bool {
        self.is_shared || self.owner == Some(user)
    }
}

/// Returns the entity that stores a resource's owner.
#[must_use]
pub fn entity_of(tenant: &TenantId, resource: &Resource) -> Entity {
    match resource {
        Resource::Lease(lease) => Entity::Lease(*lease),
        Resource::Volume(kind, name) => Entity::Volume(VolumeName::new(tenant, *kind, name)),
        Resource::Service(name) => Entity::Service(tenant.clone(), name.clone()),
        Resource::Secret(name) => Entity::Secret(tenant.clone(), name.clone()),
    }
}

#[doc(hidden)]
impl State {
    /// Returns the user that a token acts for. Only [`Self::person_of`] is a verified name: administrators choose the others.
    #[must_use]
    pub fn user_of(&self, token: TokenId) -> Option<&str> {
        let fields = self.fields_of(&Entity::Token(token));
        fields.owner.as_deref().or(fields.person.as_deref())
    }

    /// Returns the owner of the lease, volume or reservation created at a log index. Owners are kept until the close of
    /// the month in which the resource left the state; after that, only the ledger has them.
    #[must_use]
    pub fn owner_of(&self, index: u64) -> Option<&str> {
        self.books.owners.get(&index)?.user.as_deref()
    }

    /// Returns who may use an entity. A volume's ID counts as a lease. Callers check the tenant.
    #[must_use]
    pub fn ownership(&self, entity: &Entity) -> Ownership<'_> {
        let (Entity::Lease(id) | Entity::Checkpoints(id)) = entity else {
            return Ownership::of(self.fields_of(entity));
        };
        if let Some(parent) = self.parent_resource(*id) {
            return self.ownership(&parent);
        }
        let record = self.books.owners.get(&id.index);
        record.map_or_else(Ownership::default, |record| Ownership {
            owner: record.user.as_deref(),
            is_shared: record.is_shared,
        })
    }

    /// Returns the workspace, service or array from which a lease inherits its owner and sharing.
    #[must_use]
    pub fn parent_resource(&self, id: LeaseId) -> Option<Entity> {
        if let Some(array) = self.enclosing_array(id) {
            return (array.id != id).then_some(Entity::Lease(array.id));
        }
        let tenant = &self.leases.get(&id)?.requested.tenant;
        // A later workspace may have taken the name of a deleted one.
        if let Some(workspace) = self.workspace_of(id).filter(|workspace| workspace.id() < id) {
            return Some(Entity::Volume(workspace.name.clone()));
        }
        let (name, _) = self
            .services_of(tenant)
            .find(|(_, service)| service.instances.contains_key(&id))?;
        Some(Entity::Service(tenant.clone(), name.name.clone()))
    }

    /// Returns [`Self::parent_resource`] as the ledger records it.
    #[must_use]
    pub fn billing_parent(&self, id: LeaseId) -> Option<Parent> {
        match self.parent_resource(id)? {
            Entity::Volume(workspace) => Some(Parent::Workspace(workspace.name)),
            Entity::Service(_, name) => Some(Parent::Service(name)),
            Entity::Lease(array) => Some(Parent::Array(
                array,
                self.array(array)?.template.requested.label.clone(),
            )),
            _ => None,
        }
    }

    /// Whether a user's workloads are limited to what the user owns and what is shared.
    #[must_use]
    pub fn is_restricted(&self, tenant: &TenantId, user: &str) -> bool {
        self.membership(tenant, user).is_some_and(|member| !member.is_admin)
    }

    /// Whether a user belongs to a tenant, or is invited to it.
    #[must_use]
    pub fn is_member(&self, tenant: &TenantId, user: &str) -> bool {
        self.membership(tenant, user)
            .is_some_and(|member| member.status != MembershipStatus::Removed)
    }

    /// Returns the stored name of a credential that nodes use implicitly: the owner's, or else the tenant's. A
    /// colleague's is never used, because a shared endpoint would redirect everyone's data.
    #[must_use]
    pub fn credential_for(&self, tenant: &TenantId, owner: Option<&str>, name: &str) -> Option<String> {
        let member = owner.filter(|user| self.is_restricted(tenant, user));
        let is_usable = |stored: &String| {
            let fields = self.fields_of(&Entity::Secret(tenant.clone(), stored.clone()));
            fields.secret.is_some() && member.is_none_or(|user| Ownership::of(fields).admits(user))
        };
        let candidates = owner
            .map(|user| personal_secret(name, user))
            .into_iter()
            .chain([name.to_owned()]);
        candidates.filter(|_| split_secret(name).1.is_none()).find(is_usable)
    }

    /// Returns the stored name of a secret that an owner's workload names. It may also be one that a colleague shares.
    #[must_use]
    pub fn secret_for(&self, tenant: &TenantId, owner: Option<&str>, name: &str) -> Option<String> {
        self.credential_for(tenant, owner, name).or_else(|| {
            let named = self
                .secrets_of(tenant)
                .into_iter()
                .filter(|(stored, _)| split_secret(stored).0 == name);
            named.map(|(stored, _)| stored.to_owned()).find(|stored| {
                self.ownership(&Entity::Secret(tenant.clone(), stored.clone()))
                    .is_shared
            })
        })
    }
}
