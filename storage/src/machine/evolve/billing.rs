//! Folds events into the billing state. It runs before the lease is updated, so it sees the lease as it was before the
//! event.
//!
//! `books` is the billing state. In it, a `Tab` is a live lease's running totals, a `Store` is a storage meter, a
//! `Booking` is a reservation's billing state, `tallies` are invoice totals by tax rate, and `levels` are the last
//! spend alerts. `cluster.level` is the cluster version.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::billing::account::{Account, Level, Scope};
use holdfast_proto::billing::ledger::{
    DEVICE_TIME, Entry, FinalBill, ImportPosition, InvoiceHead, Item, Kind, LeaseMonth, REPORTED_TIME, Record, Subject,
};
use holdfast_proto::billing::month::Month;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{Cursor, LeaseId, TenantId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::reservation::ReservationCharge;
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{ACCOUNTING, BILLING, RESILIENCE};

use super::super::billing::import::{past_end, past_entry};
use super::super::billing::{Accrued, Books, Head, RefundTarget, Store, Tab, update};
use super::super::map::Map;
use super::super::state::{BillingInterval, Lease, State};
use super::outage;

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    let Some(month) = state.books.month() else {
        if matches!(record.event, Event::MachineLevelRaised { level } if level >= BILLING) {
            open(state, record);
        }
        return;
    };
    outage::fold(state, record, month);
    let (at, books) = (record.at, &mut state.books);
    match &record.event {
        Event::LeaseCharged(line) => state.bill_line(line, at, Some(record.cursor)),
        Event::LeaseActivated { lease, .. } => books.change_tab(*lease, |tab| tab.stopping = None),
        Event::LeaseEnded { lease, reason, .. } => state.bill_end(*lease, *reason, at),
        Event::LeaseRepriced {
            lease,
            micros_per_hour,
            from,
        } => repriced(state, *lease, *micros_per_hour, *from, record.cursor),
        Event::ReservationMade(reservation) => {
            let booking = state.booking_of(reservation);
            state.books.bookings.insert(reservation.reservation, Arc::new(booking));
        }
        Event::ReservationCharged(charge) => reservation_charged(state, charge, month, record),
        Event::FieldsSet(set) if let Some((lease, tariff)) = set.lease().zip(set.fields.tariff) => {
            tariff_changed(state, lease, tariff, record.cursor.index)
        }
        Event::FieldsSet(set) if set.fields.snapshots_of.is_none() => meter_stored_files(state, set, at),
        Event::TransferMetered { lease, bytes } => {
            change_store(state, state.metered_as(*lease), at, |store| {
                store.transferred_bytes = store.transferred_bytes.saturating_add(*bytes)
            });
        }
        Event::LedgerPosted(entry) => entry_posted(state, entry, record),
        Event::MonthClosed { month, next } => month_closed(state, *month, *next, at),
        Event::AccountSet { tenant, account } => account_set(state, tenant, account),
        Event::SpendAlerted(alert) => match (alert.level, (alert.tenant.clone(), alert.scope.clone())) {
            (Level::Ok, key) => drop(books.levels.remove(&key)),
            (level, key) => drop(books.levels.insert(key, level)),
        },
        Event::TariffScheduled { change } if let Some(head) = &mut books.head => {
            head.scheduled = change.as_deref().cloned().map(Arc::new);
        }
        Event::MachineLevelRaised { level: ACCOUNTING } => {
            books.start_tallies(record.cursor.index, state.cluster.tariff)
        }
        Event::PolicySet(policy) => {
            books.policies.insert(state.cluster.tariff, Arc::from(policy.clone()));
            books.follow_zone(at);
            if books.is_tallied(month) {
                books.policy_starts.insert(record.cursor.index, state.cluster.tariff);
            }
        }
        Event::SpotPriceAnnounced(price) => update(&mut books.spot, price.model.clone(), |spot| {
            spot.next = Some((**price).clone())
        }),
        Event::SpotPriceChanged(price) => {
            update(&mut books.spot, price.model.clone(), |spot| {
                (spot.micros, spot.next) = (Some(price.micros), None)
            });
        }
        Event::BillsImported(import) if let Some(head) = &mut books.head => {
            head.imported = import.through;
            let taxed = Month::of(head.opened_at)..month;
            post_imported(books, &import.records, &taxed);
        }
        _ => {}
    }
}

