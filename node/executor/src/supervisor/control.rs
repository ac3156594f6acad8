//! A supervisor's control socket, with one line of JSON per request and response.
//!
//! Each request must carry the nonce from `supervisor.json`, so access to the socket alone grants no control. Clients
//! use a timeout, because a supervisor can stall.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::lifecycle::{Phase, RunRejection, RunRequest};
use super::record::SOCKET_FILE;

/// Maximum request size in bytes.
const REQUEST_MAX: usize = 4 << 10;
/// Maximum response size in bytes.
const RESPONSE_MAX: u64 = 64 << 10;
/// Maximum open connections. The daemon needs one; the rest are for debugging tools.
const CONNECTIONS_MAX: usize = 8;

/// A request and the nonce that authenticates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestEnvelope {
    /// The nonce from `supervisor.json` in the run's directory.
    pub nonce: String,
    /// The request, or `None` to query the status.
    pub order: Option<RunRequest>,
}

/// The status of a run (one execution of a workload on this node), as reported by its supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The run's name.
    pub run: String,
    /// The lifecycle phase.
    #[serde(flatten)]
    pub phase: Phase,
    /// The current fencing deadline, on the boot clock.
    pub deadline_boot_ms: u64,
    /// When the lease expires or runs out of money, on the boot clock.
    pub run_until_boot_ms: Option<u64>,
    /// Time spent frozen so far.
    pub frozen_ms: u64,
    /// Output bytes that could not be written.
    pub output_lost_bytes: u64,
    /// Isolation features and limits that are unavailable.
    pub missing: Vec<String>,
}

/// A supervisor's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunResponse {
    /// The request or status query succeeded.
    Ok(Status),
    /// The request was rejected.
    Refused(RunRejection, Status),
    /// The request was malformed or had the wrong nonce.
    Invalid(String),
}

/// The listening side, polled by the supervisor's loop.
#[derive(Debug)]
pub(super) struct ControlServer {
    listener: UnixListener,
    connections: Vec<Connection>,
    next_id: u64,
    nonce: String,
}

#[derive(Debug)]
struct Connection {
    id: ConnectionId,
    stream: UnixStream,
    received: Vec<u8>,
}

impl ControlServer {
    /// Binds the socket in a run's directory, through `/proc/self/fd` because a socket path is limited to 107 bytes.
    pub(super) fn bind(run_dir: &Path, nonce: String) -> io::Result<Self> {
        let dir = std::fs::File::open(run_dir)?;
        let listener = UnixListener::bind(short_path(&dir))?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            listener,
            connections: Vec::new(),
            next_id: 0,
            nonce,
        })
    }

    /// The descriptors to wait for.
    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let streams = self.connections.iter().map(|connection| connection.stream.as_fd());
        std::iter::once(self.listener.as_fd()).chain(streams)
    }

    /// Returns the complete requests received, each with its connection. A malformed or unauthenticated request gets an
    /// error response, and its connection is closed.
    pub(super) fn requests(&mut self) -> Vec<(ConnectionId, Option<RunRequest>)> {
        while let Ok((stream, _)) = self.listener.accept() {
            if stream.set_nonblocking(true).is_ok() {
                if self.connections.len() == CONNECTIONS_MAX {
                    self.connections.remove(0); // Evict the oldest. A live client reconnects.
                }
                self.next_id += 1;
                self.connections.push(Connection {
                    id: ConnectionId(self.next_id),
                    stream,
                    received: Vec::new(),
                });
            }
        }
        let mut requests = Vec::new();
        let nonce = &self.nonce;
        self.connections
            .retain_mut(|connection| connection.receive(nonce, &mut requests));
        requests
    }

    /// Sends a response. A client that does not read its responses is disconnected.
    pub(super) fn respond(&mut self, to: ConnectionId, response: &RunResponse) {
        self.connections
            .retain_mut(|connection| connection.id != to || connection.send(response));
    }
}

/// Identifies an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectionId(u64);

impl Connection {
    /// Reads the available requests. Returns false if the connection should be closed.
    fn receive(&mut self, nonce: &str, requests: &mut Vec<(ConnectionId, Option<RunRequest>)>) -> bool {
        let mut buffer = [0; 1024];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return false,
                Ok(count) => self.received.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            }
            while let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.received.drain(..=end).collect();
                let reason = match serde_json::from_slice::<RequestEnvelope>(&line) {
                    Ok(request) if request.nonce == nonce => {
                        requests.push((self.id, request.order));
                        continue;
                    }
                    Ok(_) => "wrong nonce".to_owned(),
                    Err(error) => error.to_string(),
                };
                self.send(&RunResponse::Invalid(reason));
                return false;
            }
            if self.received.len() > REQUEST_MAX {
                return false;
            }
        }
    }

    fn send(&mut self, response: &RunResponse) -> bool {
        let Ok(mut text) = serde_json::to_vec(response) else {
            return false;
        };
        text.push(b'\n');
        self.stream.write_all(&text).is_ok()
    }
}

/// The daemon's side of one control connection.
#[derive(Debug)]
pub struct ControlClient {
    stream: BufReader<UnixStream>,
    nonce: String,
}

/// Why a control request failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The supervisor is not listening.
    #[error("could not connect to the supervisor")]
    Connect(#[source] io::Error),
    /// The request timed out, or the connection broke.
    #[error("the supervisor did not respond")]
    Exchange(#[source] io::Error),
    /// The supervisor rejected the request.
    #[error("the supervisor rejected the request: {0}")]
    Refused(RunRejection),
    /// The request was malformed, or the nonce belongs to another supervisor.
    #[error("the supervisor did not accept the request: {0}")]
    Invalid(String),
}

impl ControlClient {
    /// Connects to the socket in a run's directory.
    pub fn connect(run_dir: &Path, nonce: &str, timeout: Duration) -> Result<Self, ControlError> {
        let open = || {
            let dir = std::fs::File::open(run_dir)?;
            let stream = UnixStream::connect(short_path(&dir))?;
            stream.set_read_timeout(Some(timeout))?;
            stream.set_write_timeout(Some(timeout))?;
            Ok(stream)
        };
        let stream = open().map_err(ControlError::Connect)?;
        Ok(Self {
            stream: BufReader::new(stream),
            nonce: nonce.to_owned(),
        })
    }

    /// Sends a request, or a status query if given `None`, and returns the resulting status.
    pub fn send(&mut self, request: Option<RunRequest>) -> Result<Status, ControlError> {
        match self.exchange(request).map_err(ControlError::Exchange)? {
            RunResponse::Ok(status) => Ok(status),
            RunResponse::Refused(reason, _) => Err(ControlError::Refused(reason)),
            RunResponse::Invalid(reason) => Err(ControlError::Invalid(reason)),
        }
    }

    fn exchange(&mut self, request: Option<RunRequest>) -> io::Result<RunResponse> {
        let envelope = RequestEnvelope {
            nonce: self.nonce.clone(),
            order: request,
        };
        let mut text = serde_json::to_vec(&envelope).map_err(io::Error::other)?;
        text.push(b'\n');
        self.stream.get_mut().write_all(&text)?;
        let mut line = String::new();
        (&mut self.stream).take(RESPONSE_MAX).read_line(&mut line)?;
        if line.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        serde_json::from_str(&line).map_err(io::Error::other)
    }
}

fn short_path(dir: &impl AsRawFd) -> String {
    format!("/proc/self/fd/{}/{SOCKET_FILE}", dir.as_raw_fd())
}

released_names!(supervisor::control);
