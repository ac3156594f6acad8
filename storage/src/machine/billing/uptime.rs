//! A lease's availability and SLA credit. Downtime is read from the lease's tab (its running billing state).
//!
//! `books` is the cluster's billing state, and `cluster.level` is the cluster version.

use holdfast_proto::billing::ledger::{DEVICE_TIME, Entry, Kind, LeaseMonth, Uptime};
use holdfast_proto::billing::money::{part, scale, signed};
use holdfast_proto::lease::Plan;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;

use crate::machine::meter;
use crate::machine::state::{Lease, State};

impl State {
    /// Returns from when a lease's availability counts in the open month; `None` before its first start.
    pub(in crate::machine) fn covered_from(&self, lease: &Lease) -> Option<Timestamp> {
        let (head, meter) = (self.books.head.as_ref()?, &lease.meter);
        let started = meter
            .lines
            .iter()
            .find(|line| line.meter.as_str() == DEVICE_TIME)
            .map(|line| line.from)
            .or(meter.open.map(|open| open.from));
        // A node that dies before its next renewal leaves no charge line, so also consider the first outage.
        let first_outage = self.lease_fields(lease.id()).outages.iter().flatten().next();
        let started = started
            .into_iter()
            .chain(first_outage.map(|outage| outage.from))
            .min()?;
        Some(started.max(self.books.month_start(head.month)).max(head.opened_at))
    }

    /// Returns a live lease's availability in the open month, up to `at`.
    #[must_use]
    pub fn uptime(&self, lease: &Lease, at: Timestamp) -> Uptime {
        let Some(from) = self.covered_from(lease) else {
            return Uptime::default();
        };
        let stopped = lease.end_reason().map(|_| lease.since);
        let until = [stopped, lease.expires].into_iter().flatten().fold(at, Timestamp::min);
        let tab = self.books.tab(lease.id());
        let ongoing = tab.down_since.map_or(0, |since| until.since(since).0);
        let covered = until.since(from);
        Uptime {
            covered,
            down: Span(tab.down.0 + ongoing).min(covered),
            outages: tab.outages,
        }
    }

    /// Returns the month-to-date record of every live lease that has started.
    pub fn lease_months(&self, at: Timestamp) -> impl Iterator<Item = LeaseMonth> {
        let started = self.live_leases().filter(|lease| lease.expires.is_some());
        started.filter_map(move |lease| {
            Some(LeaseMonth {
                item: self.lease_item(lease),
                month: self.books.month()?,
                uptime: self.uptime(lease, at),
                bill: None,
            })
        })
    }

    /// Returns the part of its reservation's hourly rate that a lease uses.
    pub(in crate::machine) fn claimed_rate(&self, lease: &Lease) -> Option<u64> {
        // The record's `made` is the reservation itself.
        let reservation = &self.reservations.get(&self.claim_of(lease.id())?)?.made;
        let gpus = self.lease_item(lease).gpu_milli.into();
        Some(scale(
            reservation.micros_per_hour,
            gpus,
            u64::from(reservation.request.devices_min) * 1_000,
        ))
    }

    /// Returns the rate at which a commitment has paid for a guest or former guest, and for how long in the open month.
    fn time_as_guest(&self, lease: &Lease, at: Timestamp) -> Option<(u64, Span)> {
        let fields = self.lease_fields(lease.id());
        let rate = fields
            .guest
            .and(self.claimed_rate(lease).or(fields.guest_micros_per_hour))?;
        let (from, running) = (self.covered_from(lease)?, meter::line(lease, at));
        let free = lease
            .meter
            .lines
            .iter()
            .chain(&running)
            .filter(|line| line.micros_per_hour == 0);
        let spans = free.map(|line| meter::charged(line).min(line.until.since(from)).0);
        Some((rate, Span(spans.sum())))
    }

    /// Returns a lease's SLA credit for the open month. Its running time must already be posted up to `at`.
    pub(in crate::machine) fn sla_credit(&self, lease: &Lease, at: Timestamp) -> Option<Entry> {
        if !self.policy(lease.requested.tariff).sla_credits || lease.requested.terms.plan == Plan::Spot {
            return None;
        }
        let (uptime, tab) = (self.uptime(lease, at), self.books.tab(lease.id()));
        let cost = |span, rate| amount_micros(span, rate).unwrap_or(u64::MAX);
        let (fee, paid) = match self.claim_of(lease.id()) {
            // A guest may have spent one part of the month on a commitment, and another on demand.
            _ if let Some((rate, committed)) = self.time_as_guest(lease, at) => {
                let own = lease.meter.charged_micros.saturating_add(tab.accrued.micros);
                let paid = own
                    .saturating_add(cost(committed, rate))
                    .saturating_sub(tab.before_month_micros);
                (paid.saturating_add(cost(uptime.down, rate)), paid)
            }
            Some(_) => {
                let rate = self.claimed_rate(lease)?;
                // The reservation is not billed during an outage. Its leases have no charges, so `before_month_micros`
                // holds only credits for lost progress.
                let uptime_cost =
                    cost(Span(uptime.covered.0 - uptime.down.0), rate).saturating_sub(tab.before_month_micros);
                let fee = cost(uptime.covered, rate);
                (
                    fee,
                    if self.cluster.level >= ACCOUNTING {
                        uptime_cost
                    } else {
                        fee
                    },
                )
            }
            None => {
                let placed = lease.placement.as_ref().map(|placement| placement.micros_per_hour);
                let rate = placed.or(lease.meter.lines.last().map(|line| line.micros_per_hour))?;
                let total = lease.meter.charged_micros.saturating_add(tab.accrued.micros);
                let paid = total.saturating_sub(tab.before_month_micros);
                // Downtime is not billed, but it is part of the fee that the credit is a share of.
                (
                    cost(uptime.covered, rate).min(paid.saturating_add(cost(uptime.down, rate))),
                    paid,
                )
            }
        };
        let credit = signed(
            part(
                fee,
                self.policy(lease.requested.tariff)
                    .sla_credit(uptime.availability_ppm()),
            )
            .min(paid),
        );
        // A full credit uses the same rounding as the charges, so that they cancel out.
        let is_full_credit = credit == signed(paid) && self.cluster.level >= ACCOUNTING;
        let prior = signed(lease.meter.charged_micros.saturating_add(tab.accrued.micros)) * i64::from(is_full_credit);
        let (from, month) = (self.covered_from(lease)?, self.books.month()?);
        (credit > 0).then(|| Entry {
            from,
            ..Entry::new(
                self.lease_item(lease),
                month,
                Kind::SlaCredit,
                from.plus(uptime.covered),
                prior,
                -credit,
            )
        })
    }
}
