//! The background task of a [`super::Lane`]: connects, sends queued commands and delivers their results.
//!
//! A command without a response is resent on the next connection under the same request id. At its deadline it fails as
//! unknown if any attempt may have taken effect, and as unreachable otherwise.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use holdfast_base::env::Clock;
use holdfast_base::identity::secret::Secret;
use holdfast_net::quic::client::ClientSocket;
use holdfast_net::{Channel, FrameSink, FrameSource};
use holdfast_proto::command::Command;
use holdfast_proto::frame;
use holdfast_proto::id::RequestId;
use tokio::sync::{mpsc, oneshot};

use super::{CommandReceipt, LaneError, LaneResult};
use crate::wire::lane::{
    CommandBatchRef, CommandRequest, CommandResult, Hello, HelloResponse, Outcome, ResultBatch, kind,
};
use crate::wire::problem::code;

const BATCH_COMMANDS_MAX: usize = 1_024;
/// Larger batches are split. A single command is far smaller.
const FRAME_BYTES: usize = 2 * 1_024 * 1_024;
/// Delay before reconnecting, or retrying on a busy node.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to ignore redirects to an unreachable leader.
const AVOID_MS: u64 = 5_000;
/// Maximum number of known addresses.
const NODES_MAX: usize = 16;

/// A command whose caller is waiting for the result.
pub(super) struct PendingCommand {
    message: CommandRequest,
    deadline_ms: u64,
    /// It was sent, and the response is outstanding.
    sent: bool,
    /// Set if an earlier attempt may have taken effect.
    unknown_reason: Option<String>,
    reply: oneshot::Sender<LaneResult>,
}

impl PendingCommand {
    /// Boxes the command once, because it is large and moved often.
    pub(super) fn new(
        request: RequestId,
        command: Command,
        events: bool,
    ) -> (Box<Self>, oneshot::Receiver<LaneResult>) {
        let (reply, receiver) = oneshot::channel();
        let message = CommandRequest {
            number: 0,
            request,
            events,
            command,
        };
        let pending = Self {
            message,
            deadline_ms: 0,
            sent: false,
            unknown_reason: None,
            reply,
        };
        (Box::new(pending), receiver)
    }

    pub(super) fn request(&self) -> RequestId {
        self.message.request
    }
}

/// State shared by a connection's writer and reader.
#[derive(Default)]
struct InFlight {
    pending: BTreeMap<u64, Box<PendingCommand>>,
    /// Commands to resend on the next tick, after a reconnect, a busy response or an unknown outcome.
    retries: Vec<u64>,
    /// The leader's address, if it is another node.
    redirect: Option<String>,
}

fn lock(in_flight: &Mutex<InFlight>) -> MutexGuard<'_, InFlight> {
    in_flight.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a connection ended.
enum Disconnect {
    /// The connection failed.
    Lost(String),
    /// The leader is at this address.
    Redirect(String),
    /// All handles were dropped and no command is pending.
    Done,
}

/// Opens channels to nodes. Tests substitute their own transport.
#[doc(hidden)]
pub trait Dial: Send + Sync + 'static {
    /// Opens a channel to the node at `address`.
    fn dial(&self, address: &str) -> impl Future<Output = Result<Channel, String>> + Send;
}

impl Dial for ClientSocket {
    fn dial(&self, address: &str) -> impl Future<Output = Result<Channel, String>> + Send {
        Self::dial(self, address)
    }
}

/// The state of the background task.
pub(super) struct Driver<D> {
    dial: D,
    token: Secret<String>,
    addresses: Vec<String>,
    /// Unreachable nodes, and the boot time until which redirects to them are ignored.
    avoided: BTreeMap<String, u64>,
    clock: Arc<dyn Clock>,
    timeout_ms: u64,
    in_flight: Arc<Mutex<InFlight>>,
    next_number: u64,
}

impl<D: Dial> Driver<D> {
    pub(super) fn new(
        dial: D,
        token: Secret<String>,
        addresses: Vec<String>,
        clock: Arc<dyn Clock>,
        timeout: Duration,
    ) -> Self {
        Self {
            dial,
            token,
            addresses,
            avoided: BTreeMap::new(),
            clock,
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            in_flight: Arc::default(),
            next_number: 0,
        }
    }

