//! A tenant's remaining funds and budgets, and their burn rates.
//!
//! `books` is the billing state, including the ledger. A reservation record's `made` is the reservation itself.

use std::collections::BTreeMap;

use holdfast_proto::billing::account::{Level, Scope};
use holdfast_proto::billing::ledger::{Entry, Item};
use holdfast_proto::billing::money::{GB, scale, signed};
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::id::{ProjectId, TenantId};
use holdfast_proto::tariff::affordable;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::tally::Tally;
use crate::machine::state::{Lease, State};

/// Funds that last less than this are low.
const LOW_RUNWAY: Span = Span::seconds(86_400);

/// The project and the user whose budgets a charge counts against.
pub(in crate::machine) type Spender<'a> = (Option<&'a ProjectId>, Option<&'a str>);

/// The remaining amount and burn rate of one credit limit or budget, in the current currency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gauge {
    /// Which limit.
    pub scope: Scope,
    /// The credit limit or the budget.
    pub limit_micros: u64,
    /// Funds remaining after running workloads and their billed grace periods; negative when overdrawn.
    pub left_micros: i64,
    /// The burn rate.
    pub micros_per_hour: u64,
    /// Whether workloads stop when nothing is left.
    pub stops: bool,
}

impl Gauge {
    /// Returns how long the remaining amount lasts at the burn rate; `None` while nothing is being spent.
    #[must_use]
    pub fn runway(&self) -> Option<Span> {
        affordable(self.left_micros.max(0).unsigned_abs(), self.micros_per_hour)
    }

    /// Whether this limit can stop workloads of the given project and user.
    pub(in crate::machine) fn binds(&self, (project, user): Spender<'_>) -> bool {
        self.stops
            && match &self.scope {
                Scope::Project(own) => Some(own) == project,
                Scope::Member(own) => Some(own.as_str()) == user,
                Scope::Funds | Scope::Budget | Scope::OwnBudget => true,
            }
    }

    /// Returns the current alert level, regardless of the last alert sent.
    #[must_use]
    pub fn level(&self, stop_notice: Span) -> Level {
        let percent_left = i128::from(self.left_micros) * 100;
        let within = |percent: i128| percent_left <= i128::from(self.limit_micros) * percent;
        let lasts_at_most = |span| self.runway().is_some_and(|runway| runway <= span);
        match self.scope {
            _ if self.left_micros <= 0 => Level::Exhausted,
            Scope::Funds if lasts_at_most(stop_notice) => Level::Critical,
            Scope::Funds if lasts_at_most(LOW_RUNWAY) => Level::Low,
            Scope::Funds => Level::Ok,
            // A budget alerts by the percentage that remains.
            _ if within(20) => Level::Critical,
            _ if within(50) => Level::Low,
            _ => Level::Ok,
        }
    }
}

/// A tenant's money at one moment, in the current currency.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Funds {
    /// Payments less all charges so far and their tax, as the draft invoice has it; negative when the tenant owes money.
    pub balance_micros: i64,
    /// This month's charges so far, before tax.
    pub spent_micros: i64,
    /// The rate of its running leases, reservations and storage, before tax.
    pub micros_per_hour: u64,
    /// Its limits.
    pub gauges: Vec<Gauge>,
}

/// In-flight spending of a tenant, a project or a user.
#[derive(Debug, Clone, Copy, Default)]
struct Flow {
    accrued: i128,
    /// The remaining cost of leases if they are stopped now.
    reserved: i128,
    rate: i128,
    /// `reserved` and `rate` including the tax of each lease and reservation.
    gross_reserved: i128,
    gross_rate: i128,
}

type Flows = BTreeMap<(TenantId, Scope), Flow>;

fn saturating_i64(micros: i128) -> i64 {
    i64::try_from(micros).unwrap_or(if micros < 0 { i64::MIN } else { i64::MAX })
}

