//! Checks that every charge follows from the preceding events, all run time is billed, and no cost cap is exceeded.
//!
//! Bills are recomputed from the billing rules, independently of the state machine's meter. Billing starts once all
//! ranks run. Time on an unreachable node is free, except where the node later reports that the workload ran. Each
//! charge is rounded once, half up.

mod pauses;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::account::{Cause, Notice};
use holdfast_proto::billing::policy::Policy;
use holdfast_proto::condition;
use holdfast_proto::device::ModelName;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::FieldsSet;
use holdfast_proto::id::{DeviceId, Epoch, LeaseId, NodeId, TenantId};
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::placement::Allocation;
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::version::{ACCOUNTING, BILLING, RELEASE_0_4};

use super::{Checker, Observation};

const HOUR_MS: u128 = 3_600_000;

/// An open billing interval, in cluster time.
#[derive(Debug, Clone, Copy)]
struct BillingInterval {
    from_ms: u64,
    unpaid_ms: u64,
    /// Start of the current billing pause, e.g. when a rank became unreachable.
    paused_since_ms: Option<u64>,
    /// How long the workload was frozen during the pause, as reported by its node.
    frozen_ms: Option<u64>,
    /// Failure detection delay: up to this much time before the pauses may also be free.
    unnoticed_ms: u64,
}

#[derive(Debug)]
struct Account {
    plan: Plan,
    tariff: u32,
    /// Cost cap, in micro-units.
    cap: Option<u128>,
    /// GPU fraction, in thousandths.
    milli: u128,
    expires_ms: u64,
    epoch: Epoch,
    /// Micro-units per hour.
    rate: u128,
    rank_count: usize,
    /// All ranks of the current attempt have started.
    activated: bool,
    interval: Option<BillingInterval>,
    /// Total charges, in micro-units.
    paid: u128,
    /// Total billed time.
    paid_ms: u64,
    paid_until_ms: u64,
    grace_ms: u64,
    discount_ppm: u128,
    minimum_ms: u64,
    allocations: Vec<Allocation>,
    /// Upper bound on the billed share of each device, in thousandths, if CPU usage can raise that share.
    billed_max: u128,
    /// The lease is running or frozen.
    metered: bool,
    reachable: bool,
    /// The lease claims a reservation, which pays for it.
    claims: bool,
    unbilled: bool,
    tenant: TenantId,
    /// Up to this much of a charge may be waived if the tenant's funds or budget have just run out.
    overdraft_ms: u64,
    ranks: pauses::Ranks,
}

/// An expected charge: end time (ms), billed duration (ms) and amount (micro-units).
type ExpectedCharge = (u64, u64, u128);

fn price(ms: u64, rate: u128) -> u128 {
    (u128::from(ms) * rate + HOUR_MS / 2) / HOUR_MS
}

impl Account {
    fn accrued_charge(&self, at_ms: u64) -> Option<ExpectedCharge> {
        let interval = self.interval?;
        let until_ms = interval
            .paused_since_ms
            .map_or(at_ms, |paused_ms| paused_ms.min(at_ms))
            .min(self.expires_ms)
            .max(interval.from_ms);
        let mut paid_ms = (until_ms - interval.from_ms).saturating_sub(interval.unpaid_ms);
        if let Some(cap) = self.cap.filter(|_| self.rate > 0) {
            let affordable = cap.saturating_sub(self.paid) * HOUR_MS / self.rate;
            paid_ms = paid_ms.min(u64::try_from(affordable).unwrap_or(u64::MAX));
        }
        let amount = price(paid_ms, self.rate);
        (paid_ms > 0).then_some((until_ms, paid_ms, amount))
    }

