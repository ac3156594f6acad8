//! `/v1/leases/{lease}/logs`: workload output, served by any node.
//!
//! The serving node merges the output of all ranks: local ones from [`crate::backend::Logs`], others over HTTPS. It
//! follows a lease across placements until the lease has ended and all output is read. Each line carries its epoch and
//! offset, so a client can reconnect without gaps or duplicates.

pub mod follow;
pub mod lines;
mod start;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use holdfast_base::moment;
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::lease::LogLine;
use holdfast_client::wire::log;
use holdfast_client::wire::log::{FILTERS, LogOptions};
use holdfast_client::wire::problem::code;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, Epoch, LeaseId};
use holdfast_storage::machine::state::{ENDED_LEASE_MS, Lease};
use jiff::tz::TimeZone;
use serde::Deserialize;
use tokio::sync::mpsc::{Receiver, channel};
use tokio_stream::wrappers::ReceiverStream;

use self::follow::{LogFollower, LogPosition};
use crate::auth::Caller;
use crate::problem::Failure;
use crate::read::{Reading, fresh, read, stale};
use crate::{Api, archive, array};

/// Lines buffered for the client before backpressure pauses reading.
const LINES_QUEUED: usize = 256;
/// The same for raw chunks, which hold up to 64 KiB each.
const CHUNKS_QUEUED: usize = 8;
/// The first events of a lease, which include its request and its job.
const REQUEST_EVENTS: usize = 32;

/// Query parameters that select the output.
#[derive(Debug, Default, Deserialize)]
pub struct LogQuery {
    #[serde(default)]
    follow: bool,
    after: Option<String>,
    rank: Option<u32>,
    epoch: Option<u32>,
    consistency: Option<String>,
    #[serde(default)]
    raw: bool,
    tail: Option<u64>,
    since: Option<String>,
    since_ms: Option<u64>,
    stream: Option<log::Stream>,
    /// Between nodes: return the position that `tail` and `since` select, instead of the output.
    #[serde(default)]
    locate: bool,
    /// Between nodes: read the copy of this node's log.
    origin: Option<String>,
}

impl LogQuery {
    fn options(&self, now_ms: u64) -> Result<LogOptions, Failure> {
        let since = self.since.as_deref().map(moment::parse).transpose();
        let since = since.map_err(|advice| Failure::bad_request(format!("invalid since: {advice}")))?;
        let since_ms = since
            .map(|since| since.past_ms(now_ms, &TimeZone::UTC))
            .max(self.since_ms);
        Ok(LogOptions {
            raw: self.raw,
            tail: self.tail,
            since_ms,
            stream: None,
        })
    }
}

/// Returns a lease's logs; with `follow`, streams them until the lease ends.
#[utoipa::path(get, path = "/v1/leases/{lease}/logs", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("follow" = Option<bool>, Query, description = "Stream until the lease ends"),
        ("rank" = Option<u32>, Query, description = "Filter by rank"),
        ("stream" = Option<String>, Query, description = "`stdout` or `stderr`, for a lease with `job.split_output`"),
        ("tail" = Option<u64>, Query, description = "Number of most recent lines per rank"),
        ("since" = Option<String>, Query, description = "Only lines newer than a duration such as `10m`, or an RFC 3339 time"),
        ("since_ms" = Option<u64>, Query, description = "Like `since`, as Unix time in milliseconds"),
        ("raw" = Option<bool>, Query, description = "Exact bytes as soon as they are written, instead of whole lines of text"),
        ("after" = Option<String>, Query, description = "Resume after these positions: comma-separated `rank:epoch:position`"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Plain text, or lines with their positions if NDJSON is accepted", content(
        (String = "text/plain"), (LogLine = "application/x-ndjson")))))]
