//! Streams a lease's logs across its ranks and placements.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::HeaderValue;
use axum::http::header::AUTHORIZATION;
use futures_util::StreamExt;
use futures_util::future::join_all;
use holdfast_client::wire::lease::LogLine;
use holdfast_client::wire::log::{FILTERS, GAP_MARKER, LogOptions};
use holdfast_proto::event::Event;
use holdfast_proto::id::{Attempt, Cursor, Epoch, LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::state::State as Machine;
use tokio::sync::mpsc::Sender;
use tokio::time::{sleep, timeout};

use super::lines::Lines;
use super::start::{Start, locate};
use crate::Api;
use crate::backend::LogRequest;
use crate::forward::member_log;

/// Bytes read at once.
const READ_BYTES: usize = 64 * 1_024;
/// Delay before retrying an empty read or an unreachable node.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Requests to a node that is up before its output is reported as unavailable.
const TRIES: u32 = 3;
/// How long to keep following after the lease ends. The remaining output is then read without a time limit.
const FOLLOW_GRACE: Duration = Duration::from_secs(5);

/// Timeout for a node's response headers. A hung node accepts the connection but never responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout of a remote stream. A healthy node sends a keepalive every 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum events scanned for a lease's earlier placements.
const EVENTS_MAX: usize = 10_000;
/// Why a log ends in a gap. Eviction and failed writes both leave an empty segment.
const EVICTED: &str = "output was deleted because the node was short of disk space";

/// A read position in one rank's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// Epoch of the placement that wrote the log.
    pub epoch: Epoch,
    /// Bytes read.
    pub position: u64,
}

/// Streams one lease's logs to one client.
pub struct LogFollower {
    /// Shared API state.
    pub api: Api,
    /// The lease.
    pub lease: LeaseId,
    /// Restricts the stream to this rank.
    pub rank: Option<u32>,
    /// Keeps streaming until the lease ends.
    pub follow: bool,
    /// The client's read position for each rank.
    pub places: Mutex<BTreeMap<u32, LogPosition>>,
    /// The client's credentials, exchanged for a grant when reading from another node.
    pub authorization: Option<HeaderValue>,
    /// Channel to the client.
    pub out: Sender<LogLine>,
}

/// A lease's epoch, attempt and status. A change in any of them may bring new output.
type LeaseProgress = (Epoch, Attempt, LeaseStatus);
/// Ranks and their nodes.
type RankNodes = Vec<(u32, NodeId)>;
/// Where `tail` and `since` make each log start, by epoch and rank; or why they cannot be applied to it.
type Starts = BTreeMap<(Epoch, u32), Result<Start, String>>;

impl LogFollower {
    /// Streams all ranks one placement at a time, starting at the client's position.
    pub async fn run(&self) {
        self.read(LogOptions::default()).await;
    }

    /// As [`Self::run`], with options.
    pub(super) async fn read(&self, options: LogOptions) {
        let (mut announced_epoch, raw) = (self.last_read_epoch(), options.raw);
        let mut next_epoch = announced_epoch.unwrap_or_default();
        let mut starts = self.starts(next_epoch, options).await;
        while let Some((progress, members)) = self.last_placement().await {
            for (epoch, mut members) in self.earlier_placements(next_epoch, progress.0).await {
                members.retain(|(rank, _)| !matches!(starts.get(&(epoch, *rank)), Some(Ok(start)) if start.empty));
                self.seek(&mut starts, epoch, &members, raw).await;
                self.send_heading(&mut announced_epoch, epoch, &members).await;
                self.stream_ranks(&members, epoch, false, raw).await;
            }
            next_epoch = progress.0;
            if !members.is_empty() {
                self.seek(&mut starts, progress.0, &members, raw).await;
                self.send_heading(&mut announced_epoch, progress.0, &members).await;
                tokio::select! {
                    () = self.stream_ranks(&members, progress.0, self.follow, raw) => {}
                    // A slow client may still be far behind.
                    () = self.superseded(progress.0), if self.follow => self.stream_ranks(&members, progress.0, false, raw).await,
                    () = self.out.closed() => return,
                }
                next_epoch = progress.0.next();
            }
            if progress.2.is_ended() || !self.follow {
                return;
            }
            tokio::select! {
                () = self.changed(progress) => {}
                () = self.out.closed() => return,
            }
        }
    }

