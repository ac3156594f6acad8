//! Queries over tenants' SSH keys.

use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::ssh::SshKey;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;

use super::state::{Access, State};

impl State {
    /// Returns a tenant's SSH key.
    #[must_use]
    pub fn ssh_key(&self, tenant: &TenantId, name: &Name) -> Option<&SshKey> {
        let entity = Entity::SshKey(tenant.clone(), name.clone());
        self.fields_of(&entity).ssh_key.as_deref()
    }

    /// Returns all SSH keys, by tenant and name.
    pub fn ssh_keys(&self) -> impl Iterator<Item = (&TenantId, &Name, &SshKey)> {
        // The leases, which are most of the entities, sort before this one.
        const SCAN_START: Entity = Entity::Cluster;
        let entities = self.fields.iter_from(&SCAN_START);
        let entities = entities.take_while(|(entity, _)| !matches!(entity, Entity::Person(_)));
        entities.filter_map(|(entity, fields)| match entity {
            Entity::SshKey(tenant, name) => Some((tenant, name, fields.ssh_key.as_deref()?)),
            _ => None,
        })
    }

    /// Returns the token whose rights a key has: the one that added it, or the longest-lived one of the same person. Without a
    /// valid token, the key does not work.
    #[must_use]
    pub fn ssh_key_token(&self, tenant: &TenantId, key: &SshKey, now: Timestamp) -> Option<&Access> {
        let is_valid = |access: &&Access| {
            let token = &access.token;
            let is_own = matches!(token.role, Role::Tenant | Role::Member) && token.tenant.as_ref() == Some(tenant);
            (is_own || token.role == Role::Operator) && !access.revoked && token.expires.is_none_or(|at| at > now)
        };
        let Some(person) = key.person.as_deref() else {
            return self.access_tokens.get(&key.token?).map(AsRef::as_ref).filter(is_valid);
        };
        let valid = self.access_tokens.values().map(AsRef::as_ref).filter(is_valid);
        valid
            .filter(|access| self.person_of(access.token.token) == Some(person))
            .max_by_key(|access| access.token.expires)
    }
}
