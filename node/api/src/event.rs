//! `/v1/events`: the event log as server-sent events, NDJSON or pages, served by any node without a leader.
//!
//! A stream starts strictly after a position and follows the log indefinitely. Gaps are always reported. A tenant never
//! sees another tenant's events, or events whose owner cannot be determined.

mod catch_up;
pub mod channel;
pub mod durable;
pub mod filter;
mod member;
pub mod pacer;
pub(crate) mod redact;
pub mod ring;
pub(crate) mod scan;
pub mod stream;

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use holdfast_client::wire::event::{CloudEvent, CloudEventRef, EventPage, source};
use holdfast_client::wire::problem::code;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_storage::machine::state::{State as Machine, SubscriptionState};
use serde::{Deserialize, Serialize};

use self::filter::{Filter, FilterQuery};
use self::stream::StreamFormat;
use crate::Api;
use crate::auth::Caller;
use crate::event::durable::Owner;
use crate::problem::Failure;
use crate::read::{Reading, fresh, read, stale};

/// Maximum events per page.
const PAGE_MAX: usize = 1_000;
/// Maximum events scanned per page, so that a request ends even if its filter matches nothing.
const PAGE_SCAN_MAX: usize = 20_000;

/// A borrowed [`EventPage`], in the default or the strict CloudEvents format.
#[derive(Serialize)]
struct Page<'a> {
    events: Vec<CloudEventRef<'a>>,
    next: Cursor,
    end: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    telemetry_expired: Option<Cursor>,
}

/// Query parameters for the start position and output format.
#[derive(Debug, Default, Deserialize)]
pub struct EventQuery {
    after: Option<String>,
    from: Option<String>,
    cluster: Option<String>,
    limit: Option<usize>,
    consistency: Option<String>,
    subscription: Option<String>,
    owner: Option<String>,
    version: Option<u32>,
    #[serde(default)]
    strict: bool,
}

/// Reads events strictly after a position: as a stream, or with `limit` as a page.
///
/// A stream ends with a resume position and one of these notes: `compacted` (retention deleted events), `reset` (a snapshot
/// skipped events, which this node is backfilling; other nodes have them), `too-slow` (the subscriber's queue stayed full),
/// `token-ended` (the token was revoked or expired). A `bookmark` note means that all events up to its position were scanned.
#[utoipa::path(get, path = "/v1/events", tag = "events",
    params(("after" = Option<String>, Query, description = "Start after this position, such as `12.0`; `0` starts at the first event. Streams default to now"),
        ("from" = Option<String>, Query, description = "`now`, `start` (oldest retained event), or a position (same as `after`)"),
        ("cluster" = Option<String>, Query, description = "Cluster that the position belongs to; other clusters reject the request"),
        ("subscription" = Option<String>, Query, description = "Use this durable subscription's filter and, unless a \
            position is given, resume after its acknowledged position"),
        ("owner" = Option<String>, Query, description = "Tenant that owns the subscription (for operators)"),
        ("limit" = Option<u32>, Query, description = "Return one page of at most this many events"),
        ("consistency" = Option<String>, Query, description = "For pages: `linearizable` or `stale`. By default a page \
            is linearizable if a leader confirms it in time, and otherwise has a `holdfast-age-ms` header"),
        ("topic" = Option<String>, Query, description = "Filter by topics (comma-separated)"),
        ("type" = Option<String>, Query, description = "Filter by types (comma-separated), such as `lease-ended`"),
        ("lease" = Option<String>, Query, description = "Filter by lease"),
        ("tenant" = Option<String>, Query, description = "Filter by tenant"),
        ("node" = Option<String>, Query, description = "Filter by node"),
        ("version" = Option<u32>, Query, description = "Cluster version whose events the reader understands; 8 when absent. Newer types are omitted unless named in `type`"),
        ("strict" = Option<bool>, Query, description = "Conform strictly to CloudEvents 1.0: `dataschema` is an absolute URI, and `timems` is omitted"),
        ("Last-Event-ID" = Option<String>, Header, description = "Position from which to resume an interrupted stream")),
    responses((status = 200, description = "Events: a stream by default, NDJSON if accepted, or a page with `limit`", content(
        (EventPage = "application/json"), (String = "text/event-stream"), (String = "application/x-ndjson")))))]
