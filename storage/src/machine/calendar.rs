//! The reservation calendar: which GPUs are reserved when, and the latest time each lease can end.
//!
//! A lease must vacate a GPU, grace period included, before a reservation that it does not claim starts there.
//! Availability is therefore checked over a whole time window. The state machine, scheduler and API share these queries
//! so that they agree on what fits.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::billing::policy::billed_grace;
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{DeviceId, LeaseId, NodeId, ReservationId, TenantId};
use holdfast_proto::lease::{LeaseStatus, Plan, Terms};
use holdfast_proto::limits::SPOT_RUN_MS_MIN;
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::{Reservation, Window};
use holdfast_proto::time::{Span, Timestamp};

use super::state::{Lease, Node, State};
use super::view::FreeResources;

/// Time allowed from placement to first start for a lease that must end before a reservation. A slower start may
/// shorten the lease.
pub const START_MS: u64 = 5 * 60_000;

/// Lead time for preempting spot leases before a reservation starts, in addition to their grace period.
pub const LEAVE_MS: u64 = 60_000;

/// A reservation and the time it has been served.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct ReservationRecord {
    /// The reservation, with its current allocations.
    pub made: Reservation,
    /// Time within the window during which it had GPUs, up to `counted`.
    pub had: Span,
    /// When its allocations last changed.
    pub counted: Timestamp,
}

impl ReservationRecord {
    /// Returns the time within the window during which the reservation had GPUs, up to `now`.
    #[must_use]
    pub fn served_time(&self, now: Timestamp) -> Span {
        let since = Window {
            from: self.counted,
            until: now,
        };
        let served = since
            .overlap(&self.made.window)
            .filter(|_| !self.made.allocations.is_empty());
        let more = served.map_or(0, |served| served.length().0);
        Span(self.had.0.saturating_add(more))
    }

    /// Returns the reservation's allocation on a node.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Option<&Allocation> {
        self.made.allocations.iter().find(|part| part.node == node)
    }

    /// Whether the reservation includes any of these GPUs.
    #[must_use]
    pub fn has_any(&self, node: NodeId, devices: &[DeviceId]) -> bool {
        let has = |part: &Allocation| part.devices.iter().any(|device| devices.contains(device));
        self.on(node).is_some_and(has)
    }
}

/// Returns the highest sum of concurrent amounts at any instant in `within`.
#[must_use]
pub fn peak(all: &[(Window, u64)], within: Window) -> u64 {
    let sum_at = |at: Timestamp| {
        let active = all.iter().filter(|(window, _)| window.has(at));
        active.fold(0_u64, |sum, (_, amount)| sum.saturating_add(*amount))
    };
    // The sum can only increase at the start of a window.
    let begins = all.iter().map(|(window, _)| window.from.max(within.from));
    begins.filter(|at| within.has(*at)).map(sum_at).max().unwrap_or(0)
}

/// Whether a guest may run beyond its commitment. One that is stopping at the commitment's end would have the rest of a
/// long grace period free.
pub(super) fn may_outlast(terms: &Terms) -> bool {
    billed_grace(terms.grace) == Span(0)
}

impl Lease {
    /// Returns the latest time by which the lease vacates its GPUs, including its grace period, assuming that it holds
    /// them at `now`. For a spot lease, this assumes preemption.
    #[must_use]
    pub fn lasts_until(&self, now: Timestamp) -> Timestamp {
        let terms = &self.requested.terms;
        let ending = matches!(self.status, LeaseStatus::Ending(_) | LeaseStatus::Ended(_));
        let end = match self.expires {
            _ if ending => now,
            _ if terms.plan == Plan::Spot => now.plus(Span(SPOT_RUN_MS_MIN + LEAVE_MS)),
            // An overdue lease still holds its GPUs at this instant.
            Some(expires) => expires.max(now.plus(Span(1))),
            None => now.plus(Span(START_MS)).plus(self.duration),
        };
        end.plus(terms.grace)
    }

    /// Whether the lease must be preempted now because it would overrun a reservation that starts at `from`.
    #[must_use]
    pub fn outstays(&self, from: Timestamp, now: Timestamp) -> bool {
        let grace = self.requested.terms.grace;
        let ends = self.expires.unwrap_or(now.plus(self.duration)).plus(grace);
        let soon = now.plus(Span(LEAVE_MS)).plus(grace) >= from;
        // Once a non-spot lease starts, its expiry is already capped to fit.
        let is_expiry_capped = self.expires.is_some() && self.requested.terms.plan != Plan::Spot;
        !is_expiry_capped && ends > from && (soon || self.requested.terms.plan != Plan::Spot)
    }
}

