//! Billing state: a double-entry ledger and the metering that feeds it.
//!
//! The ledger opens when the cluster reaches [`holdfast_proto::version::BILLING`]. Every charge becomes an entry in the
//! open month. Usage in progress at a month's end is accrued up to that point, and the remainder is billed in the next
//! month. Totals stay in memory, while the underlying records are sealed into compressed segments, which snapshots and
//! backups include.

mod accrual;
mod cover;
pub(super) mod coverage;
pub mod funds;
pub(super) mod gaps;
pub(super) mod holdback;
pub mod import;
mod issue;
mod journal;
mod outages;
mod period;
mod price;
pub(super) mod reopen;
mod repricing;
pub(super) mod review;
mod rounding;
pub(super) mod runtime;
pub(super) mod share;
pub mod tally;
mod unconfirmed;
mod uptime;

use std::ops::RangeInclusive;
use std::sync::Arc;

use holdfast_proto::billing::account::{Account, Level, Scope};
use holdfast_proto::billing::ledger::{Book, Entry, ImportPosition, Item, Kind, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{Policy, SpotPrice, TariffChange};
use holdfast_proto::billing::tax::TaxRate;
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Cursor, Epoch, LeaseId, NodeId, ProjectId, ReservationId, TenantId};
use holdfast_proto::time::{Span, Timestamp};

pub(super) use self::journal::{Blob, SEGMENT_KIND, Segment};
use self::tally::Tally;
use super::map::Map;
use super::state::Usage;

/// Declares values that are stored in snapshots, whose layout is frozen once released.
macro_rules! stored {
    ($($item:item)*) => {$(
        #[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        $item
    )*};
}

/// Calls `$each!(offset, name)` for every map of [`Books`] that is stored and hashed. Offsets are never reused.
macro_rules! book_maps {
    ($each:ident) => {
        $each!(1, policies);
        $each!(2, spot);
        $each!(3, accounts);
        $each!(4, levels);
        $each!(5, balances);
        $each!(6, statements);
        $each!(7, project_spend);
        $each!(8, references);
        $each!(9, refunded);
        $each!(10, tabs);
        $each!(11, bookings);
        $each!(12, stores);
        $each!(13, journal);
        $each!(14, segments);
        $each!(15, coverage);
        $each!(16, attempts);
        $each!(20, month_starts);
        $each!(21, policy_starts);
        $each!(22, tallies);
        $each!(23, closings);
        $each!(24, numbers);
        $each!(25, series);
        $each!(26, owners);
        $each!(27, user_spend);
        $each!(28, user_usage);
        $each!(29, deposits);
        $each!(30, obsolete);
        // Offset 31 is taken by `SEGMENT_KIND`.
        $each!(32, tombstones);
        $each!(33, gaps);
        $each!(34, unconfirmed);
        $each!(35, tax_changes);
        $each!(36, closing_versions);
    };
}
pub(super) use book_maps;

