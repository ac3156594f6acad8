//! `/v1/events/recent` and `/v1/audit`: the event log, newest first, with the token behind each event.
//!
//! The log can only be read forwards, so a page is collected from successively earlier windows of entries. Each request
//! scans a bounded number of entries and returns a cursor to continue from.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::Response;
use holdfast_client::wire::audit::{Actor, LogEntry, LogPage};
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Cursor, LeaseId, NodeId, TokenId};
use holdfast_proto::tenant::Role;
use holdfast_proto::version::LATEST;
use holdfast_storage::machine::state::State as Machine;
use serde::Deserialize;

use crate::Api;
use crate::auth::Caller;
use crate::backend::{CommittedState, HistoryError};
use crate::event::filter::{Filter, FilterQuery};
use crate::event::redact::without_secrets;
use crate::event::{present, scan};
use crate::list::{PAGE_DEFAULT, PAGE_MAX, decode, encode};
use crate::problem::Failure;
use crate::read::Reading;
use crate::token::access_role_word;

/// Initial and maximum window size, in log entries. The size doubles with each window.
const WINDOW_ENTRIES: [u64; 2] = [256, 4_096];
/// Log entries that one request reads at most.
const SCANNED_ENTRIES_MAX: u64 = 50_000;
/// Looking up an archived lease's tenant counts as this many entries.
const LOOKUP_COST_ENTRIES: u64 = 25;

#[derive(Deserialize)]
pub(crate) struct LogQuery {
    limit: Option<usize>,
    cursor: Option<String>,
    actor: Option<String>,
}

/// Lists events, newest first. Telemetry and bookkeeping are omitted unless a filter names them.
#[utoipa::path(get, path = "/v1/events/recent", tag = "events",
    params(("limit" = Option<u32>, Query, description = "Page size, from 1 to 1,000 (default 100)"),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page; keep the filters unchanged"),
        ("topic" = Option<String>, Query, description = "Filter by topics (comma-separated)"),
        ("type" = Option<String>, Query, description = "Filter by types (comma-separated), such as `lease-ended`"),
        ("lease" = Option<String>, Query, description = "Filter by lease"),
        ("tenant" = Option<String>, Query, description = "Filter by tenant"),
        ("node" = Option<String>, Query, description = "Filter by node ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Events", body = LogPage)))]
pub(crate) async fn recent(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Query(query): Query<LogQuery>,
    Query(filters): Query<FilterQuery>,
) -> Result<Response, Failure> {
    let search = Search::new(&api, &reading.state, caller, &filters, None)?;
    Ok(reading.respond(&search.page("events", &query).await?))
}

/// Lists the requests that tokens made, accepted or rejected, and sign-ins, newest first. Each is shown as its main event.
#[utoipa::path(get, path = "/v1/audit", tag = "events",
    params(("limit" = Option<u32>, Query, description = "Page size, from 1 to 1,000 (default 100)"),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page; keep the filters unchanged"),
        ("actor" = Option<String>, Query, description = "Filter by person or token ID"),
        ("topic" = Option<String>, Query, description = "Filter by topics (comma-separated)"),
        ("type" = Option<String>, Query, description = "Filter by types (comma-separated), such as `request-refused`"),
        ("lease" = Option<String>, Query, description = "Filter by lease"),
        ("tenant" = Option<String>, Query, description = "Only requests by or about this tenant"),
        ("node" = Option<String>, Query, description = "Filter by node ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Requests", body = LogPage)))]
pub(crate) async fn audit(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Query(query): Query<LogQuery>,
    Query(filters): Query<FilterQuery>,
) -> Result<Response, Failure> {
    let of_any_tenant = FilterQuery {
        tenant: None,
        ..filters.clone()
    };
    let audit = Audit {
        actor: query.actor.as_deref().map(str::trim).filter(|actor| !actor.is_empty()),
        of_any_tenant: Filter::new(caller.clone(), &of_any_tenant)?.for_reader(Some(LATEST)),
    };
    let search = Search::new(&api, &reading.state, caller, &filters, Some(audit))?;
    Ok(reading.respond(&search.page("audit", &query).await?))
}

/// The audit log's criteria in addition to the event filter.
struct Audit<'a> {
    actor: Option<&'a str>,
    /// Replaces the filter for requests by the wanted tenant, whose rejections name no tenant.
    of_any_tenant: Filter,
}