    fn charge(&mut self, line: &ChargeLine, at_ms: u64, reports: bool) -> Result<(), String> {
        let paid_ms = line.until.since(line.from).0.saturating_sub(line.unpaid.0);
        // The money checker compares what nodes report with what ran.
        let is_priced = u128::from(line.amount_micros) == price(paid_ms, line.micros_per_hour.into());
        let is_reported = reports && is_priced && line.until.0 <= at_ms;
        // `meter` is the kind of time that the line bills.
        match line.meter.as_str() {
            "reported-time" if is_reported => {}
            "grace-time" if is_reported && line.from.0 >= self.paid_until_ms && paid_ms <= self.grace_ms => {}
            "device-time" => self.check_running_time(line, at_ms)?,
            // Without a node's report, the first 10 s of a grace period are free.
            "grace-time"
                if line.from.0 >= self.paid_until_ms + 10_000
                    && line.until.0 <= at_ms
                    && paid_ms + 10_000 <= self.grace_ms => {}
            "minimum-time" if self.paid_ms > 0 && self.paid_ms + paid_ms <= self.minimum_ms => {}
            meter => return Err(format!("{} is wrongly charged for {paid_ms} ms of {meter}", line.lease)),
        }
        self.paid_ms += paid_ms;
        if line.meter.as_str() != "reported-time" {
            self.paid_until_ms = line.until.0;
        }
        self.paid += u128::from(line.amount_micros);
        match self.cap.filter(|cap| self.paid > *cap) {
            Some(cap) => Err(format!("{} costs {}, but its cap is {cap}", line.lease, self.paid)),
            None => Ok(()),
        }
    }

    fn check_running_time(&mut self, line: &ChargeLine, at_ms: u64) -> Result<(), String> {
        let due = self.accrued_charge(at_ms);
        let unnoticed_ms = self.interval.map_or(0, |interval| interval.unnoticed_ms) + self.overdraft_ms;
        let from_ms = self.interval.take().map(|interval| interval.from_ms);
        let length_ms = line.until.0.saturating_sub(line.from.0);
        let actual = (
            line.until.0,
            length_ms.saturating_sub(line.unpaid.0),
            u128::from(line.amount_micros),
        );
        let describe = |line: Option<ExpectedCharge>, from_ms: Option<u64>| match line.zip(from_ms) {
            Some(((until_ms, paid_ms, micros), from_ms)) => {
                format!("{micros} micros for {paid_ms} ms from {from_ms} to {until_ms}")
            }
            None => "nothing".to_owned(),
        };
        let near = |actual_ms: u64, due_ms: u64| (actual_ms..=actual_ms + unnoticed_ms).contains(&due_ms);
        let agrees = due.is_some_and(|due| {
            near(actual.0, due.0) && near(actual.1, due.1) && actual.2 == price(actual.1, self.rate)
        });
        if !agrees || from_ms != Some(line.from.0) || u128::from(line.micros_per_hour) != self.rate {
            return Err(format!(
                "{} is charged {} at {} per hour; expected {} at {}",
                line.lease,
                describe(Some(actual), Some(line.from.0)),
                line.micros_per_hour,
                describe(due, from_ms),
                self.rate
            ));
        }
        Ok(())
    }

    /// Closes the billing interval. Fails if it has billable time that was not charged.
    fn close(&mut self, lease: LeaseId, at_ms: u64) -> Result<(), String> {
        let due = self.accrued_charge(at_ms);
        let unnoticed_ms = self.interval.take().map_or(0, |interval| interval.unnoticed_ms) + self.overdraft_ms;
        match due.filter(|(_, paid_ms, _)| *paid_ms > unnoticed_ms) {
            Some((_, paid_ms, amount)) => Err(format!("{paid_ms} ms of {lease}, worth {amount}, were not billed")),
            None => Ok(()),
        }
    }

    /// Resumes billing once all ranks are reachable again.
    fn resume(&mut self, at_ms: u64, has_ledger: bool) {
        let (single_node, pauses_until_ms) = (
            self.rank_count == 1,
            if has_ledger { self.expires_ms } else { u64::MAX },
        );
        self.reachable = true;
        match &mut self.interval {
            Some(interval) => {
                if let Some(since_ms) = interval.paused_since_ms.take() {
                    let gap_ms = at_ms.min(pauses_until_ms).saturating_sub(since_ms);
                    let frozen_ms = interval.frozen_ms.take().filter(|_| single_node);
                    interval.unpaid_ms += frozen_ms.map_or(gap_ms, |frozen| frozen.min(gap_ms));
                }
            }
            None if self.activated => self.open(at_ms),
            None => {}
        }
    }

