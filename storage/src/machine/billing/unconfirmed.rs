//! Time that was billed before a failure of its node could have been detected. It is taken off the meter, or credited
//! if the end of a month or a reservation has already posted it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::{scale, signed};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{DeviceId, NodeId, ReservationId};
use holdfast_proto::reservation::{CANCELLATION_DIVISOR, ReservationCharge};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::{Span, Timestamp};

use super::runtime::AttemptTab;
use crate::machine::state::{Lease, State};

/// The time of one reservation that a node failure can still affect. Its layout is frozen once released.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Unconfirmed {
    intervals: Vec<Interval>,
    /// The posted time at the full rate, and the number of GPUs that this rate covers.
    posted: Option<(Posted, u32)>,
}

/// An interval in which a constant number of one node's GPUs is billed. Its layout is frozen once released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Interval {
    node: NodeId,
    gpus: u64,
    from: Timestamp,
    until: Option<Timestamp>,
    /// The time without a quorum since `until`, in which no failure could be detected.
    skipped: Span,
}

/// Time that is already in the ledger. Its layout is frozen once released.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Posted {
    item: Item,
    micros_per_hour: u64,
    from: Timestamp,
    until: Timestamp,
}

impl Interval {
    /// Returns the start of the part after a node's `last_contact`. Like [`State::failed_at`], it goes back no further
    /// than `earliest`, not counting time without a quorum.
    fn failed_from(&self, last_contact: Timestamp, earliest: Timestamp) -> Timestamp {
        self.from
            .max(last_contact)
            .max(Timestamp(earliest.0.saturating_sub(self.skipped.0)))
    }
}

impl Unconfirmed {
    /// Returns when the number of billed GPUs on a node last changed, unless none is billed.
    pub(in crate::machine) fn unchanged_since(&self, node: NodeId) -> Option<Timestamp> {
        let mut open = self.intervals.iter().filter(|interval| interval.until.is_none());
        Some(open.find(|interval| interval.node == node)?.from)
    }

    /// Shifts the intervals back after a clock rewind. The rewind itself credits posted time.
    pub(in crate::machine) fn rewind(&mut self, by: Span) {
        self.posted = None;
        for interval in &mut self.intervals {
            for time in interval.until.iter_mut().chain([&mut interval.from]) {
                time.0 = time.0.saturating_sub(by.0);
            }
        }
    }

    /// Returns the posted part of each of a node's intervals after its failure.
    fn posted_on(&self, node: NodeId, last_contact: Timestamp, earliest: Timestamp) -> impl Iterator<Item = Posted> {
        let intervals = self.intervals.iter().filter(move |interval| interval.node == node);
        intervals.filter_map(move |interval| {
            let (posted, gpus) = self.posted.as_ref()?;
            Some(Posted {
                item: posted.item.clone(),
                micros_per_hour: scale(posted.micros_per_hour, interval.gpus, (*gpus).into()),
                from: interval.failed_from(last_contact, earliest).max(posted.from),
                until: interval.until.unwrap_or(posted.until).min(posted.until),
            })
        })
    }
}

impl State {
    /// Records which GPUs a reservation pays for from `at` on, and drops intervals that are too old to be affected.
    pub(in crate::machine) fn note_billed(&mut self, id: ReservationId, billed: &BTreeSet<DeviceId>, at: Timestamp) {
        let mut counts = BTreeMap::<NodeId, u64>::new();
        for slot in billed.iter().filter_map(|device| self.devices.get(device)) {
            *counts.entry(slot.node).or_default() += 1;
        }
        let mut unconfirmed = self.books.unconfirmed.get(&id).cloned().unwrap_or_default();
        let intervals = &mut Arc::make_mut(&mut unconfirmed).intervals;
        for open in intervals.iter_mut().filter(|interval| interval.until.is_none()) {
            if counts.get(&open.node) == Some(&open.gpus) {
                counts.remove(&open.node);
            } else {
                open.until = Some(at);
            }
        }
        intervals.retain(|interval| interval.until != Some(interval.from) && !self.is_confirmed(interval, at));
        intervals.extend(counts.into_iter().map(|(node, gpus)| Interval {
            node,
            gpus,
            from: at,
            until: None,
            skipped: Span(0),
        }));
        self.books.unconfirmed.insert(id, unconfirmed);
    }

    /// Ends all intervals at the start of a gap in the log, and keeps them for that much longer.
    pub(in crate::machine) fn note_log_gap(&mut self, since: Timestamp, at: Timestamp) {
        for id in self.books.unconfirmed.clone().keys() {
            let unconfirmed = self.books.unconfirmed.get_mut(id).map(Arc::make_mut);
            for interval in unconfirmed.into_iter().flat_map(|one| &mut one.intervals) {
                interval.until.get_or_insert(since);
                interval.skipped.0 += at.since(since).0;
            }
        }
    }

    /// Whether an interval ended so long ago that any failure during it would have been detected.
    fn is_confirmed(&self, interval: &Interval, at: Timestamp) -> bool {
        // After a clock rewind, `until` may lie far ahead.
        let age = interval
            .until
            .map(|until| at.0.abs_diff(until.plus(interval.skipped).0));
        age.is_some_and(|age| age >= self.detection_ms())
    }

    /// Whether a failure that is detected at `at` can affect a reservation that has ended.
    pub(super) fn has_ended_unconfirmed(&self, at: Timestamp) -> bool {
        let mut records = self.books.unconfirmed.iter();
        records.any(|(id, ended)| {
            !self.reservations.contains_key(id) && ended.intervals.iter().any(|one| !self.is_confirmed(one, at))
        })
    }