/// One request's backward scan of the log.
struct Search<'a> {
    log: &'a dyn CommittedState,
    state: &'a Machine,
    filter: Filter,
    audit: Option<Audit<'a>>,
    /// Archived leases whose tenant has been looked up.
    looked_up: BTreeSet<LeaseId>,
    scanned: u64,
}

impl<'a> Search<'a> {
    fn new(
        api: &'a Api,
        state: &'a Machine,
        caller: Caller,
        filters: &FilterQuery,
        audit: Option<Audit<'a>>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            log: &*api.parts().committed,
            state,
            filter: Filter::new(caller, filters)?.for_reader(Some(LATEST)),
            audit,
            looked_up: BTreeSet::new(),
            scanned: 0,
        })
    }

    async fn page(mut self, list: &str, query: &LogQuery) -> Result<LogPage, Failure> {
        let limit = query.limit.unwrap_or(PAGE_DEFAULT).clamp(1, PAGE_MAX);
        let first_of = |index| Cursor { index, sub: 0 };
        let newest = first_of(self.state.cluster.cursor.index + 1);
        let mut before = decode(list, query.cursor.as_deref())?.map_or(newest, |cursor: Cursor| cursor.min(newest));
        let (mut entries, mut width) = (Vec::new(), WINDOW_ENTRIES[0]);
        'pages: while self.scanned < SCANNED_ENTRIES_MAX {
            let floor = self.log.floor().max(self.filter.earliest());
            let after = floor.max(scan::end_of(before.index.saturating_sub(width)));
            let window = self.window(after, before.index).await?;
            let by_entry = Vec::from_iter(window.chunk_by(|one, next| one.cursor.index == next.cursor.index));
            for events in by_entry.into_iter().rev() {
                let found = self.select(events).await?.into_iter().rev();
                for entry in found.filter(|entry| entry.event.id < before).collect::<Vec<_>>() {
                    if entries.len() == limit {
                        break 'pages;
                    }
                    before = entry.event.id;
                    entries.push(entry);
                }
                before = before.min(first_of(events[0].cursor.index));
                if self.scanned >= SCANNED_ENTRIES_MAX {
                    break 'pages;
                }
            }
            if after == floor || after.index == 0 {
                return Ok(LogPage { entries, next: None });
            }
            before = first_of(after.index + 1);
            self.scanned += width;
            width = (width * 2).min(WINDOW_ENTRIES[1]);
        }
        let next = Some(encode(list, &before));
        Ok(LogPage { entries, next })
    }

    /// Reads the events from `after` through the log entry `through`. Omits routine events unless the filter names
    /// them.
    async fn window(&self, mut after: Cursor, through: u64) -> Result<Vec<Arc<EventRecord>>, HistoryError> {
        let mut records = Vec::new();
        while after.index <= through
            && let Some(batch) = scan::batch(self.log, after, |tag| !self.filter.omits_as_routine(tag)).await?
        {
            after = batch.last.cursor;
            records.extend(batch.wanted.into_iter().filter(|record| record.cursor.index <= through));
        }
        Ok(records)
    }

    /// Selects the events to show for one log entry, oldest first.
    async fn select(&mut self, events: &[Arc<EventRecord>]) -> Result<Vec<LogEntry>, HistoryError> {
        let (state, session) = (self.state, session(events));
        let actor = actor(state, events, session);
        if let Some(audit) = &self.audit {
            let is_wanted = |actor: &Actor| audit.actor.is_none_or(|name| is_named(actor, name));
            if !actor.as_ref().is_some_and(is_wanted) {
                return Ok(Vec::new());
            }
        }
        self.look_up_tenants(events).await?;
        let caller = self.filter.caller().clone();
        // An operator's token may be bound to a tenant without belonging to it.
        let is_member = |actor: &&Actor| actor.role.as_deref() != Some(access_role_word(Role::Operator));
        let tenant = actor.as_ref().filter(is_member).and_then(|actor| actor.tenant.as_ref());
        let is_audit = self.audit.is_some();
        let filter = match &mut self.audit {
            Some(audit) if tenant == self.filter.selected_tenant() => &mut audit.of_any_tenant,
            _ => &mut self.filter,
        };
        let mut shown: Vec<_> = events.iter().filter(|record| filter.passes(state, record)).collect();
        if is_audit {
            shown = Vec::from_iter(shown.into_iter().min_by_key(|record| rank(&record.event)));
        } else {
            shown.retain(|record| !holdfast_client::history::is_periodic_save(&record.event));
        }
        let sees_actor = caller.sees_all() || tenant.is_some_and(|tenant| caller.sees_common(tenant));
        let entry = |record: &Arc<EventRecord>| LogEntry {
            event: present(state, &without_secrets(record, (!is_audit).then_some(&caller))),
            actor: (actor.clone()).filter(|_| sees_actor && (record.request.is_some() || session.is_some())),
            sign_in: session.is_some() && matches!(record.event, Event::AccessTokenCreated(_)),
        };
        Ok(shown.into_iter().map(entry).collect())
    }

    /// Looks up the tenants of archived leases. A forward scan learns them from `LeaseRequested`, but a backward scan
    /// reaches that event last.
    async fn look_up_tenants(&mut self, events: &[Arc<EventRecord>]) -> Result<(), HistoryError> {
        for record in events {
            if let Some(lease) = record.event.lease()
                && self.filter.depends_on_tenant_of(lease)
                && !self.state.leases.contains_key(&lease)
                && self.looked_up.insert(lease)
            {
                self.scanned += LOOKUP_COST_ENTRIES;
                if let Some(ended) = self.log.ended_lease(lease).await? {
                    self.filter.record_tenant(lease, &ended.tenant);
                }
            }
        }
        Ok(())
    }
}

