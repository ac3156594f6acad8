//! Selects a page of leases from the state and, for ended ones, from the archive.

mod kind;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use axum::http::StatusCode;
use holdfast_client::wire::lease::LeaseList;
use holdfast_client::wire::page::Page;
use holdfast_client::wire::problem::code;
use holdfast_proto::id::{Cursor, LeaseId, Name, NodeId};
use holdfast_proto::rejection::status_name;
use holdfast_proto::time::Timestamp;
use holdfast_storage::index::EndedLease;
use holdfast_storage::machine::state::{Lease, State as Machine};
use serde::{Deserialize, Serialize};

use self::kind::{Classifier, Kind};
use crate::array::view::{live_tasks, recorded, status};
use crate::auth::Caller;
use crate::backend::HistoryError;
use crate::list::{PAGE_DEFAULT, PAGE_MAX, STATUSES, cut, decode, encode};
use crate::problem::Failure;
use crate::read::Reading;
use crate::{Api, node};

/// Archived leases that one request examines. The archive has no bound, and counting it takes a scan.
const SCAN_MAX: usize = 20_000;
/// Archived leases read under one lock of the index.
const SCAN_BATCH: usize = 2_000;
/// Time that one request may spend on skipping tasks to fill its page.
const SKIP_MS_MAX: u64 = 3_000;

/// Which leases to list.
#[derive(Debug, Default, Deserialize)]
pub struct ListQuery {
    /// Ended ones instead of live ones.
    #[serde(default)]
    ended: bool,
    /// Tasks in place of their arrays.
    #[serde(default)]
    tasks: bool,
    status: Option<String>,
    tenant: Option<Name>,
    project: Option<Name>,
    name: Option<Name>,
    search: Option<String>,
    node: Option<String>,
    since_ms: Option<u64>,
    until_ms: Option<u64>,
    pub(crate) limit: Option<usize>,
    pub(crate) cursor: Option<String>,
}

/// A query's filters, and the caller's permissions.
pub(crate) struct Filter<'a> {
    query: &'a ListQuery,
    caller: &'a Caller,
    state: &'a Machine,
    statuses: Vec<&'static str>,
    node: Option<NodeId>,
    /// Trimmed and in lower case.
    search: Option<String>,
}

impl<'a> Filter<'a> {
    pub(crate) fn new(query: &'a ListQuery, caller: &'a Caller, state: &'a Machine) -> Result<Self, Failure> {
        let wanted = |status: &&str| match &query.status {
            Some(listed) => listed.split(',').any(|one| one == *status) && (!query.ended || *status == "ended"),
            None => query.ended == (*status == "ended"),
        };
        Ok(Self {
            query,
            caller,
            state,
            statuses: STATUSES.into_iter().filter(wanted).collect(),
            node: query.node.as_deref().map(|name| node::find(state, name)).transpose()?,
            search: query.search.as_deref().map(|text| text.trim().to_lowercase()),
        })
    }

    pub(crate) fn passes(&self, lease: &Lease) -> bool {
        let requested = &lease.requested;
        let is_on = |node| {
            let tasks = self
                .state
                .array(lease.id())
                .into_iter()
                .flat_map(|array| live_tasks(self.state, array));
            let mut members = tasks
                .chain([lease])
                .flat_map(|lease| lease.placements())
                .filter_map(|placement| placement.member(node));
            members.any(|member| !member.released || lease.status.is_ended())
        };
        self.passes_request(
            &requested.tenant,
            &requested.project,
            &requested.label,
            lease.requested_at,
        ) && self.statuses.contains(&status_name(status(self.state, lease)))
            && self.node.is_none_or(is_on)
            && self.passes_search(lease.id(), requested.label.as_ref())
            && self.caller.sees_lease(self.state, &requested.tenant, lease.id())
    }

    fn passes_search(&self, id: LeaseId, name: Option<&Name>) -> bool {
        self.search.as_deref().is_none_or(|text| {
            let number = text.strip_prefix("lease-").unwrap_or(text);
            name.is_some_and(|name| name.as_str().to_lowercase().contains(text))
                || id.index.to_string().starts_with(number)
        })
    }

