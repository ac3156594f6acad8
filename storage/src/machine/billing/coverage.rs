//! Tracks a reservation's availability. Each of its GPUs is billed exactly while it is available.

use std::collections::BTreeSet;

use holdfast_proto::billing::ledger::{LeaseMonth, Uptime};
use holdfast_proto::billing::money::scale;
use holdfast_proto::device::Grade;
use holdfast_proto::id::DeviceId;
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::reservation::Window;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::time::{Span, Timestamp};

use crate::machine::calendar::ReservationRecord;
use crate::machine::state::State;

/// The availability of one reservation's GPUs over time. Its layout is frozen once released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Coverage {
    window: Window,
    gpus: u32,
    /// The number of GPUs available since `counted`, the time up to which the totals are accumulated.
    up: u32,
    counted: Timestamp,
    /// `counted` and `up` before the last change.
    before: (Timestamp, u32),
    /// GPU-milliseconds up to `counted`: `served` is the total available time, and `lost` the downtime of the latest
    /// outage.
    served: u64,
    lost: u64,
    /// The start of the open month's availability measurement, shifted forward by excused downtime, and the time served
    /// before that month.
    month: (Timestamp, Span),
    outages: u32,
}

impl Coverage {
    pub(in crate::machine) fn new(reserved: &ReservationRecord, at: Timestamp) -> Self {
        let (gpus, had) = (reserved.made.request.devices_min.max(1), reserved.served_time(at));
        Self {
            window: reserved.made.window,
            gpus,
            up: gpus,
            counted: at,
            before: (at, gpus),
            served: had.0.saturating_mul(gpus.into()),
            lost: 0,
            month: (at, had),
            outages: 0,
        }
    }

    /// Returns when the number of billed GPUs last changed.
    pub(in crate::machine) fn unchanged_since(&self) -> Timestamp {
        self.counted.max(self.window.from)
    }

    fn within(&self, from: Timestamp, until: Timestamp) -> u64 {
        self.window
            .overlap(&Window { from, until })
            .map_or(0, |part| part.length().0)
    }

    fn lose(&mut self, gpu_ms: u64) {
        self.outages += u32::from(gpu_ms > 0 && self.lost == 0);
        self.lost += gpu_ms;
    }

    fn advanced(mut self, at: Timestamp) -> Self {
        let elapsed = self.within(self.counted, at);
        self.served += elapsed * u64::from(self.up);
        self.lose(elapsed * u64::from(self.gpus - self.up));
        self.counted = self.counted.max(at);
        self
    }

    /// Notes that `up` GPUs are available from `at` on.
    pub(in crate::machine) fn set(&mut self, up: u32, at: Timestamp) {
        let (up, before) = (up.min(self.gpus), (self.counted, self.up));
        if up == self.up {
            return;
        }
        *self = Self {
            up,
            before,
            ..self.advanced(at)
        };
        // After a cluster outage, it takes a moment to detect nodes that are still down. Count a new outage only after
        // full availability for `SILENCE_MS_MIN`, the shortest gap that counts as a cluster outage.
        if before.1 == self.gpus && at.since(before.0) >= Span(SILENCE_MS_MIN) {
            self.lost = 0;
        }
    }

    /// Marks all GPUs unavailable from `since` to `at`, while the whole cluster was down.
    pub(in crate::machine) fn skip(&mut self, since: Timestamp, at: Timestamp) {
        let up = self.up;
        self.set(0, since);
        self.set(up, at);
    }

    /// Backdates a loss of GPUs from its detection time `at` to the time of the `fault`.
    pub(in crate::machine) fn backdate(&mut self, at: Timestamp, fault: Timestamp) {
        if self.counted == at && self.before.1 > self.up {
            let fault = fault.max(self.before.0).max(self.month.0).min(at);
            let elapsed = self.within(fault, at);
            self.served = self.served.saturating_sub(elapsed * u64::from(self.before.1));
            self.lost = self.lost.saturating_sub(elapsed * u64::from(self.gpus - self.before.1));
            self.outages -= u32::from(self.lost == 0 && self.before.1 < self.gpus && elapsed > 0 && self.outages > 0);
            self.counted = fault;
        }
    }

    /// Reclassifies GPU time of the latest outage as available, because a workload is known to have run during it.
    pub(in crate::machine) fn prove(&mut self, gpu_ms: u64, at: Timestamp) {
        *self = self.advanced(at);
        let proved = gpu_ms.min(self.lost);
        (self.served, self.lost) = (self.served + proved, self.lost - proved);
        self.outages -= u32::from(proved > 0 && self.lost == 0 && self.outages > 0);
    }

    /// Excludes `gpus` GPUs' share of the latest outage from the availability measurement. The time stays unbilled, so
    /// it needs no funds.
    pub(in crate::machine) fn excuse(&mut self, gpus: u64, from: Timestamp, until: Timestamp) {
        let excused = (self.within(from, until) * gpus).min(self.lost);
        if excused > 0 {
            let span = Span(excused.div_ceil(u64::from(self.gpus))).min(self.uptime(until).down);
            self.month.0 = self.month.0.max(self.window.from).plus(span);
            self.lost -= excused;
            self.outages -= u32::from(self.lost == 0 && self.outages > 0);
        }
    }

