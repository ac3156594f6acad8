//! Pipelined log replication to one peer: requests are sent without waiting, and responses arrive in order.
//!
//! A session never hangs or ends cleanly with requests in flight: it fails if the peer closes the stream early or does
//! not respond within [`PROGRESS_TIMEOUT`].

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use holdfast_net::{Channel, FrameSink, NetError};
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{LeaderId, LogId, Payload, Types};
use openraft::AsyncRuntime;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use openraft_rt::Instant;

use super::append_cache::AppendCache;
use super::{check_acked, decode_error, last_log_id_of, rpc_error, timeout_error};
use crate::acknowledged::AckTracker;
use crate::wire;

/// Timeout for the next response. It is long enough to tolerate a disk stall; the transport detects a dead peer much
/// sooner.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a commit index update waits to piggyback on new entries. Sent separately, it would cost the follower a
/// second wake-up and response for each write of a sequential client.
const PIGGYBACK_WAIT: Duration = Duration::from_millis(2);

/// Appends are split at about this size, to stay well below the transport's frame limit.
const CHUNK_BYTES: usize = 4 * 1024 * 1024;

/// Sends `input` to `peer` and yields the responses, until both streams end or an error occurs.
pub(super) fn run<RT, S>(
    peer: NodeId,
    channel: Channel,
    input: S,
    acks: Arc<AckTracker>,
    append_cache: Arc<AppendCache>,
) -> impl Stream<Item = Result<StreamAppendResult<Types<RT>>, RPCError<Types<RT>>>> + Send
where
    RT: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<Types<RT>>> + Send + Unpin + 'static,
{
    let in_flight = Arc::new(InFlight::default());
    let Channel { sink, source } = channel;
    let reader = stream::unfold(Some(source), |source| async {
        let mut source = source?;
        let next = source.next().await.transpose()?;
        let rest = next.is_ok().then_some(source);
        Some((next, rest))
    });
    Session::<RT> {
        peer,
        writer: Some(Box::pin(write::<RT, S>(sink, input, in_flight.clone(), append_cache))),
        reader: Box::pin(reader),
        in_flight,
        watchdog: None,
        acked: acks.of(peer),
        acks,
        ended: false,
    }
}

/// The number of requests awaiting a response, and the leader that sent them.
#[derive(Default)]
struct InFlight {
    count: AtomicUsize,
    leader: std::sync::Mutex<Option<LeaderId>>,
}

async fn write<RT, S>(
    mut sink: Box<dyn FrameSink>,
    input: S,
    in_flight: Arc<InFlight>,
    append_cache: Arc<AppendCache>,
) -> Result<(), NetError>
where
    RT: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<Types<RT>>> + Send + Unpin + 'static,
{
    // openraft's stream must not be polled after it has ended.
    let mut input = input.fuse();
    let mut piggyback = Piggyback::<RT>::new(PIGGYBACK_WAIT);
    while let Some(request) = input.next().await {
        let request = piggyback.coalesce(request, &mut input).await;
        let compacted = is_compacted::<RT>(&request);
        *in_flight
            .leader
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner) = Some(request.vote.leader_id);
        for chunk in split::<RT>(request) {
            in_flight.count.fetch_add(1, Ordering::SeqCst);
            sink.send(append_cache.encode(&chunk)).await?;
        }
        if compacted {
            break;
        }
    }
    sink.finish().await
}

/// Whether the request is empty although the peer lacks committed entries, which means that they were purged. openraft
/// switches to a snapshot only after the session ends.
fn is_compacted<RT: AsyncRuntime>(request: &AppendEntriesRequest<Types<RT>>) -> bool {
    let index = |id: Option<LogId>| id.map(|id| id.index);
    request.entries.is_empty() && index(request.leader_commit) > index(request.prev_log_id)
}

/// Piggybacks commit index updates on the next append while writes arrive back to back.
struct Piggyback<RT: AsyncRuntime> {
    wait: Duration,
    /// When an update was last sent without entries.
    sent_empty_at: Option<RT::Instant>,
    /// Whether entries followed that update within `wait`, so that waiting is likely to pay off.
    should_wait: bool,
}

