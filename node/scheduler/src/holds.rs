//! Holds back the new leases of a tenant that is over its storage quota, or that keeps GPUs without running on them.
//!
//! Pulling images and inputs is not billed, so a leaky bucket limits it for each sandboxed tenant: preparing fills the
//! bucket and running drains it. Buckets are kept in the leader's memory, and start empty after a leader change.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::account::Cause;
use holdfast_proto::command::Command;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::setting::Setting;
use holdfast_proto::version;
use holdfast_storage::machine::State;

use crate::REPROPOSE_MS;

/// The size of the bucket: twice the longest preparation of one lease.
const UNBILLED_MS_MAX: u64 = 2 * 3_600_000;
/// One running GPU offsets this many preparing ones, so a sweep of short tasks with large inputs never fills the
/// bucket.
const PREPARING_PER_RUNNING: u64 = 3;
/// While a tenant has no GPUs, its bucket drains this many times slower than it fills.
const IDLE_SLOWDOWN: u64 = 8;

/// A tenant's GPUs at one moment.
#[derive(Debug, Clone, Copy, Default)]
struct Gpus {
    preparing: u64,
    running: u64,
}

/// Returns the bucket's level after a time. It counts the tenant's time, not that of each GPU, so a gang's size is irrelevant.
fn bucket_level_after(level_ms: u64, elapsed_ms: u64, Gpus { preparing, running }: Gpus) -> u64 {
    match preparing + running {
        0 => level_ms.saturating_sub(elapsed_ms / IDLE_SLOWDOWN),
        all => {
            (level_ms + elapsed_ms * preparing / all).saturating_sub(elapsed_ms * running * PREPARING_PER_RUNNING / all)
        }
    }
}

fn gpus_of(state: &State) -> BTreeMap<&TenantId, Gpus> {
    let placed: BTreeSet<_> = state.index.on_node.keys().map(|(_, lease)| lease).collect();
    let mut gpus: BTreeMap<_, Gpus> = BTreeMap::new();
    for lease in placed.into_iter().filter_map(|id| state.leases.get(id)) {
        let (tenant_gpus, devices) = (
            gpus.entry(&lease.requested.tenant).or_default(),
            u64::from(lease.devices_now()),
        );
        match lease.status {
            // A reservation is paid for, and a restart may be a node's fault.
            _ if state.claim_of(lease.id()).is_some() => {}
            LeaseStatus::Placed | LeaseStatus::Starting if lease.expires.is_none() => tenant_gpus.preparing += devices,
            LeaseStatus::Active => tenant_gpus.running += devices,
            _ => {}
        }
    }
    gpus
}

#[derive(Debug, Default)]
pub(crate) struct Holds {
    checked_ms: Option<u64>,
    unbilled_ms: BTreeMap<TenantId, u64>,
}

impl Holds {
    pub(crate) fn step(&mut self, now_ms: u64, state: &State) -> Vec<Command> {
        let elapsed_ms = self.checked_ms.map(|then_ms| now_ms.saturating_sub(then_ms));
        if state.cluster.level < version::TENANCY || elapsed_ms.is_some_and(|elapsed_ms| elapsed_ms < REPROPOSE_MS) {
            return Vec::new();
        }
        self.checked_ms = Some(now_ms);
        let (gpus, stored) = (gpus_of(state), state.stored(&|_| true));
        let mut commands = Vec::new();
        for tenant in state.tenants.keys() {
            let tenant_gpus = gpus.get(tenant).filter(|_| state.sandbox_uid(tenant).is_some());
            let before_ms = self.unbilled_ms.remove(tenant).unwrap_or(0);
            let level_ms = bucket_level_after(
                before_ms,
                elapsed_ms.unwrap_or(0),
                tenant_gpus.copied().unwrap_or_default(),
            );
            self.unbilled_ms
                .extend((level_ms > 0).then(|| (tenant.clone(), level_ms)));
            let usage = stored.get(tenant).zip(state.storage_quota(tenant));
            let causes = [
                (level_ms > UNBILLED_MS_MAX).then_some(Cause::Preparation),
                usage
                    .is_some_and(|(stored, quota)| stored.total() > quota)
                    .then_some(Cause::Storage),
            ];
            let causes: Vec<_> = causes.into_iter().flatten().collect();
            if causes != state.holds_of(tenant) {
                let tenant = tenant.clone();
                let setting = Box::new(Setting::Hold { tenant, causes });
                commands.push(Command::Set { setting });
            }
        }
        commands
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn only_a_tenant_that_mostly_prepares_fills_its_bucket() {
        // The level after one hour, starting from one hour.
        for (preparing, running, level_ms) in [
            (1, 0, 2 * HOUR_MS),
            (1_024, 0, 2 * HOUR_MS),
            (7, 1, 3 * HOUR_MS / 2),
            (75, 25, HOUR_MS),
            (1, 1, 0),
            (0, 0, 7 * HOUR_MS / 8),
        ] {
            assert_eq!(
                bucket_level_after(HOUR_MS, HOUR_MS, Gpus { preparing, running }),
                level_ms,
                "{preparing} and {running}"
            );
        }
    }
}
