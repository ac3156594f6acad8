//! Checks that a request within its guarantee starts within the bound, on a healed cluster that borrowers have filled.
//!
//! A borrower runs for at least 30 s, which is longer than the faults last.

use std::time::Duration;

use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::{Plan, Spread};
use holdfast_proto::limits::SPOT_RUN_MS_MIN;
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{VolumeAction, VolumeKind, VolumeName};

use super::{GROUPS, propose};
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};
use crate::world::cluster::Cluster;
use crate::world::heal;

/// It has no guarantee.
const VISITOR: &str = "visitors";
const WAIT_MS: u64 = 3_000;
/// Longer than the bound, so that no lease starts because another has ended.
const WORK_MS: u64 = 200_000;
/// The grace period, a stop's last checkpoint, and a few rounds of the log.
const SLACK_MS: u64 = 8_000;
/// A larger cluster would take too many leases to fill.
const GPUS_MAX: u32 = 64;

/// Submits a lease, and returns it if it is accepted.
async fn submit(cluster: &Cluster, group: &str, gpus: u32, rng: &mut Stream) -> Option<LeaseId> {
    let (mut lease, label) = (client::lease(gpus, WORK_MS, 0, rng.chance(150)), rng.below(1 << 30));
    (lease.tenant, lease.request.spread, lease.terms.plan) = (setup::name(group), Spread::Pack, Plan::OnDemand);
    (lease.terms.duration, lease.label) = (Span(2 * WORK_MS), Some(setup::name(&format!("job-{label}"))));
    let label = lease.label.clone();
    propose(cluster, Command::CreateLease(Box::new(lease))).await;
    let state = heal::leader(cluster)?.1.state();
    let found = state.live_leases().find(|lease| lease.requested.label == label);
    found.map(|lease| lease.id())
}

async fn guarantee(cluster: &Cluster, group: &str, gpus: u32) {
    let (tenant, quota, mut fields) = (setup::name(group), setup::QUOTA, Fields::default());
    (fields.guarantees, fields.reclaim_wait_ms) = (Some([(setup::name("h100"), gpus)].into()), Some(WAIT_MS));
    fields.storage_bytes_max = Some(1 << 40);
    propose(cluster, Command::SetTenant { tenant, quota }.with_fields(fields)).await;
    // Some nodes lack the root of a home directory, which would leave the guarantee short.
    let home = VolumeName::new(&setup::name(group), VolumeKind::Volume, &setup::name("home"));
    propose(cluster, VolumeAction::Delete.on(home)).await;
}

/// Runs on an idle cluster with this many GPUs. The caller releases the leases.
pub(in crate::world) async fn run(cluster: &Cluster, gpus: u32) {
    let is_supported = heal::leader(cluster).is_some_and(|(_, live)| live.state().cluster.level >= RELEASE_0_4);
    if !super::is_enabled(cluster) || !is_supported || gpus > GPUS_MAX {
        return;
    }
    let mut rng = runtime::stream("contest", &[]);
    // A GPU whose fault is reported late must leave no guarantee short.
    let shares = GROUPS.map(|_| rng.between(1, u64::from(gpus / 3)) as u32);
    for (group, share) in [
        (VISITOR, 0),
        (GROUPS[1], 0),
        (GROUPS[0], shares[0]),
        (GROUPS[1], shares[1]),
    ] {
        guarantee(cluster, group, share).await;
    }
    // The second group borrows too, with leases that are too large for its guarantee.
    let mut filled = 0;
    while filled < gpus {
        let (group, size) = match rng.chance(200) {
            true => (GROUPS[1], shares[1] + 1),
            false => (VISITOR, (rng.between(1, 7) as u32).min(gpus - filled)),
        };
        submit(cluster, group, size, &mut rng).await;
        filled += size;
    }
    let mut entitled = Vec::new();
    for (group, mut left) in GROUPS.into_iter().zip(shares) {
        while left > 0 {
            runtime::sleep(Duration::from_millis(rng.below(1_500))).await;
            let size = rng.between(1, left.into()) as u32;
            entitled.extend(submit(cluster, group, size, &mut rng).await);
            left -= size;
        }
    }
    let (bound_ms, began_ns) = (SPOT_RUN_MS_MIN.max(WAIT_MS) + SLACK_MS, runtime::true_now_ns());
    while !entitled.is_empty() {
        runtime::sleep(Duration::from_millis(250)).await;
        let Some((_, live)) = heal::leader(cluster) else {
            continue;
        };
        let state = live.state();
        entitled.retain(|id| state.leases.get(id).is_some_and(|lease| lease.expires.is_none()));
        let late = entitled
            .first()
            .filter(|_| runtime::true_now_ns() - began_ns > bound_ms * 1_000_000);
        if let Some(lease) = late.and_then(|id| state.leases.get(id)) {
            let (id, reason) = (lease.id(), lease.reason.as_deref().unwrap_or("no reason"));
            let text = format!("{id} is within its guarantee, and has not started after {bound_ms} ms: {reason}");
            return cluster.judge.violate("lab", text);
        }
    }
}
