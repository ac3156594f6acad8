//! Limits on the anonymous requests of public services, which leave room for key holders and for other tenants.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use holdfast_proto::id::TenantId;

use crate::error::Error;
use crate::lock;

/// Returns the concurrency or queue limit for a request. Anonymous requests cannot use the last 25 %, unless there is
/// only one slot.
pub(crate) fn limit(full: u32, is_anonymous: bool) -> u32 {
    if is_anonymous && full > 1 {
        full - full.div_ceil(4)
    } else {
        full
    }
}

/// This gateway's open anonymous requests.
#[derive(Default)]
pub(crate) struct Quota(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    limit: usize,
    open: usize,
    by_tenant: BTreeMap<TenantId, usize>,
}

/// Counts one anonymous request, from its headers to the end of its response or WebSocket.
pub(crate) struct Permit(Arc<Quota>, TenantId);

impl Quota {
    /// Sets the limit to half of the per-address connection limit, which is itself half of `connections_max`, because
    /// key holders share a load balancer's address with anonymous clients.
    pub(crate) fn set_connections(&self, connections_max: usize) {
        lock(&self.0).limit = connections_max / 4;
    }

    /// Admits a request if its tenant holds fewer slots than remain free, so that several flooded tenants still leave
    /// room for another.
    pub(crate) fn admit(self: &Arc<Self>, tenant: &TenantId) -> Result<Permit, Error> {
        let counts = &mut *lock(&self.0);
        let own = counts.by_tenant.entry(tenant.clone()).or_default();
        if *own + counts.open >= counts.limit {
            return Err(Error::AnonymousLimit);
        }
        *own += 1;
        counts.open += 1;
        Ok(Permit(self.clone(), tenant.clone()))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = lock(&self.0.0);
        counts.open -= 1;
        if let Some(own) = counts.by_tenant.get_mut(&self.1) {
            *own -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_quarter_is_reserved_for_key_holders() {
        assert_eq!([0, 1, 2, 5, 256].map(|full| limit(full, true)), [0, 1, 1, 3, 192]);
    }

    #[test]
    fn each_flooded_tenant_leaves_half_of_the_rest() {
        let quota = Arc::new(Quota::default());
        quota.set_connections(256);
        let flood = |tenant: &str| Vec::from_iter(std::iter::from_fn(|| quota.admit(&tenant.parse().unwrap()).ok()));
        assert_eq!(["a", "b", "c"].map(flood).map(|held| held.len()), [32, 16, 8]);
        assert_eq!(flood("c").len(), 32);
    }
}
