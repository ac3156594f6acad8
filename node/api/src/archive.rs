//! Reads ended leases that were evicted from the state, from the index and the event log.
//!
//! An archived lease is visible to the same callers as it was while in the state.

use std::sync::Arc;

use holdfast_client::wire::bill::{Bill, BillLine};
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::condition;
use holdfast_proto::event::{Event, EventRecord, LeaseRequested};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Cursor, LeaseId, TenantId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::rejection::status_name;
use holdfast_proto::tariff::ChargeLine;
use holdfast_storage::index::EndedLease;
use holdfast_storage::machine::state::State as Machine;

use crate::Api;
use crate::auth::Caller;
use crate::backend::HistoryError;
use crate::cluster::currency_of;
use crate::problem::Failure;

/// Page size for reading one lease's events.
const PAGE_EVENTS: usize = 10_000;

/// An ended lease that was evicted from the state.
pub struct ArchivedLease {
    ended: EndedLease,
    requested: LeaseRequested,
    records: Vec<Arc<EventRecord>>,
}

/// Looks up an archived lease. Returns `None` if it never existed, its events have expired, or the caller may not see
/// it.
pub async fn find(api: &Api, caller: &Caller, lease: LeaseId) -> Result<Option<ArchivedLease>, Failure> {
    unless_expired(read(api, caller, lease).await)
}

/// Like [`find`], but expired events are an error.
pub(crate) async fn read(api: &Api, caller: &Caller, lease: LeaseId) -> Result<Option<ArchivedLease>, HistoryError> {
    let ended = api.parts().committed.ended_lease(lease).await?;
    match ended.filter(|ended| caller.sees_lease(&api.parts().committed.state(), &ended.tenant, lease)) {
        Some(ended) => open(api, ended).await,
        None => Ok(None),
    }
}

fn unless_expired(read: Result<Option<ArchivedLease>, HistoryError>) -> Result<Option<ArchivedLease>, Failure> {
    match read {
        Err(HistoryError::Compacted { .. } | HistoryError::Reset { .. }) => Ok(None),
        other => Ok(other?),
    }
}

/// Lists up to `limit` archived leases, most recently ended first.
pub async fn list(
    api: &Api,
    caller: &Caller,
    tenant: Option<TenantId>,
    state: &Machine,
    limit: usize,
) -> Result<Vec<LeaseView>, Failure> {
    let tenant_filter = if caller.sees_all() {
        tenant
    } else {
        caller.tenant.clone()
    };
    let oldest_in_state = state.ended.first().map(|(end, _)| *end);
    let mut views = Vec::new();
    for ended in api
        .parts()
        .committed
        .ended(tenant_filter, oldest_in_state, limit)
        .await?
    {
        if caller.sees_lease(state, &ended.tenant, ended.lease)
            && let Some(archived) = unless_expired(open(api, ended).await)?
        {
            views.push(archived.view(state));
        }
    }
    Ok(views)
}

/// Returns a lease's request, placements, results and charges, however many other events lie between them.
pub(crate) async fn events(api: &Api, lease: LeaseId) -> Result<Vec<Arc<EventRecord>>, HistoryError> {
    let (mut found, mut after) = (Vec::new(), Cursor::default());
    loop {
        let page = api.parts().committed.lease_events(lease, after, PAGE_EVENTS).await?;
        let more = page.get(PAGE_EVENTS - 1).map(|last| last.cursor);
        found.extend(page.into_iter().filter(|record| {
            matches!(
                record.event,
                Event::LeaseRequested(_) | Event::LeaseConditioned { .. } | Event::LeaseCharged(_)
                | Event::PlacementCommitted { .. } | Event::AllocationExited { .. }
            ) || matches!(&record.event, Event::FieldsSet(set) if record.cursor.index == lease.index || is_result(&set.fields))
        }));
        match more {
            Some(last) => after = last,
            None => return Ok(found),
        }
    }
}

/// Returns the time that some charges cover, without fees; `None` if the lease has not run.
pub(crate) fn elapsed_ms<'a>(lines: impl Iterator<Item = &'a ChargeLine>) -> Option<u64> {
    use holdfast_proto::billing::ledger::{DEVICE_TIME, GRACE_TIME, REPORTED_TIME};

    let run = lines.filter(|line| [DEVICE_TIME, GRACE_TIME, REPORTED_TIME].contains(&line.meter.as_str()));
    run.map(|line| line.until.since(line.from).0.saturating_sub(line.unpaid.0))
        .reduce(u64::saturating_add)
}

fn is_result(fields: &Fields) -> bool {
    fields.gate_failure.is_some() || fields.array_result.is_some() || fields.starts.or(fields.peak_memory_mib).is_some()
}

/// Merges the fields that some events set on a lease.
pub(crate) fn fields(lease: LeaseId, records: &[Arc<EventRecord>]) -> Fields {
    let mut fields = Fields::default();
    for record in records {
        if let Event::FieldsSet(set) = &record.event
            && set.entity == Entity::Lease(lease)
        {
            fields.merge(&set.fields);
        }
    }
    fields
}

