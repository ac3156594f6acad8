//! A decision in progress: the events emitted so far, and the resulting state.
//!
//! Command handlers change the state only by emitting events, and can read their effect at once. For example, a rank's
//! exit may end a lease, free its devices and let another lease start.
//!
//! A command must be rejected before its first event. Events can therefore be folded in place, without copying the
//! state for a rollback. The few handlers that need a rollback use [`Draft::emit_tentative`].

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord, RequestKey};
use holdfast_proto::id::{Cursor, LeaseId, NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::{Principal, Role};
use holdfast_proto::time::Timestamp;

use super::state::{Lease, Node, State};

/// The draft of one entry's decision.
pub(super) struct Draft<'a> {
    state: &'a mut State,
    /// The state to roll back to, if the first event was tentative.
    before: Option<State>,
    index: u64,
    at: Timestamp,
    request: Option<RequestKey>,
    records: Vec<Arc<EventRecord>>,
    /// Number of records that predate this decision.
    prior_records: usize,
    /// The user who will own what the command creates.
    pub(super) owner: Option<String>,
}

impl<'a> Draft<'a> {
    /// Starts the decision of the entry at `index`, whose time is `at`; `records` are its events so far.
    pub(super) fn new(
        state: &'a mut State,
        index: u64,
        at: Timestamp,
        request: Option<RequestKey>,
        records: Vec<Arc<EventRecord>>,
    ) -> Self {
        Self {
            state,
            before: None,
            index,
            at,
            request,
            prior_records: records.len(),
            owner: None,
            records,
        }
    }

    /// Emits an event and folds it into the state. After this, only a decision that began with [`Self::emit_tentative`] may be
    /// rejected.
    pub(super) fn emit(&mut self, event: Event) {
        let record = Arc::new(EventRecord {
            cursor: self.cursor(),
            at: self.at,
            request: self.request,
            event,
        });
        self.state.fold(&record);
        self.records.push(record);
    }

    /// Emits a decision's first event and saves a rollback point, so that the command can still be rejected.
    pub(super) fn emit_tentative(&mut self, event: Event) {
        assert!(
            self.records.len() == self.prior_records,
            "only the first event of a decision can be tentative"
        );
        self.before = Some(self.state.clone());
        self.emit(event);
    }

    /// Moves cluster time back, as the last event of a decision. All events of an entry share its old time.
    pub(super) fn rewind(&mut self, time: Timestamp) {
        self.emit(Event::TimeSet { time });
        self.state.applied.stamp = time;
    }

    /// Whether the decision has no events so far.
    pub(super) fn is_empty(&self) -> bool {
        self.records.len() == self.prior_records
    }

    /// The decision's events so far.
    pub(super) fn events(&self) -> impl Iterator<Item = &Event> {
        self.records[self.prior_records..].iter().map(|record| &record.event)
    }

    /// Commits the decision and returns the entry's events.
    pub(super) fn finish(self) -> Vec<Arc<EventRecord>> {
        self.records
    }

    /// Rolls the decision back and returns the events that predate it.
    pub(super) fn abort(mut self) -> Vec<Arc<EventRecord>> {
        match self.before {
            Some(before) => {
                *self.state = before;
                self.records.truncate(self.prior_records);
            }
            None => assert!(
                self.records.len() == self.prior_records,
                "a command must be rejected before its first event, unless that event is tentative"
            ),
        }
        self.records
    }

    /// The state, including the events emitted so far.
    pub(super) fn state(&self) -> &State {
        self.state
    }

    /// The current cluster version.
    pub(super) fn level(&self) -> u32 {
        self.state.cluster.level
    }

    /// Log index of the entry.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Position of the next event.
    pub(super) fn cursor(&self) -> Cursor {
        let sub = u32::try_from(self.records.len()).expect("an entry's event count fits in u32");
        Cursor { index: self.index, sub }
    }

    /// Time of the entry.
    pub(super) fn at(&self) -> Timestamp {
        self.at
    }

    /// Returns a node that belongs to the cluster.
    pub(super) fn node(&self, node: NodeId) -> Result<Arc<Node>, Rejection> {
        // The billing state (`books`) also lists removed nodes whose records were garbage-collected.
        if self.state.books.tombstones.contains_key(&node) {
            return Err(Rejection::NodeRemoved { node });
        }
        let known = self.state.nodes.get(&node).ok_or(Rejection::NodeUnknown { node })?;
        match known.status {
            NodeStatus::Removed => Err(Rejection::NodeRemoved { node }),
            _ => Ok(Arc::clone(known)),
        }
    }

    /// Returns a lease.
    pub(super) fn lease(&self, lease: LeaseId) -> Result<Arc<Lease>, Rejection> {
        self.state
            .leases
            .get(&lease)
            .cloned()
            .ok_or(Rejection::LeaseUnknown { lease })
    }

    /// Returns a lease that `principal` may change. Another tenant's lease is reported as unknown, to hide its
    /// existence.
    pub(super) fn own_lease(&self, lease: LeaseId, principal: &Principal) -> Result<Arc<Lease>, Rejection> {
        let found = self.lease(lease)?;
        match owns(principal, &found.requested.tenant) {
            true => Ok(found),
            false => Err(Rejection::LeaseUnknown { lease }),
        }
    }

    /// Checks that a tenant exists.
    pub(super) fn tenant(&self, tenant: &TenantId) -> Result<(), Rejection> {
        match self.state.tenants.contains_key(tenant) {
            true => Ok(()),
            false => Err(Rejection::TenantUnknown { tenant: tenant.clone() }),
        }
    }
}

/// Whether `principal` may change the resources of `tenant`.
pub(super) fn owns(principal: &Principal, tenant: &TenantId) -> bool {
    match principal {
        Principal::Bearer {
            role: Role::Operator, ..
        } => true,
        Principal::Bearer { tenant: own, .. } => own.as_ref() == Some(tenant),
        Principal::Node(_) => false,
    }
}
