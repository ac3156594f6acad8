//! Invariant checks over the state.
//!
//! Tests run them after every log entry. A violation is always a bug in the state machine, never bad input. The number
//! in a check's comment is the [`Violation::invariant`] that it reports.
//!
//! `applied.stamp` is the cluster time, `meter.open` is a lease's open billing interval, a `given_up` placement is
//! abandoned, and a reservation record's `made` is the reservation itself.

mod gate;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use holdfast_proto::billing::ledger::{Book, REPORTED_TIME};
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::condition::LEVEL;
use holdfast_proto::id::{DeviceId, TenantId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::reservation::Window;
use holdfast_proto::subscription::SUBSCRIPTIONS_MAX;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Span;
use holdfast_proto::version::ACCOUNTING;
use holdfast_proto::webhook::DEAD_LETTERS_MAX;

use super::state::{FailedDelivery, Holder, Lease, Placement, Run, State};

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Number of the invariant.
    pub invariant: u8,
    /// Description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "invariant {}: {}", self.invariant, self.what)
    }
}

struct Violations(Vec<Violation>);

impl Violations {
    fn require(&mut self, holds: bool, invariant: u8, what: impl FnOnce() -> String) {
        if !holds {
            self.0.push(Violation {
                invariant,
                what: what(),
            });
        }
    }
}

/// 2: every instance belongs to its service's tenant and runs a known revision, and the desired count is within the
/// settings.
fn services(state: &State, violations: &mut Violations) {
    for (name, service) in state.services.iter() {
        let (settings, status) = (&service.settings, &service.status);
        let in_range = (settings.instances_min..=settings.instances_max).contains(&service.desired);
        violations.require(in_range, 2, || format!("{name} wants {} instances", service.desired));
        let used = service.instances.values().map(|instance| instance.revision);
        let is_ordered =
            status.served.is_sorted() && status.served.last().is_none_or(|last| Some(*last) == status.stable);
        violations.require(is_ordered, 2, || format!("{name} has served {:?}", status.served));
        for number in used
            .chain(status.stable)
            .chain(status.served.iter().copied())
            .chain([status.revision])
        {
            violations.require(service.revision(number).is_some(), 2, || {
                format!("{name} has lost revision {number}")
            });
        }
        for member in state.instances(service) {
            let is_own = member.lease.is_none_or(|lease| lease.requested.tenant == name.tenant);
            violations.require(is_own, 2, || {
                format!("{} of {name} belongs to another tenant", member.id)
            });
        }
    }
}

/// Checks all invariants and returns the violations.
#[must_use]
pub fn check(state: &State) -> Vec<Violation> {
    let mut violations = Violations(Vec::new());
    devices(state, &mut violations);
    imex_channels(state, &mut violations);
    quotas(state, &mut violations);
    guarantees(state, &mut violations);
    usage(state, &mut violations);
    for lease in state.leases.values() {
        attempts(lease, &mut violations);
        gang(lease, &mut violations);
        status(state, lease, &mut violations);
        charges(lease, &mut violations);
    }
    books(state, &mut violations);
    invoices(state, &mut violations);
    metering(state, &mut violations);
    lost_ranks(state, &mut violations);
    reservations(state, &mut violations);
    subscriptions(state, &mut violations);
    webhooks(state, &mut violations);
    indexes(state, &mut violations);
    services(state, &mut violations);
    gate::check(state, &mut violations);
    volume::check(state, &mut violations);
    violations.0
}

/// 1: no IMEX channel belongs to two live leases.
fn imex_channels(state: &State, violations: &mut Violations) {
    let mut owners = BTreeMap::new();
    for id in state.live_leases().map(|lease| lease.id()) {
        let other = state
            .lease_fields(id)
            .imex_channel
            .and_then(|channel| owners.insert(channel, id));
        violations.require(other.is_none(), 1, || format!("{id} has the IMEX channel of {other:?}"));
    }
}