    /// Resolves `tail` and `since` from the newest placement backwards, for the ranks that the client is not resuming.
    async fn starts(&self, first: Epoch, options: LogOptions) -> Starts {
        let mut starts = Starts::new();
        if !options.filters() {
            return starts;
        }
        let Some((progress, members)) = self.last_placement().await else {
            return starts;
        };
        let resumed = self.places.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut placements = self.earlier_placements(first, progress.0).await;
        placements.push((progress.0, members));
        let mut counted = BTreeMap::<u32, u64>::new();
        for (epoch, mut members) in placements.into_iter().rev() {
            members.retain(|(rank, _)| !resumed.contains_key(rank));
            let located = members.into_iter().map(|(rank, node)| {
                let tail = options
                    .tail
                    .map(|tail| tail.saturating_sub(counted.get(&rank).copied().unwrap_or(0)));
                async move {
                    if tail == Some(0) && epoch < progress.0 {
                        return (
                            rank,
                            Ok(Start {
                                empty: true,
                                ..Start::default()
                            }),
                        );
                    }
                    (
                        rank,
                        self.start(rank, node, epoch, LogOptions { tail, ..options }).await,
                    )
                }
            });
            let located = join_all(located).await;
            for (rank, start) in located {
                let lines = counted.entry(rank).or_default();
                *lines = lines.saturating_add(start.as_ref().map_or(0, |start| start.lines));
                starts.insert((epoch, rank), start);
            }
        }
        starts
    }

    async fn start(&self, rank: u32, node: NodeId, epoch: Epoch, options: LogOptions) -> Result<Start, String> {
        let parts = self.api.parts();
        if node == parts.node {
            return locate(self.api.logs(), self.lease, epoch, options)
                .await
                .map_err(|error| error.to_string());
        }
        let label = label(&parts.committed.state(), node);
        let unreachable = || format!("{label} is unreachable");
        let query = format!("&locate=true{}", options.query());
        let response = self
            .fetch(rank, node, epoch, false, &query)
            .await
            .ok_or_else(unreachable)?;
        if !response.headers().contains_key(FILTERS) {
            return Err(format!("{label} runs an older version"));
        }
        timeout(RESPONSE_TIMEOUT, response.json())
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(unreachable)
    }

    /// Seeks each rank of a placement to its start, consuming its entry in `starts`.
    async fn seek(&self, starts: &mut Starts, epoch: Epoch, members: &[(u32, NodeId)], raw: bool) {
        for &(rank, _) in members {
            match starts.remove(&(epoch, rank)) {
                // The empty record lets a client resume from here, even if this rank writes nothing before it reconnects.
                Some(Ok(start)) if raw => _ = self.emit(LogLine::output(rank, epoch.0, start.position, b"")).await,
                Some(Ok(Start { position, .. })) => self.advance(rank, LogPosition { epoch, position }),
                Some(Err(why)) => {
                    let text = format!("cannot apply tail or since to rank {rank} of epoch {epoch}: {why}");
                    self.note(rank, epoch, text).await;
                }
                None => {}
            }
        }
    }

    /// Reads the output that was written on this node.
    pub async fn read_local(&self, rank: u32, epoch: Epoch, follow: bool) {
        self.stream_local(rank, epoch, follow, false).await;
    }

