//! Historical reads: the cluster state at an earlier log index.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use holdfast_client::event::Item;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, LeaseView};
use holdfast_client::wire::state::StateView;
use holdfast_client::{Client, View};
use holdfast_proto::command::Command;
use holdfast_proto::id::Cursor;
use holdfast_proto::tenant::{Quota, Role};
use reqwest::Method;

use crate::backend::CommittedState;
use crate::read::past;
use crate::testing::{World, auth_header, name};

async fn run_lease(world: &World, client: &Client) -> LeaseAccepted {
    let request = LeaseOrder::new(2, 60_000, vec!["true".to_owned()]);
    let lease = client.command::<LeaseAccepted>(Method::POST, "/v1/leases", &request);
    let lease = lease.await.unwrap().body;
    world.run(lease.lease);
    world.finish(lease.lease, 0);
    lease
}

#[tokio::test]
async fn historical_read_shows_a_lease_at_each_index() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let lease = run_lease(&world, &client).await;
    let mut states = Vec::new();
    for index in lease.index..=world.state().applied.index {
        let client = world.client(Some(&world.operator)).with_view(View::At(index));
        let path = format!("/v1/leases/{}", lease.lease);
        let view: LeaseView = client.get(&path).await.unwrap().body;
        states.push((view.status, view.devices));
    }
    states.dedup();
    let expected = [
        ("pending", 0),
        ("placed", 2),
        ("starting", 2),
        ("active", 2),
        ("ended", 0),
    ];
    assert_eq!(states, expected.map(|(status, devices)| (status.to_owned(), devices)));
    let before = world.client(Some(&world.operator)).with_view(View::At(lease.index - 1));
    let gone = before.get::<LeaseView>(&format!("/v1/leases/{}", lease.lease)).await;
    assert_eq!(gone.unwrap_err().problem().unwrap().code, "lease-unknown");
}

#[tokio::test]
async fn replayed_state_matches_the_replica_hash_in_any_read_order() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let mut hashes = Vec::new();
    for _ in 0..3 {
        run_lease(&world, &client).await;
        let state = world.state();
        hashes.push((state.applied.index, state.hash()));
    }
    // Advance the log, so that the last recorded index needs a replay too.
    run_lease(&world, &client).await;
    for at in [1, 2, 0, 2] {
        let (index, hash) = hashes[at];
        assert_eq!(
            past::at(&world.api(), index).await.ok().unwrap().hash(),
            hash,
            "entry {index}"
        );
    }
}

#[tokio::test]
async fn state_view_is_filtered_by_token() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    run_lease(&world, &client).await;
    world.operate(Command::SetTenant {
        tenant: name("blue"),
        quota: Quota { devices_max: 8 },
    });
    let all: StateView = client.get("/v1/state").await.unwrap().body;
    let sizes = (all.nodes.len(), all.gpus.len(), all.leases.len(), all.tenants.len());
    assert_eq!((sizes, all.cursor), ((1, 8, 1, 2), world.state_cursor()));
    let blue = world.token(Role::Tenant, Some("blue"), None);
    let own: StateView = world.client(Some(&blue)).get("/v1/state").await.unwrap().body;
    assert_eq!((own.leases.len(), own.tenants.len()), (0, 1));
}

#[tokio::test]
async fn unavailable_index_is_rejected_with_the_reason() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    run_lease(&world, &client).await;
    let world: &Arc<World> = &world;
    let error_body = async |query: &str| {
        let http = world.http();
        let request = http
            .get(world.url(&format!("/v1/state?{query}")))
            .header("authorization", auth_header(&world.operator));
        request.send().await.unwrap().text().await.unwrap()
    };
    assert!(error_body("at=9000").await.contains("cursor-from-future"));
    assert!(error_body("at=yesterday").await.contains("an integer"));
    world.compact(Cursor { index: 2, sub: 0 });
    let text = error_body("at=4").await;
    assert!(
        text.contains("compacted") && text.contains("another node may have them"),
        "{text}"
    );
}

#[tokio::test]
async fn compacted_subscriber_resumes_from_the_state_without_a_gap() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    run_lease(&world, &client).await;
    world.compact(world.state_cursor());
    let mut stream = client.events("", Some(Cursor::default()));
    let compacted = loop {
        match stream.next().await.unwrap() {
            Item::Compacted(compacted) => break compacted,
            Item::Bookmark(_) => {}
            other @ Item::Event(_) => panic!("{other:?}"),
        }
    };
    // A write lands between the compaction notice and the state read.
    let before = run_lease(&world, &client).await;
    let view: StateView = client.get("/v1/state").await.unwrap().body;
    assert!(view.cursor > compacted && view.leases.iter().any(|lease| lease.id == before.lease));
    let after = run_lease(&world, &client).await;
    let mut stream = client.events("type=lease-requested", Some(view.cursor));
    let first = loop {
        if let Item::Event(event) = stream.next().await.unwrap() {
            break event;
        }
    };
    assert_eq!(first.data.lease(), Some(after.lease));
}