/// 1: no device is in two live allocations, and each device's holder matches the leases.
fn devices(state: &State, violations: &mut Violations) {
    let mut holders: BTreeMap<DeviceId, Holder> = BTreeMap::new();
    for (id, lease) in &state.leases {
        for placement in lease.placements() {
            let epoch = placement.epoch;
            let members = placement.members.iter().filter(|member| !member.released);
            if state.milli_of(*id) < DEVICE_MILLI {
                continue;
            }
            for device in members.flat_map(|member| &member.allocation.devices) {
                let before = holders.insert(*device, Holder { lease: *id, epoch });
                // A later epoch of the same lease may take a device over from an earlier one.
                let conflict = before.filter(|other| other.lease != *id || other.epoch >= epoch);
                violations.require(conflict.is_none(), 1, || {
                    format!("device {device} is in {conflict:?} and in {id}")
                });
            }
        }
    }
    for (id, slot) in &state.devices {
        let held = holders.get(id).copied();
        let what = || {
            format!(
                "device {id} is held by {:?}, but by {held:?} according to the leases",
                slot.holder
            )
        };
        violations.require(slot.holder == held, 1, what);
        shares(state, *id, slot.holder.is_some(), violations);
        let listed = state
            .nodes
            .get(&slot.node)
            .is_some_and(|node| node.devices.binary_search(id).is_ok());
        violations.require(listed, 1, || {
            format!("device {id} is not in the list of its node {}", slot.node)
        });
    }
}

/// 1: a device's fractions add up to at most one, and an exclusively held device has none.
fn shares(state: &State, id: DeviceId, whole: bool, violations: &mut Violations) {
    let sharers = state.sharers(id);
    let held: u32 = sharers.iter().map(|sharer| u32::from(sharer.milli)).sum();
    let limit = if whole { 0 } else { u32::from(DEVICE_MILLI) };
    violations.require(held <= limit, 1, || {
        format!("{held} thousandths of device {id} are held, above the limit of {limit}: {sharers:?}")
    });
}

/// 1: a tenant's quota usage is the sum over its live leases.
fn quotas(state: &State, violations: &mut Violations) {
    let mut held: BTreeMap<&TenantId, u32> = BTreeMap::new();
    for lease in state.live_leases() {
        let sum = held.entry(&lease.requested.tenant).or_default();
        *sum = sum.saturating_add(lease.devices);
    }
    for (name, tenant) in &state.tenants {
        let counted = held.get(name).copied().unwrap_or(0);
        let what = || {
            format!(
                "tenant {name} holds {counted} devices, but its quota usage is {}",
                tenant.held
            )
        };
        violations.require(counted == tenant.held, 1, what);
    }
}

/// 1: a tenant's fair-share device count is the sum over its placements, from cluster version [`LEVEL`] on.
fn usage(state: &State, violations: &mut Violations) {
    if state.cluster.level < LEVEL {
        return;
    }
    let mut placed: BTreeMap<&TenantId, u32> = BTreeMap::new();
    for lease in state.live_leases() {
        let devices = lease.placement.as_ref().map_or(0, Placement::devices);
        let sum = placed.entry(&lease.requested.tenant).or_default();
        *sum = sum.saturating_add(devices);
    }
    for (name, devices) in placed {
        let counted = state.usage_of(name).devices;
        violations.require(counted == devices, 1, || {
            format!("tenant {name} has {devices} placed devices, but its fair-share count is {counted}")
        });
    }
}

/// 2: the current placement never runs at the same time as an earlier one.
fn attempts(lease: &Lease, violations: &mut Violations) {
    let runs = |placement: &Placement| placement.members.iter().any(super::state::Member::may_run);
    let id = lease.id();
    let now = lease.placement.as_ref().is_some_and(runs);
    let before = lease.earlier.iter().any(runs);
    violations.require(!(now && before), 2, || format!("{id} may run in two epochs at once"));
    let ordered = lease.placements().map(|placement| placement.epoch);
    violations.require(ordered.is_sorted_by(|a, b| a < b), 2, || {
        format!("the epochs of {id} are not in order")
    });
    let last = lease.placement.as_ref().map_or(0, |placement| placement.epoch.0);
    violations.require(last == lease.epoch.0, 2, || {
        format!("{id} is in epoch {}, its placement in {last}", lease.epoch)
    });
}