impl<RT: AsyncRuntime> Piggyback<RT> {
    fn new(wait: Duration) -> Self {
        Self {
            wait,
            sent_empty_at: None,
            should_wait: false,
        }
    }

    /// Returns `request` or, if it has no entries, possibly the next request instead. That one starts at the same log
    /// position with the same or a later commit index, so its response covers both.
    async fn coalesce<S>(
        &mut self,
        request: AppendEntriesRequest<Types<RT>>,
        input: &mut S,
    ) -> AppendEntriesRequest<Types<RT>>
    where
        S: Stream<Item = AppendEntriesRequest<Types<RT>>> + Send + Unpin,
    {
        if !request.entries.is_empty() {
            if let Some(sent_at) = self.sent_empty_at.take() {
                self.should_wait = sent_at.elapsed() < self.wait;
            }
            return request;
        }
        if !self.should_wait {
            self.sent_empty_at = Some(RT::Instant::now());
            return request;
        }
        match RT::select2(input.next(), RT::sleep(self.wait)).await {
            openraft_rt::Select2::First(Some(next)) => next,
            _ => {
                self.should_wait = false;
                request
            }
        }
    }
}

/// Splits an append into consecutive requests of about [`CHUNK_BYTES`] each.
fn split<RT: AsyncRuntime>(request: AppendEntriesRequest<Types<RT>>) -> Vec<AppendEntriesRequest<Types<RT>>> {
    let AppendEntriesRequest {
        vote,
        prev_log_id,
        leader_commit,
        entries,
    } = request;
    let begin = |prev_log_id| AppendEntriesRequest {
        vote,
        prev_log_id,
        leader_commit,
        entries: Vec::new(),
    };
    let mut chunks = Vec::new();
    let (mut chunk, mut bytes) = (begin(prev_log_id), 0);
    for entry in entries {
        if bytes >= CHUNK_BYTES {
            let next = begin(last_log_id_of::<RT>(&chunk));
            chunks.push(std::mem::replace(&mut chunk, next));
            bytes = 0;
        }
        if let Payload::Normal(proposal) = &entry.payload {
            bytes += proposal.0.len();
        }
        chunk.entries.push(entry);
    }
    chunks.push(chunk);
    chunks
}

struct Session<RT: AsyncRuntime> {
    peer: NodeId,
    writer: Option<BoxFuture<'static, Result<(), NetError>>>,
    reader: BoxStream<'static, Result<Bytes, NetError>>,
    in_flight: Arc<InFlight>,
    watchdog: Option<Pin<Box<RT::Sleep>>>,
    acks: Arc<AckTracker>,
    /// The peer's acknowledged index at the start of the session, before any request was sent.
    acked: Option<u64>,
    ended: bool,
}

type Step<RT> = Option<Result<StreamAppendResult<Types<RT>>, RPCError<Types<RT>>>>;

impl<RT: AsyncRuntime> Session<RT> {
    fn step(&mut self, context: &mut Context<'_>) -> Poll<Step<RT>> {
        if let Some(writer) = &mut self.writer {
            match writer.as_mut().poll(context) {
                Poll::Ready(Ok(())) => self.writer = None,
                Poll::Ready(Err(error)) => return self.fail(rpc_error(&error)),
                Poll::Pending => {}
            }
        }
        match self.reader.poll_next_unpin(context) {
            Poll::Ready(Some(Ok(frame))) => return self.on_response(&frame),
            Poll::Ready(Some(Err(error))) => return self.fail(rpc_error(&error)),
            Poll::Ready(None) => return self.peer_ended(),
            Poll::Pending => {}
        }
        self.poll_watchdog(context)
    }

    fn on_response(&mut self, frame: &[u8]) -> Poll<Step<RT>> {
        self.watchdog = None;
        let in_flight_count = self.in_flight.count.load(Ordering::SeqCst);
        let leader = *self
            .in_flight
            .leader
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        let (Some(leader), true) = (leader, in_flight_count > 0) else {
            let unsolicited = NetError::Lost {
                node: self.peer,
                why: "unsolicited response".into(),
            };
            return self.fail(rpc_error(&unsolicited));
        };
        self.in_flight.count.fetch_sub(1, Ordering::SeqCst);
        match wire::read_appended::<RT>(frame) {
            Err(error) => self.fail(decode_error(&error)),
            Ok(result) => {
                if let Err(error) = check_acked::<RT>(&self.acks, self.peer, leader, self.acked, &result) {
                    return self.fail(error);
                }
                self.ended = result.is_err();
                Poll::Ready(Some(Ok(result)))
            }
        }
    }

