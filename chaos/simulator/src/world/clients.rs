//! Drives a simulated cluster's clients, operator and event subscribers.
//!
//! Clients run on their own hosts and reach replicas over the simulated network. After a timeout, a client retries with
//! the same request ID. It reports the final outcome, which may be unknown, to the checkers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_consensus::{Outcome, Propose};
use holdfast_net::{Class, Refusal, Service, Transport};
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::id::{Cursor, NodeId};
use holdfast_proto::node::NodeRole;
use holdfast_proto::rejection::Rejection;
use serde::{Deserialize, Serialize};

use super::assembly::LiveReplica;
use super::clock::true_wall_ms;
use super::cluster::Cluster;
use super::mutation;
use super::reads::{self, Calls};
use crate::check::registers::{CallOutcome, Register};
use crate::check::{Observation, RequestOutcome};
use crate::mutant::Mutant;
use crate::runtime::{self, Host};
use crate::trace::{Kind, digest};
use crate::workload::client::Client;
use crate::workload::setup;

/// The traffic class that stands in for the HTTP API. It also carries checkpoint transfers.
const API_CLASS: Class = Class::Transfer;

/// The base of the clients' host IDs.
pub const CLIENTS: u64 = 1_000;
/// The base of the subscribers' host IDs.
pub const SUBSCRIBERS: u64 = 2_000;

/// Total time for which a client retries a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(6);

/// Timeout for one attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Share of requests that are followed by a read.
const READS_PER_1000: u64 = 600;

/// Time after which [`Mutant::UnknownToldAsDone`] falsely reports success.
const FALSE_ACK_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "it is encoded at once")]
enum Request {
    /// A write.
    Command(Envelope),
    /// A linearizable read.
    Read(Register),
}