    /// Drops the records of ended reservations once no failure can affect them.
    pub(in crate::machine) fn drop_confirmed(&mut self, at: Timestamp) {
        // Each reservation has one record, so most events skip the scan.
        if self.books.unconfirmed.len() == self.reservations.len() {
            return;
        }
        for (id, ended) in &self.books.unconfirmed.clone() {
            if !self.reservations.contains_key(id) && ended.intervals.iter().all(|one| self.is_confirmed(one, at)) {
                self.books.unconfirmed.remove(id);
            }
        }
    }

    /// Records that a reservation's meter was read at `at` and posted, at a month's end or with its final `charge`.
    pub(in crate::machine) fn note_posted(
        &mut self,
        id: ReservationId,
        at: Timestamp,
        charge: Option<&ReservationCharge>,
    ) {
        // The minimum charge of a cancellation includes only a share of the elapsed time.
        let is_minimum = self.commitment_months(id).is_none()
            && charge
                .is_some_and(|charge| Some(charge.amount_micros) > amount_micros(charge.had, charge.micros_per_hour));
        if let Some(made) = self.reservations.get(&id).map(|reserved| &reserved.made)
            && let Some(booking) = self.books.bookings.get(&id)
            && let Some(coverage) = self.books.coverage.get(&id)
            && let Some(unconfirmed) = self.books.unconfirmed.get_mut(&id)
        {
            let posted = Posted {
                item: booking.item.clone(),
                micros_per_hour: made.micros_per_hour / if is_minimum { CANCELLATION_DIVISOR } else { 1 },
                from: made.window.from,
                until: coverage.served_until(at),
            };
            Arc::make_mut(unconfirmed).posted = Some((posted, made.request.devices_min));
        }
    }

    /// Takes a failed node's unposted time off the meters of all reservations. Its intervals are removed, so that no
    /// time is returned twice.
    pub(in crate::machine) fn backdate_reserved(&mut self, node: NodeId, last_contact: Timestamp, at: Timestamp) {
        let earliest = self.earliest_failure(at);
        for (id, known) in &self.books.unconfirmed.clone() {
            let mut unconfirmed = Unconfirmed::clone(known);
            let posted = known
                .posted
                .as_ref()
                .map(|(posted, _)| posted.until)
                .unwrap_or_default();
            for lost in unconfirmed.intervals.extract_if(.., |interval| interval.node == node) {
                if let Some(coverage) = self.books.coverage.get_mut(id) {
                    let from = lost.failed_from(last_contact, earliest).max(posted);
                    coverage.backdate(lost.gpus, from, lost.until.unwrap_or(at));
                }
            }
            if unconfirmed != **known {
                self.books.unconfirmed.insert(*id, Arc::new(unconfirmed));
            }
        }
    }

    /// Returns the credits for a node's posted time after its failure, which is detected at `at`.
    pub(in crate::machine) fn posted_after(&self, node: NodeId, last_contact: Timestamp, at: Timestamp) -> Vec<Entry> {
        let (earliest, failed) = (self.earliest_failure(at), self.failed_at(last_contact, at));
        let reservations = self.books.unconfirmed.values();
        let leases = self.leases_on(node).into_iter().filter_map(|id| self.leases.get(&id));
        // A lease that keeps running while partitioned is settled from its node's report: see `accrued_while_dead`.
        let stopped = leases.filter(|lease| lease.awaits(node) && !lease.runs_when_isolated() && lease.meter.runs());
        reservations
            .flat_map(|one| one.posted_on(node, last_contact, earliest))
            .filter_map(|posted| self.credit_from(posted, last_contact))
            .chain(stopped.filter_map(|lease| self.accrued_after(lease, failed)))
            .collect()
    }

    /// Returns the credit for the time, posted at a month's end, after a lease's workload `stopped`.
    pub(in crate::machine) fn accrued_after(&self, lease: &Lease, stopped: Timestamp) -> Option<Entry> {
        let tab = self.books.tab(lease.id());
        let open = lease.meter.open.filter(|_| stopped < tab.accrued.until)?;
        let posted = Posted {
            item: self.lease_item(lease),
            micros_per_hour: open.micros_per_hour,
            from: open.from.plus(open.unpaid).max(tab.up_since),
            until: tab.accrued.until,
        };
        self.credit_from(posted, stopped)
    }

    /// Like [`Self::accrued_after`], for an attempt that may have run on an unreachable node, once all ranks have
    /// reported their exit.
    pub(in crate::machine) fn accrued_while_dead(&self, lease: &Lease, tab: &AttemptTab) -> Option<Entry> {
        // A metering pause is never backdated into posted time, so in this case the gap starts exactly with the month.
        let until = self.books.month_start(self.books.month()?);
        if tab.gap != Some(until) || !tab.is_over() || !lease.runs_when_isolated() {
            return None;
        }
        // After a power loss, the reported time may end before the node's last response.
        let responses = tab
            .ranks
            .keys()
            .filter_map(|node| self.fields_of(&Entity::Node(*node)).last_heard);
        let posted = Posted {
            item: self.lease_item(lease),
            micros_per_hour: tab.micros_per_hour,
            from: self.failed_at(responses.filter(|last_contact| *last_contact < until).max()?, until),
            until,
        };
        self.credit_from(posted, tab.started?.plus(tab.alive()))
    }

    /// Returns the SLA credit for the part of `posted` after `failed`.
    fn credit_from(&self, posted: Posted, failed: Timestamp) -> Option<Entry> {
        let (from, month) = (posted.from.max(failed), self.books.month()?);
        let micros = amount_micros(posted.until.since(from), posted.micros_per_hour).filter(|micros| *micros > 0)?;
        let entry = Entry::new(posted.item, month, Kind::SlaCredit, posted.until, 0, -signed(micros));
        Some(Entry { from, ..entry })
    }
}