/// The billing part of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Books {
    /// Unset until the ledger is opened.
    pub(super) head: Option<Head>,
    /// Billing policies, keyed by the first tariff version that each applies to.
    pub(super) policies: Map<u32, Arc<Policy>>,
    pub(super) spot: Map<ModelName, Spot>,
    pub(super) accounts: Map<TenantId, Arc<Account>>,
    /// The last alert level of each credit limit or budget, unless it was `Ok`.
    pub(super) levels: Map<(TenantId, Scope), Level>,
    /// By account and currency, debits positive.
    pub(super) balances: Map<(Book, String), i128>,
    /// By month, tenant and currency.
    pub(super) statements: Map<(Month, TenantId, String), Statement>,
    /// The open month's posted charges, by tenant, project and currency.
    pub(super) project_spend: Map<(TenantId, ProjectId, String), i64>,
    // The event that posted each payment or correction reference, for deduplication.
    pub(super) references: Map<String, Cursor>,
    pub(super) refunded: Map<(TenantId, RefundTarget), u64>,
    // A "tab" is the running billing state of a lease or, in `attempts`, of one attempt.
    pub(super) tabs: Map<LeaseId, Tab>,
    pub(super) attempts: Map<(LeaseId, Epoch), Arc<runtime::AttemptTab>>,
    pub(super) bookings: Map<ReservationId, Arc<Booking>>,
    pub(super) coverage: Map<ReservationId, coverage::Coverage>,
    pub(super) gaps: Map<(NodeId, ReservationId), coverage::Gap>,
    pub(super) unconfirmed: Map<ReservationId, Arc<unconfirmed::Unconfirmed>>,
    /// Storage meters, only for leases and volumes whose tariff bills storage or transfer.
    pub(super) stores: Map<LeaseId, Arc<Store>>,
    /// Records that are not sealed yet, in order.
    pub(super) journal: Map<u64, Arc<Record>>,
    pub(super) segments: Map<u64, Segment>,
    /// The content of each segment; hashed through the segment's digest.
    pub(super) blobs: Map<u64, Blob>,
    /// Month boundaries that differ from UTC, up to the end of the open month.
    pub(super) month_starts: Map<Month, Timestamp>,
    /// The tariff version whose policy is in force from each log index on, since cluster version 19.
    pub(super) policy_starts: Map<u64, u32>,
    /// Each statement's line totals by tax rate, since cluster version 19.
    pub(super) tallies: Map<(Month, TenantId, String), Tally>,
    /// The tariff version under which each month closed, since cluster version 19.
    pub(super) closings: Map<Month, u32>,
    /// The cluster version at which each month closed, since version 25.
    pub(super) closing_versions: Map<Month, u32>,
    /// Consecutive invoice numbers.
    pub(super) numbers: Map<(Month, TenantId, String), String>,
    /// The last counter issued for each invoice number prefix.
    pub(super) series: Map<String, u64>,
    /// Owners, keyed by the log index that created the lease, volume or reservation.
    pub(super) owners: Map<u64, Arc<Owner>>,
    /// The open month's posted charges, by tenant, user and currency.
    pub(super) user_spend: Map<(TenantId, String, String), i64>,
    /// Recent usage by tenant and user, for fair-share scheduling.
    pub(super) user_usage: Map<(TenantId, String), Usage>,
    /// The payments less payouts of tenants that signed up, by currency. Trial credit is not among them.
    pub(super) deposits: Map<(TenantId, String), i64>,
    /// Scheduling gates and arrays. Kept here because callers construct `State` directly, so it cannot have a private
    /// field.
    pub(super) gates: super::gate::Gates,
    /// Entities awaiting garbage collection, and the whole months for which each has been obsolete.
    pub(super) obsolete: Map<Entity, u8>,
    /// Removed nodes whose records were garbage-collected.
    pub(super) tombstones: Map<NodeId, ()>,
    /// The tax rate that a later tariff gave a lease, by the log indexes of its request and of the change.
    pub(super) tax_changes: Map<(u64, u64), TaxRate>,
}