pub async fn logs(
    State(mut api): State<Api>,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<LogQuery>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let places = query.after.as_deref().map(parse_positions).transpose()?;
    let permit = api.admit_stream(&api.party(&caller))?;
    let forwarded = headers.contains_key(FORWARDED);
    // The forwarding node has already looked up the lease, so a stale read is enough if it finds the lease.
    let mut reading = if forwarded {
        stale(&api)
    } else {
        read(&api, query.consistency.as_deref()).await?
    };
    let id: LeaseId = id.parse()?;
    let (devices_max, split) = match find(&api, &reading, &caller, id).await {
        Err(_) if forwarded => {
            reading = fresh(&api).await?;
            find(&api, &reading, &caller, id).await?
        }
        found => found?,
    };
    let lease = reading.state.leases.get(&id);
    if let Some(origin) = query.origin.as_deref().filter(|_| forwarded) {
        let origin = origin
            .parse()
            .map_err(|_| Failure::bad_request("invalid `origin`; expected a node ID"))?;
        api.log_copy = api.logs().copied_from(origin);
    }
    if let Some(stream) = query.stream {
        let logs = api.logs().of_stream(stream).filter(|_| split);
        let merged = || Failure::bad_request(format!("{id} has one merged stream; `holdfast run` records two"));
        api.log_stream = Some((stream, logs.ok_or_else(merged)?));
    }
    let mut options = query.options(api.parts().clock.wall_ms())?;
    let latest = lease.map_or(0, |lease| lease.epoch.0);
    let (rank, epoch) = (query.rank.unwrap_or(0), Epoch(query.epoch.unwrap_or(latest)));
    if forwarded && query.locate {
        let start = start::locate(api.logs(), id, epoch, options).await;
        let start = start.map_err(|error| Failure::new(StatusCode::NOT_FOUND, code::LOG_ABSENT, error.to_string()))?;
        return Ok(([(FILTERS, "1")], axum::Json(start)).into_response());
    }
    let is_ndjson = accepts_ndjson(&headers);
    // Plain text needs line buffering only if several ranks could interleave.
    let members = lease.and_then(|lease| Some(lease.placement.as_ref()?.members.len()));
    let is_gang = api.parts().committed.state().lease_fields(id).nodes > Some(1);
    options.raw |= !is_ndjson && (query.rank.is_some() || members == Some(1) || (devices_max <= 1 && !is_gang));
    let (out, lines) = channel(if options.raw { CHUNKS_QUEUED } else { LINES_QUEUED });
    let follow = LogFollower {
        api: api.clone(),
        lease: id,
        rank: query.rank,
        follow: query.follow && lease.is_some(),
        places: std::sync::Mutex::new(places.unwrap_or_default()),
        authorization: headers.get(AUTHORIZATION).cloned(),
        out,
    };
    let delivery = axum::Extension(permit.clone());
    if forwarded {
        tokio::spawn(async move {
            follow.stream_local(rank, epoch, query.follow, options.raw).await;
            drop(permit);
        });
    } else {
        match lease {
            None => check_archived_placement(&follow).await?,
            Some(lease) => check_placed(lease, &query)?,
        }
        tokio::spawn(async move {
            follow.read(options).await;
            drop(permit);
        });
    }
    let response = respond(&reading, is_ndjson, query.raw, lines, api.limits().bookmark_every);
    Ok((delivery, response).into_response())
}

fn accepts_ndjson(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| accept.contains("application/x-ndjson"))
}

/// Returns a visible lease's maximum GPU count, and whether it records stdout and stderr separately. The lease may be
/// archived.
async fn find(api: &Api, reading: &Reading, caller: &Caller, id: LeaseId) -> Result<(u32, bool), Failure> {
    let state = &reading.state;
    array::require_workload(state, caller, id)?;
    let template = array::enclosing(state, caller, id).map(|array| &array.template);
    let job = state.job_of(id).or_else(|| template?.fields.job.as_deref());
    let split = job.is_some_and(|job| job.split_output);
    let archived = match (caller.lease(state, &id.to_string()), template) {
        (Ok(lease), _) => return Ok((lease.requested.request.devices_max, split)),
        (_, Some(template)) => return Ok((template.requested.request.devices_max, split)),
        (Err(unknown), None) => archive::find(api, caller, id).await?.ok_or(unknown)?,
    };
    if archived.view(state).since_ms + ENDED_LEASE_MS < reading.now.0 && !state.keeps_outputs(id, reading.now) {
        let detail = format!("the logs of {id} have expired: it ended more than 24 hours ago");
        return Err(Failure::new(StatusCode::NOT_FOUND, code::LOG_ABSENT, detail));
    }
    let committed = &api.parts().committed;
    let records = committed.lease_events(id, Cursor::default(), REQUEST_EVENTS).await?;
    let devices_max = records.iter().find_map(|record| match &record.event {
        Event::LeaseRequested(requested) => Some(requested.request.devices_max),
        _ => None,
    });
    let job = archive::fields(id, &records).job;
    Ok((devices_max.unwrap_or(u32::MAX), job.is_some_and(|job| job.split_output)))
}