pub async fn events(
    State(api): State<Api>,
    caller: Caller,
    Query(query): Query<EventQuery>,
    Query(filters): Query<FilterQuery>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let last_event_id = headers.get("last-event-id").and_then(|value| value.to_str().ok());
    let (filter, after) = resolve_request(&api, caller, last_event_id, &query, &filters).await?;
    if let Some(limit) = query.limit {
        let reading = page_reading(&api, query.consistency.as_deref()).await?;
        return page(&api, reading, filter, after, limit).await;
    }
    let accept = headers
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let format = if accept.contains("application/x-ndjson") {
        StreamFormat::Lines
    } else {
        StreamFormat::ServerSent
    };
    stream::open(&api, filter, format, after)
}

/// Resolves a request to its filter and start position, for both HTTP and QUIC readers.
pub async fn resolve_request(
    api: &Api,
    caller: Caller,
    last_event_id: Option<&str>,
    query: &EventQuery,
    filters: &FilterQuery,
) -> Result<(Filter, Cursor), Failure> {
    let mut start = StartPosition::new(last_event_id, query)?;
    let mut filter = match &query.subscription {
        None => Filter::new(caller, filters)?,
        Some(name) => {
            let stored_subscription = load_subscription(api, &caller, name, query, filters).await?;
            if start == StartPosition::Unsaid {
                start = StartPosition::After(stored_subscription.acknowledged);
            }
            Filter::of_subscription(caller, &stored_subscription.filter)
        }
    };
    filter.strict = query.strict;
    if start == StartPosition::Start && query.limit.is_none() {
        filter.telemetry_from = api.parts().committed.telemetry_floor();
    }
    check_cluster(api, query.cluster.as_deref())?;
    if let StartPosition::After(after) = start {
        check_position_exists(api, after).await?;
    }
    Ok((
        filter.for_reader(query.version),
        start.resolve(api, query.limit.is_some()),
    ))
}

/// Loads the named subscription. It has its own filter, so filter parameters are rejected.
async fn load_subscription(
    api: &Api,
    caller: &Caller,
    name: &str,
    query: &EventQuery,
    filters: &FilterQuery,
) -> Result<SubscriptionState, Failure> {
    caller.reject_member()?;
    if *filters != FilterQuery::default() {
        let detail = format!("subscription {name} has its own filter; omit the filter parameters");
        return Err(Failure::bad_request(detail));
    }
    let owner = Owner {
        owner: query.owner.clone(),
    };
    durable::load(api, &owner.key(caller, name)?).await
}

/// A reader's start position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPosition {
    /// Unspecified: a page starts at the first event, and a stream after the latest.
    Unsaid,
    /// At the oldest retained event.
    Start,
    /// After the latest event.
    Now,
    /// Strictly after a position.
    After(Cursor),
}

impl StartPosition {
    /// `Last-Event-ID` takes precedence over the query, because a reconnecting client reuses its URL.
    fn new(last_event_id: Option<&str>, query: &EventQuery) -> Result<Self, Failure> {
        if query.after.is_some() && query.from.is_some() {
            return Err(Failure::bad_request("specify `after` or `from`, not both"));
        }
        let requested = last_event_id.or(query.after.as_deref());
        match (requested, query.from.as_deref()) {
            (Some(text), _) => Ok(Self::After(text.parse()?)),
            (None, None) => Ok(Self::Unsaid),
            (None, Some(word)) => Self::from_word(word),
        }
    }

    /// Parses `now`, `start`, or a position.
    pub fn from_word(word: &str) -> Result<Self, Failure> {
        match word {
            "start" => Ok(Self::Start),
            "now" => Ok(Self::Now),
            text => Ok(Self::After(text.parse()?)),
        }
    }

