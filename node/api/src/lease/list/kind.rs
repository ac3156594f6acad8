//! Classifies leases as arrays, tasks or neither, so that a list has either an array or its tasks.

use std::collections::BTreeMap;

use holdfast_proto::fields::Fields;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::version::ARRAYS;
use holdfast_storage::index::EndedLease;
use holdfast_storage::machine::State;

use crate::event::scan::end_of;
use crate::{Api, archive};

/// Enough of a lease's first events to include its fields.
const REQUEST_EVENTS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Single,
    Array,
    EarlierRun,
    Task,
}

impl Kind {
    pub(super) fn of(state: &State, id: LeaseId) -> Self {
        match state.enclosing_array(id) {
            Some(array) if array.run() == id => Self::Array,
            Some(array) if array.runs.contains(&id) => Self::EarlierRun,
            Some(_) => Self::Task,
            None => Self::of_fields(state.lease_fields(id)),
        }
    }

    fn of_fields(fields: &Fields) -> Self {
        match (&fields.array, fields.task) {
            (Some(_), _) => Self::Array,
            (_, Some(_)) => Self::Task,
            _ => Self::Single,
        }
    }

    pub(super) fn is_listed(self, lists_tasks: bool) -> bool {
        self == Self::Single || self == if lists_tasks { Self::Task } else { Self::Array }
    }
}

/// Classifies archived leases, latest end first. Once an array's record is gone, only events mark its tasks.
#[derive(Default)]
pub(super) struct Classifier {
    /// An array's ID and one known task, by tenant and array name. Avoids reading the events of sibling tasks.
    arrays: BTreeMap<(TenantId, String), (LeaseId, EndedLease)>,
}

impl Classifier {
    pub(super) async fn kind(&mut self, api: &Api, state: &State, lease: &EndedLease, reads_events: bool) -> Kind {
        let (id, known) = (lease.lease, Kind::of(state, lease.lease));
        if known != Kind::Single || state.cluster.level < ARRAYS {
            return known;
        }
        // A task is labelled `ARRAY_INDEX`: its array's name and its index.
        let name = lease.label.as_ref().and_then(|label| label.as_str().rsplit_once('_'));
        let name = name.filter(|(_, index)| index.parse::<u32>().is_ok());
        let key = name.map(|(name, _)| (lease.tenant.clone(), name.to_owned()));
        let sibling = key.as_ref().and_then(|key| self.arrays.get(key));
        if sibling.is_some_and(|(array, task)| (*array..task.lease).contains(&id) && task.request == lease.request) {
            return Kind::Task;
        }
        if !reads_events {
            return known;
        }
        let events = api
            .parts()
            .committed
            .events(end_of(id.index.saturating_sub(1)), REQUEST_EVENTS)
            .await;
        let fields = archive::fields(id, &events.unwrap_or_default());
        self.arrays
            .extend(key.zip(fields.task.map(|task| (task.array, lease.clone()))));
        Kind::of_fields(&fields)
    }
}
