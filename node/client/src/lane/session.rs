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

use super::{Ended, Landed, LaneError};
use crate::wire::lane::{Answered, Ask, Asking, End, Hello, Outcome, Told, kind};
use crate::wire::problem::code;

const FRAME_ASKS_MAX: usize = 1_024;
/// Larger batches are split. A single command is far smaller.
const FRAME_BYTES: usize = 2 * 1_024 * 1_024;
/// Delay before reconnecting, or retrying on a busy node.
const PAUSE: Duration = Duration::from_millis(50);
const HELLO_WAIT: Duration = Duration::from_secs(5);
/// How long to ignore redirects to an unreachable leader.
const AVOID_MS: u64 = 5_000;
/// Maximum number of known addresses.
const NODES_MAX: usize = 16;

/// A command whose caller is waiting for the result.
pub(super) struct Waiting {
    ask: Ask,
    give_up_ms: u64,
    /// It was sent, and the response is outstanding.
    sent: bool,
    /// Set if an earlier attempt may have taken effect.
    doubt: Option<String>,
    tell: oneshot::Sender<Ended>,
}

impl Waiting {
    /// Boxes the command once, because it is large and moved often.
    pub(super) fn new(request: RequestId, command: Command, events: bool) -> (Box<Self>, oneshot::Receiver<Ended>) {
        let (tell, told) = oneshot::channel();
        let ask = Ask {
            number: 0,
            request,
            events,
            command,
        };
        let waiting = Self {
            ask,
            give_up_ms: 0,
            sent: false,
            doubt: None,
            tell,
        };
        (Box::new(waiting), told)
    }

    pub(super) fn request(&self) -> RequestId {
        self.ask.request
    }
}

/// State shared by a connection's writer and reader.
#[derive(Default)]
struct InFlight {
    waiting: BTreeMap<u64, Box<Waiting>>,
    /// Commands to resend on the next tick, after a reconnect, a busy response or an unknown outcome.
    again: Vec<u64>,
    /// The leader's address, if it is another node.
    moved: Option<String>,
}

fn held(in_flight: &Mutex<InFlight>) -> MutexGuard<'_, InFlight> {
    in_flight.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a connection ended.
enum Left {
    /// The connection failed.
    Lost(String),
    /// The leader is at this address.
    Moved(String),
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
    patience_ms: u64,
    in_flight: Arc<Mutex<InFlight>>,
    next_number: u64,
}

