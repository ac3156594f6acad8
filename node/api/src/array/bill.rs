//! An array's bill: the total of its tasks' bills. Line items appear only on the tasks' bills.

use std::collections::BTreeMap;
use std::io;

use holdfast_client::wire::bill::{Bill, OpenStretch};
use holdfast_proto::billing::ledger::{Entry, Record};
use holdfast_proto::id::LeaseId;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::array::Array;

use super::view::{accrued_micros, live_tasks};

pub(crate) fn total(state: &State, array: &Array, now: Timestamp) -> Bill {
    // The open billing intervals of the live tasks.
    let open = || live_tasks(state, array).filter_map(|task| task.meter.open);
    let so_far_micros = accrued_micros(state, array, now);
    Bill {
        lease: array.run(),
        currency: array.template.currency.clone(),
        tariff: array.template.requested.tariff,
        lines: Vec::new(),
        total_micros: state
            .array_progress(array, now)
            .cost_micros
            .saturating_sub(so_far_micros),
        open: open().min_by_key(|interval| interval.from).map(|first| OpenStretch {
            from_ms: first.from.0,
            unpaid_ms: 0,
            micros_per_hour: open()
                .map(|interval| interval.micros_per_hour)
                .fold(0, u64::saturating_add),
            so_far_micros,
            opened_at: first.opened_at,
        }),
        as_of_ms: array.ended.map_or(now, |(_, at)| at).0,
        is_final: array.ended.is_some(),
    }
}

/// Sums the wanted ledger entries of all runs and tasks by month, kind and price. Blocks on the disk.
pub(crate) fn entries(
    state: &State,
    array: &Array,
    (since, now): (Option<Timestamp>, Timestamp),
    is_wanted: impl Fn(&Entry) -> bool,
) -> io::Result<Vec<Entry>> {
    let is_in_array = |lease: LeaseId| state.enclosing_array(lease).is_some_and(|of| of.id == array.id);
    let (mut sums, tenant) = (BTreeMap::new(), &array.template.requested.tenant);
    let mut add = |entry: Entry| {
        if is_wanted(&entry) && entry.item.tenant == *tenant && entry.item.lease().is_some_and(is_in_array) {
            let key = (entry.month, entry.kind, entry.unit_micros, entry.reference.clone());
            sums.entry(key).and_modify(|sum| merge(sum, &entry)).or_insert(entry);
        }
    };
    // The open month of the ledger (`books`) lags behind the calendar until it is closed.
    let first = since
        .map(|at| state.books.month_of(at))
        .or(state.books.first_month())
        .min(state.books.month());
    let months = std::iter::successors(first, |month| Some(month.next()));
    for month in months.take_while(|month| Some(*month) <= state.books.month()) {
        state.books.records(month, |record| {
            if let Record::Entry(entry) = record {
                add(entry);
            }
        })?;
    }
    state.accruals(now, &|other| other == tenant).into_iter().for_each(add);
    Ok(sums.into_values().collect())
}

fn merge(sum: &mut Entry, entry: &Entry) {
    (sum.from, sum.until) = (sum.from.min(entry.from), sum.until.max(entry.until));
    sum.quantity = sum.quantity.saturating_add(entry.quantity);
    sum.amount_micros = sum.amount_micros.saturating_add(entry.amount_micros);
    sum.rounded_micros = sum.rounded_micros.saturating_add(entry.rounded_micros);
    sum.posted_at = entry.posted_at;
}
