//! Tests of commands over the QUIC client lane, using in-memory channels and no Raft.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_client::lane::*;
use holdfast_client::wire::lane::{HelloResponse, kind};
use holdfast_net::Channel;
use holdfast_net::memory::duplex;
use holdfast_net::router::ClientService;
use holdfast_proto::command::Command;
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_proto::tenant::Role;

use crate::Limits;
use crate::lane::LaneService;
use crate::testing::World;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns both ends of an in-memory channel that buffers 64 frames each way.
pub(crate) fn pair() -> (Channel, Channel) {
    duplex(64)
}

/// Connects the address `leader` to the test cluster, and `follower` to a stub that redirects there. The first `cuts`
/// connections to the leader deliver one frame of commands and then close without a response.
struct TestDialer {
    world: Arc<World>,
    cuts: AtomicUsize,
    dials: Arc<AtomicUsize>,
}

impl Dial for TestDialer {
    async fn dial(&self, address: &str) -> Result<Channel, String> {
        self.dials.fetch_add(1, Ordering::SeqCst);
        let (client_end, server_end) = pair();
        match address {
            "leader" => {
                let cut = self
                    .cuts
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
                tokio::spawn(serve(self.world.clone(), server_end, cut.is_ok()));
                Ok(client_end)
            }
            "crashing" => {
                tokio::spawn(close_after_one_batch(server_end));
                Ok(client_end)
            }
            "follower" => {
                tokio::spawn(redirect_to_leader(server_end));
                Ok(client_end)
            }
            other => Err(format!("nobody listens at {other}")),
        }
    }
}

async fn serve(world: Arc<World>, server_end: Channel, cut: bool) {
    let service = Arc::new(LaneService::new(&world.api()));
    if !cut {
        return ClientService::serve(service, server_end, Arc::new(|| ())).await;
    }
    let Channel { mut sink, mut source } = server_end;
    let (mut proxy, backend) = pair();
    let serving = tokio::spawn(ClientService::serve(service, backend, Arc::new(|| ())));
    for _ in 0..2 {
        proxy.sink.send(source.next().await.unwrap().unwrap()).await.unwrap();
        let response = proxy.source.next().await.unwrap().unwrap();
        if frame::open(&response).unwrap().0 == kind::HELLO_RESPONSE {
            sink.send(response).await.unwrap();
        }
    }
    serving.abort();
}

/// Accepts any token, reads one frame of commands and closes without a response.
async fn close_after_one_batch(mut server_end: Channel) {
    let _hello = server_end.source.next().await;
    let welcome = HelloResponse::Welcome {
        node: NodeId(9),
        leader: None,
        nodes: Vec::new(),
    };
    let welcome = frame::encode(kind::HELLO_RESPONSE, &welcome);
    server_end.sink.send(welcome).await.unwrap();
    let _commands = server_end.source.next().await;
}

async fn redirect_to_leader(mut server_end: Channel) {
    let _hello = server_end.source.next().await;
    let welcome = HelloResponse::Welcome {
        node: NodeId(9),
        leader: Some("leader".to_owned()),
        nodes: vec!["leader".to_owned(), "follower".to_owned()],
    };
    server_end
        .sink
        .send(frame::encode(kind::HELLO_RESPONSE, &welcome))
        .await
        .unwrap();
    // Ignore all further frames.
    while let Ok(Some(_)) = server_end.source.next().await {}
}

struct Setup {
    world: Arc<World>,
    dials: Arc<AtomicUsize>,
}

impl Setup {
    async fn new(limits: Limits) -> Self {
        Self {
            world: World::start_with(limits).await,
            dials: Arc::default(),
        }
    }

    fn lane(&self, bearer: &BearerToken, addresses: &[&str], cuts: usize, timeout: Duration) -> Lane {
        let dialer = TestDialer {
            world: self.world.clone(),
            cuts: AtomicUsize::new(cuts),
            dials: self.dials.clone(),
        };
        let addresses = addresses.iter().map(|address| (*address).to_owned()).collect();
        Lane::over(
            dialer,
            bearer,
            addresses,
            timeout,
            Arc::new(OsClock),
            Arc::new(OsEntropy),
        )
    }
}

fn note(text: &str) -> Command {
    Command::Annotate {
        subject: "test".parse().unwrap(),
        text: text.to_owned(),
    }
}