    fn open(&mut self, at_ms: u64) {
        self.metered = true;
        self.interval = Some(BillingInterval {
            from_ms: at_ms,
            unpaid_ms: 0,
            paused_since_ms: None,
            frozen_ms: None,
            unnoticed_ms: 0,
        });
    }
}

/// The `ledger` checker.
#[derive(Debug, Default)]
pub struct Ledger {
    prices: BTreeMap<(u32, ModelName, Plan), u128>,
    models: BTreeMap<DeviceId, ModelName>,
    /// Each node's millicores and devices.
    nodes: BTreeMap<NodeId, (u128, BTreeSet<DeviceId>)>,
    out_of_service: BTreeSet<DeviceId>,
    accounts: BTreeMap<LeaseId, Account>,
    /// Keyed by the first tariff version that each applies to.
    policies: BTreeMap<u32, Policy>,
    tariff: u32,
    /// The cluster version has a ledger, so a pause counts only until the lease expires.
    has_ledger: bool,
    /// The cluster version has nodes report run times, even for leases that have ended.
    reports: bool,
    /// The cluster version pauses billing after any restart of a daemon, not only an announced one.
    awaits_new_daemons: bool,
    ended: BTreeMap<LeaseId, Account>,
    restarting: BTreeSet<NodeId>,
    timing: LeaseTiming,
    /// Whether each tenant has a credit limit.
    credit_limits: BTreeMap<TenantId, bool>,
    /// Current floating spot prices.
    spot: BTreeMap<ModelName, u128>,
    /// The current entry changes a price or stops leases for lack of funds, effective slightly in the past.
    is_backdated: bool,
    /// The leases that such an entry stops at a limit. Their last lines absorb what was spent beyond it.
    stopped_at_limit: BTreeSet<LeaseId>,
    /// The current entry reports an exit with the node's timestamp, which the money checker verifies.
    has_exit: bool,
    /// Leases notified of a stop for lack of funds. The stop is deferred until the minimum charge is reached.
    warned: BTreeSet<LeaseId>,
}

impl Ledger {
    /// Returns the lease's hourly rate in micro-units, after its discount.
    fn rate(&self, account: &Account) -> u128 {
        let is_floating =
            account.plan == Plan::Spot && self.policy(account.tariff).is_some_and(|policy| policy.spot_floating);
        let price = |device: &DeviceId| {
            let model = self.models.get(device)?;
            let listed = |plan| self.prices.get(&(account.tariff, model.clone(), plan)).copied();
            // A floating price stays between a fifth of the on-demand price of the lease's own tariff and all of it.
            let floating = self.spot.get(model).zip(listed(Plan::OnDemand)).filter(|_| is_floating);
            floating
                .map(|(spot, list)| (*spot).clamp(list / 5, list))
                .or(listed(account.plan))
        };
        let part = |part: &Allocation| match part.devices.is_empty() {
            true => self.cpu_rate(account, part),
            false => part.devices.iter().filter_map(price).sum::<u128>() * self.billed_milli(account, part),
        };
        let exact: u128 = account
            .allocations
            .iter()
            .filter(|_| !account.claims && !account.unbilled)
            .map(part)
            .sum();
        // Round thousandths to micro-units, then apply the discount and round again.
        ((exact + 500) / 1_000 * (1_000_000 - account.discount_ppm) + 500_000) / 1_000_000
    }

    /// Returns the hourly rate of a CPU-only allocation, in thousandths of a micro-unit.
    fn cpu_rate(&self, account: &Account, part: &Allocation) -> u128 {
        let terms = self.policy(account.tariff).map(|policy| policy.cpu).unwrap_or_default();
        let core = u128::from(terms.core_micros_per_hour.unwrap_or(40_000));
        let gib = u128::from(terms.gib_micros_per_hour.unwrap_or(5_000));
        core * u128::from(part.cpu_milli) + gib * u128::from(part.memory_mib) * 1_000 / 1_024
    }