    /// Runs until the queue is closed and every command has a result.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<Box<PendingCommand>>) {
        let mut reason = String::from("not attempted yet");
        loop {
            for address in self.addresses.clone() {
                match self.connect(&address).await {
                    Ok(channel) => match self.run_connection(channel, &mut queue).await {
                        Disconnect::Done => return,
                        Disconnect::Lost(why) => {
                            self.mark_unknown(&why);
                            reason = why;
                        }
                        Disconnect::Redirect(leader) => {
                            self.mark_unknown("leader changed");
                            self.prefer(leader);
                            break;
                        }
                    },
                    Err(why) => {
                        let until = self.clock.boot_ms().saturating_add(AVOID_MS);
                        self.avoided.insert(address, until);
                        reason = why;
                    }
                }
                self.expire(&reason);
            }
            // Start the timeouts of queued commands, so that they fail even if no node is reachable.
            while let Ok(pending) = queue.try_recv() {
                self.register([pending]);
            }
            self.expire(&reason);
            if queue.is_closed() && queue.is_empty() && lock(&self.in_flight).pending.is_empty() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn connect(&mut self, address: &str) -> Result<Channel, String> {
        let mut channel = self.dial.dial(address).await?;
        let hello = Hello {
            token: self.token.expose().clone(),
        };
        let handshake = async {
            let sent = channel.sink.send(frame::encode(kind::HELLO, &hello)).await;
            sent.map_err(|error| error.to_string())?;
            let response = channel.source.next().await.map_err(|error| error.to_string())?;
            let response = response.ok_or("channel closed by the node")?;
            frame::decode::<HelloResponse>(kind::HELLO_RESPONSE, &response).map_err(|error| error.to_string())
        };
        match tokio::time::timeout(HELLO_TIMEOUT, handshake).await {
            Err(_) => Err(format!("timed out waiting for {address}")),
            Ok(Err(why)) => Err(format!("at {address}: {why}")),
            Ok(Ok(HelloResponse::Refused(rejection))) if rejection.code == code::BUSY => Err(rejection.detail),
            Ok(Ok(HelloResponse::Refused(rejection))) => {
                // Every other node would reject this token too.
                for (_, pending) in std::mem::take(&mut lock(&self.in_flight).pending) {
                    let error = match &pending.unknown_reason {
                        Some(reason) => LaneError::Unknown {
                            request: pending.message.request,
                            reason: format!("{reason}; reconnect rejected: {}", rejection.detail),
                        },
                        None => LaneError::Refused {
                            refused: Box::new(rejection.clone()),
                        },
                    };
                    let _ = pending.reply.send(Err(error));
                }
                Err(rejection.detail)
            }
            Ok(Ok(HelloResponse::Welcome { leader, nodes, .. })) => {
                for node in nodes {
                    if !self.addresses.contains(&node) && self.addresses.len() < NODES_MAX {
                        self.addresses.push(node);
                    }
                }
                let mut in_flight = lock(&self.in_flight);
                in_flight.redirect = leader;
                in_flight.retries = in_flight.pending.keys().copied().collect();
                drop(in_flight);
                Ok(channel)
            }
        }
    }

    /// Sends new commands and retries until the connection ends.
    async fn run_connection(
        &mut self,
        channel: Channel,
        queue: &mut mpsc::Receiver<Box<PendingCommand>>,
    ) -> Disconnect {
        let Channel { mut sink, source } = channel;
        let mut reader = tokio::spawn(read(source, self.in_flight.clone()));
        let mut retry_timer = tokio::time::interval(RETRY_DELAY);
        retry_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut batch = Vec::new();
        let disconnect = loop {
            let sent = tokio::select! {
                count = queue.recv_many(&mut batch, BATCH_COMMANDS_MAX), if !queue.is_closed() || !queue.is_empty() => {
                    match count {
                        0 => Ok(()),
                        _ => {
                            let numbers = self.register(batch.drain(..));
                            self.send(&mut *sink, numbers).await
                        }
                    }
                }
                _ = retry_timer.tick() => self.send_retries(&mut *sink).await,
                why = &mut reader => {
                    break Disconnect::Lost(why.unwrap_or_else(|_| "reader task failed".to_owned()));
                }
            };
            if let Err(why) = sent {
                break Disconnect::Lost(why);
            }
            let mut in_flight = lock(&self.in_flight);
            let redirect = in_flight.redirect.take();
            if let Some(leader) = redirect.filter(|leader| !self.avoids(leader)) {
                break Disconnect::Redirect(leader);
            }
            if in_flight.pending.is_empty() && queue.is_closed() && queue.is_empty() {
                break Disconnect::Done;
            }
        };
        reader.abort();
        disconnect
    }

    /// Assigns sequence numbers and deadlines to new commands. Returns the numbers.
    fn register(&mut self, batch: impl IntoIterator<Item = Box<PendingCommand>>) -> Vec<u64> {
        let deadline_ms = self.clock.boot_ms().saturating_add(self.timeout_ms);
        let mut in_flight = lock(&self.in_flight);
        let first = self.next_number;
        for mut pending in batch {
            pending.message.number = self.next_number;
            pending.deadline_ms = deadline_ms;
            in_flight.pending.insert(self.next_number, pending);
            self.next_number += 1;
        }
        (first..self.next_number).collect()
    }

    async fn send_retries(&mut self, sink: &mut dyn FrameSink) -> Result<(), String> {
        self.expire("request timed out");
        let numbers = std::mem::take(&mut lock(&self.in_flight).retries);
        self.send(sink, numbers).await
    }

    async fn send(&self, sink: &mut dyn FrameSink, numbers: Vec<u64>) -> Result<(), String> {
        for part in numbers.chunks(BATCH_COMMANDS_MAX) {
            for bytes in self.frames(part) {
                sink.send(bytes).await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Encodes the commands that are still pending and marks them as sent. Halves the batch until each frame fits.
    fn frames(&self, numbers: &[u64]) -> Vec<Bytes> {
        let encoded = {
            let mut in_flight = lock(&self.in_flight);
            for number in numbers {
                if let Some(pending) = in_flight.pending.get_mut(number) {
                    pending.sent = true;
                }
            }
            let pending = numbers.iter().filter_map(|number| in_flight.pending.get(number));
            let commands: Vec<&CommandRequest> = pending.map(|pending| &pending.message).collect();
            if commands.is_empty() {
                return Vec::new();
            }
            frame::encode(kind::COMMANDS, &CommandBatchRef { asks: commands })
        };
        match numbers.len() {
            2.. if encoded.len() > FRAME_BYTES => {
                let (left, right) = numbers.split_at(numbers.len() / 2);
                [self.frames(left), self.frames(right)].concat()
            }
            _ => vec![encoded],
        }
    }

    /// Records that the commands in flight on a closed connection may have taken effect.
    fn mark_unknown(&self, why: &str) {
        for pending in lock(&self.in_flight).pending.values_mut() {
            if std::mem::take(&mut pending.sent) {
                pending.unknown_reason = Some(why.to_owned());
            }
        }
    }

    /// Fails the commands whose deadline has passed.
    fn expire(&self, reason: &str) {
        let now = self.clock.boot_ms();
        let mut in_flight = lock(&self.in_flight);
        let expired: Vec<u64> = (in_flight.pending.iter())
            .filter(|(_, pending)| pending.deadline_ms <= now)
            .map(|(number, _)| *number)
            .collect();
        for number in expired {
            let Some(pending) = in_flight.pending.remove(&number) else {
                continue;
            };
            let timeout_reason = pending.sent.then(|| "request timed out".to_owned());
            let _ = pending.reply.send(Err(match pending.unknown_reason.or(timeout_reason) {
                Some(reason) => LaneError::Unknown {
                    request: pending.message.request,
                    reason,
                },
                None => LaneError::Unreachable {
                    addresses: self.addresses.clone(),
                    reason: reason.to_owned(),
                },
            }));
        }
    }

    /// Whether a node was recently unreachable. If it is the leader, the current node forwards commands to it.
    fn avoids(&self, address: &str) -> bool {
        let until = self.avoided.get(address);
        until.is_some_and(|until| *until > self.clock.boot_ms())
    }

    /// Tries `address` first from now on.
    fn prefer(&mut self, address: String) {
        self.addresses.retain(|known| *known != address);
        self.addresses.insert(0, address);
        self.addresses.truncate(NODES_MAX);
    }
}

/// Delivers results until the connection ends, and returns the reason.
async fn read(mut source: Box<dyn FrameSource>, in_flight: Arc<Mutex<InFlight>>) -> String {
    loop {
        let bytes = match source.next().await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return "channel closed by the node".to_owned(),
            Err(error) => return error.to_string(),
        };
        match frame::decode::<ResultBatch>(kind::RESULTS, &bytes) {
            Ok(batch) => deliver(batch, &in_flight),
            Err(error) => return error.to_string(),
        }
    }
}

fn deliver(batch: ResultBatch, in_flight: &Mutex<InFlight>) {
    let mut in_flight = lock(in_flight);
    in_flight.redirect = batch.leader;
    for CommandResult { number, outcome } in batch.ends {
        let retry = match &outcome {
            Outcome::Unknown { reason } => Some(Some(reason.clone())),
            Outcome::Refused(rejection) if rejection.code == code::BUSY => Some(None),
            _ => None,
        };
        if let Some(unknown_reason) = retry {
            if let Some(pending) = in_flight.pending.get_mut(&number) {
                pending.sent = false;
                pending.unknown_reason = unknown_reason.or(pending.unknown_reason.take());
                in_flight.retries.push(number);
            }
            continue;
        }
        let Some(pending) = in_flight.pending.remove(&number) else {
            continue;
        };
        // The caller may have stopped waiting.
        let _ = pending.reply.send(match outcome {
            Outcome::Applied { index, events } => Ok(CommandReceipt {
                request: pending.message.request,
                index,
                events,
            }),
            // The cluster can no longer deduplicate this id, so an earlier attempt may still have been applied.
            Outcome::Refused(error) if pending.unknown_reason.is_some() && error.code == code::REQUEST_TOO_OLD => {
                Err(LaneError::Unknown {
                    request: pending.message.request,
                    reason: error.detail,
                })
            }
            Outcome::Refused(error) => Err(LaneError::Refused {
                refused: Box::new(error),
            }),
            Outcome::Unknown { .. } => continue,
        });
    }
}
