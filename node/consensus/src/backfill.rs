//! Backfills the events that a replica skipped by installing a snapshot.
//!
//! A snapshot holds the state but not the events that led to it. The replica fetches them from other members and stores
//! each chunk, so a crash loses at most one chunk of progress. Events that no member retains are marked as gone, which
//! is reported to readers.
//!
//! A replica must hold every entry that it has acknowledged, or that entry's events, so that events survive as long as
//! a quorum does. [`EventFetcher::fetch_acked`] therefore fetches the events of unapplied entries before a snapshot replaces them.
//! There are two exceptions. If no node supplies them within [`FETCH_ACKED_TIMEOUT_MS`], the snapshot is installed anyway, because a
//! stalled cluster is worse. And a new voter counts towards the quorum before its backfill has finished.

use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::Clock;
use holdfast_net::rate_limit::RateLimiter;
use holdfast_net::{Class, NetError, Refusal, Service, Transport};
use holdfast_proto::event::EventRecord;
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::id::{Cursor, NodeId};
use holdfast_storage::event_log::{EventLog, EventsError, Gap};
use holdfast_storage::types::Types;
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Raft};
use openraft_rt::watch::WatchReceiver;

use crate::wire::{EventsRequest, EventsResponse, kind};

/// Approximate size of one response.
const CHUNK_BYTES: usize = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check the event log for gaps.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Backfill rate limit: 10 GiB in about five minutes, using a quarter of a slow disk's throughput.
const BYTES_PER_S: u64 = 32 << 20;
/// How long a snapshot installation waits for the events of acknowledged entries, usually a few hundred.
const FETCH_ACKED_TIMEOUT_MS: u64 = 5_000;

/// Serves other replicas' backfill requests on [`Class::Events`].
pub(crate) struct BackfillService<RT> {
    events: EventLog,
    runtime: PhantomData<fn() -> RT>,
}

impl<RT> BackfillService<RT> {
    pub(crate) fn new(events: EventLog) -> Self {
        Self {
            events,
            runtime: PhantomData,
        }
    }
}

impl<RT: AsyncRuntime> Service for BackfillService<RT> {
    fn call(self: Arc<Self>, _: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        fn refusal(error: impl std::fmt::Display) -> Refusal {
            Refusal(error.to_string())
        }
        Box::pin(async move {
            let query: EventsRequest = frame::decode(kind::EVENTS_REQUEST, &request).map_err(refusal)?;
            let events = self.events.clone();
            let chunk = RT::spawn_blocking(move || read(&events, query.after)).await;
            let chunk = chunk.map_err(refusal)?.map_err(refusal)?;
            Ok(frame::encode(kind::EVENTS_RESPONSE, &chunk))
        })
    }
}

fn read(events: &EventLog, after: Cursor) -> Result<EventsResponse, EventsError> {
    match events.copy_after(after, CHUNK_BYTES) {
        Ok(found) => {
            let frames = found.into_iter().map(|event| event.frame).collect();
            Ok(match events.telemetry_floor() {
                floor if after < floor => EventsResponse::WithoutTelemetry(frames, floor),
                _ => EventsResponse::Events(frames),
            })
        }
        Err(EventsError::Compacted { gone } | EventsError::Reset { gone }) => Ok(EventsResponse::Gone(gone)),
        Err(error) => Err(error),
    }
}