/// 3: a placement contains the whole gang.
fn gang(lease: &Lease, violations: &mut Violations) {
    let request = &lease.requested.request;
    for placement in lease.placements() {
        let devices = placement.devices();
        let whole = (request.devices_min..=request.devices_max).contains(&devices);
        let epoch = placement.epoch;
        violations.require(whole, 3, || {
            format!("epoch {epoch} of {} has {devices} devices", lease.id())
        });
    }
}

/// 8 and 9: a lease's status is consistent with its meter and its ranks.
fn status(state: &State, lease: &Lease, violations: &mut Violations) {
    let id = lease.id();
    let placement = lease.placement.as_ref();
    let runs = placement.is_some_and(Placement::attempt_runs);
    let activated = placement.is_some_and(|placement| placement.activated);
    let holds_resources = lease.holds_gpus()
        || state
            .array(id)
            .is_some_and(|array| array.run() == id && !array.live.is_empty());
    let is_consistent = match lease.status {
        LeaseStatus::Pending => placement.is_none(),
        LeaseStatus::Placed => placement.is_some_and(|placement| !placement.given_up) && !runs,
        LeaseStatus::Starting => runs && !activated,
        LeaseStatus::Active => runs && activated && lease.meter.open.is_some(),
        LeaseStatus::Frozen => runs && activated && lease.meter.open.is_some_and(|open| open.suspended.is_some()),
        LeaseStatus::Migrating => placement.is_some(),
        LeaseStatus::Ending(_) => holds_resources,
        LeaseStatus::Ended(_) => !holds_resources,
    };
    violations.require(is_consistent, 9, || {
        format!("{id} is {:?}, which is inconsistent with its ranks", lease.status)
    });
    let metered = matches!(lease.status, LeaseStatus::Active | LeaseStatus::Frozen);
    violations.require(metered || lease.meter.open.is_none(), 8, || {
        format!("{id} is {:?} but still billed", lease.status)
    });
    // A rank may run only in an accepted attempt.
    let accepted = |placement: &Placement| {
        placement.attempt.0 > 0 || placement.members.iter().all(|member| matches!(member.run, Run::Idle))
    };
    violations.require(lease.placements().all(accepted), 9, || {
        format!("{id} runs without an accepted attempt")
    });
}

/// 7 and 8: each charge line equals duration times rate, the lines add up to the total, and the total is within the
/// cap.
fn charges(lease: &Lease, violations: &mut Violations) {
    let id = lease.id();
    let mut sum = 0_u64;
    let mut last = None;
    for line in &lease.meter.lines {
        let charged = Span(line.until.since(line.from).0.saturating_sub(line.unpaid.0));
        let amount = amount_micros(charged, line.micros_per_hour);
        let what = || format!("a line of {id} charges {}, expected {amount:?}", line.amount_micros);
        violations.require(amount == Some(line.amount_micros), 7, what);
        // Reported time fills the unpaid parts of other lines.
        if line.meter.as_str() != REPORTED_TIME {
            violations.require(last.is_none_or(|until| until <= line.from), 7, || {
                format!("lines of {id} overlap")
            });
            last = Some(line.until);
        }
        sum = sum.saturating_add(line.amount_micros);
    }
    let total = lease.meter.charged_micros;
    violations.require(sum == total, 7, || {
        format!("the lines of {id} add up to {sum}, not {total}")
    });
    let cap = lease.requested.terms.cap_micros.unwrap_or(u64::MAX);
    violations.require(total <= cap, 8, || format!("{id} costs {total}, its cap is {cap}"));
}

