//! Tracks a reservation's availability. Each of its GPUs is billed exactly while it is available.

use std::collections::BTreeSet;

use holdfast_proto::billing::ledger::{LeaseMonth, Uptime};
use holdfast_proto::billing::money::scale;
use holdfast_proto::billing::month::Month;
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, ReservationId};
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
    /// The end of the last closed month, or else the start of the measurement.
    posted: Timestamp,
    /// Downtime before and after the latest month end. A month closes some time after it ends, and a restart across
    /// its end may be settled later still.
    months: [Downtime; 2],
}

/// One month's downtime, in GPU-milliseconds. Its layout is frozen once released.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Downtime {
    from: Timestamp,
    total: u64,
    /// The part of `total` that belongs to the latest outage.
    latest: u64,
    /// Time that counts as neither available nor down.
    excused: u64,
    outages: u32,
}

/// The time that one node's idle reserved GPUs spent without a quorum. It is kept while the nodes return, which shows
/// whether it was an outage. Its layout is frozen once released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Gap {
    pub from: Timestamp,
    pub until: Timestamp,
    pub gpus: u64,
    pub is_excused: bool,
}

impl Downtime {
    fn new(from: Timestamp) -> Self {
        Self {
            from,
            ..Self::default()
        }
    }

    fn add_downtime(&mut self, gpu_ms: u64) {
        self.outages += u32::from(gpu_ms > 0 && self.latest == 0);
        self.total += gpu_ms;
        self.latest += gpu_ms;
    }

    /// Shortens the latest outage by up to `gpu_ms`, and returns by how much.
    fn recover(&mut self, gpu_ms: u64) -> u64 {
        let recovered = gpu_ms.min(self.latest);
        self.total -= recovered;
        self.latest -= recovered;
        self.outages -= u32::from(recovered > 0 && self.latest == 0 && self.outages > 0);
        recovered
    }
}

impl Coverage {
    pub(in crate::machine) fn new(reserved: &ReservationRecord, at: Timestamp) -> Self {
        let (gpus, served) = (reserved.made.request.devices_min.max(1), reserved.served_time(at));
        Self {
            window: reserved.made.window,
            gpus,
            up: gpus,
            counted: at,
            before: (at, gpus),
            served: served.0.saturating_mul(gpus.into()),
            lost: 0,
            posted: at,
            months: [Downtime::new(at); 2],
        }
    }

    /// Restarts the measurement after a clock rewind from `at` to `to`, which `reserved` already reflects. The latest
    /// outage is kept for pending reports, up to the unbilled time that has really passed.
    pub(in crate::machine) fn rewound(self, reserved: &ReservationRecord, at: Timestamp, to: Timestamp) -> Self {
        let new = Self::new(reserved, to);
        let elapsed = new.within(new.window.from, to) * u64::from(new.gpus);
        let lost = self.advanced(at).lost.min(elapsed.saturating_sub(new.served));
        Self { lost, ..new }
    }

    /// Returns the end of the time that [`Self::served`] includes. It is later than `at` if a change followed `at`.
    pub(super) fn served_until(&self, at: Timestamp) -> Timestamp {
        self.counted.max(at).min(self.window.until)
    }

    /// Returns the milliseconds of an interval that lie within the reservation's window.
    fn within(&self, from: Timestamp, until: Timestamp) -> u64 {
        self.window
            .overlap(&Window { from, until })
            .map_or(0, |part| part.length().0)
    }

    /// Returns the GPU time of an interval in each of the two months.
    fn by_month(&self, gpus: u64, from: Timestamp, until: Timestamp) -> [u64; 2] {
        let end = self.months[1].from;
        [
            self.within(from, until.min(end)) * gpus,
            self.within(from.max(end), until) * gpus,
        ]
    }

