//! The server of the binary client protocol ([`holdfast_client::wire::lane`]): pipelined commands as rkyv frames over
//! QUIC.
//!
//! It shares [`crate::auth`], [`crate::command`] and the limits of [`Api`] with HTTP. Every command that is read gets
//! an outcome. The token is verified again for each frame, so a revocation takes effect at the next one.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use futures_util::future::BoxFuture;
use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::deliver;
use holdfast_client::wire::deliver::Subscribe;
use holdfast_client::wire::lane::{
    CommandBatch, CommandRequest, CommandResult, ErrorResponse, Hello, HelloResponse, Outcome, ResultBatch, kind,
};
use holdfast_client::wire::problem::code;
use holdfast_net::router::{ClientService, Offload};
use holdfast_net::{Channel, FrameSink, FrameSource};
use holdfast_proto::frame;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use crate::auth::{AuthPolicy, Caller, authenticate};
use crate::command::{AppliedCommand, issue_many};
use crate::middleware::{busy, replicas};
use crate::problem::Failure;
use crate::{Api, event, revocation};

/// Time for a client to send its token after opening a channel.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum frames in flight per channel. Further frames stay unread, which applies backpressure.
const FRAMES_IN_FLIGHT_MAX: usize = 256;
/// Frames with fewer commands are handled on the thread that read them. Offloading adds two thread wakeups to the
/// latency, each about as costly as the commands.
const OFFLOAD_COMMANDS_MIN: usize = 32;
/// The path label of these commands in request metrics.
const PATH: &str = "client-lane";

/// Serves client channels.
#[derive(Clone)]
pub struct LaneService {
    api: Api,
    /// Runs tasks that would otherwise occupy the consensus thread.
    runtime: Handle,
}

impl LaneService {
    /// Creates the service. Subscriptions and large frames are offloaded to the current Tokio runtime.
    pub fn new(api: &Api) -> Self {
        Self {
            api: api.clone(),
            runtime: Handle::current(),
        }
    }

    async fn serve(self, mut channel: Channel, offload: Offload) {
        let handshake = match tokio::time::timeout(HANDSHAKE_TIMEOUT, read_handshake(&mut *channel.source)).await {
            Ok(Some(Ok(handshake))) => handshake,
            Ok(Some(Err(failure))) => return reject(&mut channel, &failure).await,
            Ok(None) | Err(_) => return,
        };
        // Authenticate first, so that clients without a valid token cannot use up stream slots.
        let caller = authenticate(&self.api, &handshake.bearer).await;
        let caller = match caller.and_then(|caller| caller.check(AuthPolicy::AnyToken).map(|()| caller)) {
            Err(failure) => return reject(&mut channel, &failure).await,
            Ok(caller) => caller,
        };
        match handshake.events {
            Some(query) => {
                offload();
                // However the task ends, the channel is closed.
                drop(self.runtime.clone().spawn(self.subscribe(caller, query, channel)).await);
            }
            None => {
                let _slot = match self.api.admit_stream(&self.api.party(&caller)) {
                    Ok(slot) => slot,
                    Err(failure) => return reject(&mut channel, &failure).await,
                };
                if channel.sink.send(self.welcome()).await.is_ok() {
                    // Keep the channel open for a while to reject commands with the reason. Closing it leaves their
                    // outcome unknown.
                    let revoked = async {
                        revocation::ended(&self.api, &caller, &revocation::Subject::default()).await;
                        tokio::time::sleep(self.api.limits().slow_after).await;
                    };
                    tokio::select! {
                        () = self.clone().serve_commands(handshake.bearer, channel) => {}
                        () = revoked => {}
                    }
                }
            }
        }
    }

    async fn subscribe(self, caller: Caller, query: String, mut channel: Channel) {
        match event::channel::open(&self.api, caller, &query).await {
            Err(failure) => reject(&mut channel, &failure).await,
            Ok(chunks) => {
                if channel.sink.send(self.welcome()).await.is_ok() {
                    event::channel::forward(channel, chunks).await;
                }
            }
        }
    }

    fn welcome(&self) -> bytes::Bytes {
        let parts = self.api.parts();
        let welcome = HelloResponse::Welcome {
            node: parts.node,
            leader: self.remote_leader_address(),
            nodes: replicas(&parts.committed.state()),
        };
        frame::encode(kind::HELLO_RESPONSE, &welcome)
    }

    /// Returns the leader's address, unless this node is the leader.
    fn remote_leader_address(&self) -> Option<String> {
        let parts = self.api.parts();
        let leader = parts
            .standing
            .leadership()
            .leader
            .filter(|leader| *leader != parts.node)?;
        let state = parts.committed.state();
        state.nodes.get(&leader).map(|node| node.spec.address.to_string())
    }

    /// Reads commands and writes their outcomes until either side closes.
    async fn serve_commands(self, bearer: BearerToken, channel: Channel) {
        let Channel { sink, source } = channel;
        let (sender, receiver) = mpsc::channel(FRAMES_IN_FLIGHT_MAX);
        let reading = self.read(&bearer, source, sender);
        tokio::pin!(reading);
        let writing = self.write(sink, receiver);
        tokio::pin!(writing);
        tokio::select! {
            // Still report the outcomes of commands in flight.
            () = &mut reading => writing.await,
            // The client disconnected. Proposed commands may still commit.
            () = &mut writing => {}
        }
    }