/// Fetches missing events from peers into the local event log.
pub(crate) struct EventFetcher {
    pub(crate) events: EventLog,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl EventFetcher {
    /// Requests the events after `after`. Adopts the sender's telemetry floor (the position up to which its telemetry
    /// events have expired), capped at `upto` if set.
    async fn request<RT: AsyncRuntime>(
        &self,
        node: NodeId,
        after: Cursor,
        upto: Option<Cursor>,
    ) -> Result<EventsResponse, NetError> {
        let lost = |why: String| NetError::Lost { node, why };
        let request = frame::encode(kind::EVENTS_REQUEST, &EventsRequest { after });
        let call = self.transport.call(node, Class::Events, request);
        let response = RT::timeout(REQUEST_TIMEOUT, call).await;
        let response = response.map_err(|_| lost("request timed out".into()))??;
        let chunk = frame::decode(kind::EVENTS_RESPONSE, &response).map_err(|error| lost(error.to_string()))?;
        let EventsResponse::WithoutTelemetry(frames, floor) = chunk else {
            return Ok(chunk);
        };
        let floor = upto.map_or(floor, |Cursor { index, sub }| {
            floor.min(Cursor {
                index,
                sub: sub.saturating_add(1),
            })
        });
        let events = self.events.clone();
        let raised = RT::spawn_blocking(move || events.raise_telemetry_floor(floor)).await;
        raised.flatten().map_err(|error| lost(error.to_string()))?;
        Ok(EventsResponse::Events(frames))
    }

    /// Fetches the events of acknowledged but unapplied entries up to index `upto`, before a snapshot from `sender`
    /// replaces them.
    pub(crate) async fn fetch_acked<RT: AsyncRuntime>(&self, sender: NodeId, members: &[NodeId], upto: u64) {
        let deadline_ms = self.clock.boot_ms() + FETCH_ACKED_TIMEOUT_MS;
        let others = members.iter().copied().filter(|member| *member != sender);
        for node in std::iter::once(sender).chain(others) {
            loop {
                if self.events.last().index >= upto {
                    return;
                }
                let left = Duration::from_millis(deadline_ms.saturating_sub(self.clock.boot_ms()));
                let response = RT::timeout(left, self.request::<RT>(node, self.events.last(), None)).await;
                match response {
                    Ok(Ok(EventsResponse::Events(events))) if !events.is_empty() => {
                        if let Err(error) = self.append::<RT>(events, upto).await {
                            tracing::warn!(%node, %error, "cannot import events");
                            break;
                        }
                    }
                    // The sender has applied everything in its snapshot, so there are no more events.
                    Ok(Ok(EventsResponse::Events(_))) if node == sender => return,
                    _ => break,
                }
            }
        }
        tracing::error!(
            upto,
            after = %self.events.last(),
            "no reachable node has the events of entries that this node acknowledged; continuing, and backfilling them \
             when such a node returns"
        );
    }

    /// Appends events until the event log reaches index `upto`. Fails if they are out of sequence or cannot be written.
    async fn append<RT: AsyncRuntime>(&self, frames: Vec<Bytes>, upto: u64) -> io::Result<()> {
        let events = self.events.clone();
        RT::spawn_blocking(move || {
            let records = decode(&frames).map_err(io::Error::other)?;
            let mut entries = records.chunk_by(|one, next| one.cursor.index == next.cursor.index);
            entries
                .try_for_each(|entry| match entry.first() {
                    // Skip only once `upto` is reached. That entry may have no events, and the caller loops until then.
                    Some(first) if first.cursor.index > upto && events.last().index >= upto => Ok(()),
                    _ => events.append(entry.to_vec()),
                })
                .and_then(|()| events.write())
                .map_err(io::Error::other)
        })
        .await?
    }

    /// Writes fetched events into `gap`.
    async fn fill<RT: AsyncRuntime>(&self, gap: Gap, frames: Vec<Bytes>) -> io::Result<()> {
        let events = self.events.clone();
        RT::spawn_blocking(move || {
            let records = decode(&frames).map_err(io::Error::other)?;
            events.fill(gap, records).map_err(io::Error::other)
        })
        .await?
    }
}

/// Decodes the frames, verifying each checksum.
fn decode(frames: &[Bytes]) -> Result<Vec<EventRecord>, FrameError> {
    frames.iter().map(|frame| EventRecord::decode(frame)).collect()
}

/// Background task that fills gaps in the event log.
pub(crate) struct Backfill<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    pub(crate) raft: Raft<Types<RT>, SM>,
    pub(crate) fetcher: Arc<EventFetcher>,
    rate_limit: RateLimiter,
    /// The node that last supplied events. It is tried first.
    source: Option<NodeId>,
}