    /// As [`Self::read_local`]; when `raw`, in chunks of exact bytes instead of lines.
    pub(super) async fn stream_local(&self, rank: u32, epoch: Epoch, follow: bool, raw: bool) {
        let text = |(position, text): (u64, String)| LogLine::output(rank, epoch.0, position, text.as_bytes());
        let exact = |(position, bytes): (u64, Vec<u8>)| LogLine::output(rank, epoch.0, position, &bytes);
        let mut lines = Lines::from(self.position(rank, epoch));
        while !self.out.is_closed() {
            let request = self.request(epoch, lines.end(), follow);
            let chunk = match self.api.logs().read(request).await {
                Ok(chunk) => chunk,
                Err(why) => {
                    self.note(rank, epoch, format!("the rest of epoch {epoch} is missing: {why}"))
                        .await;
                    break;
                }
            };
            let mut bytes = &chunk.bytes[..];
            if chunk.from > lines.end() {
                // Rotation may have cut a character in two: skip its UTF-8 continuation bytes.
                let cut = bytes.iter().take(3).take_while(|byte| **byte & 0xc0 == 0x80).count();
                bytes = &bytes[cut..];
                let from = chunk.from + cut as u64;
                let lost = from - lines.end();
                let note = match chunk.bytes.is_empty() {
                    true => format!("{GAP_MARKER} from rank {rank} in epoch {epoch}: {EVICTED}"),
                    false => format!("{lost} {GAP_MARKER}: older output was discarded"),
                };
                self.note(rank, epoch, note).await;
                lines.skip_to(from);
            }
            let records: Vec<LogLine> = match raw {
                true => lines.push_raw(bytes, false).into_iter().map(exact).collect(),
                false => lines.push(bytes).into_iter().map(text).collect(),
            };
            for record in records {
                if !self.emit(record).await {
                    return;
                }
            }
            if chunk.bytes.is_empty() {
                if chunk.ended || !follow {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
        }
        let rest = match raw {
            true => lines.push_raw(b"", true).map(exact),
            false => lines.finish().map(text),
        };
        if let Some(rest) = rest {
            self.emit(rest).await;
        }
    }

    /// Returns the latest epoch that the client has read.
    fn last_read_epoch(&self) -> Option<Epoch> {
        let places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        places.values().map(|log_position| log_position.epoch).max()
    }

    /// Returns the placements from epoch `known` up to but excluding `current`.
    async fn earlier_placements(&self, known: Epoch, current: Epoch) -> Vec<(Epoch, RankNodes)> {
        if current.0 <= 1 || known >= current {
            return Vec::new();
        }
        let committed = &self.api.parts().committed;
        let records = committed.lease_events(self.lease, Cursor::default(), EVENTS_MAX).await;
        let records = records.unwrap_or_default();
        let placed = records.iter().filter_map(|record| match &record.event {
            Event::PlacementCommitted { epoch, allocations, .. } if *epoch >= known && *epoch < current => {
                let members = allocations.iter().map(|member| (member.rank, member.node));
                let wanted = members.filter(|(rank, _)| self.rank.is_none_or(|only| only == *rank));
                Some((*epoch, wanted.collect()))
            }
            _ => None,
        });
        placed.collect()
    }

    /// Sends a heading with the epoch and its nodes, unless the lease has had only one placement.
    async fn send_heading(&self, announced_epoch: &mut Option<Epoch>, epoch: Epoch, members: &[(u32, NodeId)]) {
        let moved = announced_epoch
            .replace(epoch)
            .map_or(epoch.0 > 1 || self.has_moved(epoch), |last| last != epoch);
        if let Some((rank, _)) = members.first().filter(|_| moved) {
            let state = self.api.parts().committed.state();
            let mut labels: Vec<String> = members.iter().map(|(_, node)| label(&state, *node)).collect();
            labels.dedup();
            self.note(*rank, epoch, format!("— epoch {epoch} on {} —", labels.join(", ")))
                .await;
        }
    }

    /// Whether the lease has a placement after `epoch`.
    fn has_moved(&self, epoch: Epoch) -> bool {
        self.current_placement().is_some_and(|(progress, _)| progress.0 > epoch)
    }

    /// Sends the client a status note, separate from the workload's output.
    async fn note(&self, rank: u32, epoch: Epoch, text: String) {
        let position = self.position(rank, epoch);
        // A disconnect is detected when the next line is sent.
        let _ = self
            .out
            .send(LogLine {
                rank,
                epoch: epoch.0,
                position,
                text: String::new(),
                note: Some(text),
                base64: None,
            })
            .await;
    }

    /// As [`Self::current_placement`], but falls back to the event log for a pruned lease. The end reason is then a placeholder.
    pub(super) async fn last_placement(&self) -> Option<(LeaseProgress, RankNodes)> {
        if let Some(found) = self.current_placement() {
            return Some(found);
        }
        let (epoch, members) = self.earlier_placements(Epoch(0), Epoch(u32::MAX)).await.pop()?;
        Some((
            (epoch, Attempt::default(), LeaseStatus::Ended(EndReason::Completed)),
            members,
        ))
    }

    fn current_placement(&self) -> Option<(LeaseProgress, RankNodes)> {
        let state = self.api.parts().committed.state();
        let lease = state.leases.get(&self.lease)?;
        let placement = lease.placement.as_ref();
        let members = placement.into_iter().flat_map(|placement| &placement.members);
        let wanted = members.map(|member| (member.allocation.rank, member.allocation.node));
        let members = wanted
            .filter(|(rank, _)| self.rank.is_none_or(|only| only == *rank))
            .collect();
        let attempt = placement.map(|placement| placement.attempt).unwrap_or_default();
        Some(((lease.epoch, attempt, lease.status), members))
    }

    /// Waits until the lease's epoch, attempt or status changes, or the lease is pruned.
    async fn changed(&self, progress: LeaseProgress) {
        let committed = &self.api.parts().committed;
        loop {
            let index = committed.state().applied.index;
            match self.current_placement() {
                Some((now, _)) if now == progress => committed.advanced(index).await,
                _ => return,
            }
        }
    }

    /// Waits until the placement is replaced or pruned, or until [`FOLLOW_GRACE`] after the lease ends.
    async fn superseded(&self, epoch: Epoch) {
        let committed = &self.api.parts().committed;
        loop {
            let index = committed.state().applied.index;
            match self.current_placement() {
                Some((progress, _)) if progress.0 == epoch && progress.2.is_ended() => {
                    return sleep(FOLLOW_GRACE).await;
                }
                Some((progress, _)) if progress.0 == epoch => committed.advanced(index).await,
                _ => return,
            }
        }
    }

    async fn stream_ranks(&self, members: &[(u32, NodeId)], epoch: Epoch, follow: bool, raw: bool) {
        let streams = members.iter().map(|&(rank, node)| {
            let source = match members.len() {
                1 => format!("epoch {epoch}"),
                _ => format!("rank {rank} in epoch {epoch}"),
            };
            self.stream_rank(rank, node, epoch, source, follow, raw)
        });
        join_all(streams).await;
    }

    /// Streams one rank's log. `source` names it in the note that reports an unreachable node.
    async fn stream_rank(&self, rank: u32, node: NodeId, epoch: Epoch, source: String, follow: bool, raw: bool) {
        if node == self.api.parts().node {
            return self.stream_local(rank, epoch, follow, raw).await;
        }
        let mut notified = false;
        loop {
            let Err(why) = self.stream_remote(rank, node, epoch, follow, raw).await else {
                return;
            };
            if !notified {
                let status = self
                    .api
                    .parts()
                    .committed
                    .state()
                    .nodes
                    .get(&node)
                    .map(|known| known.status);
                let consequence = if follow {
                    "waiting for it"
                } else if status.is_some_and(|status| status != NodeStatus::Removed) {
                    "that part is unavailable until the node returns"
                } else {
                    "that part is missing"
                };
                let note = format!("the output of {source} is on {why}; {consequence}");
                self.note(rank, epoch, note).await;
                notified = true;
            }
            if !follow || self.out.is_closed() {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Streams a rank's log from another node. The error names the node and explains why the stream is incomplete.
    async fn stream_remote(
        &self,
        rank: u32,
        node: NodeId,
        epoch: Epoch,
        follow: bool,
        raw: bool,
    ) -> Result<(), String> {
        let state = self.api.parts().committed.state();
        let label = label(&state, node);
        let known = state.nodes.get(&node).map(|known| (known.status, known.since));
        let reason = || match known {
            None => format!("{label}, which is no longer in the cluster"),
            Some((NodeStatus::Unreachable | NodeStatus::Lost, since)) => {
                format!("{label}, which has been unreachable since {since}")
            }
            Some((NodeStatus::Removed, _)) => format!("{label}, which was removed"),
            Some((NodeStatus::Joined | NodeStatus::Ready, _)) => format!("{label}, which is not responding"),
        };
        let response = self
            .fetch(rank, node, epoch, follow, &format!("&raw={raw}"))
            .await
            .ok_or_else(reason)?;
        let mut bytes = response.bytes_stream();
        let mut lines = Lines::of_json();
        while let Some(chunk) = timeout(IDLE_TIMEOUT, bytes.next()).await.map_err(|_| reason())? {
            let chunk = chunk.map_err(|_| reason())?;
            for (_, text) in lines.push(&chunk) {
                if text.trim_end().is_empty() {
                    continue; // Keepalive.
                }
                let line = serde_json::from_str::<LogLine>(&text).map_err(|_| reason())?;
                if !self.emit(line).await {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Sends a log request to a rank's node, falling back to a node that received a copy during a drain.
    async fn fetch(
        &self,
        rank: u32,
        node: NodeId,
        epoch: Epoch,
        follow: bool,
        extra_query: &str,
    ) -> Option<reqwest::Response> {
        let copy = || async move {
            // A rank that may still be running has no copy. Skip the search, because following clients retry often.
            if self.api.parts().committed.state().leases_on(node).contains(&self.lease) {
                return None;
            }
            let search = self.api.jobs().ok()?.log_holder(node, self.lease, epoch);
            let (holder, extra_query) = (search.await?, format!("{extra_query}&origin={node}"));
            self.send(rank, holder, epoch, false, &extra_query).await
        };
        // Try the copy first, to avoid waiting for a powered-off node to time out.
        let is_up = self.api.parts().committed.state().is_up(node);
        if !is_up && let Some(response) = copy().await {
            return Some(response);
        }
        let clock = &self.api.parts().clock;
        let started_ms = clock.boot_ms();
        for tried in 1..=TRIES {
            if let Some(response) = self.send(rank, node, epoch, follow, extra_query).await {
                return Some(response);
            }
            let timed_out = Duration::from_millis(clock.boot_ms() - started_ms) >= RESPONSE_TIMEOUT;
            if tried == TRIES || timed_out || !self.api.parts().committed.state().is_up(node) {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        if is_up { copy().await } else { None }
    }

    /// Sends a log request to a node, with `extra_query` appended to its query string.
    async fn send(
        &self,
        rank: u32,
        node: NodeId,
        epoch: Epoch,
        follow: bool,
        extra_query: &str,
    ) -> Option<reqwest::Response> {
        let parts = self.api.parts();
        let address = parts.committed.state().nodes.get(&node)?.spec.address.to_string();
        let position = self.position(rank, epoch);
        let mut request = member_log(&parts.peers, &address, self.lease, rank, epoch, position, follow)
            .build()
            .ok()?;
        let stream = self.api.log_stream.as_ref().map(|(stream, _)| *stream);
        let stream = LogOptions {
            stream,
            ..LogOptions::default()
        }
        .query();
        let query = format!("{}{extra_query}{stream}", request.url().query()?);
        request.url_mut().set_query(Some(&query));
        if let Some(authorization) = &self.authorization {
            let grant = crate::auth::grant::exchange(&self.api, authorization, node, self.lease).await?;
            request.headers_mut().insert(AUTHORIZATION, grant);
        }
        let response = timeout(RESPONSE_TIMEOUT, parts.peers.execute(request)).await.ok()?;
        response.and_then(reqwest::Response::error_for_status).ok()
    }

    fn request(&self, epoch: Epoch, after: u64, follow: bool) -> LogRequest {
        LogRequest {
            lease: self.lease,
            epoch,
            after,
            bytes_max: READ_BYTES,
            wait: follow,
        }
    }

    /// Returns a rank's read position in `epoch`. Each placement's log starts at 0.
    fn position(&self, rank: u32, epoch: Epoch) -> u64 {
        let places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        places
            .get(&rank)
            .filter(|log_position| log_position.epoch == epoch)
            .map_or(0, |log_position| log_position.position)
    }

    /// Sends a line and advances the position. Returns false if the client has disconnected.
    async fn emit(&self, line: LogLine) -> bool {
        let log_position = LogPosition {
            epoch: Epoch(line.epoch),
            position: line.position,
        };
        let rank = line.rank;
        let sent = self.out.send(line).await.is_ok();
        if sent {
            self.advance(rank, log_position);
        }
        sent
    }

    fn advance(&self, rank: u32, log_position: LogPosition) {
        self.places
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(rank, log_position);
    }
}

/// Returns a node's label, or its ID if the node is unknown.
fn label(state: &Machine, node: NodeId) -> String {
    let known = state.nodes.get(&node);
    known.map_or_else(|| node.to_string(), |known| known.spec.label.to_string())
}

released_names!(log::follow);