    fn peer_ended(&mut self) -> Poll<Step<RT>> {
        if self.writer.is_none() && self.in_flight.count.load(Ordering::SeqCst) == 0 {
            self.ended = true;
            return Poll::Ready(None);
        }
        let early = NetError::Lost {
            node: self.peer,
            why: "append stream closed by peer".into(),
        };
        self.fail(rpc_error(&early))
    }

    fn poll_watchdog(&mut self, context: &mut Context<'_>) -> Poll<Step<RT>> {
        if self.in_flight.count.load(Ordering::SeqCst) == 0 {
            self.watchdog = None;
            return Poll::Pending;
        }
        let watchdog = self
            .watchdog
            .get_or_insert_with(|| Box::pin(RT::sleep(PROGRESS_TIMEOUT)));
        if watchdog.as_mut().poll(context).is_ready() {
            return self.fail(timeout_error(self.peer, PROGRESS_TIMEOUT));
        }
        Poll::Pending
    }

    fn fail(&mut self, error: RPCError<Types<RT>>) -> Poll<Step<RT>> {
        self.ended = true;
        Poll::Ready(Some(Err(error)))
    }
}

impl<RT: AsyncRuntime> Stream for Session<RT> {
    type Item = Result<StreamAppendResult<Types<RT>>, RPCError<Types<RT>>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        self.step(context)
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::VecDeque;