/// 8: an active lease is billed unless a run-time report is outstanding (`asked`) or its node is restarting, and every
/// attempt and reservation that is tracked exists.
fn metering(state: &State, violations: &mut Violations) {
    let books = &state.books;
    for lease in state
        .live_leases()
        .filter(|lease| lease.status == LeaseStatus::Active && !lease.meter.runs())
    {
        let mut ranks = books
            .attempts
            .get(&(lease.id(), lease.epoch))
            .into_iter()
            .flat_map(|attempt| &attempt.ranks);
        let awaits = ranks.any(|(node, rank)| rank.asked || (!rank.exited && state.is_restarting(*node)));
        violations.require(awaits, 8, || format!("{} is active and not billed", lease.id()));
    }
    for ((id, epoch), attempt) in &books.attempts {
        let reports = |lease: &Lease| {
            attempt
                .ranks
                .iter()
                .all(|(node, rank)| rank.exited || rank.asked || lease.holds_gpus_on(*epoch, *node))
        };
        let ends = !attempt.is_over() && state.leases.get(id).is_some_and(|lease| reports(lease));
        violations.require(ends, 8, || format!("no report will settle {attempt:?} of {id}"));
    }
    let covered = state.cluster.level < ACCOUNTING || books.coverage.keys().eq(state.reservations.keys());
    violations.require(covered, 8, || "reservations and their coverage differ".to_owned());
}

/// 7: each currency's postings sum to zero, a tenant's balance matches its statements, and only live leases and
/// reservations are metered.
fn books(state: &State, violations: &mut Violations) {
    let books = &state.books;
    let mut sums: BTreeMap<(Option<&TenantId>, &str), i128> = BTreeMap::new();
    for (book, currency, micros) in books.balances() {
        *sums.entry((None, currency)).or_default() += micros;
        if let Book::Tenant(tenant) = book {
            *sums.entry((Some(tenant), currency)).or_default() += micros;
        }
    }
    for (_, tenant, currency, totals) in books.statements() {
        *sums.entry((Some(tenant), currency)).or_default() -= i128::from(totals.posted_micros);
    }
    for (account, sum) in sums {
        violations.require(sum == 0, 7, || format!("the ledger of {account:?} is off by {sum}"));
    }
    for (id, tab) in &books.tabs {
        let lease = state.leases.get(id).filter(|lease| !lease.status.is_ended());
        let settled = lease.is_some_and(|lease| tab.accrued.micros == 0 || lease.meter.open.is_some());
        violations.require(settled, 7, || format!("{id} is not running and has the tab {tab:?}"));
    }
    let booked = books.month().is_none() || books.bookings.keys().eq(state.reservations.keys());
    violations.require(booked, 7, || "the live and the billed reservations differ".to_owned());
}

/// 7: an invoice's per-tax-rate totals (bands) cover all its lines, closing it posted exactly its total, and no
/// number is used twice.
fn invoices(state: &State, violations: &mut Violations) {
    let books = &state.books;
    for (month, tenant, currency, totals) in books.statements().filter(|(month, ..)| books.is_tallied(*month)) {
        let tally = books.tally(month, tenant, currency).cloned().unwrap_or_default();
        let lines = tally.bands().iter().fold((0_i64, 0_i64), |(exact, rounded), band| {
            (
                exact.saturating_add(band.exact_micros),
                rounded.saturating_add(band.rounded_micros),
            )
        });
        let sums = tally.sums(currency);
        let posted = match Some(month) == books.month() {
            true => (totals.lines_micros, 0),
            false => (sums.gross_micros(), sums.tax_micros),
        };
        let holds = lines == (totals.lines_micros, totals.rounded_micros)
            && posted
                == (
                    totals.posted_micros.saturating_add(totals.paid_micros),
                    totals.tax_micros,
                )
            && sums.gross_micros() % minor_unit(currency) == 0;
        violations.require(holds, 7, || {
            format!("the {month} invoice of {tenant} has {tally:?}, but {totals:?}")
        });
    }
    let numbers: BTreeSet<_> = books.numbers.values().collect();
    violations.require(numbers.len() == books.numbers.len(), 7, || {
        "two invoices share a number".to_owned()
    });
}

/// 10: a rank is lost only while its node is lost in the same generation.
fn lost_ranks(state: &State, violations: &mut Violations) {
    for lease in state.live_leases() {
        let placement = lease.placement.iter();
        for member in placement
            .flat_map(|placement| &placement.members)
            .filter(|member| !member.released)
        {
            let Some(generation) = member.lost else { continue };
            let node = state.nodes.get(&member.allocation.node);
            let lost = node.is_some_and(|node| node.status == NodeStatus::Lost && node.generation == generation);
            let what = || {
                format!(
                    "{} counts node {} as lost, which it is not",
                    lease.id(),
                    member.allocation.node
                )
            };
            violations.require(lost, 10, what);
        }
    }
}