    /// Excuses the interval that was just [skipped](Self::skip), at most once, unless it exceeded the maximum announced
    /// downtime.
    pub(in crate::machine) fn excuse_skipped(&mut self, gpus: u64, at: Timestamp) {
        let ((from, up), until) = (self.before, self.counted);
        if up == 0 && at.since(until).0 < SILENCE_MS_MIN && at.since(from).0 <= NODE_QUIET_MS_MAX {
            self.excuse(gpus, from, until);
            self.before.0 = until;
        }
    }

    pub(in crate::machine) fn open_month(&mut self, start: Timestamp) {
        *self = self.advanced(start);
        self.month = (start, self.served(start));
        let was_down = self.up < self.gpus || self.counted > start;
        self.outages = u32::from(was_down && self.lost > 0);
    }

    /// Returns the billable time: available GPU time divided by the number of reserved GPUs.
    fn served(&self, at: Timestamp) -> Span {
        let served = Span(self.advanced(at).served / u64::from(self.gpus));
        debug_assert!(
            served <= self.window.length(),
            "a reservation is served within its window"
        );
        served
    }

    fn uptime(&self, at: Timestamp) -> Uptime {
        let covered = self.within(self.month.0, at);
        let down = covered.saturating_sub(self.served(at).0.saturating_sub(self.month.1.0));
        Uptime {
            covered: Span(covered),
            down: Span(down),
            outages: if down > 0 { self.advanced(at).outages.max(1) } else { 0 },
        }
    }
}

impl State {
    /// Returns the GPUs on which a reservation's leases run or can start.
    #[doc(hidden)]
    #[must_use]
    pub fn available_to(&self, reserved: &ReservationRecord) -> BTreeSet<DeviceId> {
        let made = &reserved.made;
        let unable = self.unable_to_start(made.reservation);
        let open = made.allocations.iter().filter(|part| {
            let node = self
                .nodes
                .get(&part.node)
                .filter(|_| !unable.contains(&(part.node, true)));
            node.is_some_and(|node| {
                // `quiet_until` is set during announced downtime.
                node.status == NodeStatus::Ready && node.cordoned.is_none() && node.quiet_until.is_none()
            })
        });
        let is_healthy = |device: &DeviceId| {
            self.devices
                .get(device)
                .is_some_and(|slot| slot.grade == Grade::Healthy)
        };
        let mut available: BTreeSet<_> = open
            .flat_map(|part| &part.devices)
            .copied()
            .filter(is_healthy)
            .collect();
        if available.len() < made.request.devices_min as usize {
            // A workload continues on a cordoned node, and holds its GPUs until it has stopped.
            let placements = self.claimants(made.reservation).flat_map(|lease| &lease.placement);
            let running = placements.flat_map(|placement| &placement.members).filter(|member| {
                let node = member.allocation.node;
                member.may_run() && self.status_of(node) == NodeStatus::Ready && !self.is_restarting(node)
            });
            let works = |device: &&DeviceId| self.devices.get(*device).is_some_and(|slot| !slot.grade.ends_work());
            available.extend(running.flat_map(|member| &member.allocation.devices).filter(works));
        }
        available
    }

    /// Returns a reservation's billable time up to `at`, expressed as time at its full rate.
    #[doc(hidden)]
    #[must_use]
    pub fn served(&self, reserved: &ReservationRecord, at: Timestamp) -> Span {
        let coverage = self.books.coverage.get(&reserved.made.reservation);
        coverage.map_or_else(|| reserved.served_time(at), |coverage| coverage.served(at))
    }

    /// Returns the hourly rate at which a reservation is being billed.
    pub(super) fn served_rate(&self, reserved: &ReservationRecord, at: Timestamp) -> u64 {
        let made = &reserved.made;
        match self.books.coverage.get(&made.reservation) {
            _ if !made.window.has(at) => 0,
            Some(coverage) => scale(made.micros_per_hour, coverage.up.into(), coverage.gpus.into()),
            None => made.micros_per_hour * u64::from(!made.allocations.is_empty()),
        }
    }

    /// Whether a reservation is metered at any time between two moments.
    #[doc(hidden)]
    #[must_use]
    pub fn meters_reservations(&self, from: Timestamp, until: Timestamp) -> bool {
        self.books
            .coverage
            .values()
            .any(|coverage| coverage.within(from, until) > 0)
    }

    /// Returns the month-to-date availability of every reservation that has begun.
    #[doc(hidden)]
    pub fn reservation_months(&self, at: Timestamp) -> impl Iterator<Item = LeaseMonth> {
        self.books.coverage.iter().filter_map(move |(id, coverage)| {
            Some(LeaseMonth {
                item: self.books.bookings.get(id)?.item.clone(),
                month: self.books.month()?,
                uptime: Some(coverage.uptime(at)).filter(|uptime| uptime.covered > Span(0))?,
                bill: None,
            })
        })
    }
}