impl State {
    /// Returns the reservation that a lease claims.
    #[must_use]
    pub fn claim_of(&self, lease: LeaseId) -> Option<ReservationId> {
        condition::claimed(self.conditions_of(lease))
    }

    /// Returns a reservation's placement conditions.
    #[must_use]
    pub fn reserved_with(&self, reservation: ReservationId) -> &[Condition] {
        let found = self.reserved_with.get(&reservation);
        found.map_or(&[], |conditions| conditions)
    }

    /// Returns the GPU models allocated to a reservation, or the requested models if it has no GPUs. Empty means any
    /// model.
    #[must_use]
    pub fn models_reserved(&self, reserved: &ReservationRecord) -> BTreeSet<ModelName> {
        let devices = reserved.made.allocations.iter().flat_map(|part| &part.devices);
        let allocated = devices
            .filter_map(|id| self.devices.get(id))
            .map(|slot| slot.device.model.clone());
        let allocated: BTreeSet<ModelName> = allocated.collect();
        match allocated.is_empty() {
            true => reserved.made.request.models.iter().cloned().collect(),
            false => allocated,
        }
    }

    /// Returns the live leases that claim a reservation.
    pub fn claimants(&self, reservation: ReservationId) -> impl Iterator<Item = &Arc<Lease>> {
        let claims = move |lease: &&Arc<Lease>| self.claim_of(lease.id()) == Some(reservation);
        self.live_leases().filter(claims)
    }

    /// Returns the reservations on a node that overlap a window, in ID order.
    pub fn reserved_on(&self, node: NodeId, within: Window) -> impl Iterator<Item = &Arc<ReservationRecord>> {
        let from = self.index.reserved_on.iter_from(&(node, ReservationId(0)));
        let own = from.map(|(key, ())| *key).take_while(move |key| key.0 == node);
        own.filter_map(move |(_, id)| self.reservations.get(&id))
            .filter(move |record| record.made.window.overlap(&within).is_some())
    }