impl State {
    /// Returns the funds of the chosen tenants.
    #[must_use]
    pub fn funds(&self, at: Timestamp, includes_tenant: &dyn Fn(&TenantId) -> bool) -> BTreeMap<TenantId, Funds> {
        let tenants: Vec<_> = self.tenants.keys().filter(|tenant| includes_tenant(tenant)).collect();
        if tenants.is_empty() {
            return BTreeMap::new();
        }
        let accruals = self.accruals(at, includes_tenant);
        let (flows, drafts) = (
            self.flows(at, &accruals, includes_tenant),
            self.books.drafts(&accruals, includes_tenant),
        );
        let currency = self.currency(self.cluster.tariff);
        let funds = |tenant: &TenantId| {
            let draft = drafts.get(&(tenant.clone(), currency.to_owned()));
            (
                tenant.clone(),
                self.funds_from(tenant, at, &flows, draft.unwrap_or(&Tally::default())),
            )
        };
        tenants.into_iter().map(funds).collect()
    }

    /// Returns one tenant's funds.
    #[must_use]
    pub fn funds_of(&self, tenant: &TenantId, at: Timestamp) -> Funds {
        self.funds(at, &|other| other == tenant)
            .remove(tenant)
            .unwrap_or_default()
    }

    /// Returns what each user of a tenant has spent in the open month, as budgets count it.
    #[doc(hidden)]
    #[must_use]
    pub fn spent_by_user(&self, tenant: &TenantId, at: Timestamp) -> BTreeMap<String, i64> {
        let (is_tenant, currency) = (|other: &TenantId| other == tenant, self.currency(self.cluster.tariff));
        let flows = self.flows(at, &self.accruals(at, &is_tenant), &is_tenant);
        let spent = self.members_of(tenant).map(|(user, _)| {
            let posted = self
                .books
                .user_spend
                .get(&(tenant.clone(), user.to_owned(), currency.to_owned()));
            let flow = flows.get(&(tenant.clone(), Scope::Member(user.to_owned())));
            (
                user.to_owned(),
                saturating_i64(i128::from(posted.copied().unwrap_or(0)) + flow.map_or(0, |flow| flow.accrued)),
            )
        });
        spent.collect()
    }

    pub(in crate::machine) fn spender<'a>(&'a self, lease: &'a Lease) -> Spender<'a> {
        (lease.requested.project.as_ref(), self.owner_of(lease.id().index))
    }

    fn flows(&self, at: Timestamp, accruals: &[Entry], includes_tenant: &dyn Fn(&TenantId) -> bool) -> Flows {
        let (mut flows, currency) = (Flows::new(), self.currency(self.cluster.tariff));
        let mut add =
            |tenant: &TenantId, project: &Option<ProjectId>, index: Option<u64>, change: &dyn Fn(&mut Flow)| {
                let user = index
                    .and_then(|index| self.owner_of(index))
                    .map(|user| Scope::Member(user.to_owned()));
                for scope in [Some(Scope::Funds), project.clone().map(Scope::Project), user]
                    .into_iter()
                    .flatten()
                {
                    change(flows.entry((tenant.clone(), scope)).or_default());
                }
            };
        for entry in accruals.iter().filter(|entry| entry.item.currency == currency) {
            add(
                &entry.item.tenant,
                &entry.item.project,
                entry.item.subject.index(),
                &|flow| flow.accrued += i128::from(entry.amount_micros),
            );
        }
        for lease in self.placed_leases().chain(self.requeued_leases()) {
            let requested = &lease.requested;
            if includes_tenant(&requested.tenant) && self.currency(requested.tariff) == currency {
                let rate = lease
                    .placement
                    .as_ref()
                    .map_or(0, |placement| placement.micros_per_hour);
                let holdback_micros = self.holdback(lease, at);
                let tax = self.books.lease_tax(&requested.tenant, lease.id());
                let rate = if lease.meter.runs() { i128::from(rate) } else { 0 };
                add(&requested.tenant, &requested.project, Some(lease.id().index), &|flow| {
                    flow.reserved += i128::from(holdback_micros);
                    flow.rate += rate;
                    flow.gross_reserved += tax.gross(holdback_micros.into());
                    flow.gross_rate += tax.gross(rate);
                });
            }
        }
        for reserved in self.reservations.values() {
            let (made, rate) = (&reserved.made, self.served_rate(reserved, at));
            if includes_tenant(&made.tenant) && self.reservation_currency(made.reservation) == currency {
                let tax = self.books.tax_at(&made.tenant, made.reservation.0);
                add(&made.tenant, &made.project, Some(made.reservation.0), &|flow| {
                    flow.rate += i128::from(rate);
                    flow.gross_rate += tax.gross(rate.into());
                });
            }
        }
        for (item, rate) in self.storage_rates(includes_tenant) {
            let tax = match item.lease().filter(|_| item.volume().is_none()) {
                Some(lease) => self.books.lease_tax(&item.tenant, lease),
                None => self.current_policy().tax_rate(&item.tenant),
            };
            add(&item.tenant, &item.project, item.subject.index(), &|flow| {
                flow.rate += i128::from(rate);
                flow.gross_rate += tax.gross(rate.into());
            });
        }
        flows
    }

