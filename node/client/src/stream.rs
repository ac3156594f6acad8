//! NDJSON streams with failover between nodes, and the workload [`Log`] built on them.
//!
//! After a disconnect, a log resumes strictly after the last line returned for each rank.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use holdfast_proto::id::LeaseId;
use reqwest::header::{ACCEPT, AUTHORIZATION};
use tokio::time::{Sleep, sleep};

use crate::wire::lease::LogLine;
use crate::wire::log::{FILTERS, LogOptions};
use crate::{Attempt, Client, ClientError, classify};

const LINE_BYTES_MAX: usize = 4 * 1_024 * 1_024;
/// Rounds over all known nodes before opening a stream fails.
const ROUNDS_MAX: u32 = 60;
/// Delay between rounds, and before reopening a broken stream.
pub(crate) const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Nodes send a heartbeat every 5 s. TCP keepalive cannot detect a hung daemon, because its kernel still responds.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Per-node timeout for opening a stream. A read may have to wait for a leader election.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(6);

/// A stream's connection failed.
#[doc(hidden)]
pub enum StreamError {
    /// The connection broke or carried invalid data.
    Cut,
    /// The idle timeout expired.
    Silent,
}

/// Lines of NDJSON from one connection.
#[doc(hidden)]
pub struct Lines {
    /// The node's address.
    pub(crate) address: String,
    /// The node supports `tail` and `since`.
    filters: bool,
    bytes: BoxStream<'static, Result<bytes::Bytes, reqwest::Error>>,
    rest: Vec<u8>,
    ready: VecDeque<Vec<u8>>,
    /// Stored here so that cancelling `next` does not restart it.
    idle_timer: Pin<Box<Sleep>>,
}

impl Lines {
    fn new(address: String, response: reqwest::Response) -> Self {
        Self {
            address,
            filters: response.headers().contains_key(FILTERS),
            bytes: response.bytes_stream().boxed(),
            rest: Vec::new(),
            ready: VecDeque::new(),
            idle_timer: Box::pin(sleep(IDLE_TIMEOUT)),
        }
    }

    /// Returns the next line, or `None` after a clean close. Cancel-safe.
    #[doc(hidden)]
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, StreamError> {
        loop {
            if let Some(line) = self.ready.pop_front() {
                return Ok(Some(line));
            }
            let received = tokio::select! {
                biased;
                received = self.bytes.next() => received,
                () = &mut self.idle_timer => return Err(StreamError::Silent),
            };
            self.idle_timer = Box::pin(sleep(IDLE_TIMEOUT));
            match received {
                None => return Ok(None),
                Some(Err(_)) => return Err(StreamError::Cut),
                Some(Ok(chunk)) => self.split_lines(&chunk)?,
            }
        }
    }

    fn split_lines(&mut self, chunk: &[u8]) -> Result<(), StreamError> {
        self.rest.extend_from_slice(chunk);
        let mut from = 0;
        while let Some(length) = self.rest[from..].iter().position(|byte| *byte == b'\n') {
            self.ready.push_back(self.rest[from..from + length].to_vec());
            from += length + 1;
        }
        self.rest.drain(..from);
        if self.rest.len() > LINE_BYTES_MAX {
            Err(StreamError::Cut)
        } else {
            Ok(())
        }
    }
}

