//! A read view of the ledger: posted records, plus accruals for the open month.

use axum::http::StatusCode;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::report::Period;
use holdfast_proto::billing::ledger::{Entry, Item, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::{ProjectId, TenantId};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::state::State;

use crate::problem::Failure;

/// Selects the records that a report covers. An unset field matches all.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    pub(super) tenant: Option<TenantId>,
    pub(super) project: Option<ProjectId>,
}

impl Scope {
    pub(super) fn has_tenant(&self, tenant: &TenantId) -> bool {
        self.tenant.as_ref().is_none_or(|own| own == tenant)
    }

    pub(super) fn has_project(&self, tenant: &TenantId, project: &Option<ProjectId>) -> bool {
        self.has_tenant(tenant) && (self.project.is_none() || self.project == *project)
    }

    pub(super) fn has(&self, item: &Item) -> bool {
        self.has_project(&item.tenant, &item.project)
    }

    pub(super) fn has_record(&self, record: &Record) -> bool {
        match record {
            Record::Entry(entry) => self.has(&entry.item),
            Record::Lease(lease) => self.has(&lease.item),
            Record::Invoice(head) => self.has_tenant(&head.tenant),
            Record::Owner(owner) => self.has_tenant(&owner.tenant),
            Record::Parent(parent) => self.has_tenant(&parent.tenant),
        }
    }
}

/// The ledger at one point in time.
pub(super) struct Ledger<'a> {
    pub(super) state: &'a State,
    /// The open month.
    pub(super) month: Month,
    /// The current time, capped at the end of the open month, because the leader closes a month shortly after it ends.
    pub(super) now: Timestamp,
}

impl<'a> Ledger<'a> {
    pub(super) fn open(state: &'a State, now: Timestamp) -> Result<Self, Failure> {
        // The billing state (`books`) has an open month only once the cluster version (`level`) supports billing.
        let month = state.books.month().ok_or_else(|| {
            let (needed, present) = (version::BILLING, state.cluster.level);
            let detail = format!(
                "billing reports require cluster version {needed}, but the cluster is at {present}; upgrade every node first"
            );
            Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail)
        })?;
        let now = now.min(state.books.month_end(month));
        Ok(Self { state, month, now })
    }

    pub(super) fn resolve(&self, period: Period) -> Month {
        match period {
            Period::Current => self.month,
            Period::Last => Month(self.month.0.saturating_sub(1)),
            Period::Month(month) => month,
        }
    }

    /// Like [`Self::resolve`], but rejects a future month.
    pub(super) fn resolve_started(&self, period: Period) -> Result<Month, Failure> {
        let month = self.resolve(period);
        if month > self.month {
            let detail = format!("{month} has not begun; the current month is {}", self.month);
            return Err(Failure::new(StatusCode::NOT_FOUND, "month-not-begun", detail));
        }
        Ok(month)
    }

    /// Returns the usage that has accrued but is not posted yet.
    pub(super) fn accruals(&self, scope: &Scope) -> Vec<Entry> {
        self.state.accruals(self.now, &|tenant| scope.has_tenant(tenant))
    }

    /// Visits a month's records in scope, accruals last. Blocks on the disk.
    pub(super) fn visit(&self, month: Month, scope: &Scope, mut visit: impl FnMut(Record)) -> Result<(), Failure> {
        let books = &self.state.books;
        let mut totals = books.statements();
        if !books.has_records(month) && totals.any(|(of, tenant, ..)| of == month && scope.has_tenant(tenant)) {
            let detail =
                format!("the billing records of {month} have expired; `holdfast invoice list` still lists its totals");
            return Err(Failure::new(StatusCode::GONE, "records-expired", detail));
        }
        let mut visit_in_scope = |record: Record| {
            if scope.has_record(&record) {
                visit(record);
            }
        };
        books.records(month, &mut visit_in_scope).map_err(unreadable)?;
        if month == self.month {
            self.accruals(scope)
                .into_iter()
                .map(Record::Entry)
                .for_each(visit_in_scope);
        }
        Ok(())
    }
}

/// Converts an error from reading sealed billing records into an API failure.
pub(crate) fn unreadable(error: std::io::Error) -> Failure {
    let detail = format!("cannot read billing records on this node: {error}; use another node");
    Failure::new(StatusCode::INTERNAL_SERVER_ERROR, code::INTERNAL, detail)
}

/// Adds amounts; the sum saturates, like the ledger's totals.
pub(crate) fn sum(micros: impl IntoIterator<Item = i64>) -> i64 {
    micros.into_iter().fold(0, i64::saturating_add)
}