/// 1: reservations of a device never overlap, and other leases end before a reservation begins.
fn reservations(state: &State, violations: &mut Violations) {
    let ended = state
        .reserved_with
        .keys()
        .find(|id| !state.reservations.contains_key(id));
    violations.require(ended.is_none(), 1, || {
        format!("{ended:?} has ended but still has conditions")
    });
    for (id, reserved) in &state.reservations {
        // Ignore the past: it may since have moved to devices that another reservation held then.
        let window = Window {
            from: reserved.made.window.from.max(state.applied.stamp),
            ..reserved.made.window
        };
        for part in &reserved.made.allocations {
            let others = state.reserved_on(part.node, window);
            let mut twice = others.filter(|other| other.made.reservation > *id);
            let twice = twice.find(|other| other.has_any(part.node, &part.devices));
            violations.require(twice.is_none(), 1, || {
                format!("{id} and {twice:?} have a device at the same time")
            });
        }
    }
    for lease in state.live_leases().filter(|lease| lease.keeps_placement()) {
        let Some(expires) = lease.expires else { continue };
        let stopped_at = expires.plus(lease.requested.terms.grace);
        // Neither placement, renewal nor a later reservation may create an overlap.
        let deadline = state.leaves_by(lease, state.applied.stamp);
        violations.require(deadline.is_none_or(|deadline| stopped_at <= deadline), 1, || {
            format!(
                "{} lasts until {stopped_at}, but must free its devices by {deadline:?}",
                lease.id()
            )
        });
    }
}

/// 5: no acknowledged position is past the last event, and no owner exceeds the subscription limit.
fn subscriptions(state: &State, violations: &mut Violations) {
    let mut counts: BTreeMap<Option<&TenantId>, usize> = BTreeMap::new();
    for (key, subscription) in &state.subscriptions {
        *counts.entry(key.tenant.as_ref()).or_default() += 1;
        let what = || {
            format!(
                "subscription {} acknowledges {} of {}",
                key.subscription, subscription.acknowledged, state.cluster.cursor
            )
        };
        violations.require(subscription.acknowledged <= state.cluster.cursor, 5, what);
    }
    let largest = counts.values().copied().max().unwrap_or(0);
    violations.require(largest <= SUBSCRIPTIONS_MAX, 5, || {
        format!("one owner has {largest} subscriptions")
    });
}

/// 5: every webhook has a subscription. Its failing event is unacknowledged, and its dead letters are acknowledged.
fn webhooks(state: &State, violations: &mut Violations) {
    for (key, hook) in &state.webhooks {
        let position = state
            .subscriptions
            .get(key)
            .map(|subscription| subscription.acknowledged);
        let is_acknowledged = |letter: &FailedDelivery| Some(letter.event) <= position;
        let ordered = hook.letters.is_sorted_by(|left, right| left.event < right.event);
        let is_consistent = position.is_some()
            && !hook.failing.as_ref().is_some_and(is_acknowledged)
            && hook.letters.iter().all(is_acknowledged)
            && ordered
            && hook.letters.len() <= DEAD_LETTERS_MAX;
        violations.require(is_consistent, 5, || {
            format!(
                "webhook {} is inconsistent with its position {position:?}: {hook:?}",
                key.subscription
            )
        });
    }
}

/// 5: each lease has the share of its tenant's guarantee that the rule gives it, so no change has gone unnoticed.
fn guarantees(state: &State, violations: &mut Violations) {
    for tenant in state.lenders() {
        let changes = state.allot(tenant);
        violations.require(changes.is_empty(), 5, || {
            format!("the shares of {tenant} are stale: {changes:?}")
        });
    }
}

/// 5: the incrementally maintained indexes equal rebuilt ones.
fn indexes(state: &State, violations: &mut Violations) {
    let mut fresh = state.clone();
    fresh.reindex();
    violations.require(fresh.index == state.index, 5, || {
        "an index differs from its rebuilt copy".to_owned()
    });
}

#[cfg(test)]
pub(super) mod tests;
