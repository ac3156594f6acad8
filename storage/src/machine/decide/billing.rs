//! Decides billing commands and time-driven changes: month ends, price changes and exhausted limits.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::Action;
use holdfast_proto::billing::ledger::{Entry, Import, Item, Kind};
use holdfast_proto::billing::money::tax;
use holdfast_proto::billing::month::Month;
use holdfast_proto::event::Event;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::{BILLING, RESILIENCE};

use super::super::billing::review::metered_at;
use super::super::draft::Draft;
use super::super::state::State;
use super::fees::post;
use super::{account, commitment, payment, reprice, tariff, validate};

/// Maximum months that one tick closes individually. Bounds the cost of a large forward clock jump.
const MONTHS_MAX: u32 = 120;

pub(super) fn decide(draft: &mut Draft, action: &Action, tax_ppm: Option<u32>) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), BILLING, "billing")?;
    match action {
        Action::SetTariff(change) => tariff::set(draft, change),
        Action::CancelTariff => tariff::cancel(draft),
        Action::AnnounceSpot { model, micros } => tariff::announce(draft, model, *micros),
        Action::SetAccount { tenant, change } => account::set(draft, tenant, change),
        Action::Post(transaction) => payment::post(draft, transaction, tax_ppm),
        Action::Import(batch) => import(draft, batch),
        Action::Rewind { to, overbilled } => super::rewind::decide(draft, *to, overbilled),
        Action::Assign { lease, reservation } => commitment::assign(draft, *lease, *reservation),
        Action::Exchange {
            reservation,
            allocations,
        } => commitment::exchange(draft, *reservation, allocations),
        Action::Tick => {
            tick(draft);
            Ok(())
        }
    }
}

impl State {
    /// Returns the state that an action of the leader would lead to; `None` if it would be rejected.
    #[doc(hidden)]
    #[must_use]
    pub fn after(&self, action: &Action, now: Timestamp) -> Option<Self> {
        let mut state = self.clone();
        let mut draft = Draft::new(&mut state, self.applied.index + 1, now, None, Vec::new());
        decide(&mut draft, action, None).ok()?;
        Some(state)
    }
}

fn tick(draft: &mut Draft) {
    // Close months first, so that a tariff effective at the start of a month does not change the previous invoices.
    close_months(draft);
    tariff::apply_due(draft);
    reprice::apply_due(draft);
    // `books` is the billing state, including the ledger.
    let (state, month) = (draft.state(), draft.state().books.month().unwrap_or_default());
    let finished = state
        .finished_stores()
        .filter_map(|lease| state.books.stores.get(&lease));
    let entries: Vec<Entry> = finished
        .flat_map(|store| state.store_entries(store, month, store.counted))
        .collect();
    post(draft, entries);
    account::review(draft, None);
}

fn close_months(draft: &mut Draft) {
    let current = draft.state().books.month_of(draft.at());
    for closed in 1..=MONTHS_MAX {
        let Some(month) = draft.state().books.month().filter(|month| *month < current) else {
            return;
        };
        let end = draft.state().books.month_end(month);
        account::stop_unfunded(draft, end);
        post(
            draft,
            draft.state().accruals_at(end, metered_at(end, draft.at()), &|_| true),
        );
        let state = draft.state();
        let started = state.live_leases().filter(|lease| lease.expires.is_some());
        let credits: Vec<Entry> = started.filter_map(|lease| state.sla_credit(lease, end)).collect();
        post(draft, credits);
        write_off_rounding(draft);
        post(draft, closing_entries(draft, month, true));
        // Leases are not billed during a gap in the log, so only reservations and storage can have charges in the
        // intervening months.
        let accrues = !(draft.state().reservations.is_empty() && draft.state().books.stores.is_empty());
        let next = if accrues && closed < MONTHS_MAX {
            month.next()
        } else {
            current
        };
        draft.emit(Event::MonthClosed { month, next });
    }
}

/// Writes off any overdraft from rounding, for the tenants that this log entry has charged for compute.
pub(super) fn write_off_rounding(draft: &mut Draft) {
    let state = draft.state();
    let Some(month) = state.books.month().filter(|_| draft.level() >= RESILIENCE) else {
        return;
    };
    let charged = draft.events().filter_map(|event| match event {
        Event::LeaseCharged(line) => state.leases.get(&line.lease).map(|lease| &lease.requested.tenant),
        Event::ReservationCharged(charge) => Some(&charge.tenant),
        Event::LedgerPosted(entry) if matches!(entry.kind, Kind::Gpu | Kind::Reservation) => Some(&entry.item.tenant),
        _ => None,
    });
    let overdrafts: BTreeMap<_, _> = charged
        .filter_map(|tenant| state.rounding_overdraft(tenant).map(|micros| (tenant.clone(), micros)))
        .collect();
    for (tenant, micros) in overdrafts {
        let state = draft.state();
        let item = Item::account(tenant, state.currency(state.cluster.tariff).to_owned());
        let last_moment = Timestamp(state.books.month_end(month).0.saturating_sub(1));
        let entry = Entry {
            reference: format!("rounding:{}", draft.cursor()),
            ..Entry::new(item, month, Kind::Rounding, draft.at().min(last_moment), 0, -micros)
        };
        post(draft, [entry]);
    }
}

/// Returns the rounding and the tax of each invoice, after which a tenant owes exactly its total.
fn closing_entries(draft: &Draft, month: Month, taxed: bool) -> Vec<Entry> {
    let state = draft.state();
    let mut entries = Vec::new();
    for (_, tenant, currency, totals) in state.books.statements().filter(|(of, ..)| *of == month) {
        let rounding = totals.rounded_micros.saturating_sub(totals.lines_micros);
        let (rounding, included, tax) = match state
            .books
            .tally(month, tenant, currency)
            .map(|tally| tally.sums(currency))
        {
            Some(sums) => (
                rounding.saturating_add(sums.rounding_micros),
                sums.included_micros,
                sums.tax_micros,
            ),
            None if taxed => (
                rounding,
                0,
                tax(totals.rounded_micros, state.current_policy().tax_of(tenant), currency),
            ),
            None => (rounding, 0, 0),
        };
        for (kind, micros) in [
            (Kind::Rounding, rounding),
            (Kind::IncludedTax, -included),
            (Kind::Tax, tax),
        ] {
            let item = Item::account(tenant.clone(), currency.to_owned());
            entries.extend((micros != 0).then(|| Entry {
                from: state.books.month_start(month),
                ..Entry::new(item, month, kind, state.books.month_end(month), 0, micros)
            }));
        }
    }
    entries
}

fn import(draft: &mut Draft, batch: &Import) -> Result<(), Rejection> {
    let books = &draft.state().books;
    let head = books.head.as_ref().filter(|_| books.is_importing());
    if !head.is_some_and(|head| batch.after == head.imported && batch.after < batch.through) {
        return Err(validate::out_of_range(
            "start of the import",
            batch.after.cursor,
            "where the last batch ended",
        ));
    }
    draft.emit(Event::BillsImported(Box::new(batch.clone())));
    let books = &draft.state().books;
    if !books.is_importing() {
        let past = books
            .statements()
            .map(|(month, ..)| month)
            .filter(|month| Some(*month) < books.first_month());
        for month in past.collect::<BTreeSet<_>>() {
            post(draft, closing_entries(draft, month, false));
        }
    }
    Ok(())
}