    /// Returns the billed share of each device in thousandths: the larger of the GPU fraction and the CPU share.
    /// Simulated nodes have one GPU model, and memory is never the dominant resource.
    fn billed_milli(&self, account: &Account, part: &Allocation) -> u128 {
        let Some((cpu_milli, devices)) = self.nodes.get(&part.node) else {
            return account.milli;
        };
        let working = devices
            .iter()
            .filter(|device| !self.out_of_service.contains(device))
            .count() as u128;
        let each = u128::from(part.cpu_milli) / part.devices.len() as u128;
        let share = (each * working * 1_000).checked_div(*cpu_milli).unwrap_or(0);
        // Up to one core per GPU counts as at most 10 % of the GPU.
        let share = if each <= 1_000 { share.min(100) } else { share };
        share.min(account.billed_max).max(account.milli)
    }

    fn policy(&self, tariff: u32) -> Option<&Policy> {
        self.policies.range(..=tariff).next_back().map(|(_, policy)| policy)
    }

    fn reprice(&mut self, lease: LeaseId, actual: u64, from_ms: u64) -> Result<(), String> {
        let Some(rate) = self.accounts.get(&lease).map(|account| self.rate(account)) else {
            return Ok(());
        };
        if let Some(account) = self.accounts.get_mut(&lease) {
            account.close(lease, from_ms)?;
            account.rate = rate;
            if account.metered {
                account.open(from_ms);
                account
                    .interval
                    .iter_mut()
                    .filter(|_| !account.reachable)
                    .for_each(|interval| interval.paused_since_ms = Some(from_ms));
            }
        }
        match u128::from(actual) == rate {
            true => Ok(()),
            false => Err(format!(
                "{lease} is repriced to {actual} per hour, but its devices cost {rate}"
            )),
        }
    }