#[tokio::test]
async fn concurrent_commands_each_get_their_own_outcome() {
    let setup = Setup::new(Limits::default()).await;
    let lane = setup.lane(&setup.world.operator, &["leader"], 0, TIMEOUT);
    let outcome = join_all((0..300).map(|at| {
        let lane = lane.clone();
        async move {
            let request_id = lane.new_request_id();
            let outcome = lane
                .issue_as(request_id, note(&format!("note {at}")), true)
                .await
                .unwrap();
            assert_eq!(outcome.request, request_id);
            assert!(format!("{:?}", outcome.events).contains(&format!("note {at}\"")));
            outcome.index
        }
    }))
    .await;
    assert_eq!(outcome.into_iter().collect::<BTreeSet<_>>().len(), 300);
    assert_eq!(setup.dials.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn command_is_retried_after_a_disconnect_and_applied_once() {
    let setup = Setup::new(Limits::default()).await;
    let before = setup.world.api().parts().committed.state().applied.index;
    let lane = setup.lane(&setup.world.operator, &["leader"], 1, TIMEOUT);
    let outcome = lane.issue(note("once")).await.unwrap();
    assert_eq!(outcome.index, before + 1, "the first try took effect");
    assert_eq!(setup.dials.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn sent_command_is_unknown_if_the_reconnect_is_rejected() {
    let setup = Setup::new(Limits::default()).await;
    let unknown_token = BearerToken::generate(&OsEntropy);
    let lane = setup.lane(&unknown_token, &["crashing", "leader"], 0, TIMEOUT);
    match lane.issue(note("x")).await {
        Err(LaneError::Unknown { reason, .. }) => assert!(reason.contains("reconnect rejected"), "{reason}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unknown_outcome_is_retried() {
    let setup = Setup::new(Limits::default()).await;
    let before = setup.world.api().parts().committed.state().applied.index;
    setup.world.mute.store(true, Ordering::SeqCst);
    let lane = setup.lane(&setup.world.operator, &["leader"], 0, TIMEOUT);
    assert_eq!(lane.issue(note("once")).await.unwrap().index, before + 1);
}

#[tokio::test]
async fn lane_follows_a_redirect_to_the_leader() {
    let setup = Setup::new(Limits::default()).await;
    let lane = setup.lane(&setup.world.operator, &["follower"], 0, TIMEOUT);
    lane.issue(note("moved")).await.unwrap();
    assert_eq!(setup.dials.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn unauthorized_commands_are_rejected_as_over_http() {
    let setup = Setup::new(Limits::default()).await;
    let tenant = setup.world.token(Role::Tenant, Some("default"), None);
    let rejection_for = async |bearer: &BearerToken| {
        let lane = setup.lane(bearer, &["leader"], 0, TIMEOUT);
        match lane.issue(note("x")).await {
            Err(LaneError::Refused { refused }) => (refused.status, refused.code),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(rejection_for(&tenant).await, (403, "not-allowed".to_owned()));
    let unknown_token = BearerToken::generate(&OsEntropy);
    assert_eq!(rejection_for(&unknown_token).await, (401, "token-unknown".to_owned()));
}

#[tokio::test]
async fn busy_node_is_retried() {
    let setup = Setup::new(Limits {
        in_flight_max: 2,
        ..Limits::default()
    })
    .await;
    let lane = setup.lane(&setup.world.operator, &["leader"], 0, TIMEOUT);
    let outcome = join_all((0..9).map(|_| lane.issue(note("x")))).await;
    assert!(outcome.iter().all(Result::is_ok), "{outcome:?}");
}

#[tokio::test]
async fn timeout_is_unreachable_if_unsent_and_unknown_if_sent() {
    let setup = Setup::new(Limits::default()).await;
    let short = Duration::from_millis(300);
    let disconnected = setup.lane(&setup.world.operator, &["nowhere"], 0, short);
    assert!(matches!(
        disconnected.issue(note("x")).await,
        Err(LaneError::Unreachable { .. })
    ));
    let lossy = setup.lane(&setup.world.operator, &["leader"], usize::MAX, short);
    assert!(matches!(lossy.issue(note("x")).await, Err(LaneError::Unknown { .. })));
}