async fn check_archived_placement(follow: &LogFollower) -> Result<(), Failure> {
    let id = follow.lease;
    let detail = match follow.last_placement().await {
        Some((_, members)) if members.is_empty() => return Err(Failure::bad_request(format!("{id} has no such rank"))),
        Some(_) => return Ok(()),
        None => format!("{id} has no logs: it never started, or its history has expired"),
    };
    Err(Failure::new(StatusCode::NOT_FOUND, code::LOG_ABSENT, detail))
}

/// Rejects a request for output that cannot exist.
fn check_placed(lease: &Lease, query: &LogQuery) -> Result<(), Failure> {
    if lease.placement.is_none() && !query.follow {
        let detail = format!("{} has not started yet; see `holdfast why {}`", lease.id(), lease.id());
        return Err(Failure::new(StatusCode::NOT_FOUND, code::LOG_ABSENT, detail));
    }
    if let (Some(rank), Some(placement)) = (query.rank, &lease.placement)
        && placement.members.iter().all(|member| member.allocation.rank != rank)
    {
        let (id, members) = (lease.id(), placement.members.len());
        let detail = match members {
            1 => format!("{id} has only rank 0"),
            members => format!("{id} has ranks 0 to {}", members - 1),
        };
        return Err(Failure::bad_request(detail));
    }
    Ok(())
}

/// Inserts an empty line after each idle interval. This lets a client distinguish a quiet workload from a hung daemon
/// whose kernel keeps the connection alive.
fn with_heartbeats(
    lines: impl Stream<Item = Bytes> + Send + 'static,
    every: Duration,
) -> impl Stream<Item = Bytes> + Send {
    let lines = Box::pin(lines);
    futures_util::stream::unfold(lines, move |mut lines| async move {
        match tokio::time::timeout(every, lines.next()).await {
            Ok(Some(line)) => Some((line, lines)),
            Ok(None) => None,
            Err(_) => Some((Bytes::from_static(b"\n"), lines)),
        }
    })
}

fn respond(
    reading: &Reading,
    is_ndjson: bool,
    raw_bytes: bool,
    lines: Receiver<LogLine>,
    heartbeat_interval: Duration,
) -> Response {
    let kind = match (is_ndjson, raw_bytes) {
        (true, _) => "application/x-ndjson",
        (false, true) => "application/octet-stream",
        (false, false) => "text/plain; charset=utf-8",
    };
    let lines = ReceiverStream::new(lines).map(move |line| match (is_ndjson, raw_bytes) {
        (true, _) => Bytes::from(serde_json::to_string(&line).unwrap_or_default() + "\n"),
        (false, true) => Bytes::from(line.bytes().into_owned()),
        (false, false) => Bytes::from(line.text),
    });
    // Only NDJSON gets heartbeats, which would corrupt plain output.
    let body = match is_ndjson {
        true => Body::from_stream(with_heartbeats(lines, heartbeat_interval).map(Ok::<_, Infallible>)),
        false => Body::from_stream(lines.map(Ok::<_, Infallible>)),
    };
    let mut response = ([(CONTENT_TYPE, kind)], [(FILTERS, "1")], body).into_response();
    reading.add_headers(&mut response);
    response
}

/// Parses `rank:epoch:position,…`.
fn parse_positions(text: &str) -> Result<BTreeMap<u32, LogPosition>, Failure> {
    let invalid = || Failure::bad_request("invalid `after`; expected comma-separated `rank:epoch:position`");
    text.split(',')
        .map(|entry| {
            let mut parts = entry.split(':');
            let (Some(rank), Some(epoch), Some(position), None) =
                (parts.next(), parts.next(), parts.next(), parts.next())
            else {
                return Err(invalid());
            };
            let rank = rank.parse().map_err(|_| invalid())?;
            let epoch = epoch.parse().map(Epoch).map_err(|_| invalid())?;
            Ok((
                rank,
                LogPosition {
                    epoch,
                    position: position.parse().map_err(|_| invalid())?,
                },
            ))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::Ordering;

    use super::FORWARDED;
    use crate::testing::{World, auth_header};

    #[tokio::test]
    async fn a_forwarded_request_reports_an_unknown_lease_only_after_catching_up() {
        let world = World::start().await;
        for (is_leaderless, status) in [(false, 404), (true, 503)] {
            world.leaderless.store(is_leaderless, Ordering::SeqCst);
            let request = world.http().get(world.url("/v1/leases/lease-999/logs"));
            let request = request.header("authorization", auth_header(&world.operator));
            let response = request.header(FORWARDED, "1").send().await.unwrap();
            assert_eq!(response.status().as_u16(), status);
        }
    }
}
