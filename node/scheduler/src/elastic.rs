//! Decides when to resize elastic leases.
//!
//! A resize stops the lease with its grace period, places it again and resumes it from its checkpoint, with the new
//! device count in its environment. A lease grows automatically only if no GPU lease is waiting and the gain outweighs
//! the cost of the restart. A resize that the tenant requests skips both checks.

use holdfast_proto::command::Command;
use holdfast_proto::displacement::{Cause, ResizedCause};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::DISPLACED_RUN_MS_MIN;
use holdfast_proto::reservation::LEVEL;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Placement};

use crate::cluster_view::ClusterView;
use crate::fit::count;
use crate::limits::Limits;
use crate::plan::find;
use crate::preempt::RESUME_COST_MS;
use crate::{calendar, request};

/// Interval between checks, each of which builds a full cluster view.
const CHECK_INTERVAL_MS: u64 = 2_000;
/// Maximum leases planned per check.
const PLANNED_MAX: usize = 64;
/// Required ratio of device time gained to device time lost.
const GAIN_RATIO_MIN: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Elastic {
    checked_ms: Option<u64>,
}

impl Elastic {
    /// Proposes at most one resize, so that two never count on the same devices.
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Option<Command> {
        // `level` is the cluster version, and `LEVEL` the one that introduced reservations and resizing.
        if state.cluster.level < LEVEL || self.checked_ms.is_some_and(|at| now_ms < at + CHECK_INTERVAL_MS) {
            return None;
        }
        self.checked_ms = Some(now_ms);
        let none_waiting = state.waiting().all(|lease| lease.requested.request.is_cpu_only());
        let candidates = state.live_leases().filter_map(|lease| {
            let placement = lease
                .placement
                .as_ref()
                .filter(|_| lease.status == LeaseStatus::Active)?;
            let requested = resize_requested(state, lease, placement);
            (requested || (none_waiting && may_grow(state, lease, placement, stamp)))
                .then_some((lease, placement, requested))
        });
        let mut view = None;
        for (lease, placement, requested) in candidates.take(PLANNED_MAX) {
            let view = view.get_or_insert_with(|| calendar::unreserved(state, stamp));
            let (current, devices) = (placement.devices(), placeable_devices(state, view, lease));
            let wanted = match state.most_devices(lease) < current {
                true => devices < current,
                false => devices > current && (requested || gain_justifies_resize(lease, current, devices, stamp)),
            };
            if wanted && devices > 0 {
                return Some(Command::DisplaceLease {
                    lease: lease.id(),
                    epoch: lease.epoch,
                    cause: Cause::Resized(Box::new(ResizedCause { devices })),
                });
            }
        }
        None
    }
}

/// Whether the tenant has requested a different size since the lease was placed.
fn resize_requested(state: &State, lease: &Lease, placement: &Placement) -> bool {
    let size = state.sizes.get(&lease.id());
    size.is_some_and(|size| size.asked >= placement.granted && size.devices != placement.devices())
}

fn may_grow(state: &State, lease: &Lease, placement: &Placement, now: Timestamp) -> bool {
    let has_min_runtime = now >= placement.granted.plus(Span(DISPLACED_RUN_MS_MIN));
    has_min_runtime && !lease.checkpoints.is_empty() && placement.devices() < state.most_devices(lease)
}

/// Returns how many devices the lease would get now, or 0 if it would not fit.
fn placeable_devices(state: &State, view: &ClusterView, lease: &Lease) -> u32 {
    let mut demand = request::of(state, lease);
    if Limits::default().narrow(state, lease, &mut demand).is_err() {
        return 0;
    }
    let found = find(view, None, &demand).unwrap_or_default();
    count(found.iter().flat_map(|allocation| &allocation.devices))
}

fn gain_justifies_resize(lease: &Lease, current: u32, devices: u32, now: Timestamp) -> bool {
    let left_ms = lease.expires.map_or(0, |expires| expires.since(now).0);
    let gained = left_ms.saturating_mul(devices.saturating_sub(current).into());
    let lost = RESUME_COST_MS.saturating_mul(current.into());
    gained > lost.saturating_mul(GAIN_RATIO_MIN)
}