/// Posts imported records. The months in `taxed` closed during the import, and have their tax and rounding already, so
/// their entries go into the open month.
fn post_imported(books: &mut Books, records: &[Record], taxed: &std::ops::Range<Month>) {
    for mut record in records.iter().cloned() {
        if let Record::Entry(entry) = &mut record
            && taxed.contains(&entry.month)
        {
            entry.month = taxed.end;
        }
        books.post(record);
    }
}

/// Initializes the billing state from live and recently ended leases, and reservations.
fn open(state: &mut State, record: &EventRecord) {
    let month = Month::of(record.at);
    state.books.head = Some(Head {
        month,
        opened: record.cursor,
        opened_at: record.at,
        forgotten_before: state.ended.first().map_or(record.cursor, |(end, _)| *end),
        imported: ImportPosition::default(),
        scheduled: None,
    });
    for lease in state
        .leases
        .clone()
        .values()
        .filter(|lease| lease.queue_key().is_none() || lease.expires.is_some())
    {
        let (item, mut charged) = (state.lease_item(lease), 0_u64);
        for line in &lease.meter.lines {
            state
                .books
                .post(Record::Entry(past_entry(item.clone(), line, charged, month)));
            charged = charged.saturating_add(line.amount_micros);
        }
        match lease.status {
            LeaseStatus::Ended(reason) => {
                state
                    .books
                    .post(past_end(item, final_bill(lease, reason, lease.since), month))
            }
            _ => state
                .books
                .change_tab(lease.id(), |tab| tab.before_month_micros = charged),
        }
    }
    for (id, reserved) in &state.reservations {
        // `made` is the reservation itself.
        let booking = state.booking_of(&reserved.made);
        state.books.bookings.insert(*id, Arc::new(booking));
    }
}

fn final_bill(lease: &Lease, reason: EndReason, at: Timestamp) -> FinalBill {
    FinalBill {
        at,
        reason,
        tariff: lease.requested.tariff,
        lines: lease.meter.lines.clone(),
    }
}

impl State {
    /// Posts a line that is about to be added to its lease's meter.
    pub(in super::super) fn bill_line(&mut self, line: &ChargeLine, at: Timestamp, posted_at: Option<Cursor>) {
        let (Some(lease), Some(month)) = (self.leases.get(&line.lease), self.books.month()) else {
            return;
        };
        let entry = self.lease_entry(lease, line, month);
        let stops = line.meter.as_str() == DEVICE_TIME && lease.meter.runs() && self.billed_grace(lease) > Span(0);
        // Supervisors stop a workload at its expiry time, before the log records the end.
        let stopping = stops.then(|| lease.expires.map_or(at, |expires| expires.min(at)));
        if line.meter.as_str() != REPORTED_TIME {
            self.books.change_tab(line.lease, |tab| {
                (tab.accrued, tab.stopping) = (Accrued::default(), stopping)
            });
        }
        self.books.post(Record::Entry(Entry { posted_at, ..entry }));
    }

    /// Records the bill of a lease that is about to end.
    pub(in super::super) fn bill_end(&mut self, id: LeaseId, reason: EndReason, at: Timestamp) {
        let (Some(lease), Some(month)) = (self.leases.get(&id), self.books.month()) else {
            return;
        };
        // An array's charges are on its tasks. A bill for the array itself would show it as free.
        if self.array(id).is_some() {
            self.books.tabs.remove(&id);
            return;
        }
        let record = LeaseMonth {
            item: self.lease_item(lease),
            month,
            uptime: self.uptime(lease, at),
            bill: Some(final_bill(lease, reason, at)),
        };
        self.books.post(Record::Lease(record));
        super::owner::record_parent(self, id, month);
        self.books.tabs.remove(&id);
    }