impl<D: Dial> Driver<D> {
    pub(super) fn new(
        dial: D,
        token: Secret<String>,
        addresses: Vec<String>,
        clock: Arc<dyn Clock>,
        patience: Duration,
    ) -> Self {
        Self {
            dial,
            token,
            addresses,
            avoided: BTreeMap::new(),
            clock,
            patience_ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX),
            in_flight: Arc::default(),
            next_number: 0,
        }
    }

    /// Runs until the queue is closed and every command has a result.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<Box<Waiting>>) {
        let mut reason = String::from("not attempted yet");
        loop {
            for address in self.addresses.clone() {
                match self.connect(&address).await {
                    Ok(channel) => match self.converse(channel, &mut queue).await {
                        Left::Done => return,
                        Left::Lost(why) => {
                            self.doubt(&why);
                            reason = why;
                        }
                        Left::Moved(leader) => {
                            self.doubt("leader changed");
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
            while let Ok(waiting) = queue.try_recv() {
                self.note([waiting]);
            }
            self.expire(&reason);
            if queue.is_closed() && queue.is_empty() && held(&self.in_flight).waiting.is_empty() {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn connect(&mut self, address: &str) -> Result<Channel, String> {
        let mut channel = self.dial.dial(address).await?;
        let hello = Hello {
            token: self.token.expose().clone(),
        };
        let greeting = async {
            let sent = channel.sink.send(frame::encode(kind::HELLO, &hello)).await;
            sent.map_err(|error| error.to_string())?;
            let answer = channel.source.next().await.map_err(|error| error.to_string())?;
            let answer = answer.ok_or("channel closed by the node")?;
            frame::decode::<Answered>(kind::ANSWERED, &answer).map_err(|error| error.to_string())
        };
        match tokio::time::timeout(HELLO_WAIT, greeting).await {
            Err(_) => Err(format!("timed out waiting for {address}")),
            Ok(Err(why)) => Err(format!("at {address}: {why}")),
            Ok(Ok(Answered::Refused(refused))) if refused.code == code::BUSY => Err(refused.detail),
            Ok(Ok(Answered::Refused(refused))) => {
                // Every other node would reject this token too.
                for (_, waiting) in std::mem::take(&mut held(&self.in_flight).waiting) {
                    let refused = Box::new(refused.clone());
                    let _ = waiting.tell.send(Err(LaneError::Refused { refused }));
                }
                Err(refused.detail)
            }
            Ok(Ok(Answered::Welcome { leader, nodes, .. })) => {
                for node in nodes {
                    if !self.addresses.contains(&node) && self.addresses.len() < NODES_MAX {
                        self.addresses.push(node);
                    }
                }
                let mut in_flight = held(&self.in_flight);
                in_flight.moved = leader;
                in_flight.again = in_flight.waiting.keys().copied().collect();
                drop(in_flight);
                Ok(channel)
            }
        }
    }

    /// Sends new commands and retries until the connection ends.
    async fn converse(&mut self, channel: Channel, queue: &mut mpsc::Receiver<Box<Waiting>>) -> Left {
        let Channel { mut sink, source } = channel;
        let mut reading = tokio::spawn(read(source, self.in_flight.clone()));
        let mut pause = tokio::time::interval(PAUSE);
        pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut came = Vec::new();
        let left = loop {
            let sent = tokio::select! {
                count = queue.recv_many(&mut came, FRAME_ASKS_MAX), if !queue.is_closed() || !queue.is_empty() => {
                    match count {
                        0 => Ok(()),
                        _ => {
                            let numbers = self.note(came.drain(..));
                            self.send(&mut *sink, numbers).await
                        }
                    }
                }
                _ = pause.tick() => self.send_again(&mut *sink).await,
                why = &mut reading => {
                    break Left::Lost(why.unwrap_or_else(|_| "reader task failed".to_owned()));
                }
            };
            if let Err(why) = sent {
                break Left::Lost(why);
            }
            let mut in_flight = held(&self.in_flight);
            let moved = in_flight.moved.take();
            if let Some(leader) = moved.filter(|leader| !self.avoids(leader)) {
                break Left::Moved(leader);
            }
            if in_flight.waiting.is_empty() && queue.is_closed() && queue.is_empty() {
                break Left::Done;
            }
        };
        reading.abort();
        left
    }

    /// Assigns sequence numbers and deadlines to new commands. Returns the numbers.
    fn note(&mut self, came: impl IntoIterator<Item = Box<Waiting>>) -> Vec<u64> {
        let give_up_ms = self.clock.boot_ms().saturating_add(self.patience_ms);
        let mut in_flight = held(&self.in_flight);
        let first = self.next_number;
        for mut waiting in came {
            waiting.ask.number = self.next_number;
            waiting.give_up_ms = give_up_ms;
            in_flight.waiting.insert(self.next_number, waiting);
            self.next_number += 1;
        }
        (first..self.next_number).collect()
    }

    async fn send_again(&mut self, sink: &mut dyn FrameSink) -> Result<(), String> {
        self.expire("request timed out");
        let numbers = std::mem::take(&mut held(&self.in_flight).again);
        self.send(sink, numbers).await
    }

    async fn send(&self, sink: &mut dyn FrameSink, numbers: Vec<u64>) -> Result<(), String> {
        for part in numbers.chunks(FRAME_ASKS_MAX) {
            for bytes in self.frames(part) {
                sink.send(bytes).await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Encodes the commands that are still pending and marks them as sent. Halves the batch until each frame fits.
    fn frames(&self, numbers: &[u64]) -> Vec<Bytes> {
        let one = {
            let mut in_flight = held(&self.in_flight);
            for number in numbers {
                if let Some(waiting) = in_flight.waiting.get_mut(number) {
                    waiting.sent = true;
                }
            }
            let waiting = numbers.iter().filter_map(|number| in_flight.waiting.get(number));
            let asks: Vec<&Ask> = waiting.map(|waiting| &waiting.ask).collect();
            if asks.is_empty() {
                return Vec::new();
            }
            frame::encode(kind::ASKED, &Asking { asks })
        };
        match numbers.len() {
            2.. if one.len() > FRAME_BYTES => {
                let (left, right) = numbers.split_at(numbers.len() / 2);
                [self.frames(left), self.frames(right)].concat()
            }
            _ => vec![one],
        }
    }

    /// Records that the commands in flight on a closed connection may have taken effect.
    fn doubt(&self, why: &str) {
        for waiting in held(&self.in_flight).waiting.values_mut() {
            if std::mem::take(&mut waiting.sent) {
                waiting.doubt = Some(why.to_owned());
            }
        }
    }

    /// Fails the commands whose deadline has passed.
    fn expire(&self, reason: &str) {
        let now = self.clock.boot_ms();
        let mut in_flight = held(&self.in_flight);
        let late: Vec<u64> = (in_flight.waiting.iter())
            .filter(|(_, waiting)| waiting.give_up_ms <= now)
            .map(|(number, _)| *number)
            .collect();
        for number in late {
            let Some(waiting) = in_flight.waiting.remove(&number) else {
                continue;
            };
            let unanswered = waiting.sent.then(|| "request timed out".to_owned());
            let _ = waiting.tell.send(Err(match waiting.doubt.or(unanswered) {
                Some(reason) => LaneError::Unknown {
                    request: waiting.ask.request,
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
        match frame::decode::<Told>(kind::TOLD, &bytes) {
            Ok(told) => take(told, &in_flight),
            Err(error) => return error.to_string(),
        }
    }
}

fn take(told: Told, in_flight: &Mutex<InFlight>) {
    let mut in_flight = held(in_flight);
    in_flight.moved = told.leader;
    for End { number, outcome } in told.ends {
        let again = match &outcome {
            Outcome::Unknown { reason } => Some(Some(reason.clone())),
            Outcome::Refused(refused) if refused.code == code::BUSY => Some(None),
            _ => None,
        };
        if let Some(doubt) = again {
            if let Some(waiting) = in_flight.waiting.get_mut(&number) {
                waiting.sent = false;
                waiting.doubt = doubt.or(waiting.doubt.take());
                in_flight.again.push(number);
            }
            continue;
        }
        let Some(waiting) = in_flight.waiting.remove(&number) else {
            continue;
        };
        // The caller may have stopped waiting.
        let _ = waiting.tell.send(match outcome {
            Outcome::Applied { index, events } => Ok(Landed {
                request: waiting.ask.request,
                index,
                events,
            }),
            // The cluster can no longer deduplicate this id, so an earlier attempt may still have been applied.
            Outcome::Refused(refused) if waiting.doubt.is_some() && refused.code == code::REQUEST_TOO_OLD => {
                Err(LaneError::Unknown {
                    request: waiting.ask.request,
                    reason: refused.detail,
                })
            }
            Outcome::Refused(refused) => Err(LaneError::Refused {
                refused: Box::new(refused),
            }),
            Outcome::Unknown { .. } => continue,
        });
    }
}
