//! Tests of event streams over the QUIC client lane, using in-memory channels and no Raft.

#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::bearer::BearerToken;
use holdfast_client::Client;
use holdfast_client::event::lane::EventLane;
use holdfast_client::event::*;
use holdfast_client::wire::deliver;
use holdfast_client::wire::deliver::{Note, NoteFrame, Subscribe, kind};
use holdfast_client::wire::event::CloudEvent;
use holdfast_client::wire::lane::{HelloResponse, kind as lane_kind};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_net::Channel;
use holdfast_net::memory::duplex;
use holdfast_net::router::ClientService;
use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame;
use holdfast_proto::id::{ClusterId, Cursor};
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::{LEVEL_MAX, State};
use reqwest::Method;

use crate::Limits;
use crate::backend::CommittedState;
use crate::lane::LaneService;
use crate::testing::{World, name};
use crate::tests::client_lane::pair;

fn note(world: &World, text: &str) {
    world.operate(Command::Annotate {
        subject: name("tests"),
        text: text.to_owned(),
    });
}

fn at(index: u64, sub: u32) -> Cursor {
    Cursor { index, sub }
}

fn text(event: &ReceivedEvent) -> String {
    match &event.data {
        Event::Annotated { text, .. } => text.clone(),
        other => other.name().to_owned(),
    }
}

/// Serves the server end of a channel.
type Serve = Box<dyn FnOnce(Channel) -> BoxFuture<'static, ()> + Send>;

/// A server that behaves normally.
fn healthy_server(world: &Arc<World>) -> Serve {
    let service = Arc::new(LaneService::new(&world.api()));
    Box::new(|server_end| ClientService::serve(service, server_end, Arc::new(|| ())))
}

/// A server that crashes after sending `frames` frames.
fn crashing_server(world: &Arc<World>, frames: usize) -> Serve {
    let serve = healthy_server(world);
    Box::new(move |server_end| {
        Box::pin(async move {
            let (proxy, backend) = pair();
            let serving = tokio::spawn(serve(backend));
            let (Channel { mut sink, mut source }, mut from) = (server_end, proxy.source);
            let mut to = proxy.sink;
            to.send(source.next().await.unwrap().unwrap()).await.unwrap();
            for _ in 0..frames {
                let Ok(Some(encoded)) = from.next().await else { break };
                if sink.send(encoded).await.is_err() {
                    break;
                }
            }
            serving.abort();
        })
    })
}

/// A server that ignores the request and sends these frames.
fn scripted_server(frames: Vec<Bytes>) -> Serve {
    Box::new(move |mut server_end| {
        Box::pin(async move {
            let _request = server_end.source.next().await;
            let welcome = HelloResponse::Welcome {
                node: holdfast_proto::id::NodeId(9),
                leader: None,
                nodes: Vec::new(),
            };
            server_end
                .sink
                .send(frame::encode(lane_kind::HELLO_RESPONSE, &welcome))
                .await
                .unwrap();
            for encoded in frames {
                server_end.sink.send(encoded).await.unwrap();
            }
            server_end.sink.finish().await.unwrap();
        })
    })
}

/// Returns a client whose lane connects to each of `dials` in turn. Further dials fail.
fn client(world: &Arc<World>, bearer: &BearerToken, dials: Vec<Serve>) -> Client {
    let dials = Mutex::new(VecDeque::from(dials));
    let dial = move |_| -> BoxFuture<'static, Option<Channel>> {
        let serve = dials.lock().unwrap().pop_front();
        Box::pin(async move {
            let serve = serve?;
            let (client_end, server_end) = pair();
            tokio::spawn(serve(server_end));
            Some(client_end)
        })
    };
    let lane = EventLane::over(ClusterId::default(), bearer, Box::new(dial));
    world.client(Some(bearer)).with_lane(lane)
}

async fn events_until(stream: &mut EventStream<'_>, last: &str) -> Vec<ReceivedEvent> {
    let mut received: Vec<ReceivedEvent> = Vec::new();
    while received.last().is_none_or(|received| text(received) != last) {
        if let Item::Event(event) = stream.next().await.unwrap() {
            received.push(*event);
        }
    }
    received
}