    /// Returns what each stored volume, and each lease's stored files, cost an hour in the current currency.
    #[doc(hidden)]
    pub fn storage_rates(&self, includes_tenant: &dyn Fn(&TenantId) -> bool) -> impl Iterator<Item = (&Item, u64)> {
        let currency = self.currency(self.cluster.tariff);
        let stores = self.books.stores.values().filter(move |store| {
            self.cluster.level >= RELEASE_0_4 && includes_tenant(&store.item.tenant) && store.item.currency == currency
        });
        stores.map(|store| {
            let monthly = scale(store.bytes, self.policy(store.tariff).storage_micros_per_gb_month, GB);
            (&store.item, scale(monthly, 3_600_000, STANDARD_MONTH.0))
        })
    }

    /// Adds a tenant's current tax to an amount, without rounding to cents.
    pub(in crate::machine) fn with_tax(&self, tenant: &TenantId, micros: i128) -> i128 {
        self.current_policy().tax_rate(tenant).gross(micros)
    }

    fn funds_from(&self, tenant: &TenantId, at: Timestamp, flows: &Flows, draft: &Tally) -> Funds {
        let (books, currency) = (&self.books, self.currency(self.cluster.tariff));
        let flow_of = |scope| flows.get(&(tenant.clone(), scope)).copied().unwrap_or_default();
        let (account, flow) = (books.account(tenant), flow_of(Scope::Funds));
        let posted = i128::from(
            books
                .statement(books.month().unwrap_or_default(), tenant, currency)
                .lines_micros,
        );
        let spent = posted + flow.accrued;
        // `exposure` is the amount that counts against the credit limit: this month's charges plus holdbacks, with tax.
        let (invoiced, exposure, gross_rate) = if books.is_tallied(books.month().unwrap_or_default()) {
            let exposure = draft.exposure(currency) + flow.gross_reserved;
            (draft.sums(currency).gross_micros().into(), exposure, flow.gross_rate)
        } else {
            let [spent, reserved, rate] = [spent, flow.reserved, flow.rate].map(|net| self.with_tax(tenant, net));
            (spent, spent + reserved, rate)
        };
        let settled = books.settled(tenant, currency);
        let gauge = |scope, limit_micros: u64, used: i128, rate: i128, stops| Gauge {
            scope,
            limit_micros,
            left_micros: saturating_i64(i128::from(signed(limit_micros)) - used),
            micros_per_hour: saturating_i64(rate).unsigned_abs(),
            stops,
        };
        let funds = account
            .credit_limit_micros
            .map(|limit| gauge(Scope::Funds, limit, exposure - settled, gross_rate, true))
            .map(|gauge| self.spendable(tenant, gauge, at));
        let budget = account
            .budgets()
            .map(|(scope, budget)| gauge(scope, budget.micros, spent + flow.reserved, flow.rate, budget.stop));
        let projects = account.projects.iter().map(|(project, budget)| {
            let posted = books
                .project_spend
                .get(&(tenant.clone(), project.clone(), currency.to_owned()));
            (Scope::Project(project.clone()), posted, budget.micros, budget.stop)
        });
        let users = account.members.iter().map(|(user, micros)| {
            let key = (tenant.clone(), user.clone(), currency.to_owned());
            (Scope::Member(user.clone()), books.user_spend.get(&key), *micros, true)
        });
        let scoped_budgets = projects.chain(users).map(|(scope, posted, micros, stops)| {
            let flow = flow_of(scope.clone());
            let used = i128::from(posted.copied().unwrap_or(0)) + flow.accrued + flow.reserved;
            gauge(scope, micros, used, flow.rate, stops)
        });
        Funds {
            balance_micros: saturating_i64(settled - invoiced),
            spent_micros: saturating_i64(spent),
            micros_per_hour: saturating_i64(flow.rate).unsigned_abs(),
            gauges: funds.into_iter().chain(budget).chain(scoped_budgets).collect(),
        }
    }
}