    /// Stops charging for every stored file, because the nodes that held them are gone.
    pub(in super::super) fn empty_stores(&mut self, at: Timestamp) {
        self.books.gates.stored = Map::new();
        for lease in self.books.stores.clone().keys() {
            change_store(self, *lease, at, |store| store.bytes = 0);
            if self.checkpoints_of(*lease).is_none() {
                drop_if_billed(self, *lease, at);
            }
        }
    }
}

fn repriced(state: &mut State, id: LeaseId, micros_per_hour: u64, from: Timestamp, opened_at: Cursor) {
    state.books.change_tab(id, |tab| tab.stopping = None);
    state.change_lease(id, |lease| {
        let Some(placement) = &mut lease.placement else { return };
        placement.micros_per_hour = micros_per_hour;
        let metered = matches!(lease.status, LeaseStatus::Active | LeaseStatus::Frozen);
        lease.meter.open = metered.then_some(BillingInterval {
            epoch: placement.epoch,
            from,
            unpaid: Span(0),
            suspended: (lease.status == LeaseStatus::Frozen).then_some(from),
            frozen: None,
            micros_per_hour,
            opened_at,
        });
    });
}

fn tariff_changed(state: &mut State, id: LeaseId, tariff: u32, index: u64) {
    let Some(lease) = state.leases.get(&id) else { return };
    let rate = state.policy(tariff).tax_rate(&lease.requested.tenant);
    if rate != state.books.lease_tax(&lease.requested.tenant, id) {
        state.books.tax_changes.insert((id.index, index), rate);
    }
    state.change_lease(id, |lease| Arc::make_mut(&mut lease.requested).tariff = tariff);
}

fn reservation_charged(state: &mut State, charge: &ReservationCharge, month: Month, record: &EventRecord) {
    let booking = state.books.bookings.remove(&charge.reservation);
    if let Some((booking, reserved)) = booking.zip(state.reservations.get(&charge.reservation)) {
        let posted_at = Some(record.cursor);
        for entry in booking.close(&reserved.made, charge, month, record.at) {
            state.books.post(Record::Entry(Entry { posted_at, ..entry }));
        }
    }
}

/// Meters the checkpoints and outputs that a node of the cluster holds.
fn meter_stored_files(state: &mut State, set: &FieldsSet, at: Timestamp) {
    let (Entity::Checkpoints(lease), Some(files)) = (&set.entity, &set.fields.checkpoints) else {
        return;
    };
    // Nodes store a shard once, however many checkpoints share it. The checkpoint that tasks resume from is billed to
    // their array.
    let runs = state
        .task_id(*lease)
        .and(state.enclosing_array(*lease))
        .into_iter()
        .flat_map(|array| &array.runs);
    let inherited = runs.filter_map(|run| state.checkpoints_of(*run)?.list.last());
    let mut seen = BTreeSet::from_iter(
        inherited
            .flat_map(|checkpoint| &checkpoint.shards)
            .map(|shard| shard.root),
    );
    let mut is_billable = |shard: &Shard| {
        shard
            .holders
            .iter()
            .any(|node| state.status_of(*node) != NodeStatus::Removed)
            && seen.insert(shard.root)
    };
    let checkpoints = files.checkpoint_bytes(&mut is_billable);
    let outputs = files.outputs.iter().filter(|shard| is_billable(shard));
    let bytes = outputs.map(|shard| shard.bytes).fold(checkpoints, u64::saturating_add);
    if state.enclosing_array(*lease).is_some() {
        return meter_array_storage(state, *lease, bytes, at);
    }
    change_store(state, *lease, at, |store| store.bytes = bytes);
    if files.is_empty() && files.expires.is_some() {
        drop_if_billed(state, *lease, at);
    }
}

/// Meters the files of an array's run or task on the run's shared storage meter.
fn meter_array_storage(state: &mut State, member: LeaseId, bytes: u64, at: Timestamp) {
    let stored = &mut state.books.gates.stored;
    let before = if bytes == 0 {
        stored.remove(&member)
    } else {
        stored.insert(member, bytes)
    };
    change_store(state, state.metered_as(member), at, |store| {
        store.bytes = store.bytes.saturating_sub(before.unwrap_or(0)).saturating_add(bytes)
    });
    drop_finished_run(state, member, at);
}

