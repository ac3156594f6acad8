//! Decides which of a tenant's leases share cached files. A cache holds private models, tokens and code that later
//! workloads run, so members' caches must be isolated from each other.

use std::path::Path;

use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_storage::machine::State;

/// The scope of leases that every member can enter.
const SHARED: &str = "-shared";

/// Returns the suffix of the cache of a lease or a service, which has no dot. It is empty for administrators' private leases.
pub(crate) fn of(state: &State, tenant: &TenantId, entity: &Entity) -> String {
    let ownership = state.ownership(entity);
    match ownership.owner.filter(|user| state.is_restricted(tenant, user)) {
        _ if ownership.is_shared => SHARED.to_owned(),
        Some(user) => format!("-{}", &blake3::hash(user.as_bytes()).to_hex()[..32]),
        None => String::new(),
    }
}

/// Whether a lease was shared after it had started with a private cache.
pub(crate) fn is_private_cache_of_shared_lease(state: &State, lease: LeaseId, cache: &Path) -> bool {
    state.ownership(&Entity::Lease(lease)).is_shared && !cache.to_string_lossy().ends_with(SHARED)
}