    fn passes_request(&self, tenant: &Name, project: &Option<Name>, name: &Option<Name>, at: Timestamp) -> bool {
        let query = self.query;
        (query.name.is_none() || query.name == *name)
            && (query.project.is_none() || query.project == *project)
            && query.tenant.as_ref().is_none_or(|wanted| wanted == tenant)
            && query.since_ms.is_none_or(|since| at.0 >= since)
            && query.until_ms.is_none_or(|until| at.0 < until)
    }

    /// The archive does not record nodes.
    fn reaches_archive(&self) -> bool {
        self.statuses.contains(&"ended") && self.node.is_none()
    }
}

/// The order of the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Key {
    /// A lease that was in the state at the first page, newest request first.
    Recent(Reverse<LeaseId>),
    /// An older one, latest end first.
    Archived(Reverse<Cursor>),
}

/// The content of a cursor.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Position {
    after: Option<Key>,
    /// Leases that ended before this were archived at the first page. Fixing it keeps each lease's key while more are archived.
    boundary: Cursor,
    /// The total with the archive, as counted for the first page, and whether it is partial.
    counted: Option<(usize, bool)>,
}

pub(super) async fn page(
    api: &Api,
    caller: &Caller,
    reading: &Reading,
    query: &ListQuery,
) -> Result<Page<LeaseList>, Failure> {
    let state = &reading.state;
    let filter = Filter::new(query, caller, state)?;
    let limit = query.limit.unwrap_or(PAGE_DEFAULT).min(PAGE_MAX);
    let mut position = decode("leases", query.cursor.as_deref())?.unwrap_or(Position {
        after: None,
        boundary: oldest_end(state, query.tasks),
        counted: None,
    });
    let matching = state
        .leases
        .iter()
        .filter(|(id, lease)| filter.passes(lease) && Kind::of(state, **id).is_listed(query.tasks));
    let mut found: Vec<(Key, LeaseId)> = matching.map(|(id, _)| (Key::Recent(Reverse(*id)), *id)).collect();
    let (mut total, mut stopped) = (found.len(), None);
    if filter.reaches_archive() && !reading.past {
        let scan = Scan::run(api, &filter, state, position, limit).await?;
        if scan.stopped >= Some(position.boundary) {
            let detail = "`cursor` has expired: too many leases have ended since the first page; start again";
            return Err(Failure::new(StatusCode::GONE, code::CURSOR_INVALID, detail));
        }
        // The state keeps other leases longer than tasks, and the scan finds those too.
        let scanned = state
            .ended
            .iter()
            .take_while(|(end, _)| **end < oldest_end(state, query.tasks));
        let scanned = BTreeSet::from_iter(scanned.map(|(_, id)| id));
        found.retain(|(_, id)| !scanned.contains(id));
        found.extend(scan.found);
        total = position.counted.get_or_insert((found.len(), scan.stopped.is_some())).0;
        stopped = scan
            .stopped
            .filter(|_| limit > 0)
            .map(|end| Key::Archived(Reverse(end)));
    }
    position.after = cut(&mut found, position.after.as_ref(), limit).or(stopped);
    let mut leases = Vec::with_capacity(found.len());
    for (_, id) in found {
        leases.extend(super::find(api, caller, reading, id).await?);
    }
    Ok(Page {
        list: LeaseList { leases },
        total: Some(total as u64),
        total_is_partial: position.counted.is_some_and(|(_, partial)| partial),
        next: position.after.map(|_| encode("leases", &position)),
    })
}

/// The position from which the state has every ended lease of a list.
fn oldest_end(state: &Machine, has_tasks: bool) -> Cursor {
    let future = Cursor {
        index: state.applied.index + 1,
        sub: 0,
    };
    let oldest = state.ended.first().map_or(future, |(end, _)| *end);
    state.oldest_task_end().filter(|_| has_tasks).unwrap_or(oldest)
}