    /// Shortens the latest outage by up to `gpu_ms`, of which `early` precede the month end. Returns each month's part.
    fn recover(&mut self, gpu_ms: u64, early: u64) -> [u64; 2] {
        let gpu_ms = gpu_ms.min(self.lost);
        self.lost -= gpu_ms;
        // Reports give exact durations but approximate times, so one month's excess goes to the other.
        let early = early.min(self.months[0].latest);
        let late = self.months[1].recover(gpu_ms.saturating_sub(early));
        [self.months[0].recover(gpu_ms - late), late]
    }

    fn add_downtime(&mut self, gpus: u64, from: Timestamp, until: Timestamp) {
        let [early, late] = self.by_month(gpus, from, until);
        self.lost += early + late;
        self.months[0].add_downtime(early);
        self.months[1].add_downtime(late);
    }

    /// Returns a copy with the totals accumulated up to `at`.
    fn advanced(mut self, at: Timestamp) -> Self {
        let elapsed = self.within(self.counted, at);
        self.served += elapsed * u64::from(self.up);
        self.add_downtime(u64::from(self.gpus - self.up), self.counted, at);
        self.counted = self.counted.max(at);
        self
    }

    /// Records that `up` GPUs are available from `at` on.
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
        if self.before.1 == self.gpus && at.since(self.before.0) >= Span(SILENCE_MS_MIN) {
            (self.lost, self.months[0].latest, self.months[1].latest) = (0, 0, 0);
        }
    }

    /// Ends the measurement at `at`, while the reservation waits for GPUs after a suspension.
    pub(in crate::machine) fn pause(&mut self, at: Timestamp) {
        *self = self.advanced(at);
        self.window.until = self.window.until.min(at.max(self.window.from));
    }

    /// Continues a paused measurement from `at` up to `until`. The pause is neither served nor downtime.
    pub(in crate::machine) fn resume(&mut self, until: Timestamp, at: Timestamp) {
        if self.window.until < until {
            *self = self.advanced(at);
            let paused = std::mem::replace(&mut self.window.until, until);
            let [early, late] = self.by_month(self.gpus.into(), paused.max(self.months[0].from), at);
            self.months[0].excused += early;
            self.months[1].excused += late;
        }
    }

    /// Makes downtime that starts at `at` a part of the latest outage, so that one report can settle both.
    pub(in crate::machine) fn continue_outage(&mut self, at: Timestamp) {
        *self = self.advanced(at);
    }

    /// Marks all GPUs unavailable from `since` to `at`, while the whole cluster was down.
    pub(in crate::machine) fn skip(&mut self, since: Timestamp, at: Timestamp) {
        let up = self.up;
        self.set(0, since);
        self.set(up, at);
    }

    /// Reclassifies billed time of `gpus` GPUs as downtime, because their node had already failed.
    pub(in crate::machine) fn backdate(&mut self, gpus: u64, from: Timestamp, until: Timestamp) {
        if from < until {
            *self = self.advanced(until);
            self.served = self.served.saturating_sub(self.within(from, until) * gpus);
            self.add_downtime(gpus, from, until);
        }
    }

    /// Reclassifies GPU time of the latest outage as available, because a workload is known to have run during it.
    pub(in crate::machine) fn prove(&mut self, gpus: u64, from: Timestamp, ran: Span, at: Timestamp) {
        *self = self.advanced(at);
        let [early, _] = self.by_month(gpus, from, from.plus(ran));
        self.served += (ran.0 * gpus).min(self.lost);
        self.recover(ran.0 * gpus, early);
    }

    /// Excludes `gpus` GPUs' share of the latest outage from the availability measurement. The time stays unbilled, so
    /// it needs no funds.
    pub(in crate::machine) fn excuse(&mut self, gpus: u64, from: Timestamp, until: Timestamp) {
        let [early, late] = self.by_month(gpus, from, until);
        let [early, late] = self.recover(early + late, early);
        self.months[0].excused += early;
        self.months[1].excused += late;
    }

    /// Counts a gap that was [excused](Self::excuse) as downtime again.
    pub(in crate::machine) fn revoke_excuse(&mut self, gap: Gap) {
        let parts = self.by_month(gap.gpus, gap.from, gap.until);
        for (month, gpu_ms) in self.months.iter_mut().zip(parts) {
            let gpu_ms = gpu_ms.min(month.excused);
            month.excused -= gpu_ms;
            month.add_downtime(gpu_ms);
            self.lost += gpu_ms;
        }
    }

    /// Counts downtime after `end` towards the next month. Idempotent.
    pub(in crate::machine) fn split(&mut self, end: Timestamp) {
        if self.months[1].from < end {
            let (mut ended, mut next) = (self.months[1], Downtime::new(end));
            // Time after `end` is already counted only if the cluster was down across several month ends.
            next.add_downtime(ended.recover(self.within(end, self.counted) * u64::from(self.gpus)));
            self.months = [ended, next];
        }
    }

    pub(in crate::machine) fn open_month(&mut self, start: Timestamp) {
        *self = self.advanced(start);
        self.posted = start;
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

    /// Returns the availability before the latest month end, and from then until `at`.
    fn uptimes(&self, at: Timestamp) -> [Uptime; 2] {
        let ([early, late], gpus) = (self.advanced(at).months, u64::from(self.gpus));
        [(early, late.from), (late, at)].map(|(month, until)| {
            let covered = self.within(month.from, until).saturating_sub(month.excused / gpus);
            let down = month.total.div_ceil(gpus).min(covered);
            Uptime {
                covered: Span(covered),
                down: Span(down),
                outages: if down > 0 { month.outages.max(1) } else { 0 },
            }
        })
    }

    /// Returns the availability in the last closed month, until the next one ends.
    pub(in crate::machine) fn closed_uptime(&self) -> Option<Uptime> {
        (self.posted == self.months[1].from).then(|| self.uptimes(self.posted)[0])
    }
}