impl Client {
    /// Opens a lease's log. With `follow`, it streams until the lease ends.
    pub fn log(&self, lease: LeaseId, follow: bool) -> Log<'_> {
        Log {
            client: self,
            lease,
            follow,
            rank: None,
            options: LogOptions::default(),
            cursors: BTreeMap::new(),
            lines: None,
            done: false,
        }
    }

    /// Opens an NDJSON stream on the first node that serves it. With `follow`, retries ignore the request timeout.
    #[doc(hidden)]
    pub async fn open(&self, path: &str, follow: bool) -> Result<Lines, ClientError> {
        let (path, start_ms) = (self.read_path(path), self.clock.boot_ms());
        let mut source = None;
        let mut reason = None;
        let mut retryable = None;
        for _ in 0..ROUNDS_MAX {
            for address in self.addresses() {
                let mut request = self
                    .http
                    .get(format!("https://{address}{path}"))
                    .header(ACCEPT, "application/x-ndjson");
                if let Some(authorization) = &self.authorization {
                    request = request.header(AUTHORIZATION, authorization.expose().clone());
                }
                // A hung node accepts the connection but never responds.
                let Ok(sent) = tokio::time::timeout(OPEN_TIMEOUT, request.send()).await else {
                    self.deprioritize(&address);
                    continue;
                };
                match sent {
                    Ok(response) if response.status().is_success() => {
                        self.discover_addresses(&address, response.headers());
                        return Ok(Lines::new(address, response));
                    }
                    Ok(response) => match classify(response).await {
                        Attempt::Rejected(problem) => {
                            self.merge_addresses(&address, std::iter::empty());
                            return Err(ClientError::Refused { problem });
                        }
                        Attempt::Unknown(text) => reason = Some(text),
                        Attempt::Unreachable(error) => source = Some(error),
                        Attempt::Retryable(problem) => retryable = Some(problem),
                        Attempt::Done(_) => {}
                    },
                    Err(error) => source = Some(error.without_url()),
                }
            }
            if !follow && self.timed_out(start_ms, true, retryable.as_deref()) {
                break;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
        let addresses = self.addresses();
        Err(match (reason, retryable) {
            (Some(reason), _) => ClientError::Garbled {
                address: addresses.join(", "),
                reason,
            },
            (None, Some(problem)) => ClientError::Refused { problem },
            (None, None) => ClientError::Unreachable { addresses, source },
        })
    }
}

/// A stream of a workload's output.
pub struct Log<'a> {
    client: &'a Client,
    lease: LeaseId,
    follow: bool,
    rank: Option<u32>,
    options: LogOptions,
    cursors: BTreeMap<u32, (u32, u64)>,
    lines: Option<Lines>,
    done: bool,
}

impl Log<'_> {
    /// Restricts the output to one rank.
    #[must_use]
    pub fn of_rank(mut self, rank: Option<u32>) -> Self {
        self.rank = rank;
        self
    }

    #[doc(hidden)]
    pub fn with_options(mut self, options: LogOptions) -> Self {
        self.options = options;
        self
    }

    /// Returns the next line, or `None` at the end.
    ///
    /// # Errors
    /// If the request is rejected, or reconnection attempts are exhausted.
    pub async fn next(&mut self) -> Result<Option<LogLine>, ClientError> {
        while !self.done {
            if self.lines.is_none() {
                let opened = self.client.open(&self.path(), self.follow).await?;
                let lines = self.lines.insert(opened);
                if self.options.filters() && !lines.filters && self.cursors.is_empty() {
                    let note = Some(format!(
                        "cannot apply tail or since: {} runs an older version",
                        lines.address
                    ));
                    return Ok(Some(LogLine {
                        note,
                        ..LogLine::output(0, 0, 0, b"")
                    }));
                }
            }
            let Some(lines) = &mut self.lines else { continue };
            match lines.next().await {
                Ok(Some(line)) => {
                    let Ok(line) = serde_json::from_slice::<LogLine>(&line) else {
                        continue;
                    };
                    self.cursors.insert(line.rank, (line.epoch, line.position));
                    return Ok(Some(line));
                }
                Ok(None) => self.done = true,
                Err(error) => {
                    if matches!(error, StreamError::Silent) {
                        self.client.deprioritize(&lines.address);
                    }
                    self.lines = None;
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
        }
        Ok(None)
    }

    /// Resumes after the last line, even if the stream has ended.
    pub fn reopen(&mut self) {
        self.lines = None;
        self.done = false;
    }

    fn path(&self) -> String {
        let cursors = self
            .cursors
            .iter()
            .map(|(rank, (epoch, position))| format!("{rank}:{epoch}:{position}"));
        let after = cursors.collect::<Vec<_>>().join(",");
        let after = if after.is_empty() {
            after
        } else {
            format!("&after={after}")
        };
        let rank = self.rank.map(|rank| format!("&rank={rank}")).unwrap_or_default();
        let options = self.options.query();
        format!(
            "/v1/leases/{}/logs?follow={}{rank}{after}{options}",
            self.lease, self.follow
        )
    }
}