    async fn read(
        &self,
        bearer: &BearerToken,
        mut source: Box<dyn FrameSource>,
        sender: mpsc::Sender<Vec<CommandResult>>,
    ) {
        let permits = Arc::new(Semaphore::new(FRAMES_IN_FLIGHT_MAX));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok(Some(bytes)) = source.next().await else { return };
            let batch: CommandBatch = match frame::decode(kind::COMMANDS, &bytes) {
                Ok(batch) => batch,
                Err(error) => {
                    tracing::debug!(%error, "client sent an invalid frame");
                    return;
                }
            };
            let caller = authenticate(&self.api, bearer).await;
            // `asks` is the wire name of the batch's requests.
            let runtime = match batch.asks.len() {
                ..OFFLOAD_COMMANDS_MIN => Handle::current(),
                _ => self.runtime.clone(),
            };
            let results = self.clone().execute(caller, batch.asks, bytes.len());
            let sender = sender.clone();
            runtime.spawn(async move {
                // Fails only if the client has disconnected.
                let _ = sender.send(results.await).await;
                drop(permit);
            });
        }
    }

    fn execute(
        self,
        caller: Result<Caller, Failure>,
        requests: Vec<CommandRequest>,
        bytes: usize,
    ) -> impl Future<Output = Vec<CommandResult>> + Send {
        let admitted = caller.and_then(|caller| {
            let slot = self.api.admit_requests(&self.api.party(&caller), requests.len())?;
            Ok((caller, slot))
        });
        async move {
            let events = requests.iter().any(|item| item.events);
            let (numbers, mut commands): (Vec<_>, Vec<_>) = requests
                .into_iter()
                .map(|item| ((item.number, item.events), (item.request, item.command)))
                .unzip();
            let mut results = match admitted {
                Ok((caller, slot)) => {
                    commands.truncate(slot.count());
                    issue_many(&self.api, &caller, commands, bytes, events).await
                }
                Err(failure) => vec![Err(failure); numbers.len()],
            };
            results.resize_with(numbers.len(), || Err(busy()));
            self.count(&results);
            let numbered = numbers.into_iter().zip(results);
            numbered
                .map(|((number, events), result)| CommandResult {
                    number,
                    outcome: outcome(result, events),
                })
                .collect()
        }
    }

    fn count(&self, results: &[Result<AppliedCommand, Failure>]) {
        let applied = results.iter().filter(|result| result.is_ok()).count();
        self.api
            .requests
            .add(&Method::POST, PATH, StatusCode::OK, applied as u64);
        for failure in results.iter().filter_map(|result| result.as_ref().err()) {
            let status = StatusCode::from_u16(failure.problem().status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            self.api.requests.add(&Method::POST, PATH, status, 1);
        }
    }

    /// Writes outcomes, coalescing all that are ready into one frame.
    async fn write(&self, mut sink: Box<dyn FrameSink>, mut outcomes: mpsc::Receiver<Vec<CommandResult>>) {
        while let Some(mut results) = outcomes.recv().await {
            while let Ok(more) = outcomes.try_recv() {
                results.extend(more);
            }
            let outcomes = ResultBatch {
                leader: self.remote_leader_address(),
                ends: results,
            };
            if sink.send(frame::encode(kind::RESULTS, &outcomes)).await.is_err() {
                return;
            }
        }
        // The client may be gone already.
        let _ = sink.finish().await;
    }
}

impl ClientService for LaneService {
    fn serve(self: Arc<Self>, channel: Channel, offload: Offload) -> BoxFuture<'static, ()> {
        Box::pin(Self::serve((*self).clone(), channel, offload))
    }
}

/// The content of a channel's first frame.
struct Handshake {
    bearer: BearerToken,
    /// The event query, if the channel is a subscription.
    events: Option<String>,
}

/// Reads the handshake. Returns `None` if the channel closes or the frame cannot be decoded.
async fn read_handshake(source: &mut dyn FrameSource) -> Option<Result<Handshake, Failure>> {
    let bytes = source.next().await.ok()??;
    let (token, events) = match frame::open(&bytes).ok()? {
        (deliver::kind::SUBSCRIBE, payload) => {
            let Subscribe { token, query } = frame::decode_payload(payload).ok()?;
            (token, Some(query))
        }
        _ => (frame::decode::<Hello>(kind::HELLO, &bytes).ok()?.token, None),
    };
    let malformed = |error: holdfast_base::bearer::BearerError| {
        Failure::new(StatusCode::UNAUTHORIZED, code::TOKEN_MALFORMED, error.to_string())
    };
    let handshake = |bearer| Handshake { bearer, events };
    Some(token.parse().map(handshake).map_err(malformed))
}

async fn reject(channel: &mut Channel, failure: &Failure) {
    let rejection = HelloResponse::Refused(ErrorResponse::from(failure.problem()));
    // Best effort: the client may have disconnected.
    if channel
        .sink
        .send(frame::encode(kind::HELLO_RESPONSE, &rejection))
        .await
        .is_ok()
    {
        let _ = channel.sink.finish().await;
    }
}

fn outcome(result: Result<AppliedCommand, Failure>, events: bool) -> Outcome {
    match result {
        Ok(done) => Outcome::Applied {
            index: done.index,
            events: if events { done.events } else { Vec::new() },
        },
        Err(failure) if failure.problem().code == code::OUTCOME_UNKNOWN => Outcome::Unknown {
            reason: failure.problem().detail.clone(),
        },
        Err(failure) => Outcome::Refused(failure.problem().into()),
    }
}