/// The matches in a part of the archive.
#[derive(Default)]
struct Scan {
    found: Vec<(Key, LeaseId)>,
    /// The last end examined, unless the archive is exhausted.
    stopped: Option<Cursor>,
    /// The matches that can fill the page: those before the boundary.
    archived: usize,
    /// The number of tasks skipped.
    skipped: usize,
    classifier: Classifier,
}

impl Scan {
    async fn run(
        api: &Api,
        filter: &Filter<'_>,
        state: &Machine,
        position: Position,
        limit: usize,
    ) -> Result<Self, Failure> {
        let committed = &api.parts().committed;
        let caller_tenant = filter.caller.tenant.as_ref().filter(|_| !filter.caller.sees_all());
        let tenant = caller_tenant.or(filter.query.tenant.as_ref());
        // A lease can no longer be shown once retention has deleted its request.
        let compacted_index = match committed.events(Cursor::default(), 1).await {
            Err(HistoryError::Compacted { through }) => through.index,
            _ => 0,
        };
        let mut before = match position.after {
            Some(Key::Archived(Reverse(end))) => end,
            _ => oldest_end(state, filter.query.tasks),
        };
        let mut scan = Self::default();
        let deadline = api.parts().clock.boot_ms() + SKIP_MS_MAX;
        for examined in (SCAN_BATCH..).step_by(SCAN_BATCH) {
            let batch = committed.ended(tenant.cloned(), Some(before), SCAN_BATCH).await?;
            for lease in batch.iter().filter(|lease| lease.lease.index > compacted_index) {
                scan.add(api, lease, filter, position.boundary, limit).await;
            }
            // No lease was requested after its end.
            let is_in_range = |last: &&EndedLease| {
                last.end.index > compacted_index && filter.query.since_ms.is_none_or(|since| last.ended_at.0 >= since)
            };
            scan.stopped = batch.get(SCAN_BATCH - 1).filter(is_in_range).map(|last| last.end);
            // Only the first page computes the total.
            let is_done = match scan.archived > limit {
                true => position.counted.is_some() || examined >= SCAN_MAX,
                false => examined - scan.skipped >= SCAN_MAX,
            };
            let is_timed_out =
                scan.skipped > 0 && scan.stopped < Some(position.boundary) && api.parts().clock.boot_ms() > deadline;
            match scan.stopped {
                Some(end) if !is_done && !is_timed_out => before = end,
                _ => break,
            }
        }
        if scan.stopped.is_none() && !filter.query.tasks {
            scan.add_recorded(filter, committed.floor());
        }
        Ok(scan)
    }

    /// Adds the arrays whose records have outlived their events.
    fn add_recorded(&mut self, filter: &Filter<'_>, floor: Cursor) {
        for array in filter.state.arrays().filter(|array| array.run().index <= floor.index) {
            let (id, index) = (array.run(), array.run().index);
            if !filter.state.leases.contains_key(&id)
                && recorded(filter.state, array, id).is_some_and(|run| filter.passes(&run))
            {
                self.found.push((Key::Archived(Reverse(Cursor { index, sub: 0 })), id));
            }
        }
    }

    async fn add(&mut self, api: &Api, lease: &EndedLease, filter: &Filter<'_>, boundary: Cursor, limit: usize) {
        let passes = filter.passes_request(&lease.tenant, &lease.project, &lease.label, lease.requested_at)
            && filter.passes_search(lease.lease, lease.label.as_ref())
            && filter.caller.sees_lease(filter.state, &lease.tenant, lease.lease);
        let kind = self
            .classifier
            .kind(api, filter.state, lease, passes && self.archived <= limit)
            .await;
        let is_expired = kind == Kind::Array && lease.lease.index <= api.parts().committed.floor().index;
        if !passes || is_expired || !kind.is_listed(filter.query.tasks) {
            self.skipped += usize::from(kind == Kind::Task);
        } else {
            self.archived += usize::from(lease.end < boundary);
            let key = match lease.end >= boundary {
                true => Key::Recent(Reverse(lease.lease)),
                false => Key::Archived(Reverse(lease.end)),
            };
            self.found.push((key, lease.lease));
        }
    }
}