pub(super) fn drop_finished_run(state: &mut State, member: LeaseId, at: Timestamp) {
    let run = state.metered_as(member);
    if state.is_store_finished(run) {
        drop_if_billed(state, run, at);
    }
}

/// Changes a lease's storage meter as of `at`, and starts one if its tariff has a price for storage or transfer.
fn change_store(state: &mut State, id: LeaseId, at: Timestamp, change: impl FnOnce(&mut Store)) {
    if let Some(lease) = state.leases.get(&id).filter(|_| !state.books.stores.contains_key(&id)) {
        let (tariff, policy) = (lease.requested.tariff, state.policy(lease.requested.tariff));
        if policy.storage_micros_per_gb_month > 0 || policy.transfer_micros_per_gb > 0 {
            let store = Store::new(state.lease_item(lease), tariff, at);
            state.books.stores.insert(id, Arc::new(store));
        }
    }
    if let Some(store) = state.books.stores.get_mut(&id).map(Arc::make_mut) {
        store.advance(at);
        change(store);
    }
}

/// Removes a storage meter that has no charges left to post.
pub(super) fn drop_if_billed(state: &mut State, lease: LeaseId, at: Timestamp) {
    let store = state.books.stores.get(&lease);
    if store.is_some_and(|store| state.store_entries(store, Month::default(), at).next().is_none()) {
        state.books.stores.remove(&lease);
    }
}

fn entry_posted(state: &mut State, entry: &Entry, record: &EventRecord) {
    let accrue = |accrued: &mut Accrued| {
        accrued.micros = accrued.micros.saturating_add_signed(entry.amount_micros);
        accrued.span.0 = accrued.span.0.saturating_add(entry.quantity);
        accrued.until = entry.until;
    };
    let books = &mut state.books;
    match (entry.kind, entry.item.subject) {
        (Kind::Gpu, Subject::Lease(lease)) => books.change_tab(lease, |tab| accrue(&mut tab.accrued)),
        (Kind::Reservation, Subject::Reservation(id)) if let Some(booking) = books.bookings.get_mut(&id) => {
            accrue(&mut Arc::make_mut(booking).accrued);
        }
        (Kind::Storage | Kind::Transfer, Subject::Lease(lease)) => {
            change_store(state, lease, entry.until, |store| match entry.kind {
                Kind::Storage => {
                    if entry.item.volume().is_some() {
                        store.from = entry.until;
                    }
                    (store.byte_ms, store.storage_micros) =
                        (0, store.storage_micros.saturating_add(entry.amount_micros))
                }
                _ => {
                    (store.transferred_bytes, store.transfer_micros) =
                        (0, store.transfer_micros.saturating_add(entry.amount_micros))
                }
            });
            if state.is_store_finished(lease) {
                drop_if_billed(state, lease, entry.until);
            }
        }
        (Kind::Refund, _) => refunded(books, entry),
        _ => {}
    }
    let Item { tenant, currency, .. } = &entry.item;
    if matches!(entry.kind, Kind::Payment | Kind::Payout) && state.tenant_fields(tenant).founder.is_some() {
        update(&mut state.books.deposits, (tenant.clone(), currency.clone()), |sum| {
            *sum = sum.saturating_sub(entry.amount_micros)
        });
    }
    if !entry.reference.is_empty() {
        state.books.references.insert(entry.reference.clone(), record.cursor);
    }
    state.books.post(Record::Entry(entry.clone()));
}

