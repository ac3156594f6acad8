//! Decides a rewind of cluster time. No ledger entry is removed: what was posted too early is reversed by new ones.
//!
//! `books` is the billing state. Its `bookings` track reservations' charges, and a reservation record's `made` is the
//! reservation itself.

use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::signed;
use holdfast_proto::limits::CAP_MICROS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;

use super::super::billing::reopen::NOTE;
use super::super::draft::Draft;
use super::super::state::State;
use super::{fees, validate};

/// Minimum rewind. The command has no request ID, but this exceeds its retry window, so a duplicate is rejected.
const REWIND_MIN: Span = Span::seconds(50);

pub(super) fn decide(draft: &mut Draft, to: Timestamp, overbilled: &[(Item, u64)]) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), ACCOUNTING, "rewinding time")?;
    let (state, at) = (draft.state(), draft.at());
    if at.since(to) < REWIND_MIN {
        return Err(validate::out_of_range(
            "time",
            to,
            &format!("at least {REWIND_MIN} before {at}"),
        ));
    }
    if state.books.is_importing() {
        return Err(validate::out_of_range(
            "the import of earlier bills",
            "running",
            "complete",
        ));
    }
    let month = state.books.month().unwrap_or_default();
    let reversal = |item, kind, prior, micros: i64| Entry {
        note: NOTE.to_owned(),
        ..Entry::new(item, month, kind, to, prior, micros.saturating_neg())
    };
    let mut entries = Vec::new();
    for (item, micros) in overbilled {
        draft.tenant(&item.tenant)?;
        validate::within("amount in micro-units", *micros, 1..=CAP_MICROS_MAX)?;
        entries.push(reversal(item.clone(), Kind::Adjustment, 0, signed(*micros)));
    }
    for (id, booking) in &state.books.bookings {
        let Some(reserved) = state.reservations.get(id) else {
            continue;
        };
        let owed = reserved.made.price_micros(state.served_after_rewind(reserved, at, to));
        let (posted, item) = (booking.accrued.micros, booking.item.clone());
        let excess = posted.saturating_sub(owed.unwrap_or(u64::MAX));
        entries.push(reversal(item, Kind::Reservation, signed(posted), signed(excess)));
    }
    entries.extend(early_closings(state, to).map(|(item, kind, micros)| reversal(item, kind, 0, micros)));
    entries.retain(|entry| entry.amount_micros != 0);
    let books = &state.books;
    for (voided_month, tenant, currency, _) in books
        .statements()
        .filter(|(voided_month, ..)| (books.month_of(to)..month).contains(voided_month))
    {
        let number = books
            .invoice_number(voided_month, tenant, currency)
            .map_or(voided_month.to_string(), str::to_owned);
        entries.push(Entry {
            note: format!("{NOTE}: invoice {number} is void"),
            ..reversal(
                Item::account(tenant.clone(), currency.to_owned()),
                Kind::Adjustment,
                0,
                0,
            )
        });
    }
    fees::post(draft, entries);
    draft.rewind(to);
    Ok(())
}

/// Returns the rounding and tax of the invoices that closed although their month has not ended by `to`.
fn early_closings(state: &State, to: Timestamp) -> impl Iterator<Item = (Item, Kind, i64)> {
    let (books, first) = (&state.books, state.books.month_of(to));
    let early = books
        .statements()
        .filter(move |(month, ..)| *month >= first && books.is_closed(*month));
    early.flat_map(|(month, tenant, currency, totals)| {
        let tally = books.tally(month, tenant, currency);
        let included = tally.map_or(0, |tally| tally.sums(currency).included_micros);
        let gross = totals.posted_micros.saturating_add(totals.paid_micros);
        let rounding = [totals.lines_micros, totals.tax_micros, -included]
            .into_iter()
            .fold(gross, i64::saturating_sub);
        [
            (Kind::Rounding, rounding),
            (Kind::IncludedTax, -included),
            (Kind::Tax, totals.tax_micros),
        ]
        .map(|(kind, micros)| (Item::account(tenant.clone(), currency.to_owned()), kind, micros))
    })
}