impl Request {
    /// Encodes the request as a tag byte and a payload.
    fn encode(&self) -> Bytes {
        let (tag, bytes) = match self {
            Self::Command(envelope) => (0, envelope.encode()),
            Self::Read(register) => (1, serde_json::to_vec(register).expect("plain data serialises").into()),
        };
        [&[tag], bytes.as_ref()].concat().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        match bytes {
            [0, envelope @ ..] => Envelope::decode(envelope)
                .map(Self::Command)
                .map_err(|error| error.to_string()),
            [1, register @ ..] => serde_json::from_slice(register)
                .map(Self::Read)
                .map_err(|error| error.to_string()),
            _ => Err("neither a command nor a read".to_owned()),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Response {
    Applied(u64),
    Refused,
    /// Rejected as too old to deduplicate, so the outcome of an earlier attempt is unknown.
    Forgotten,
    Unknown,
    Value(u64),
}

/// Stands in for a node's HTTP API.
pub struct ApiService {
    live: LiveReplica,
    /// Serves checkpoint requests from other nodes.
    store: Option<Arc<dyn Service>>,
    mutant: Option<Mutant>,
}

impl Service for ApiService {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        if let Some(store) = self.store.clone().filter(|_| from.0 < CLIENTS) {
            return store.call(from, request);
        }
        Box::pin(async move {
            let response = match Request::decode(&request).map_err(Refusal)? {
                Request::Command(envelope) => self.command(envelope).await,
                Request::Read(register) => {
                    let value = reads::linearizable(&self.live, self.mutant, register).await;
                    value.map_or(Response::Unknown, Response::Value)
                }
            };
            let bytes = serde_json::to_vec(&response).map_err(|error| Refusal(error.to_string()))?;
            Ok(bytes.into())
        })
    }
}

impl ApiService {
    async fn command(&self, mut envelope: Envelope) -> Response {
        if self.mutant == Some(Mutant::RetryServedTwice)
            && let Some(request) = &mut envelope.request
        {
            request.random ^= runtime::true_now_ns() << 20;
        }
        let proposed = self.live.replica.propose(envelope);
        let outcome = if self.mutant == Some(Mutant::UnknownToldAsDone) {
            runtime::timeout(FALSE_ACK_DELAY, proposed).await.ok()
        } else {
            Some(proposed.await)
        };
        match outcome {
            Some(Outcome::Applied { index, .. }) if self.falsely_rejects(index) => Response::Refused,
            Some(Outcome::Applied { index, .. }) => Response::Applied(index),
            Some(Outcome::Refused {
                rejection: Rejection::RequestTooOld { .. },
                ..
            }) => Response::Forgotten,
            Some(Outcome::Refused { .. }) => Response::Refused,
            Some(Outcome::Unknown { .. }) => Response::Unknown,
            None => Response::Applied(self.live.state().applied.index),
        }
    }

    fn falsely_rejects(&self, index: u64) -> bool {
        self.mutant == Some(Mutant::DoneToldAsRefused) && index.is_multiple_of(50)
    }
}

/// Serves client requests on a node. Requests from other nodes go to `store`, if there is one.
pub fn serve_api(cluster: &Cluster, host: Host, live: LiveReplica, store: Option<Arc<dyn Service>>) {
    let mutant = cluster.mutant;
    cluster
        .network
        .serve(host, API_CLASS, Arc::new(ApiService { live, store, mutant }));
}

/// Runs a client until [`Cluster::close`] is called.
pub async fn client(cluster: Cluster, number: u64) {
    let mut client = Client::new(number, setup::devices_per_node(), runtime::stream("client", &[number]))
        .with_sandboxes(setup::has_sandboxes())
        .with_billing(setup::has_billing())
        .with_services(setup::has_services());
    let mut replica = usize::try_from(number).unwrap_or(0) % cluster.machines.len();
    let mut reads = runtime::stream("reads", &[number]);
    while !cluster.is_closed() {
        let written = request(&cluster, &mut client, number, &mut replica).await;
        if reads.chance(READS_PER_1000) {
            // Read concurrently with the next request, so that reads do not lower the write rate.
            let register = reads::choose(written, cluster.machines.len() as u64, &mut reads);
            let replica = usize::try_from(reads.below(cluster.machines.len() as u64)).unwrap_or(0);
            runtime::spawn_on(Host(CLIENTS + number), read(cluster.clone(), number, register, replica));
        }
    }
}

/// Performs a linearizable read through one replica.
async fn read(cluster: Cluster, number: u64, register: Register, replica: usize) {
    let host = Host(CLIENTS + number);
    let call = cluster.judge.called(register, None);
    let transport = cluster.network.transport(host);
    let response = send(&transport, cluster.machines[replica].id, &Request::Read(register)).await;
    let ended = match response {
        Some(Response::Value(value)) => CallOutcome::Read(value),
        _ => CallOutcome::Nothing,
    };
    cluster.judge.returned(call, ended);
}

/// Submits one command from a new client. Returns its log index if it was acknowledged.
pub async fn submit_once(cluster: Cluster, number: u64, command: Command) -> Option<u64> {
    let host = Host(CLIENTS + number);
    let mut client = Client::new(number, setup::devices_per_node(), runtime::stream("client", &[number]));
    let envelope = client.request(command, true_wall_ms());
    let result = send_with_retries(&cluster, &mut client, host, &mut 0, &envelope).await;
    record_outcome(&cluster, host, &envelope, result);
    match result {
        RequestOutcome::Acknowledged(index) => Some(index),
        RequestOutcome::Refused | RequestOutcome::Unknown => None,
    }
}

/// Sends the client's next request. Returns the register that it tried to write, if any.
async fn request(cluster: &Cluster, client: &mut Client, number: u64, replica: &mut usize) -> Option<Register> {
    let host = Host(CLIENTS + number);
    runtime::sleep(Duration::from_millis(client.think_ms())).await;
    let envelope = client.next(true_wall_ms());
    let calls = Calls::begin(&cluster.judge, &envelope.command);
    let result = send_with_retries(cluster, client, host, replica, &envelope).await;
    calls.known(result);
    if let RequestOutcome::Acknowledged(index) = result {
        client.acknowledged(&envelope.command, index);
    }
    record_outcome(cluster, host, &envelope, result);
    calls.last
}

/// Reports a request's final outcome to the trace and, through the test oracle (`judge`), to the checkers.
fn record_outcome(cluster: &Cluster, host: Host, envelope: &Envelope, result: RequestOutcome) {
    let request = Client::key(envelope);
    let (outcome, index) = match result {
        RequestOutcome::Acknowledged(index) => (1, index),
        RequestOutcome::Refused => (2, 0),
        RequestOutcome::Unknown => (3, 0),
    };
    runtime::note(host, Kind::Operation, [request.id.random, outcome, index]);
    cluster.judge.count(|counts| match result {
        RequestOutcome::Acknowledged(_) => counts.acknowledged += 1,
        RequestOutcome::Refused => counts.refused += 1,
        RequestOutcome::Unknown => counts.unknown += 1,
    });
    cluster.judge.observe(&Observation::Answered {
        request,
        knowledge: result,
    });
}

async fn send_with_retries(
    cluster: &Cluster,
    client: &mut Client,
    host: Host,
    replica: &mut usize,
    envelope: &Envelope,
) -> RequestOutcome {
    let deadline_ns = runtime::true_now_ns() + u64::try_from(RETRY_TIMEOUT.as_nanos()).unwrap_or(u64::MAX);
    let transport = cluster.network.transport(host);
    let mut may_have_applied = false;
    while runtime::true_now_ns() < deadline_ns {
        let node = cluster.machines[*replica].id;
        // The origin is the node that receives and authenticates the request.
        let request = Envelope {
            origin: node,
            ..envelope.clone()
        };
        match send(&transport, node, &Request::Command(request)).await {
            Some(Response::Applied(index)) => return RequestOutcome::Acknowledged(index),
            Some(Response::Forgotten) if may_have_applied => return RequestOutcome::Unknown,
            Some(Response::Refused | Response::Forgotten) => return RequestOutcome::Refused,
            Some(Response::Unknown | Response::Value(_)) | None => {
                may_have_applied = true;
                let (wait_ms, next) = client.retry(cluster.machines.len());
                runtime::sleep(Duration::from_millis(wait_ms)).await;
                *replica = next;
            }
        }
    }
    RequestOutcome::Unknown
}

/// Sends one request. Returns `None` on a timeout or a transport error.
async fn send(transport: &impl Transport, node: NodeId, request: &Request) -> Option<Response> {
    let response = runtime::timeout(REQUEST_TIMEOUT, transport.call(node, API_CLASS, request.encode())).await;
    let bytes = response.ok()?.ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Proposes the bootstrap commands through the first node, retrying each until its outcome is known.
pub async fn propose_setup(cluster: &Cluster) {
    for mut envelope in setup::commands(&cluster.nodes()) {
        let is_for_learner = |token| {
            cluster
                .nodes()
                .into_iter()
                .any(|node| cluster.is_learner(node) && setup::join_token(node).0 == token)
        };
        match &mut envelope.command {
            Command::CreateJoinToken { token, role, .. } if is_for_learner(*token) => *role = NodeRole::Worker,
            Command::AdmitNode { spec, .. } if cluster.is_learner(spec.node) => spec.role = NodeRole::Worker,
            _ => {}
        }
        while !propose_at_origin(cluster, &envelope).await {
            runtime::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Proposes through the envelope's origin replica. Returns true if the command was applied or rejected.
pub async fn propose_at_origin(cluster: &Cluster, envelope: &Envelope) -> bool {
    let machine = cluster.machines.iter().find(|machine| machine.id == envelope.origin);
    let Some(live) = machine.and_then(super::cluster::Machine::live) else {
        return false;
    };
    let calls = Calls::begin(&cluster.judge, &envelope.command);
    let outcome = live.replica.propose(envelope.clone()).await;
    if let Outcome::Refused { rejection, .. } = &outcome {
        tracing::info!(%rejection, command = envelope.command.name(), "command rejected");
    }
    calls.proposed(&outcome);
    !matches!(outcome, Outcome::Unknown { .. })
}

/// Returns the cursor to resume from if all replicas have discarded the events after `after`, or `None` if any may have
/// them.
fn compacted_everywhere(cluster: &Cluster, after: Cursor) -> Option<Cursor> {
    let compacted_through = |machine: &super::cluster::Machine| machine.live()?.events_after(after, 1).err();
    let all: Option<Vec<Cursor>> = cluster.members().map(compacted_through).collect();
    all?.into_iter().min()
}

/// Runs a subscriber that follows the event log, switching replicas at random.
pub async fn subscriber(cluster: Cluster, number: u64, interval_ms_max: u64) {
    let mut rng = runtime::stream("subscriber", &[number]);
    let mut at = Cursor::default();
    let mut replica = 0;
    loop {
        // Speed up at the end of the run, so that even a slow subscriber catches up.
        let (pause_ms, limit_max) = if cluster.is_quiet() {
            (10, 1_000)
        } else {
            (interval_ms_max, 40)
        };
        runtime::sleep(Duration::from_millis(rng.between(1, pause_ms))).await;
        if rng.chance(100) || cluster.machines[replica].live().is_none() {
            replica = usize::try_from(rng.below(cluster.machines.len() as u64)).unwrap_or(0);
        }
        let limit = usize::try_from(rng.between(1, limit_max)).unwrap_or(1);
        let Some(live) = cluster.machines[replica].live() else {
            continue;
        };
        let applied_index = cluster.judge.applied_index();
        let from = cluster.machines[replica].id;
        let events = match live.events_after(at, limit) {
            Ok(events) => mutation::events(events, cluster.mutant, &mut rng),
            Err(_) => {
                if let Some(through) = compacted_everywhere(&cluster, at) {
                    at = through;
                    let subscriber = number;
                    cluster.judge.observe(&Observation::Skipped { subscriber, through });
                }
                continue;
            }
        };
        for record in events {
            // The checkers have not seen this entry yet, so leave it for the next poll.
            if record.cursor.index > applied_index {
                break;
            }
            at = record.cursor;
            let content = digest(&record.encode());
            let cursor = record.cursor;
            cluster.judge.observe(&Observation::Received {
                subscriber: number,
                from,
                cursor,
                content,
            });
        }
    }
}

released_names!(world::clients);