/// Counts a refund against its lease and against the months of its period, oldest first, so that no charge is refunded twice.
fn refunded(books: &mut Books, entry: &Entry) {
    let (Item { tenant, currency, .. }, mut rest) = (&entry.item, entry.amount_micros.unsigned_abs());
    let mut parts = Vec::new();
    if let Subject::Lease(lease) = entry.item.subject {
        parts.push((RefundTarget::Lease(lease), rest));
    }
    let (first, rate) = (books.month_of(entry.from), books.tax_on(entry));
    if let Some(tally) = books.tallies.get_mut(&(first, tenant.clone(), currency.clone())) {
        let band = tally.band(rate);
        band.refunded_micros = band.refunded_micros.saturating_add(rest);
    } else {
        for (month, left) in books.refundable(tenant, currency, first..=books.month_of(entry.until)) {
            parts.push((RefundTarget::Month(month, currency.clone()), left.min(rest)));
            rest -= left.min(rest);
        }
    }
    for (target, micros) in parts.into_iter().filter(|(_, micros)| *micros > 0) {
        update(&mut books.refunded, (tenant.clone(), target), |sum| {
            *sum = sum.saturating_add(micros)
        });
    }
}

fn account_set(state: &mut State, tenant: &TenantId, account: &Account) {
    let books = &mut state.books;
    let is_limit = |scope: &Scope| match scope {
        Scope::Funds => account.credit_limit_micros.is_some(),
        Scope::Budget => account.budget.is_some(),
        Scope::OwnBudget => account.own_budget.is_some(),
        Scope::Project(project) => account.projects.contains_key(project),
        Scope::Member(user) => account.members.contains_key(user),
    };
    for key in books
        .levels
        .clone()
        .keys()
        .filter(|(owner, scope)| owner == tenant && !is_limit(scope))
    {
        books.levels.remove(key);
    }
    books.accounts.insert(tenant.clone(), Arc::new(account.clone()));
}

/// Closes a month: records uptime, issues the invoices, expires old records and resets the monthly totals.
fn month_closed(state: &mut State, month: Month, next: Month, at: Timestamp) {
    super::owner::close_month(state, month);
    let (end, policy) = (state.books.month_end(month), state.current_policy().clone());
    if state.cluster.level >= RESILIENCE {
        super::forget::close_month(state, end);
    }
    let next_start = state.books.month_start(next);
    let mut records: Vec<Record> = state.lease_months(end).map(Record::Lease).collect();
    let mut billed: Vec<&TenantId> = state
        .books
        .statements()
        .filter(|(statement_month, ..)| *statement_month == month)
        .map(|(_, tenant, ..)| tenant)
        .collect();
    billed.dedup();
    records.extend(billed.into_iter().map(|tenant| {
        Record::Invoice(InvoiceHead {
            tenant: tenant.clone(),
            month,
            seller: policy.seller.clone(),
            buyer: state.books.account(tenant).address.clone(),
            tax_name: policy.tax_name.clone(),
            tax_ppm: policy.tax_of(tenant),
        })
    }));
    let books = &mut state.books;
    for record in records {
        if let Some(lease) = record.lease().and_then(|lease| state.leases.get(&lease)) {
            books.change_tab(lease.id(), |tab| {
                *tab = Tab {
                    before_month_micros: lease.meter.charged_micros.saturating_add(tab.accrued.micros),
                    down: tab.down_later,
                    down_later: Span(0),
                    down_since: tab.down_since.map(|since| since.max(next_start)),
                    outages: u32::from(tab.down_since.is_some() || tab.down_later > Span(0)),
                    ..*tab
                };
            });
        }
        books.post(record);
    }
    books.issue(month, state.cluster.tariff, &policy);
    books.record_closing_version(month, state.cluster.level);
    books.seal();
    // A late close may be caused by a wrong clock, and a rewind needs the records. Expire them at the next close
    // instead.
    let is_late = state.cluster.level >= ACCOUNTING && at.since(end) > Span::seconds(3_600);
    if let Some(keep) = policy.keep_months.filter(|_| !is_late) {
        books.expire(Month(next.0.saturating_sub(keep)));
    }
    for lease in books.stores.clone().keys() {
        books
            .stores
            .get_mut(lease)
            .into_iter()
            .for_each(|store| Arc::make_mut(store).from = end);
    }
    books.project_spend = Map::new();
    books.levels = books
        .levels
        .iter()
        .filter(|((_, scope), _)| *scope == Scope::Funds)
        .map(|(key, level)| (key.clone(), *level))
        .collect();
    books.record_bounds(month, next);
    if let Some(head) = &mut books.head {
        head.month = next;
    }
}
