//! Elastic leases: when one goes on with another number of devices.
//!
//! It is stopped with its grace, placed anew with what is free, and goes on from its saved state; how many devices it has is
//! in its environment. The scheduler asks here now and then. The one rule: a lease grows by itself only when nobody waits,
//! and when the devices that it gains are worth more than the work that a new start loses; its tenant's word needs neither.

use holdfast_proto::command::Command;
use holdfast_proto::displacement::{Cause, ResizedCause};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::DISPLACED_RUN_MS_MIN;
use holdfast_proto::reservation::LEVEL;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Placement};

use crate::cluster_view::Picture;
use crate::fit::count;
use crate::limits::Limits;
use crate::plan::find;
use crate::preempt::RESUMED_MS;
use crate::{calendar, request};

/// Time between two looks: a picture of all nodes is made for it.
const LOOK_MS: u64 = 2_000;
/// Elastic leases that one look plans at most.
const PLANNED_MAX: usize = 64;
/// Device time that is gained has to be so many times what is lost.
const WORTH: u64 = 4;

/// When elastic leases were looked at last.
#[derive(Debug, Default)]
pub(crate) struct Elastic {
    looked_ms: Option<u64>,
}

impl Elastic {
    /// The lease that is to have another size now; one at a time, so that two never count on the same devices.
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Option<Command> {
        if state.cluster.level < LEVEL || self.looked_ms.is_some_and(|at| now_ms < at + LOOK_MS) {
            return None;
        }
        self.looked_ms = Some(now_ms);
        let quiet = state.waiting().all(|lease| lease.requested.request.is_cpu_only());
        let candidates = state.live_leases().filter_map(|lease| {
            let placement = lease
                .placement
                .as_ref()
                .filter(|_| lease.status == LeaseStatus::Active)?;
            let asked = is_asked(state, lease, placement);
            (asked || (quiet && may_grow(state, lease, placement, stamp))).then_some((lease, placement, asked))
        });
        let mut picture = None;
        for (lease, placement, asked) in candidates.take(PLANNED_MAX) {
            let picture = picture.get_or_insert_with(|| calendar::beside(state, stamp));
            let (has, devices) = (placement.devices(), size(state, picture, lease));
            let wanted = match state.most_devices(lease) < has {
                true => devices < has,
                false => devices > has && (asked || is_worth_it(lease, has, devices, stamp)),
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

/// Whether its tenant has asked for another size than it has since it was placed.
fn is_asked(state: &State, lease: &Lease, placement: &Placement) -> bool {
    let size = state.sizes.get(&lease.id());
    size.is_some_and(|size| size.asked >= placement.granted && size.devices != placement.devices())
}

fn may_grow(state: &State, lease: &Lease, placement: &Placement, now: Timestamp) -> bool {
    let settled = now >= placement.granted.plus(Span(DISPLACED_RUN_MS_MIN));
    settled && !lease.checkpoints.is_empty() && placement.devices() < state.most_devices(lease)
}

/// How many devices it would get if it were placed now; none when it would get no place.
fn size(state: &State, picture: &Picture, lease: &Lease) -> u32 {
    let mut ask = request::of(state, lease);
    if Limits::default().narrow(state, lease, &mut ask).is_err() {
        return 0;
    }
    let found = find(picture, None, &ask).unwrap_or_default();
    count(found.iter().flat_map(|part| &part.devices))
}

fn is_worth_it(lease: &Lease, has: u32, devices: u32, now: Timestamp) -> bool {
    let left_ms = lease.expires.map_or(0, |expires| expires.since(now).0);
    let gained = left_ms.saturating_mul(devices.saturating_sub(has).into());
    let lost = RESUMED_MS.saturating_mul(has.into());
    gained > lost.saturating_mul(WORTH)
}
