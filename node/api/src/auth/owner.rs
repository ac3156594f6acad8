//! Authorization within a tenant, based on resource ownership and sharing.

use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, ProjectId, TenantId};
use holdfast_proto::service::ServiceName;
use holdfast_proto::tenant::Role;
use holdfast_proto::volume::VolumeName;
use holdfast_storage::machine::State;

use super::Caller;
use crate::problem::Failure;

impl Caller {
    pub(crate) fn is_member(&self) -> bool {
        self.role == Role::Member
    }

    /// Returns the caller of a request that may name its project.
    pub(crate) fn in_project(mut self, named: Option<&ProjectId>) -> Result<Self, Failure> {
        if let Some((own, named)) = self.project.as_ref().zip(named).filter(|(own, named)| own != named) {
            let detail = format!("this token belongs to project {own} and cannot make requests for {named}");
            return Err(Failure::not_allowed(detail));
        }
        self.project = self.project.or(named.cloned());
        Ok(self)
    }

    pub(crate) fn reject_member(&self) -> Result<(), Failure> {
        match self.is_member() {
            true => Err(Failure::rejected(CustomerProblem::AdministratorOnly.into(), None)),
            false => Ok(()),
        }
    }

    /// Whether the caller may see tenant-wide data, such as the quota, prices and balance.
    pub(crate) fn sees_common(&self, tenant: &TenantId) -> bool {
        self.sees_all() || self.tenant.as_ref() == Some(tenant)
    }

    /// Whether the caller has `owner`'s rights within the tenant. Only the member role is restricted.
    pub(crate) fn acts_for(&self, state: &State, owner: Option<&str>) -> bool {
        !self.is_member() || (owner.is_some() && owner == state.user_of(self.token))
    }

    /// Whether the caller may use an entity that is already known to belong to the caller's tenant.
    pub(crate) fn is_admitted(&self, state: &State, entity: &Entity) -> bool {
        match self.is_member().then(|| state.user_of(self.token)) {
            None => true,
            Some(Some(user)) => state.ownership(entity).admits(user),
            // The workload of a lease without an owner.
            Some(None) => {
                let ownership = state.ownership(entity);
                state.lease_of_token(self.token).is_some() && (ownership.is_shared || ownership.owner.is_none())
            }
        }
    }

    /// Whether the caller may see a lease. Also accepts the ID of an archived lease or of a volume.
    pub(crate) fn sees_lease(&self, state: &State, tenant: &TenantId, lease: LeaseId) -> bool {
        self.sees_common(tenant) && self.is_admitted(state, &Entity::Lease(lease))
    }

    pub(crate) fn sees_volume(&self, state: &State, name: &VolumeName) -> bool {
        self.sees_common(&name.tenant) && self.is_admitted(state, &Entity::Volume(name.clone()))
    }

    pub(crate) fn sees_service(&self, state: &State, ServiceName { tenant, name }: &ServiceName) -> bool {
        self.sees_common(tenant) && self.is_admitted(state, &Entity::Service(tenant.clone(), name.clone()))
    }
}