    /// Returns the earliest start of a current or future reservation on any of these GPUs. It may be before `now`.
    #[must_use]
    pub fn reserved_from<'a>(
        &self,
        allocations: impl IntoIterator<Item = &'a Allocation>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let future = Window {
            from: now,
            until: Timestamp(u64::MAX),
        };
        let first = |part: &Allocation| {
            let reserved = self.reserved_on(part.node, future);
            let same = reserved.filter(|record| record.has_any(part.node, &part.devices));
            same.map(|record| record.made.window.from).min()
        };
        allocations.into_iter().filter_map(first).min()
    }

    /// Returns the deadline for a lease to vacate its GPUs, if any: the end of its own reservation or the start of
    /// another.
    #[must_use]
    pub fn leaves_by(&self, lease: &Lease, now: Timestamp) -> Option<Timestamp> {
        if lease.requested.terms.plan == Plan::Spot || self.reservations.is_empty() {
            return None;
        }
        let mut from = now;
        if let Some(claimed) = self.claim_of(lease.id()) {
            let reserved = self.reservations.get(&claimed);
            from = reserved.map_or(now, |reserved| reserved.made.window.until);
            if !(self.is_guest(lease.id()) && may_outlast(&lease.requested.terms)) {
                return Some(from);
            }
        }
        let members = lease.placement.iter().flat_map(|placement| &placement.members);
        self.reserved_from(members.map(|member| &member.allocation), from)
    }

    /// Returns the expiry of a lease that first starts at `now`, capped so that its grace period ends by
    /// [`Self::leaves_by`].
    #[must_use]
    pub fn first_expiry(&self, lease: &Lease, now: Timestamp) -> Timestamp {
        let end = now.plus(lease.duration);
        let grace = lease.requested.terms.grace;
        self.leaves_by(lease, now)
            .map_or(end, |by| end.min(Timestamp(by.0.saturating_sub(grace.0))))
    }

    /// Returns the CPU and memory of a node that are neither leased nor reserved throughout a window. Resources held by
    /// `except` count as free.
    #[must_use]
    pub fn left_within(&self, node: &Node, except: Option<LeaseId>, within: Window, now: Timestamp) -> FreeResources {
        let reserved = self.reserved_on(node.spec.node, within);
        let begins = reserved
            .map(|record| record.made.window.from)
            .filter(|at| *at > within.from);
        let first = self.free_resources_at(node, except, within.from, now);
        // Existing leases only release resources, so capacity can only drop when a reservation starts.
        begins.fold(first, |least, at| {
            least.min(self.free_resources_at(node, except, at, now))
        })
    }

    fn free_resources_at(&self, node: &Node, except: Option<LeaseId>, at: Timestamp, now: Timestamp) -> FreeResources {
        let id = node.spec.node;
        let moment = Window {
            from: at,
            until: at.plus(Span(1)),
        };
        let reserved: Vec<&Arc<ReservationRecord>> = self.reserved_on(id, moment).collect();
        let mut left = FreeResources::capacity_of(node);
        for lease in self.leases_on(id).iter().filter(|lease| except != Some(**lease)) {
            let Some(lease) = self.leases.get(lease) else { continue };
            let claim = self.claim_of(lease.id());
            // A lease inside a reservation is counted as part of that reservation.
            let inside = reserved.iter().any(|record| Some(record.made.reservation) == claim);
            if !inside && (at <= now || lease.lasts_until(now) > at) {
                left.subtract(lease.resources_on(id));
            }
        }
        for part in reserved.iter().filter_map(|record| record.on(id)) {
            left.subtract((part.cpu_milli, part.memory_mib));
        }
        left
    }

    /// Returns a reservation's unused CPU and memory on a node. Resources held by `except` count as free.
    #[must_use]
    pub fn left_of(&self, reserved: &ReservationRecord, node: NodeId, except: LeaseId) -> FreeResources {
        let part = reserved.on(node);
        let mut left = FreeResources {
            cpu_milli: part.map_or(0, |part| part.cpu_milli),
            memory_mib: part.map_or(0, |part| part.memory_mib),
        };
        for lease in self.claimants(reserved.made.reservation) {
            if lease.id() != except {
                left.subtract(lease.resources_on(node));
            }
        }
        left
    }

    /// Returns the reservations of a tenant.
    pub fn reservations_of(&self, tenant: &TenantId) -> impl Iterator<Item = &Arc<ReservationRecord>> {
        self.reservations
            .values()
            .filter(move |record| record.made.tenant == *tenant)
    }

    /// Counts a tenant's currently reserved GPUs that no lease has claimed, ignoring the reservation `except`.
    #[must_use]
    pub fn unclaimed(&self, tenant: &TenantId, except: Option<ReservationId>, now: Timestamp) -> u32 {
        let open = self
            .reservations_of(tenant)
            .filter(|record| record.made.window.has(now) && Some(record.made.reservation) != except);
        open.map(|record| self.unclaimed_of(record))
            .fold(0, u32::saturating_add)
    }

    /// Counts a reservation's GPUs that no lease has claimed.
    #[doc(hidden)]
    #[must_use]
    pub fn unclaimed_of(&self, record: &ReservationRecord) -> u32 {
        let devices: usize = record.made.allocations.iter().map(|part| part.devices.len()).sum();
        let claimed = self.claimants(record.made.reservation).map(|lease| lease.devices);
        let claimed = claimed.fold(0_u32, u32::saturating_add);
        u32::try_from(devices).unwrap_or(u32::MAX).saturating_sub(claimed)
    }

    /// Returns a lease's maximum GPU count: its latest resize target, or else the requested maximum.
    #[must_use]
    pub fn most_devices(&self, lease: &Lease) -> u32 {
        let target = self.sizes.get(&lease.id()).map(|size| size.devices);
        target.unwrap_or(lease.requested.request.devices_max)
    }
}

released_names!(machine::calendar);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_sums_only_overlapping_windows() {
        let window = |from, until| Window {
            from: Timestamp(from),
            until: Timestamp(until),
        };
        // (window, amount); the cases below are (queried window, expected peak).
        let all = [(window(0, 10), 4), (window(10, 20), 5), (window(15, 30), 2)];
        for (within, expected) in [
            (window(0, 100), 7),
            (window(0, 10), 4),
            (window(9, 11), 5),
            (window(16, 17), 7),
            (window(20, 30), 2),
            (window(30, 40), 0),
        ] {
            assert_eq!(peak(&all, within), expected, "{within:?}");
        }
    }
}