/// The token and the user, if these are the events of a sign-in.
fn session(events: &[Arc<EventRecord>]) -> Option<(TokenId, &str)> {
    events.iter().find_map(|record| match &record.event {
        Event::FieldsSet(set) if set.fields.parent.is_none() => match set.entity {
            Entity::Token(token) => Some((token, set.fields.person.as_deref()?)),
            _ => None,
        },
        _ => None,
    })
}

/// Returns the token behind a log entry; `None` if a node proposed it.
fn actor(state: &Machine, events: &[Arc<EventRecord>], session: Option<(TokenId, &str)>) -> Option<Actor> {
    let principal = events.iter().find_map(|record| record.request).map(|key| key.principal);
    let is_node = |id: NodeId| state.nodes.contains_key(&id) || state.removed_nodes().any(|removed| removed == id);
    let caller = principal.filter(|principal| !is_node(NodeId(*principal)));
    let token = session.map(|(token, _)| token).or(caller.map(TokenId))?;
    let access = state.access_tokens.get(&token).map(|access| &access.token);
    let person = session.map(|(_, person)| person).or_else(|| state.person_of(token));
    Some(Actor {
        token,
        role: access.map(|access| access_role_word(access.role).to_owned()),
        tenant: access.and_then(|access| access.tenant.clone()),
        person: person.map(str::to_owned),
        note: access.map(|access| access.note.clone()).filter(|note| !note.is_empty()),
    })
}

fn is_named(actor: &Actor, name: &str) -> bool {
    let person = actor.person.as_deref();
    person.is_some_and(|person| person.eq_ignore_ascii_case(name)) || name.parse().ok() == Some(actor.token)
}

/// Ranks a request's events; the lowest describes it best. Charges and optional fields usually accompany another event.
fn rank(event: &Event) -> u8 {
    match event {
        // The end of a quorum outage (`SilenceEnded`) or of a month is incidental to the request.
        Event::SilenceEnded { .. } | Event::MonthClosed { .. } => 3,
        Event::FieldsSet(_) | Event::LeaseCharged(_) | Event::ReservationCharged(_) | Event::SpendAlerted(_) => 2,
        Event::LedgerPosted(_) | Event::NodeCordoned { .. } => 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::billing::month::Month;
    use holdfast_proto::event::RequestKey;
    use holdfast_proto::id::RequestId;

    use super::*;
    use crate::testing::World;

    #[tokio::test]
    async fn a_forgotten_node_is_not_an_actor() {
        let world = World::start().await;
        let mut state = Machine::clone(&world.api().parts().committed.state());
        let node = *state.nodes.keys().next().unwrap();
        state.cluster.voters.clear();
        let (cursor, at) = (state.cluster.cursor, state.applied.stamp);
        let record = |event| EventRecord {
            cursor,
            at,
            request: None,
            event,
        };
        state.fold(&record(Event::MachineLevelRaised { level: LATEST }));
        let mut removal = record(Event::NodeRemoved { node });
        state.fold(&removal);
        let mut month = Month::of(at);
        for _ in 0..4 {
            let next = month.next();
            state.fold(&record(Event::MonthClosed { month, next }));
            month = next;
        }
        assert!(!state.nodes.contains_key(&node));
        removal.request = Some(RequestKey {
            principal: node.0,
            id: RequestId::default(),
        });
        assert!(actor(&state, &[Arc::new(removal)], None).is_none());
    }
}