#[tokio::test]
async fn lane_and_https_deliver_the_same_events_once() {
    let world = World::start().await;
    let over_lane = client(&world, &world.operator, vec![healthy_server(&world)]);
    let over_https = world.client(Some(&world.operator));
    let mut lane_stream = over_lane.events("", Some(Cursor::default()));
    let mut https_stream = over_https.events("", Some(Cursor::default()));
    for round in 0..300 {
        note(&world, &format!("round {round}"));
    }
    let mut lane_events = events_until(&mut lane_stream, "round 299").await;
    assert!(lane_stream.on_lane() && !https_stream.on_lane());
    let https_events = events_until(&mut https_stream, "round 299").await;
    assert!(lane_events.windows(2).all(|pair| pair[0].id < pair[1].id));
    // The lane takes the cluster ID from the credentials, which are fake here.
    let cluster = https_events[0].cluster;
    lane_events.iter_mut().for_each(|event| event.cluster = cluster);
    assert_eq!(lane_events, https_events);
    assert_eq!(CloudEvent::from(lane_events[0].clone()).cluster(), cluster);
}

#[tokio::test]
async fn stream_resumes_after_its_last_event_across_node_crashes() {
    let world = World::start().await;
    for round in 0..40 {
        note(&world, &format!("round {round}"));
    }
    let dials = (1..6)
        .map(|frames| crashing_server(&world, frames))
        .chain([healthy_server(&world)])
        .collect();
    let client = client(&world, &world.operator, dials);
    let mut stream = client.events("type=annotated", Some(Cursor::default()));
    let mut received = Vec::new();
    for round in 40..80 {
        note(&world, &format!("round {round}"));
        received.extend(
            events_until(&mut stream, &format!("round {round}"))
                .await
                .iter()
                .map(text),
        );
    }
    let all: Vec<String> = (0..80).map(|round| format!("round {round}")).collect();
    assert_eq!(received, all);
}

/// Some networks block UDP. Without a fallback, their clients would only see timeouts.
#[tokio::test]
async fn stream_falls_back_to_https_when_udp_is_blocked() {
    let world = World::start().await;
    note(&world, "one");
    let client = client(&world, &world.operator, vec![crashing_server(&world, 2)]);
    let mut stream = client.events("type=annotated", Some(Cursor::default()));
    note(&world, "two");
    assert_eq!(events_until(&mut stream, "two").await.len(), 2);
    note(&world, "three");
    assert_eq!(events_until(&mut stream, "three").await.len(), 1);
    assert!(!stream.on_lane());
}

fn record(index: u64, note: &str) -> EventRecord {
    EventRecord {
        cursor: at(index, 0),
        at: Timestamp(index),
        request: None,
        event: Event::Annotated {
            subject: name("tests"),
            text: note.to_owned(),
        },
    }
}

fn delivered(records: &[EventRecord]) -> Bytes {
    let mut bytes = deliver::begin(0);
    records
        .iter()
        .for_each(|record| deliver::put(&record.encode(), &mut bytes));
    frame::seal(kind::DELIVERED, bytes)
}

#[tokio::test]
async fn duplicate_and_reordered_events_are_delivered_once() {
    let world = World::start().await;
    let first = [
        record(1_001, "a"),
        record(1_002, "b"),
        record(1_002, "b"),
        record(1_001, "a"),
    ];
    let stale_bookmark = NoteFrame {
        note: Note::Bookmark,
        next: at(1_000, 0),
    };
    let second = [record(1_001, "a"), record(1_002, "b"), record(1_003, "c")];
    let dials = vec![
        scripted_server(vec![delivered(&first), frame::encode(kind::NOTED, &stale_bookmark)]),
        scripted_server(vec![delivered(&second)]),
    ];
    let client = client(&world, &world.operator, dials);
    let mut stream = client.events("", Some(at(1_000, 0)));
    let received = events_until(&mut stream, "c").await;
    assert_eq!(received.iter().map(text).collect::<Vec<_>>(), ["a", "b", "c"]);
    assert_eq!(stream.position(), Some(at(1_003, 0)));
}

#[tokio::test]
async fn stream_reconnects_after_a_malformed_frame_and_reports_compaction() {
    let world = World::start().await;
    for at in 0..5 {
        note(&world, &format!("note {at}"));
    }
    let through = world.state_cursor();
    world.compact(through);
    note(&world, "after");
    let garbled = scripted_server(vec![Bytes::from_static(b"rubbish")]);
    let healthy = || healthy_server(&world);
    let client = client(&world, &world.operator, vec![garbled, healthy(), healthy()]);
    let mut stream = client.events("", Some(Cursor::default()));
    let compacted = loop {
        match stream.next().await.unwrap() {
            Item::Compacted(next) => break next,
            Item::Bookmark(_) => {}
            Item::Event(event) => panic!("{event:?}"),
        }
    };
    assert_eq!(compacted, through);
    assert_eq!(events_until(&mut stream, "after").await.len(), 1);
    assert!(stream.on_lane());
}