    fn place(&mut self, lease: LeaseId, epoch: Epoch, allocations: &[Allocation], actual: u64) -> Result<(), String> {
        let Some(account) = self.accounts.get_mut(&lease) else {
            return Ok(());
        };
        account.allocations = allocations.to_vec();
        let rate = self.rate(&self.accounts[&lease]);
        if let Some(account) = self.accounts.get_mut(&lease) {
            (account.epoch, account.rank_count, account.rate) = (epoch, allocations.len(), rate);
            account.activated = false;
        }
        match u128::from(actual) == rate {
            true => Ok(()),
            false => Err(format!(
                "{lease} is placed at {actual} per hour, but its devices cost {rate}"
            )),
        }
    }

    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        let (at_ms, has_ledger) = (record.at.0, self.has_ledger);
        let mut with = |lease: &LeaseId, change: &mut dyn FnMut(&mut Account) -> Result<(), String>| {
            self.accounts.get_mut(lease).map_or(Ok(()), change)
        };
        match &record.event {
            Event::LeaseActivated { lease, expires, .. } => with(lease, &mut |account| {
                account.expires_ms = expires.0;
                (account.activated, account.reachable) = (true, true);
                account.open(at_ms);
                Ok(())
            }),
            Event::LeaseFrozen { lease, .. } => with(lease, &mut |account| {
                account.reachable = false;
                if let Some(interval) = &mut account.interval {
                    interval.paused_since_ms.get_or_insert(at_ms);
                    interval.frozen_ms = None;
                }
                Ok(())
            }),
            Event::LeaseThawed { lease, .. } => with(lease, &mut |account| {
                account.resume(at_ms, has_ledger);
                Ok(())
            }),
            // `work` lists the node's workloads and how long each was frozen.
            Event::NodeReturned { work, .. } => work.iter().try_for_each(|done| {
                with(&done.lease, &mut |account| {
                    if let Some(interval) = account.interval.as_mut().filter(|_| account.epoch == done.epoch) {
                        interval.frozen_ms = Some(done.frozen.0);
                    }
                    Ok(())
                })
            }),
            Event::StartAccepted { lease, .. } => with(lease, &mut |account| {
                account.activated = false;
                Ok(())
            }),
            Event::AttemptEnded { lease, .. } => with(lease, &mut |account| {
                (account.activated, account.metered) = (false, false);
                account.close(*lease, at_ms)
            }),
            Event::LeaseMigrating { lease, .. } | Event::LeaseEnding { lease, .. } => with(lease, &mut |account| {
                account.metered = false;
                account.close(*lease, at_ms)
            }),
            Event::LeaseRenewed { lease, expires, .. } => with(lease, &mut |account| {
                account.expires_ms = expires.map_or(account.expires_ms, |expires| expires.0);
                Ok(())
            }),
            Event::LeaseConditioned { lease, conditions } => with(lease, &mut |account| {
                account.milli = condition::milli(conditions).into();
                account.claims = condition::claimed(conditions).is_some();
                Ok(())
            }),
            _ => self.replay_accounting(record),
        }
    }

    fn open_account(&mut self, requested: &holdfast_proto::event::LeaseRequested) {
        let policy = self.policy(requested.tariff);
        let account = Account {
            plan: requested.terms.plan,
            tariff: requested.tariff,
            cap: requested.terms.cap_micros.map(u128::from),
            milli: 1_000,
            expires_ms: u64::MAX,
            epoch: Epoch(0),
            rate: 0,
            rank_count: 0,
            activated: false,
            interval: None,
            paid: 0,
            paid_ms: 0,
            paid_until_ms: 0,
            grace_ms: requested.terms.grace.0,
            discount_ppm: policy.map_or(0, |policy| policy.discount_of(&requested.tenant).into()),
            minimum_ms: policy.map_or(0, |policy| policy.minimum.0),
            allocations: Vec::new(),
            billed_max: 0,
            metered: false,
            reachable: true,
            claims: false,
            unbilled: false,
            tenant: requested.tenant.clone(),
            overdraft_ms: 0,
            ranks: pauses::Ranks::default(),
        };
        self.accounts.insert(requested.lease, account);
    }

    /// Marks an outage as unpaid in every billing interval that is not paused.
    fn exclude_outage(&mut self, since_ms: u64, end_ms: u64) {
        for account in self.accounts.values_mut() {
            let until_ms = end_ms.min(if self.has_ledger { account.expires_ms } else { u64::MAX });
            if let Some(interval) = account
                .interval
                .as_mut()
                .filter(|interval| interval.paused_since_ms.is_none())
            {
                interval.unpaid_ms += until_ms.saturating_sub(since_ms);
            }
        }
    }

    fn set_fields(&mut self, set: &FieldsSet) {
        let policy = set
            .fields
            .tariff
            .and_then(|tariff| self.policy(tariff))
            .cloned()
            .unwrap_or_default();
        let Some(account) = set.lease().and_then(|lease| self.accounts.get_mut(&lease)) else {
            return;
        };
        account.unbilled |= set.fields.unbilled == Some(true);
        account.billed_max = set.fields.billed_milli_max.map_or(account.billed_max, Into::into);
        if let Some(tariff) = set.fields.tariff {
            (account.tariff, account.minimum_ms) = (tariff, policy.minimum.0);
            account.discount_ppm = policy.discount_of(&account.tenant).into();
        }
    }

    /// Replays events that open, price, charge or close accounts.
    fn replay_accounting(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::TariffSet(tariff) => {
                let price = |price: &holdfast_proto::tariff::Price| {
                    let name = (tariff.version, price.model.clone(), price.plan);
                    (name, u128::from(price.micros_per_device_hour))
                };
                self.prices.extend(tariff.prices.iter().map(price));
                self.tariff = tariff.version;
            }
            // `level` is the cluster version.
            Event::MachineLevelRaised { level } => {
                (self.has_ledger, self.reports) = (*level >= BILLING, *level >= ACCOUNTING);
                self.awaits_new_daemons = *level >= RELEASE_0_4;
            }
            // A quorum outage ended.
            Event::SilenceEnded { since } => self.exclude_outage(since.0, record.at.0),
            Event::PolicySet(policy) => drop(self.policies.insert(self.tariff, (**policy).clone())),
            Event::SpotPriceChanged(price) => drop(self.spot.insert(price.model.clone(), price.micros.into())),
            Event::LeaseRepriced {
                lease,
                micros_per_hour,
                from,
            } => return self.reprice(*lease, *micros_per_hour, from.0),
            Event::FieldsSet(set) => self.set_fields(set),
            // `edge` is a change in one GPU's health grade.
            Event::DeviceGraded { edge, .. } if edge.grade.ends_work() => drop(self.out_of_service.insert(edge.device)),
            Event::DeviceGraded { edge, .. } => drop(self.out_of_service.remove(&edge.device)),
            Event::InventoryReported { node, inventory, .. } => {
                // A device missing from an inventory still belongs to the node. Only its health grade takes it out of
                // service.
                let (cpu_milli, devices) = self.nodes.entry(*node).or_default();
                *cpu_milli = inventory.cpu_milli.into();
                devices.extend(inventory.devices.iter().map(|device| device.id));
                let models = inventory.devices.iter().map(|device| (device.id, device.model.clone()));
                self.models.extend(models);
            }
            Event::LeaseRequested(requested) => self.open_account(requested),
            Event::PlacementCommitted {
                lease,
                epoch,
                allocations,
                micros_per_hour,
                ..
            } => return self.place(*lease, *epoch, allocations, *micros_per_hour),
            Event::LeaseCharged(line) => {
                let ended = || format!("{} is charged after its end", line.lease);
                let late = self
                    .ended
                    .get_mut(&line.lease)
                    .filter(|_| line.meter.as_str() == "reported-time");
                let account = self.accounts.get_mut(&line.lease).or(late).ok_or_else(ended)?;
                if self.reports && self.stopped_at_limit.contains(&line.lease) {
                    account.overdraft_ms = SILENCE_MS_MIN;
                }
                // An exit may precede the pause for a restart.
                let paused_ms = account.interval.and_then(|interval| interval.paused_since_ms);
                let metered_ms = paused_ms
                    .filter(|_| self.awaits_new_daemons && account.reachable)
                    .unwrap_or(record.at.0);
                let early_ms = record.at.since(line.until).0;
                let ends_early = (self.is_backdated && early_ms < SILENCE_MS_MIN)
                    || (self.has_exit && metered_ms <= line.until.0 + 2 * SILENCE_MS_MIN);
                let ends_early = ends_early && line.meter.as_str() == "device-time";
                return account.charge(line, if ends_early { line.until.0 } else { record.at.0 }, self.reports);
            }
            Event::LeaseEnded { lease, .. } => self.ended.extend(self.accounts.remove_entry(lease)),
            _ => {}
        }
        Ok(())
    }
}

