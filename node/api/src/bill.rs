//! `/v1/leases/{lease}/bill`: a lease's itemized bill.
//!
//! Lines come from the lease's charges in the state (`meter`), or from the ledger (`books`) once the lease is archived.
//! Until the ledger is complete, archived bills are rebuilt from events.

use std::collections::BTreeMap;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::bill::{Bill, BillEntry, FullBill, OpenStretch};
use holdfast_proto::billing::ledger::{Entry, Kind, LeaseMonth, REPORTED_TIME, Record};
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, Epoch, LeaseId, TenantId};
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::array::Array;
use holdfast_storage::machine::state::{BillingInterval, Lease};
use serde::Deserialize;

#[doc(hidden)]
pub use crate::archive::charged_line;
use crate::auth::Caller;
use crate::backend::HistoryError;
use crate::cluster::currency_of;
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};
use crate::report::{sum, unreadable};
use crate::{Api, archive, array};

/// Query parameters for a bill.
#[derive(Debug, Default, Deserialize)]
pub struct BillQuery {
    #[serde(default)]
    explain: bool,
}

/// Returns a lease's bill. Each line is derived from the log; `explain` adds the positions of its events.
#[utoipa::path(get, path = "/v1/leases/{lease}/bill", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("explain" = Option<bool>, Query, description = "Include the event that charged each line"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The bill", body = FullBill)))]
pub async fn bill(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
    Query(query): Query<BillQuery>,
) -> Result<Response, Failure> {
    let (state, lease) = (&reading.state, id.parse()?);
    if let Ok(array) = array::find(state, &caller, lease) {
        return Ok(reading.respond(&of_array(&api, &reading, array.clone()).await?));
    }
    let mut records = {
        let state = state.clone();
        off_runtime(move || state.books.records_of(lease).map_err(unreadable)).await?
    };
    records.retain(|record| caller.sees_lease(state, record.tenant(), lease));
    let is_ledger_complete = state.books.month().is_some() && !state.books.is_importing();
    let (mut bill, tenant) = match caller.lease(state, &id) {
        Ok(lease) => (from_state(lease, &reading), lease.requested.tenant.clone()),
        Err(unknown) if is_ledger_complete => match from_ledger(lease, &records) {
            Some(found) if !found.0.lines.is_empty() => found,
            // An array has no lines of its own, and only its events have its total.
            found => {
                let archived = archive::find(&api, &caller, lease).await?;
                let array = archived.filter(|archived| archived.view(state).array.is_some());
                array
                    .map(|array| (array.bill(state), array.tenant().clone()))
                    .or(found)
                    .ok_or(unknown)?
            }
        },
        Err(unknown) => match archive::read(&api, &caller, lease).await? {
            Some(archived) => (archived.bill(state), archived.tenant().clone()),
            None => from_ledger(lease, &records).ok_or(unknown)?,
        },
    };
    let entries = records.into_iter().filter_map(|record| match record {
        Record::Entry(entry) if entry.item.tenant == tenant => Some(entry),
        _ => None,
    });
    let (time, mut other): (Vec<Entry>, Vec<Entry>) = entries.partition(is_gpu_time);
    if query.explain || !state.leases.contains_key(&lease) {
        let posted = |entry: &Entry| Some(((entry.opened_at?, entry.until), entry.posted_at?));
        fill_charged_at(&mut bill, &time.iter().filter_map(posted).collect());
    }
    // Lines from before the ledger have no position in it.
    if query.explain && bill.lines.iter().any(|line| line.charged_at.is_none()) {
        match charges(&api, lease).await {
            Ok(charged) => fill_charged_at(&mut bill, &charged),
            Err(HistoryError::Compacted { .. } | HistoryError::Reset { .. }) if is_ledger_complete => {}
            Err(error) => return Err(error.into()),
        }
    }
    // Accruals cost a pass over all running leases.
    let policy = state.policy(bill.tariff);
    if policy.storage_micros_per_gb_month > 0 || policy.transfer_micros_per_gb > 0 {
        let accruals = state.accruals(reading.now, &|other| *other == tenant).into_iter();
        other.extend(accruals.filter(|entry| entry.item.lease() == Some(lease) && !is_gpu_time(entry)));
    }
    other.retain(|entry| entry.item.currency == bill.currency);
    Ok(reading.respond(&with_entries(bill, &other)))
}

async fn of_array(api: &Api, reading: &Reading, array: Array) -> Result<FullBill, Failure> {
    let (state, now) = (reading.state.clone(), reading.now);
    let since = match state.leases.get(&array.id) {
        Some(first) => Some(first.requested_at),
        None => api
            .parts()
            .committed
            .ended_lease(array.id)
            .await?
            .map(|first| first.requested_at),
    };
    off_runtime(move || {
        let is_other = |entry: &Entry| !is_gpu_time(entry) && entry.item.currency == array.template.currency;
        let other = array::bill::entries(&state, &array, (since, now), is_other).map_err(unreadable)?;
        Ok(with_entries(array::bill::total(&state, &array, now), &other))
    })
    .await
}