stored! {
    pub(super) struct Head {
        pub month: Month,
        /// The event that opened the ledger, and its time.
        pub opened: Cursor,
        pub opened_at: Timestamp,
        /// Leases that ended before this cursor were already pruned when the ledger opened, so their charges come from
        /// the import.
        pub forgotten_before: Cursor,
        pub imported: ImportPosition,
        pub scheduled: Option<Arc<TariffChange>>,
    }

    pub(super) struct Owner {
        pub tenant: TenantId,
        pub user: Option<String>,
        pub is_shared: bool,
    }

    /// A model's floating spot price.
    #[derive(Default)]
    pub struct Spot {
        /// The price in force; unset until the first one applies.
        pub micros: Option<u64>,
        /// The announced next price.
        pub next: Option<SpotPrice>,
    }

    /// A tenant's totals for one month and currency.
    #[derive(Copy, Default)]
    pub struct Statement {
        /// The exact sum of the invoice's lines.
        pub lines_micros: i64,
        /// The sum of the rounded lines.
        pub rounded_micros: i64,
        /// The refunds among the lines, as a negative amount.
        pub refunds_micros: i64,
        /// The tax, once the month is closed.
        pub tax_micros: i64,
        /// Payments less payouts.
        pub paid_micros: i64,
        /// Everything posted to the tenant, with rounding, tax and payments.
        pub posted_micros: i64,
    }

    /// The charges that a refund applies to.
    #[derive(PartialOrd, Ord)]
    pub(super) enum RefundTarget {
        Month(Month, String),
        Lease(LeaseId),
    }

    /// A live lease's billing state beyond its meter. Most leases never need any.
    #[derive(Copy, Default)]
    pub(super) struct Tab {
        /// The part of the running interval that earlier months have billed.
        pub accrued: Accrued,
        /// The lease's total cost at the start of the month.
        pub before_month_micros: u64,
        /// When the stop was requested. Set while the grace period may still be billed.
        pub stopping: Option<Timestamp>,
        pub down: Span,
        /// Downtime after the end of a month that is not closed yet.
        pub down_later: Span,
        pub down_since: Option<Timestamp>,
        /// The end of the last outage, before which no other can start.
        pub up_since: Timestamp,
        pub outages: u32,
        /// The lease was preempted or stopped by its tenant, which does not count as an outage.
        pub excused: bool,
    }

    #[derive(Copy, Default)]
    pub(super) struct Accrued {
        pub micros: u64,
        pub span: Span,
        pub until: Timestamp,
    }

    /// A reservation as it was booked, and the part billed in earlier months.
    pub(super) struct Booking {
        pub item: Item,
        pub accrued: Accrued,
    }

    /// The storage and transfer of one lease's checkpoints and outputs, or the storage of one volume.
    pub(super) struct Store {
        pub item: Item,
        pub tariff: u32,
        /// Start of the period that is not posted yet.
        pub from: Timestamp,
        pub bytes: u64,
        /// The time up to which `byte_ms` has been accumulated.
        pub counted: Timestamp,
        pub byte_ms: u128,
        pub transferred_bytes: u64,
        /// The storage charges posted so far; likewise `transfer_micros`.
        pub storage_micros: i64,
        pub transfer_micros: i64,
    }
}

impl Books {
    /// Returns the open month; `None` below the cluster version that has billing.
    #[must_use]
    pub fn month(&self) -> Option<Month> {
        self.head.as_ref().map(|head| head.month)
    }

    /// Returns the month in which the ledger was opened. Earlier months are rebuilt from events and have no tax.
    #[must_use]
    pub fn first_month(&self) -> Option<Month> {
        self.head.as_ref().map(|head| Month::of(head.opened_at))
    }

    /// Whether a month's invoices can no longer change.
    #[must_use]
    pub fn is_closed(&self, month: Month) -> bool {
        self.head.as_ref().is_some_and(|head| month < head.month) && !self.is_importing()
    }

    /// Whether charges from before the opening are still to be added.
    #[must_use]
    pub fn is_importing(&self) -> bool {
        self.head
            .as_ref()
            .is_some_and(|head| head.imported.cursor < head.opened)
    }

    /// Returns the tariff that is scheduled.
    #[must_use]
    pub fn scheduled(&self) -> Option<&TariffChange> {
        self.head.as_ref()?.scheduled.as_deref()
    }

    /// Returns a model's floating spot price.
    #[must_use]
    pub fn spot(&self, model: &ModelName) -> Option<&Spot> {
        self.spot.get(model)
    }

    /// Returns a tenant's account settings.
    #[must_use]
    pub fn account(&self, tenant: &TenantId) -> Arc<Account> {
        self.accounts.get(tenant).cloned().unwrap_or_default()
    }

    /// Returns the level of the last alert about a limit.
    #[must_use]
    pub fn level(&self, tenant: &TenantId, scope: &Scope) -> Level {
        let level = self.levels.get(&(tenant.clone(), scope.clone()));
        level.copied().unwrap_or_default()
    }

    /// Returns the posted balance of every account and currency, debits positive.
    pub fn balances(&self) -> impl Iterator<Item = (&Book, &str, i128)> {
        let all = self.balances.iter();
        all.map(|((book, currency), micros)| (book, currency.as_str(), *micros))
    }

    /// Returns the totals of every month, tenant and currency, in that order. They outlast the retention of records.
    pub fn statements(&self) -> impl Iterator<Item = (Month, &TenantId, &str, Statement)> {
        let all = self.statements.iter();
        all.map(|((month, tenant, currency), totals)| (*month, tenant, currency.as_str(), *totals))
    }

    /// Returns a tenant's posted totals for a month.
    #[must_use]
    pub fn statement(&self, month: Month, tenant: &TenantId, currency: &str) -> Statement {
        let totals = self.statements.get(&(month, tenant.clone(), currency.to_owned()));
        totals.copied().unwrap_or_default()
    }