impl Checker for Ledger {
    fn name(&self) -> &'static str {
        "ledger"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // A log entry was committed.
            Observation::Decided { events, .. } => {
                let is_out_of_funds = |notice: Notice| matches!(notice.cause, Some(Cause::Funds | Cause::Budget));
                self.is_backdated = events.iter().any(|record| match &record.event {
                    Event::SpotPriceChanged(_) | Event::SpendAlerted(_) | Event::LeaseRepriced { .. } => true,
                    Event::FieldsSet(set) => set.fields.notice.is_some_and(is_out_of_funds),
                    Event::LeaseEnding { lease, reason } => *reason == EndReason::Capped && self.warned.contains(lease),
                    _ => false,
                });
                let stopped = events.iter().filter_map(|record| match record.event {
                    Event::LeaseEnding {
                        lease,
                        reason: EndReason::Capped,
                    } => Some(lease),
                    _ => None,
                });
                self.stopped_at_limit = stopped.filter(|_| self.is_backdated).collect();
                let is_exit = |record: &EventRecord| matches!(record.event, Event::AllocationExited { .. });
                self.has_exit = self.reports && events.iter().any(is_exit);
                self.warned
                    .extend(events.iter().filter_map(|record| match &record.event {
                        Event::FieldsSet(set) if set.fields.notice.is_some_and(is_out_of_funds) => set.lease(),
                        _ => None,
                    }));
                events
                    .iter()
                    .try_for_each(|record| self.replay(record).map(|()| self.pause(record)))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
