//! Divides a refund among the months and tax rates of what it refunds, so that it returns the tax that was charged.

use holdfast_proto::billing::account::{Movement, Transaction};
use holdfast_proto::billing::ledger::Entry;
use holdfast_proto::billing::money::{round, signed};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::tax::TaxRate;

use super::super::billing::Books;
use super::super::draft::Draft;

/// Returns the charges that a transaction can refund, oldest first.
pub(super) fn sources(books: &Books, refund: &Transaction, tax_ppm: Option<u32>) -> Vec<(Month, TaxRate, u64)> {
    let (tenant, currency) = (&refund.tenant, refund.currency.as_str());
    let (months, lease) = match refund.movement {
        Movement::RefundMonth(month) => (month..=month, None),
        Movement::RefundLease { lease, months, .. } => (months.0..=months.1, Some(lease)),
        _ => return Vec::new(),
    };
    let billed = books
        .statements()
        .filter(|(month, of, used, _)| months.contains(month) && *of == tenant && *used == currency);
    let bands = billed.flat_map(|(month, ..)| {
        let bands = books.refundable_by_rate(month, tenant, currency).into_iter();
        bands.map(move |(rate, left)| (month, rate, left))
    });
    bands
        .filter(|(_, rate, _)| tax_ppm.is_none_or(|ppm| ppm == rate.ppm))
        .filter(|(month, rate, _)| {
            !books.is_tallied(*month)
                || lease.is_none_or(|lease| books.lease_taxes(tenant, lease).any(|(_, own)| own == *rate))
        })
        .collect()
}

/// Returns one part of the `whole` entry for each source that it draws on.
pub(super) fn split(draft: &Draft, refund: &Transaction, tax_ppm: Option<u32>, whole: &Entry) -> Vec<Entry> {
    let (books, mut refunded_micros, mut parts) = (&draft.state().books, 0, Vec::new());
    let rounded = |micros| round(signed(micros), &refund.currency);
    for (month, rate, left) in sources(books, refund, tax_ppm) {
        let micros = left.min(refund.micros - refunded_micros);
        parts.extend((micros > 0).then(|| Entry {
            from: books.month_start(month),
            until: books.month_end(month).min(draft.at()),
            // A refund stores its tax rate in these two fields.
            quantity: rate.included.into(),
            unit_micros: rate.ppm.into(),
            amount_micros: -signed(micros),
            rounded_micros: rounded(refunded_micros) - rounded(refunded_micros + micros),
            ..whole.clone()
        }));
        refunded_micros += micros;
    }
    debug_assert_eq!(
        refunded_micros, refund.micros,
        "a refund is checked against its sources"
    );
    parts
}