/// Reads the events of an ended lease; `None` when its request is not among them.
async fn open(api: &Api, ended: EndedLease) -> Result<Option<ArchivedLease>, HistoryError> {
    let records = events(api, ended.lease).await?;
    let requested = records.iter().find_map(|record| match &record.event {
        Event::LeaseRequested(requested) => Some(LeaseRequested::clone(requested)),
        _ => None,
    });
    Ok(requested.map(|requested| ArchivedLease {
        ended,
        requested,
        records,
    }))
}

impl ArchivedLease {
    pub(crate) fn parts(&self) -> (&EndedLease, &LeaseRequested) {
        (&self.ended, &self.requested)
    }

    fn charges(&self) -> impl Iterator<Item = (&ChargeLine, Cursor)> {
        self.records.iter().filter_map(|record| match &record.event {
            Event::LeaseCharged(line) => Some((line, record.cursor)),
            _ => None,
        })
    }

    pub(crate) fn records(&self) -> &[Arc<EventRecord>] {
        &self.records
    }

    /// Returns the lease's API representation.
    pub fn view(&self, state: &Machine) -> LeaseView {
        let (ended, requested) = (&self.ended, &self.requested);
        let ownership = state.ownership(&Entity::Lease(ended.lease));
        let fields = fields(ended.lease, &self.records);
        let view = LeaseView {
            owner: ownership.owner.map(str::to_owned),
            shared: ownership.is_shared,
            array: None,
            task: fields.task,
            after: fields.after.clone().unwrap_or_default(),
            after_any: fields.after_any.clone().unwrap_or_default(),
            lease_inputs: fields.lease_inputs.clone().unwrap_or_default(),
            ended_because: fields.gate_failure.as_ref().map(ToString::to_string),
            end_cause: crate::account::notice::end_cause(&self.records),
            unmetered: false,
            id: ended.lease,
            tenant: ended.tenant.clone(),
            project: ended.project.clone(),
            kind: requested.kind,
            label: ended.label.clone(),
            status: status_name(LeaseStatus::Ended(ended.reason)).to_owned(),
            since_ms: ended.ended_at.0,
            end_reason: Some(ended.reason),
            waits_because: None,
            exit_code: ended.exit_code,
            requested_ms: ended.requested_at.0,
            duration_ms: requested.terms.duration.0,
            expires_ms: None,
            start_by_ms: None,
            devices_min: ended.request.devices_min,
            devices_max: None,
            reservation: None,
            share_milli: self.share_milli(),
            devices: 0,
            models: ended.request.models.clone(),
            plan: requested.terms.plan,
            guest: false,
            idle_reservation: None,
            next_rate: None,
            guaranteed: false,
            reclaimable_from_ms: None,
            mount_problem: None,
            isolation: requested.terms.isolation,
            cap_micros: requested.terms.cap_micros,
            currency: currency_of(state, requested.tariff),
            micros_per_hour: None,
            charged_micros: ended.charged_micros,
            so_far_micros: ended.charged_micros,
            as_of_ms: ended.ended_at.0,
            command: requested.workload.command.clone(),
            epoch: 0,
            attempt: 0,
            members: Vec::new(),
            checkpoint_step: None,
            failover: None,
            job: fields.job.as_deref().cloned(),
            mounts: Vec::new(),
            progress: None,
            stall: None,
            failover_after_ms: None,
            failover_at_ms: None,
            standby: Vec::new(),
            drain_deadline_ms: None,
            goodput: None,
            elapsed_ms: elapsed_ms(self.charges().map(|(line, _)| line)),
            peak_memory_mib: fields.peak_memory_mib,
            gpus_checked_ms: None,
        };
        crate::array::view::with_totals(state, &fields, ended.ended_at, view)
    }

    /// Returns the tariff version under which the lease was requested.
    pub fn tariff(&self) -> u32 {
        self.requested.tariff
    }

    pub(crate) fn tenant(&self) -> &TenantId {
        &self.ended.tenant
    }

    fn share_milli(&self) -> Option<u16> {
        self.records.iter().find_map(|record| match &record.event {
            Event::LeaseConditioned { conditions, .. } => {
                Some(condition::milli(conditions)).filter(|milli| *milli < DEVICE_MILLI)
            }
            _ => None,
        })
    }

    /// The final bill.
    pub fn bill(&self, state: &Machine) -> Bill {
        let lines = self.charges().map(|(line, at)| charged_line(line, Some(at)));
        Bill {
            lease: self.ended.lease,
            currency: currency_of(state, self.requested.tariff),
            tariff: self.requested.tariff,
            lines: lines.collect(),
            total_micros: self.view(state).charged_micros,
            open: None,
            as_of_ms: self.ended.ended_at.0,
            is_final: true,
        }
    }
}

/// Converts a charge to its API representation.
pub fn charged_line(line: &ChargeLine, charged_at: Option<Cursor>) -> BillLine {
    BillLine {
        meter: line.meter.clone(),
        epoch: line.epoch.0,
        from_ms: line.from.0,
        until_ms: line.until.0,
        unpaid_ms: line.unpaid.0,
        micros_per_hour: line.micros_per_hour,
        amount_micros: line.amount_micros,
        opened_at: line.opened_at,
        charged_at,
    }
}

released_names!(archive);