#[tokio::test]
async fn streams_are_scoped_to_the_tenant_and_end_on_revocation() {
    let world = World::start().await;
    let bearer = world.token(Role::Subscriber, None, None);
    let dials = vec![healthy_server(&world), healthy_server(&world)];
    let all = client(&world, &bearer, dials);
    let tenant = world.token(Role::Subscriber, Some("default"), None);
    let own = client(&world, &tenant, vec![healthy_server(&world), healthy_server(&world)]);
    let mut stream = all.events("type=annotated,token-revoked", Some(Cursor::default()));
    let mut tenant_stream = own.events("", Some(Cursor::default()));
    tenant_stream.next().await.unwrap();
    note(&world, "before");
    events_until(&mut stream, "before").await;
    world.operate(Command::RevokeToken { token: bearer.id });
    note(&world, "after");
    let rejected = loop {
        match stream.next().await {
            Ok(Item::Event(event)) => panic!("{event:?}"),
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(rejected.problem().unwrap().code, "token-revoked");
    // The tenant receives no notes, and its stream stays open until its own token is revoked.
    world.operate(Command::RevokeToken { token: tenant.id });
    let rejected = loop {
        match tenant_stream.next().await {
            Ok(Item::Event(event)) => assert!(event.data.topic().name() != "cluster", "{event:?}"),
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(rejected.problem().unwrap().code, "token-revoked");
}

#[tokio::test]
async fn invalid_requests_are_rejected_as_over_https() {
    let world = World::start().await;
    let newest = world.state_cursor();
    let future = format!("after={}", at(newest.index + 100, 0));
    for (query, code, expected) in [
        ("topic=weather", "bad-request", "valid topics: lease, placement"),
        ("type=rain", "bad-request", "unknown event type"),
        ("after=one", "bad-request", ""),
        ("limit=7", "bad-request", "not paginated"),
        ("a b", "bad-request", "invalid query"),
        (future.as_str(), "cursor-from-future", "does not exist yet"),
        (
            "cluster=00000000000000000000000000000000",
            "other-cluster",
            "from=start",
        ),
        ("subscription=absent", "subscription-unknown", "absent"),
        (
            "subscription=absent&topic=lease",
            "bad-request",
            "omit the filter parameters",
        ),
    ] {
        let client = client(&world, &world.operator, vec![healthy_server(&world)]);
        let rejected = client.events(query, None).next().await.unwrap_err();
        let problem = rejected.problem().unwrap_or_else(|| panic!("{query}: {rejected}"));
        assert!(
            problem.code == code && problem.detail.contains(expected),
            "{query}: {problem:?}"
        );
    }
    let unknown_token = BearerToken::generate(&holdfast_base::env::OsEntropy);
    let client = client(&world, &unknown_token, vec![healthy_server(&world)]);
    let rejected = client.events("", None).next().await.unwrap_err();
    assert_eq!(rejected.problem().unwrap().code, "token-unknown");
}

#[tokio::test]
async fn slow_consumer_is_disconnected_with_a_resume_cursor() {
    const NOTES: u32 = 12_000;
    let limits = Limits {
        slow_after: Duration::from_millis(100),
        ..Limits::default()
    };
    let world = World::start_with(limits).await;
    // More events than the channel, the queue and the in-flight batch can hold.
    for at in 0..NOTES {
        note(&world, &format!("note {at}"));
    }
    let (mut client_end, server_end) = duplex(1);
    let serving = tokio::spawn(healthy_server(&world)(server_end));
    let request = Subscribe {
        token: world.operator.reveal().expose().clone(),
        query: "type=annotated&from=start".to_owned(),
    };
    client_end
        .sink
        .send(frame::encode(kind::SUBSCRIBE, &request))
        .await
        .unwrap();
    while world.open_streams() == 0 {
        tokio::task::yield_now().await;
    }
    while world.open_streams() > 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (mut events, mut last, mut last_note) = (0, Cursor::default(), None);
    while let Some(bytes) = client_end.source.next().await.unwrap() {
        match frame::open(&bytes).unwrap() {
            (kind::DELIVERED, payload) => {
                let mut rest = bytes.slice_ref(payload);
                while let Some(record) = deliver::take(&mut rest).unwrap() {
                    assert!(record.cursor > last);
                    (events, last) = (events + 1, record.cursor);
                }
            }
            (kind::NOTED, payload) => last_note = Some(frame::decode_payload::<NoteFrame>(payload).unwrap()),
            (other, _) => assert_eq!(other, lane_kind::HELLO_RESPONSE),
        }
    }
    serving.await.unwrap();
    let next = last;
    assert_eq!(
        last_note,
        Some(NoteFrame {
            note: Note::TooSlow,
            next
        })
    );
    assert!(events > 0 && events < NOTES, "{events}");
}

/// A client must be able to mirror the state from the stream alone.
#[tokio::test]
async fn replaying_the_stream_reproduces_the_state_hash() {
    let world = World::start().await;
    for level in 2..=LEVEL_MAX {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let operator = world.client(Some(&world.operator));
    for finishes in [true, false] {
        let order = LeaseOrder::new(2, 60_000, vec!["true".to_owned()]);
        let lease = operator.command::<LeaseAccepted>(Method::POST, "/v1/leases", &order);
        let lease = lease.await.unwrap().body.lease;
        world.run(lease);
        if finishes {
            world.finish(lease, 0);
        }
    }
    note(&world, "the last");
    let (mut client_end, server_end) = pair();
    tokio::spawn(healthy_server(&world)(server_end));
    let request = Subscribe {
        token: world.operator.reveal().expose().clone(),
        query: format!("from=start&version={LEVEL_MAX}"),
    };
    client_end
        .sink
        .send(frame::encode(kind::SUBSCRIBE, &request))
        .await
        .unwrap();
    let mut replayed = State::default();
    while replayed.cluster.cursor < world.state_cursor() {
        let bytes = client_end.source.next().await.unwrap().unwrap();
        if let (kind::DELIVERED, payload) = frame::open(&bytes).unwrap() {
            let mut rest = bytes.slice_ref(payload);
            while let Some(record) = deliver::take(&mut rest).unwrap() {
                replayed.fold(&record);
            }
        }
    }
    assert_eq!(replayed.hash(), world.state().hash());
}

#[tokio::test]
async fn environment_values_reach_only_their_tenant_and_operators() {
    let world = World::start().await;
    let owner = world.token(Role::Tenant, Some("default"), None);
    let readers = [
        (world.operator.clone(), "hunter2"),
        (owner.clone(), "hunter2"),
        (world.token(Role::ReadOnly, None, None), "[redacted]"),
        (world.token(Role::ReadOnly, Some("default"), None), "[redacted]"),
        (world.token(Role::Subscriber, None, None), "[redacted]"),
    ];
    let mut order = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
    order.environment.insert("PASSWORD".to_owned(), "hunter2".to_owned());
    let submitter = world.client(Some(&owner));
    submitter
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &order)
        .await
        .unwrap();
    for (bearer, expected) in readers {
        for client in [
            world.client(Some(&bearer)),
            client(&world, &bearer, vec![healthy_server(&world)]),
        ] {
            let mut stream = client.events("type=lease-requested", Some(Cursor::default()));
            let received = events_until(&mut stream, "lease-requested").await;
            let Event::LeaseRequested(requested) = &received[0].data else {
                panic!("{received:?}")
            };
            assert_eq!(
                requested.workload.environment,
                [("PASSWORD".to_owned(), expected.to_owned())]
            );
        }
    }
}

#[tokio::test]
async fn a_node_that_rejects_a_request_is_tried_first_afterwards() {
    use holdfast_base::env::{OsClock, OsEntropy};

    // The first node has another cluster's certificate, so connecting to it fails.
    let (other, world) = (World::start().await, World::start().await);
    for streams in [false, true] {
        let tls = holdfast_net::tls::https_client(&world.authority, world.cluster).unwrap();
        let addresses = vec![other.address.clone(), world.address.clone()];
        let client = Client::new(addresses, tls, None, Arc::new(OsClock), Arc::new(OsEntropy)).unwrap();
        match streams {
            true => assert!(client.open("/v1/leases", false).await.is_err()),
            false => assert!(client.text("/v1/leases").await.is_err()),
        }
        assert_eq!(client.addresses()[0], world.address);
    }
}
