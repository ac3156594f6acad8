//! The server side of the client lane ([`holdfast_client::wire::lane`]): pipelined commands as rkyv frames over QUIC.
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

use crate::auth::{Caller, Needs, identify};
use crate::command::{Done, issue_many};
use crate::middleware::{busy, voters};
use crate::problem::Failure;
use crate::{Api, event, revocation};

/// Time for a client to send its token after opening a channel.
const HELLO_WAIT: Duration = Duration::from_secs(10);
/// Maximum frames in flight per channel. Further frames stay unread, which applies backpressure.
const GROUPS_MAX: usize = 256;
/// Frames with fewer commands are handled on the thread that read them. Offloading adds two thread wakeups to the
/// latency, each about as costly as the commands.
const HANDED_OVER_MIN: usize = 32;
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

    async fn serve(self, mut channel: Channel, send_away: Offload) {
        let greeting = match tokio::time::timeout(HELLO_WAIT, greeted(&mut *channel.source)).await {
            Ok(Some(Ok(greeting))) => greeting,
            Ok(Some(Err(failure))) => return turn_away(&mut channel, &failure).await,
            Ok(None) | Err(_) => return,
        };
        // Authenticate first, so that clients without a valid token cannot use up stream slots.
        let caller = identify(&self.api, &greeting.bearer).await;
        let caller = match caller.and_then(|caller| caller.check(Needs::AnyToken).map(|()| caller)) {
            Err(failure) => return turn_away(&mut channel, &failure).await,
            Ok(caller) => caller,
        };
        match greeting.events {
            Some(query) => {
                send_away();
                // However the task ends, the channel is closed.
                drop(self.runtime.clone().spawn(self.subscribe(caller, query, channel)).await);
            }
            None => {
                let _slot = match self.api.admit_stream(&caller.party()) {
                    Ok(slot) => slot,
                    Err(failure) => return turn_away(&mut channel, &failure).await,
                };
                if channel.sink.send(self.welcome()).await.is_ok() {
                    // Keep the channel open for a while to reject commands with the reason. Closing it leaves their
                    // outcome unknown.
                    let revoked = async {
                        revocation::ended(&self.api, &caller, &revocation::Subject::default()).await;
                        tokio::time::sleep(self.api.limits().slow_after).await;
                    };
                    tokio::select! {
                        () = self.clone().converse(greeting.bearer, channel) => {}
                        () = revoked => {}
                    }
                }
            }
        }
    }

    async fn subscribe(self, caller: Caller, query: String, mut channel: Channel) {
        match event::channel::open(&self.api, caller, &query).await {
            Err(failure) => turn_away(&mut channel, &failure).await,
            Ok(pieces) => {
                if channel.sink.send(self.welcome()).await.is_ok() {
                    event::channel::carry(channel, pieces).await;
                }
            }
        }
    }

    fn welcome(&self) -> bytes::Bytes {
        let parts = self.api.parts();
        let welcome = HelloResponse::Welcome {
            node: parts.node,
            leader: self.leader_elsewhere(),
            nodes: voters(&parts.committed.state()).collect(),
        };
        frame::encode(kind::HELLO_RESPONSE, &welcome)
    }

    /// Returns the leader's address, unless this node is the leader.
    fn leader_elsewhere(&self) -> Option<String> {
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
    async fn converse(self, bearer: BearerToken, channel: Channel) {
        let Channel { sink, source } = channel;
        let (tell, told) = mpsc::channel(GROUPS_MAX);
        let reading = self.read(&bearer, source, tell);
        tokio::pin!(reading);
        let writing = self.write(sink, told);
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
        tell: mpsc::Sender<Vec<CommandResult>>,
    ) {
        let places = Arc::new(Semaphore::new(GROUPS_MAX));
        while let Ok(place) = places.clone().acquire_owned().await {
            let Ok(Some(bytes)) = source.next().await else { return };
            let asked: CommandBatch = match frame::decode(kind::COMMANDS, &bytes) {
                Ok(asked) => asked,
                Err(error) => {
                    tracing::debug!(%error, "client sent an invalid frame");
                    return;
                }
            };
            let caller = identify(&self.api, bearer).await;
            let runtime = match asked.asks.len() {
                ..HANDED_OVER_MIN => Handle::current(),
                _ => self.runtime.clone(),
            };
            let answered = self.clone().answer(caller, asked.asks, bytes.len());
            let tell = tell.clone();
            runtime.spawn(async move {
                // Fails only if the client has disconnected.
                let _ = tell.send(answered.await).await;
                drop(place);
            });
        }
    }

    fn answer(
        self,
        caller: Result<Caller, Failure>,
        asks: Vec<CommandRequest>,
        bytes: usize,
    ) -> impl Future<Output = Vec<CommandResult>> + Send {
        let admitted = caller.and_then(|caller| {
            let slot = self.api.admit_requests(&caller.party(), asks.len())?;
            Ok((caller, slot))
        });
        async move {
            let events = asks.iter().any(|ask| ask.events);
            let (numbers, mut orders): (Vec<_>, Vec<_>) = asks
                .into_iter()
                .map(|ask| ((ask.number, ask.events), (ask.request, ask.command)))
                .unzip();
            let mut ends = match admitted {
                Ok((caller, slot)) => {
                    orders.truncate(slot.count());
                    issue_many(&self.api, &caller, orders, bytes, events).await
                }
                Err(failure) => vec![Err(failure); numbers.len()],
            };
            ends.resize_with(numbers.len(), || Err(busy()));
            self.count(&ends);
            let told = numbers.into_iter().zip(ends);
            told.map(|((number, events), end)| CommandResult {
                number,
                outcome: outcome(end, events),
            })
            .collect()
        }
    }

    fn count(&self, ends: &[Result<Done, Failure>]) {
        let applied = ends.iter().filter(|end| end.is_ok()).count();
        self.api
            .requests
            .add(&Method::POST, PATH, StatusCode::OK, applied as u64);
        for failure in ends.iter().filter_map(|end| end.as_ref().err()) {
            let status = StatusCode::from_u16(failure.problem().status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            self.api.requests.add(&Method::POST, PATH, status, 1);
        }
    }

    /// Writes outcomes, coalescing all that are ready into one frame.
    async fn write(&self, mut sink: Box<dyn FrameSink>, mut told: mpsc::Receiver<Vec<CommandResult>>) {
        while let Some(mut ends) = told.recv().await {
            while let Ok(more) = told.try_recv() {
                ends.extend(more);
            }
            let told = ResultBatch {
                leader: self.leader_elsewhere(),
                ends,
            };
            if sink.send(frame::encode(kind::RESULTS, &told)).await.is_err() {
                return;
            }
        }
        // The client may be gone already.
        let _ = sink.finish().await;
    }
}

impl ClientService for LaneService {
    fn serve(self: Arc<Self>, channel: Channel, send_away: Offload) -> BoxFuture<'static, ()> {
        Box::pin(Self::serve((*self).clone(), channel, send_away))
    }
}

/// The content of a channel's first frame.
struct Greeting {
    bearer: BearerToken,
    /// The event query, if the channel is a subscription.
    events: Option<String>,
}

/// Reads the handshake. Returns `None` if the channel closes or the frame cannot be decoded.
async fn greeted(source: &mut dyn FrameSource) -> Option<Result<Greeting, Failure>> {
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
    let greeting = |bearer| Greeting { bearer, events };
    Some(token.parse().map(greeting).map_err(malformed))
}

async fn turn_away(channel: &mut Channel, failure: &Failure) {
    let refused = HelloResponse::Refused(ErrorResponse::from(failure.problem()));
    // Best effort: the client may have disconnected.
    if channel
        .sink
        .send(frame::encode(kind::HELLO_RESPONSE, &refused))
        .await
        .is_ok()
    {
        let _ = channel.sink.finish().await;
    }
}

fn outcome(end: Result<Done, Failure>, events: bool) -> Outcome {
    match end {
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