    use holdfast_net::FrameSource;
    use holdfast_storage::types::{Entry, Proposal, Vote};
    use openraft::raft::StreamAppendError;

    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    fn id(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId { term: 1, node_id: 1 },
            index,
        }
    }

    pub(crate) fn request(indexes: std::ops::Range<u64>, bytes: usize) -> AppendEntriesRequest<Types<Rt>> {
        AppendEntriesRequest {
            vote: Vote {
                leader_id: LeaderId { term: 1, node_id: 1 },
                committed: true,
            },
            prev_log_id: indexes.start.checked_sub(1).map(id),
            leader_commit: None,
            entries: indexes
                .map(|index| Entry {
                    log_id: id(index),
                    payload: Payload::Normal(Proposal(vec![0; bytes].into())),
                })
                .collect(),
        }
    }

    /// A peer that returns scripted responses once enough requests have been sent. `None` drops the connection.
    struct ScriptedPeer {
        responses: VecDeque<Option<StreamAppendResult<Types<Rt>>>>,
        sent: Arc<AtomicUsize>,
        respond_after: usize,
    }

    impl FrameSource for ScriptedPeer {
        fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
            Box::pin(async move {
                while self.sent.load(Ordering::SeqCst) < self.respond_after {
                    tokio::task::yield_now().await;
                }
                match self.responses.pop_front() {
                    Some(Some(response)) => Ok(Some(wire::appended::<Rt>(&response))),
                    Some(None) => Err(NetError::Lost {
                        node: NodeId(2),
                        why: "disconnected".into(),
                    }),
                    None => Ok(None),
                }
            })
        }
    }

    struct CountingSink(Arc<AtomicUsize>);

    impl FrameSink for CountingSink {
        fn send(&mut self, _: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
            self.0.fetch_add(1, Ordering::SeqCst);
            Box::pin(std::future::ready(Ok(())))
        }

        fn finish(&mut self) -> BoxFuture<'_, Result<(), NetError>> {
            Box::pin(std::future::ready(Ok(())))
        }
    }

    async fn session(
        requests: Vec<AppendEntriesRequest<Types<Rt>>>,
        respond_after: usize,
        responses: Vec<Option<StreamAppendResult<Types<Rt>>>>,
    ) -> Vec<Result<StreamAppendResult<Types<Rt>>, RPCError<Types<Rt>>>> {
        let sent = Arc::new(AtomicUsize::new(0));
        let source = ScriptedPeer {
            responses: responses.into(),
            sent: sent.clone(),
            respond_after,
        };
        let channel = Channel {
            sink: Box::new(CountingSink(sent)),
            source: Box::new(source),
        };
        run::<Rt, _>(
            NodeId(2),
            channel,
            stream::iter(requests),
            Arc::default(),
            Arc::default(),
        )
        .collect()
        .await
    }

    #[tokio::test]
    async fn requests_do_not_wait_for_responses() {
        // The peer responds only after all three requests, so this would hang without pipelining.
        let requests = vec![request(1..3, 1), request(3..5, 1), request(5..6, 1)];
        let responses = [2, 4, 5].map(|index| Some(Ok(Some(id(index))))).to_vec();
        let got = session(requests, 3, responses).await;
        assert_eq!(
            got.into_iter()
                .map(|response| response.unwrap().unwrap())
                .collect::<Vec<_>>(),
            [2, 4, 5].map(|index| Some(id(index)))
        );
    }

    #[tokio::test]
    async fn a_conflict_ends_the_session() {
        let conflict = Err(StreamAppendError::Conflict(id(2)));
        let got = session(
            vec![request(3..5, 1), request(5..6, 1)],
            1,
            vec![Some(conflict.clone()), Some(Ok(None))],
        )
        .await;
        assert_eq!(got.len(), 1);
        assert_eq!(got.into_iter().next().unwrap().unwrap(), conflict);
    }

    #[tokio::test]
    async fn disconnect_or_early_close_is_an_error() {
        let dropped = session(vec![request(1..2, 1)], 1, vec![None]).await;
        assert!(matches!(dropped[..], [Err(_)]));
        let early = session(vec![request(1..2, 1), request(2..3, 1)], 2, vec![Some(Ok(Some(id(1))))]).await;
        assert!(matches!(early[..], [Ok(_), Err(_)]));
    }

    #[tokio::test]
    async fn session_ends_when_the_peer_needs_purged_entries() {
        let behind = AppendEntriesRequest {
            leader_commit: Some(id(9)),
            ..request(3..3, 1)
        };
        let got = session(vec![behind, request(3..4, 1)], 1, vec![Some(Ok(Some(id(2))))]).await;
        assert!(matches!(got[..], [Ok(_)]), "{got:?}");
    }

    #[tokio::test]
    async fn unsolicited_response_is_an_error() {
        let got = session(
            vec![request(1..2, 1)],
            1,
            vec![Some(Ok(Some(id(1)))), Some(Ok(Some(id(2))))],
        )
        .await;
        assert!(matches!(got[..], [Ok(_), Err(_)]));
    }

    /// Queues six requests and returns the entry count of each one that is actually sent.
    async fn sent(wait: Duration) -> Vec<usize> {
        let requests = [1..3, 3..3, 3..4, 4..4, 4..6, 6..6].map(|indexes| request(indexes, 1));
        let (mut input, mut piggyback, mut sent) = (stream::iter(requests), Piggyback::<Rt>::new(wait), Vec::new());
        while let Some(next) = input.next().await {
            sent.push(piggyback.coalesce(next, &mut input).await.entries.len());
        }
        sent
    }

    #[tokio::test]
    async fn commit_is_piggybacked_only_on_back_to_back_writes() {
        assert_eq!(sent(Duration::from_secs(3_600)).await, [2, 0, 1, 2, 0]);
        assert_eq!(sent(Duration::ZERO).await, [2, 0, 1, 0, 2, 0]);
    }

    #[test]
    fn large_append_is_split_into_consecutive_chunks() {
        let whole = request(1..101, 256 * 1024);
        let chunks = split::<Rt>(whole.clone());
        assert_eq!(chunks.len(), 7);
        let mut prev = whole.prev_log_id;
        for chunk in &chunks {
            assert_eq!(chunk.prev_log_id, prev);
            prev = last_log_id_of::<Rt>(chunk);
        }
        let joined: Vec<Entry> = chunks.into_iter().flat_map(|chunk| chunk.entries).collect();
        assert_eq!(joined, whole.entries);
        // An empty request still yields one chunk.
        assert_eq!(super::split::<Rt>(request(1..1, 1)).len(), 1);
    }
}