impl<RT, SM> Backfill<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    pub(crate) fn new(raft: Raft<Types<RT>, SM>, fetcher: Arc<EventFetcher>) -> Self {
        Self {
            raft,
            fetcher,
            rate_limit: RateLimiter::new(BYTES_PER_S),
            source: None,
        }
    }

    /// Runs until openraft stops.
    pub(crate) async fn run(mut self) {
        loop {
            if self.raft.metrics().borrow_watched().running_state.is_err() {
                return;
            }
            let progressed = match self.fetcher.events.gap() {
                Some(gap) => self.fetch(gap).await,
                None => false,
            };
            if !progressed {
                RT::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Fetches the next chunk of a gap from any member that has it. Returns whether the gap shrank.
    async fn fetch(&mut self, gap: Gap) -> bool {
        let Some(others) = self.others() else { return false };
        let (mut gone, mut gone_everywhere) = (gap.upto, true);
        for node in others {
            match self.fetcher.request::<RT>(node, gap.after, Some(gap.upto)).await {
                Ok(EventsResponse::Events(events)) if !events.is_empty() => {
                    let bytes = events.iter().map(Bytes::len).sum::<usize>();
                    match self.fetcher.fill::<RT>(gap, events).await {
                        Ok(()) => {
                            self.source = Some(node);
                            self.throttle(bytes).await;
                            return true;
                        }
                        Err(error) => tracing::warn!(%node, %error, "cannot backfill missing events"),
                    }
                    gone_everywhere = false;
                }
                Ok(EventsResponse::Gone(through)) if through > gap.after => gone = gone.min(through),
                // It may not have applied them yet, or be down.
                _ => gone_everywhere = false,
            }
        }
        gone_everywhere && self.mark_gone(gap, gone).await
    }

    /// Returns the other members: the last source, then voters, then learners. `None` means that the membership is
    /// unknown, whereas an empty list means a single-node cluster.
    fn others(&self) -> Option<Vec<NodeId>> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let members = metrics.membership_config.membership();
        let mut others: Vec<NodeId> = members.nodes().map(|(node, _)| NodeId(*node)).collect();
        if others.is_empty() {
            return None;
        }
        others.retain(|node| node.0 != metrics.id);
        let is_learner = |node: &NodeId| members.voter_ids().all(|voter| voter != node.0);
        others.sort_by_key(|node| (Some(*node) != self.source, is_learner(node)));
        Some(others)
    }

    async fn throttle(&mut self, bytes: usize) {
        let wait_ms = self.rate_limit.take(self.fetcher.clock.boot_ms(), bytes as u64);
        if wait_ms > 0 {
            RT::sleep(Duration::from_millis(wait_ms)).await;
        }
    }

    async fn mark_gone(&self, gap: Gap, through: Cursor) -> bool {
        tracing::info!(after = %gap.after, %through, "no member retains these events");
        let events = self.fetcher.events.clone();
        match RT::spawn_blocking(move || events.abandon_gap(gap, through)).await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot fill a gap in the event log");
                false
            }
            Err(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_base::env::OsClock;
    use holdfast_net::memory::Network;
    use holdfast_proto::event::Event;
    use holdfast_proto::time::Timestamp;
    use holdfast_storage::disk::memory::MemoryDisk;
    use holdfast_storage::event_log::{Options, Retention};
    use openraft_rt_tokio::TokioRuntime;

    use super::*;

    #[tokio::test]
    async fn the_telemetry_floor_comes_with_backfilled_events() {
        let options = Options {
            segment_bytes: 4096,
            recent_max: 4,
        };
        let open = |seed| EventLog::open(Arc::new(MemoryDisk::new(seed)), "/events".as_ref(), options);
        let ([source, events], node, at) = ([1, 2].map(|seed| open(seed).unwrap().0), NodeId(1), Timestamp(0));
        for index in 1..200 {
            let (cursor, request, rollups) = (Cursor { index, sub: 0 }, None, Vec::new());
            let event = Event::RollupReported { node, rollups };
            source
                .append(vec![EventRecord {
                    cursor,
                    at,
                    request,
                    event,
                }])
                .unwrap();
        }
        let keep_nothing = Retention {
            bytes_max: 0,
            since: at,
        };
        while source.expire_telemetry(keep_nothing, 0).unwrap() {}
        events.reset(Cursor { index: 101, sub: 0 }, at).unwrap();
        let network = Network::default();
        network.add_service(
            node,
            Class::Events,
            Arc::new(BackfillService::<TokioRuntime>::new(source)),
        );
        let fetcher = EventFetcher {
            events,
            transport: network.transport(node),
            clock: Arc::new(OsClock),
        };
        while let Some(gap) = fetcher.events.gap() {
            let chunk = fetcher
                .request::<TokioRuntime>(node, gap.after, Some(gap.upto))
                .await
                .unwrap();
            let EventsResponse::Events(frames) = chunk else {
                panic!("{chunk:?}")
            };
            fetcher.fill::<TokioRuntime>(gap, frames).await.unwrap();
        }
        assert_eq!(fetcher.events.telemetry_floor(), Cursor { index: 101, sub: 1 });
    }
}
