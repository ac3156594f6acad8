//! Checks that ledger postings sum to zero, and that no time is billed twice or left out.
//!
//! [`super::ledger`] verifies each charge against the events. This module reads the stored journal back, including its
//! segments, and compares it with those charges.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::ledger::{Book, Kind, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::billing::tally::Tally;

/// Audits a replica's ledger.
pub(crate) fn audit(state: &State) -> Result<(), String> {
    let (books, mut records) = (&state.books, Vec::new());
    let first = books
        .statements()
        .map(|(month, ..)| month)
        .chain(books.first_month())
        .min();
    for month in first
        .zip(books.month())
        .into_iter()
        .flat_map(|(first, last)| first.0..=last.0)
    {
        books
            .records(Month(month), |record| records.push(record))
            .map_err(|error| error.to_string())?;
    }
    check(
        &records,
        books
            .balances()
            .map(|(book, _, micros)| (book.clone(), micros))
            .collect(),
    )
}

/// Compares an idle tenant's balance with its invoices, which are rebuilt from the journal. Each lease is taxed by its own tariff.
pub(crate) fn check_balance(state: &State, tenant: &TenantId, balance_micros: i64) -> Result<(), String> {
    let (books, mut expected) = (&state.books, 0);
    for (month, _, currency, totals) in books.statements().filter(|(_, of, ..)| *of == tenant) {
        let mut invoice = Tally::default();
        let add = |record| match record {
            Record::Entry(entry) if entry.item.tenant == *tenant && entry.kind.is_line() => {
                let lease = entry.item.lease().and_then(|lease| state.leases.get(&lease));
                let rate = lease.map(|lease| state.policy(lease.requested.tariff).tax_rate(tenant));
                invoice.add(rate.unwrap_or_else(|| books.tax_on(&entry)), &entry);
            }
            _ => {}
        };
        books.records(month, add).map_err(|error| error.to_string())?;
        expected += totals.paid_micros - invoice.sums(currency).gross_micros();
    }
    match balance_micros == expected {
        true => Ok(()),
        false => Err(format!(
            "the balance of {tenant} is {balance_micros}, but its invoices imply {expected}"
        )),
    }
}

fn check(records: &[Record], mut balances: BTreeMap<Book, i128>) -> Result<(), String> {
    let sum: i128 = balances.values().sum();
    if sum != 0 {
        return Err(format!("the postings sum to {sum}"));
    }
    // Per lease: the end of its billed time, and the amount posted minus the amount on its final bill.
    let mut leases: BTreeMap<LeaseId, (Timestamp, i128)> = BTreeMap::new();
    let (mut references, mut ended) = (BTreeMap::new(), BTreeSet::new());
    for record in records {
        match (record, record.lease()) {
            (Record::Entry(entry), lease) => {
                // A partitioned node can report after the final bill.
                let lease = lease.filter(|lease| !(entry.is_reported_time() && ended.contains(lease)));
                for (book, micros) in entry.postings() {
                    *balances.entry(book).or_default() -= micros;
                }
                // One command posts a refund in parts, one for each month and tax rate.
                let part = (
                    entry.posted_at.map(|at| at.index),
                    (entry.from, entry.unit_micros, entry.quantity),
                );
                let is_repeat = references
                    .insert(&entry.reference, part)
                    .is_some_and(|last| entry.kind != Kind::Refund || last.0 != part.0 || last.1 >= part.1);
                if !entry.reference.is_empty() && is_repeat {
                    return Err(format!("{} is recorded twice", entry.reference));
                }
                if let (Kind::Gpu | Kind::Grace | Kind::Minimum, Some(lease)) = (entry.kind, lease) {
                    let (until, posted) = leases.entry(lease).or_default();
                    *posted += i128::from(entry.amount_micros);
                    if entry.is_reported_time() {
                        continue;
                    }
                    if entry.from < *until && entry.quantity > 0 {
                        return Err(format!("{lease} is billed twice from {} to {until}", entry.from));
                    }
                    *until = entry.until;
                }
            }
            (Record::Lease(month), Some(lease)) if let Some(bill) = &month.bill => {
                leases.entry(lease).or_default().1 -= bill
                    .lines
                    .iter()
                    .map(|line| i128::from(line.amount_micros))
                    .sum::<i128>();
                ended.insert(lease);
            }
            _ => {}
        }
    }
    if let Some((lease, (_, difference))) = leases
        .iter()
        .find(|(lease, (_, difference))| *difference != 0 && ended.contains(lease))
    {
        return Err(format!("the entries of {lease} differ from its bill by {difference}"));
    }
    match balances.iter().find(|(_, rest)| **rest != 0) {
        Some((book, rest)) => Err(format!("{rest} of {book:?} are in no entry")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::billing::ledger::{Entry, Item, Subject};

    use super::*;
    use crate::workload::setup;

    /// Checks one entry of 5 micros per `(from, until)` interval against a tenant balance of 10 and this revenue.
    fn outcome(intervals: &[(u64, u64)], revenue: i128) -> Result<(), String> {
        let tenant = setup::name("blue");
        let item = Item {
            subject: Subject::Lease(LeaseId::from_index(9)),
            ..Item::account(tenant.clone(), "USD".to_owned())
        };
        let entry = |&(from, until): &(u64, u64)| {
            Record::Entry(Entry {
                from: Timestamp(from),
                quantity: until - from,
                ..Entry::new(item.clone(), Month(0), Kind::Gpu, Timestamp(until), 0, 5)
            })
        };
        let balances = [(Book::Tenant(tenant), 10), (Book::Revenue(Kind::Gpu), -revenue)];
        check(&intervals.iter().map(entry).collect::<Vec<_>>(), balances.into())
    }

    #[test]
    fn unbalanced_missing_and_double_entries_are_caught() {
        assert_eq!(outcome(&[(0, 5), (5, 9)], 10), Ok(()));
        for (intervals, revenue, expected_error) in [
            (&[(0, 5), (5, 9)][..], 9, "sum to 1"),
            (&[(0, 5), (4, 9)], 10, "billed twice"),
            (&[(0, 5)], 10, "in no entry"),
        ] {
            assert!(
                outcome(intervals, revenue).is_err_and(|text| text.contains(expected_error)),
                "{expected_error}"
            );
        }
    }
}