    /// Returns what a tenant owes by the entries posted so far; negative if it has credit.
    pub(super) fn owed(&self, tenant: &TenantId, currency: &str) -> i128 {
        let key = (Book::Tenant(tenant.clone()), currency.to_owned());
        self.balances.get(&key).copied().unwrap_or(0)
    }

    /// Returns how much of each month's charges has not been refunded.
    pub(super) fn refundable(
        &self,
        tenant: &TenantId,
        currency: &str,
        months: RangeInclusive<Month>,
    ) -> impl Iterator<Item = (Month, u64)> {
        let matching = self
            .statements()
            .filter(move |(month, of, used, _)| months.contains(month) && *of == tenant && *used == currency);
        matching.map(move |(month, .., totals)| {
            let charged = totals
                .lines_micros
                .max(totals.rounded_micros)
                .saturating_sub(totals.refunds_micros);
            let refunded = self
                .refunded
                .get(&(tenant.clone(), RefundTarget::Month(month, currency.to_owned())));
            (
                month,
                charged
                    .max(0)
                    .unsigned_abs()
                    .saturating_sub(refunded.copied().unwrap_or(0)),
            )
        })
    }

    pub(super) fn user_key(&self, index: u64) -> Option<(TenantId, String)> {
        let owner = self.owners.get(&index)?;
        Some((owner.tenant.clone(), owner.user.clone()?))
    }

    pub(super) fn tab(&self, lease: LeaseId) -> Tab {
        self.tabs.get(&lease).copied().unwrap_or_default()
    }

    pub(super) fn change_tab(&mut self, lease: LeaseId, change: impl FnOnce(&mut Tab)) {
        let before = self.tab(lease);
        let mut tab = before;
        change(&mut tab);
        if tab != before {
            self.tabs.insert(lease, tab);
        }
    }

    /// Adds a record to the journal, and an entry's amount to every total.
    pub(super) fn post(&mut self, record: Record) {
        if let Record::Entry(entry) = &record {
            self.add_to_totals(entry);
        }
        self.append(record);
    }

    fn add_to_totals(&mut self, entry: &Entry) {
        let (Item { tenant, currency, .. }, amount) = (&entry.item, entry.amount_micros);
        for (book, micros) in entry.postings() {
            update(&mut self.balances, (book, currency.clone()), |sum| *sum += micros);
        }
        let add = |sum: &mut i64, micros: i64| *sum = sum.saturating_add(micros);
        let key = (entry.month, tenant.clone(), currency.clone());
        debug_assert!(!self.closings.contains_key(&entry.month), "{} is closed", entry.month);
        if entry.kind.is_line() && self.is_tallied(entry.month) {
            let rate = self.tax_on(entry);
            update(&mut self.tallies, key.clone(), |tally| tally.add(rate, entry));
        }
        update(&mut self.statements, key, |totals| {
            add(&mut totals.posted_micros, amount);
            if entry.kind.is_line() {
                add(&mut totals.lines_micros, amount);
                add(&mut totals.rounded_micros, entry.rounded_micros);
            }
            match entry.kind {
                Kind::Refund => add(&mut totals.refunds_micros, amount),
                Kind::Tax => add(&mut totals.tax_micros, amount),
                _ if entry.is_settlement() => add(&mut totals.paid_micros, amount.saturating_neg()),
                _ => {}
            }
        });
        if let Some((tenant, user)) = entry.item.subject.index().and_then(|index| self.user_key(index))
            && Some(entry.month) == self.month()
        {
            update(&mut self.user_spend, (tenant, user, currency.clone()), |sum| {
                add(sum, amount)
            });
        }
        if let Some(project) = &entry.item.project
            && Some(entry.month) == self.month()
        {
            let key = (tenant.clone(), project.clone(), currency.clone());
            update(&mut self.project_spend, key, |sum| add(sum, amount));
        }
    }
}

/// Updates a map entry, starting from the default value if the key is absent.
pub(super) fn update<K: Ord + Clone, V: Clone + Default>(map: &mut Map<K, V>, key: K, change: impl FnOnce(&mut V)) {
    if let Some(value) = map.get_mut(&key) {
        return change(value);
    }
    let mut value = V::default();
    change(&mut value);
    map.insert(key, value);
}
