//! A decision in the making: the events so far, and the state as they leave it.
//!
//! Rules emit events into a draft and go on to look at what these have changed (a member's exit may end a lease, free
//! its devices and let another start). They cannot change the state themselves: only folding an event does.
//!
//! The one rule: a command is refused before its first event. So events are folded in place, and no part of the state has
//! to be copied for a way back. The few rules that must look at what would be say so: see [`Draft::suppose`].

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
    /// The state before the first event, where the command may be refused after it.
    before: Option<State>,
    index: u64,
    at: Timestamp,
    request: Option<RequestKey>,
    records: Vec<Arc<EventRecord>>,
    /// How many of the records were there before the decision.
    begun: usize,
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
            begun: records.len(),
            owner: None,
            records,
        }
    }

    /// Adds an event, and folds it. The command is not refused any more.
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

    /// Adds the first event of a decision, and folds it, where the command may still be refused for what follows from it.
    pub(super) fn suppose(&mut self, event: Event) {
        assert!(
            self.records.len() == self.begun,
            "a way back leads to the state before all events"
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
        self.records.len() == self.begun
    }

    /// The decision's events so far.
    pub(super) fn events(&self) -> impl Iterator<Item = &Event> {
        self.records[self.begun..].iter().map(|record| &record.event)
    }

    /// Ends the decision; gives its events.
    pub(super) fn finish(self) -> Vec<Arc<EventRecord>> {
        self.records
    }

    /// Drops the decision: the state is as it was. Gives the events from before it.
    pub(super) fn drop(mut self) -> Vec<Arc<EventRecord>> {
        match self.before {
            Some(before) => {
                *self.state = before;
                self.records.truncate(self.begun);
            }
            None => assert!(
                self.records.len() == self.begun,
                "a command is refused before its first event, or supposes it"
            ),
        }
        self.records
    }

    /// The state as the events so far leave it.
    pub(super) fn state(&self) -> &State {
        self.state
    }

    /// The cluster version in force.
    pub(super) fn level(&self) -> u32 {
        self.state.cluster.level
    }

    /// Log index of the entry.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Position of the next event.
    pub(super) fn cursor(&self) -> Cursor {
        let sub = u32::try_from(self.records.len()).expect("one entry decides far fewer events than that");
        Cursor { index: self.index, sub }
    }

    /// Time of the entry.
    pub(super) fn at(&self) -> Timestamp {
        self.at
    }

    /// Returns a node that belongs to the cluster.
    pub(super) fn node(&self, node: NodeId) -> Result<Arc<Node>, Rejection> {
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

    /// Returns a lease that `principal` may change. Another tenant's lease is as good as none: its id tells nothing.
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

/// Reports whether `principal` may change what belongs to `tenant`.
pub(super) fn owns(principal: &Principal, tenant: &TenantId) -> bool {
    match principal {
        Principal::Bearer {
            role: Role::Operator, ..
        } => true,
        Principal::Bearer { tenant: own, .. } => own.as_ref() == Some(tenant),
        Principal::Node(_) => false,
    }
}