fn with_entries(bill: Bill, other: &[Entry]) -> FullBill {
    FullBill {
        bill,
        other_entries: other.iter().map(BillEntry::from).collect(),
        other_rounded_micros: other.iter().map(|entry| entry.rounded_micros).collect(),
        other_micros: sum(other.iter().map(|entry| entry.amount_micros)),
    }
}

/// Whether an entry is part of one of the bill's lines.
fn is_gpu_time(entry: &Entry) -> bool {
    matches!(entry.kind, Kind::Gpu | Kind::Grace | Kind::Minimum)
}

fn from_state(lease: &Lease, reading: &Reading) -> Bill {
    let (state, is_final) = (&reading.state, lease.status.is_ended());
    let tasks = state.lease_fields(lease.id()).array_result.as_ref();
    Bill {
        lease: lease.id(),
        currency: currency_of(state, lease.requested.tariff),
        tariff: lease.requested.tariff,
        lines: lease.meter.lines.iter().map(|line| charged_line(line, None)).collect(),
        total_micros: tasks.map_or(lease.meter.charged_micros, |tasks| tasks.cost_micros),
        open: lease.meter.open.as_ref().map(|interval| {
            let bill = state.bill(lease, reading.now);
            open_interval(interval, bill.running.map_or(0, |line| line.amount_micros))
        }),
        as_of_ms: if is_final { lease.since.0 } else { reading.now.0 },
        is_final,
    }
}

/// Returns an ended lease's bill and its tenant. An imported bill may span several records.
fn from_ledger(lease: LeaseId, records: &[Record]) -> Option<(Bill, TenantId)> {
    let parts = records.iter().filter_map(|record| match record {
        Record::Lease(LeaseMonth { item, bill, .. }) => Some((item, bill.as_ref()?)),
        _ => None,
    });
    let (item, first) = parts.clone().next()?;
    let lines = parts.flat_map(|(_, part)| &part.lines);
    let late = late_lines(
        lease,
        lines.clone().next_back().map_or(Epoch(1), |line| line.epoch),
        records,
    );
    let lines = lines.chain(&late);
    let bill = Bill {
        lease,
        currency: item.currency.clone(),
        tariff: first.tariff,
        lines: lines.clone().map(|line| charged_line(line, None)).collect(),
        total_micros: lines.map(|line| line.amount_micros).fold(0, u64::saturating_add),
        open: None,
        as_of_ms: first.at.0,
        is_final: true,
    };
    Some((bill, item.tenant.clone()))
}

/// Returns the charges for run time that an unreachable node reported after the lease's final record.
fn late_lines(lease: LeaseId, epoch: Epoch, records: &[Record]) -> Vec<ChargeLine> {
    let is_final = |record: &&Record| matches!(record, Record::Lease(month) if month.bill.is_some());
    let later = records.iter().rev().take_while(|record| !is_final(record));
    let lines = later.filter_map(|record| match record {
        Record::Entry(entry) if entry.is_reported_time() => Some(ChargeLine {
            lease,
            epoch,
            meter: REPORTED_TIME.parse().ok()?,
            from: entry.from,
            until: entry.until,
            unpaid: Span(0),
            micros_per_hour: entry.unit_micros,
            amount_micros: entry.amount_micros.unsigned_abs(),
            opened_at: entry.opened_at?,
        }),
        _ => None,
    });
    lines.collect()
}

/// Identifies a line within a lease's bill.
type Key = (Cursor, Timestamp);

fn key(line: &ChargeLine) -> Key {
    (line.opened_at, line.until)
}

/// Fills in each line's missing `charged_at`.
fn fill_charged_at(bill: &mut Bill, charged: &BTreeMap<Key, Cursor>) {
    for line in bill.lines.iter_mut().filter(|line| line.charged_at.is_none()) {
        line.charged_at = charged.get(&(line.opened_at, Timestamp(line.until_ms))).copied();
    }
}

/// The positions of the events that charged a lease's lines.
async fn charges(api: &Api, lease: LeaseId) -> Result<BTreeMap<Key, Cursor>, HistoryError> {
    let records = archive::events(api, lease).await?;
    let charged = records.iter().filter_map(|record| match &record.event {
        Event::LeaseCharged(line) => Some((key(line), record.cursor)),
        _ => None,
    });
    Ok(charged.collect())
}

/// Describes the open billing interval and its cost so far.
fn open_interval(interval: &BillingInterval, so_far_micros: u64) -> OpenStretch {
    OpenStretch {
        from_ms: interval.from.0,
        unpaid_ms: interval.unpaid.0,
        micros_per_hour: interval.micros_per_hour,
        so_far_micros,
        opened_at: interval.opened_at,
    }
}