    /// Resolves to a position on this node.
    pub fn resolve(self, api: &Api, page: bool) -> Cursor {
        let committed = &api.parts().committed;
        match self {
            Self::After(after) => after,
            Self::Start => committed.floor(),
            Self::Unsaid if page => Cursor::default(),
            Self::Unsaid | Self::Now => committed.state().cluster.cursor,
        }
    }
}

/// Rejects a position from another cluster, where the same numbers identify different events.
fn check_cluster(api: &Api, cluster: Option<&str>) -> Result<(), Failure> {
    let local = api.parts().committed.state().cluster.id.map(|id| id.to_string());
    match (cluster, local) {
        (Some(requested), Some(local)) if requested != local => {
            let detail =
                format!("position belongs to cluster {requested}, but this is {local}; restart with ?from=start");
            Err(Failure::new(StatusCode::CONFLICT, code::OTHER_CLUSTER, detail))
        }
        _ => Ok(()),
    }
}

/// Rejects a position beyond the end of the log. This replica may be lagging, so it confirms with a linearizable read.
/// If that fails, the stream waits for the position, which skips nothing.
async fn check_position_exists(api: &Api, after: Cursor) -> Result<(), Failure> {
    let ahead = |state: &Machine| after.index > state.applied.index;
    if !ahead(&api.parts().committed.state()) {
        return Ok(());
    }
    match fresh(api).await {
        Ok(reading) if ahead(&reading.state) => {
            let newest = reading.state.cluster.cursor;
            let detail = format!("position {after} does not exist yet; the latest is {newest}");
            Err(Failure::new(StatusCode::BAD_REQUEST, code::CURSOR_FROM_FUTURE, detail))
        }
        _ => Ok(()),
    }
}

/// Returns the state for a page. Unlike other reads, it falls back to stale state by default, because events are needed
/// to investigate an outage.
async fn page_reading(api: &Api, consistency: Option<&str>) -> Result<Reading, Failure> {
    match consistency {
        None => Ok(fresh(api).await.unwrap_or_else(|_| stale(api))),
        requested => read(api, requested).await,
    }
}

async fn page(
    api: &Api,
    reading: Reading,
    mut filter: Filter,
    after: Cursor,
    limit: usize,
) -> Result<Response, Failure> {
    let limit = limit.clamp(1, PAGE_MAX);
    let committed = &api.parts().committed;
    let (source, mut matching) = (source(reading.state.cluster.id), Vec::new());
    let mut page = Page {
        events: Vec::new(),
        next: after,
        end: false,
        telemetry_expired: None,
    };
    let mut scanned = 0;
    while matching.len() < limit && scanned < PAGE_SCAN_MAX {
        let records = committed.events(page.next, PAGE_MAX).await?;
        page.end = records.is_empty();
        if page.end {
            break;
        }
        let state = match filter.caller().is_member() {
            true => member::state_at(api, filter.caller(), records.last().map(|last| last.cursor)).await,
            false => reading.state.clone(),
        };
        for record in &records {
            if matching.len() == limit {
                break;
            }
            scanned += 1;
            page.next = record.cursor;
            if filter.passes(&state, record) {
                let redacted = redact::redacted(record, Some(filter.caller()));
                matching.push(redacted.map_or_else(|| record.clone(), Arc::new));
            }
        }
    }
    page.telemetry_expired = filter.lost_telemetry(committed.telemetry_floor(), after, Some(page.next));
    let shown = matching
        .iter()
        .map(|record| CloudEventRef::of(&source, record).strict(filter.strict));
    page.events.extend(shown);
    Ok(reading.respond(&page))
}

/// Converts an event to a CloudEvent.
pub fn present(state: &Machine, record: &EventRecord) -> CloudEvent {
    CloudEvent::of(state.cluster.id, record)
}

released_names!(event);