impl State {
    /// Returns the GPUs on which a reservation's leases run or can start.
    #[doc(hidden)]
    #[must_use]
    pub fn available_to(&self, reserved: &ReservationRecord) -> BTreeSet<DeviceId> {
        let made = &reserved.made;
        let unable = self.unable_to_start(made.reservation);
        let schedulable = made.allocations.iter().filter(|part| {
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
        let mut available: BTreeSet<_> = schedulable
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
            let is_usable = |device: &&DeviceId| self.devices.get(*device).is_some_and(|slot| !slot.grade.ends_work());
            available.extend(running.flat_map(|member| &member.allocation.devices).filter(is_usable));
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

    /// Whether a reservation is metered at any time between two moments, or has ended so shortly before that a node
    /// failure can still earn it a credit.
    #[doc(hidden)]
    #[must_use]
    pub fn meters_reservations(&self, from: Timestamp, until: Timestamp) -> bool {
        let mut coverages = self.books.coverage.values();
        coverages.any(|coverage| coverage.within(from, until) > 0) || self.has_ended_unconfirmed(from)
    }

    /// Returns the month-to-date availability of every reservation that has begun. If the open month has ended before
    /// `at`, the next month follows it.
    #[doc(hidden)]
    pub fn reservation_months(&self, at: Timestamp) -> impl Iterator<Item = LeaseMonth> {
        let open = self.books.month().unwrap_or_default();
        self.books.coverage.iter().flat_map(move |(id, coverage)| {
            let [early, late] = coverage.uptimes(at);
            let has_ended = coverage.months[1].from >= self.books.month_end(open);
            let (current, next) = if has_ended {
                (early, late)
            } else {
                (late, Uptime::default())
            };
            [(open, current), (open.next(), next)]
                .into_iter()
                .filter(|(_, uptime)| uptime.covered > Span(0))
                .filter_map(move |(month, uptime)| self.reservation_month(*id, month, uptime))
        })
    }

    pub(in crate::machine) fn reservation_month(
        &self,
        id: ReservationId,
        month: Month,
        uptime: Uptime,
    ) -> Option<LeaseMonth> {
        Some(LeaseMonth {
            item: self.books.bookings.get(&id)?.item.clone(),
            month,
            uptime,
            bill: None,
        })
    }
}
