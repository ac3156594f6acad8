//! Durable subscriptions: delivery, acknowledgements, ownership and metrics.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_client::event::Item;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::event::{CloudEvent, EventPage};
use holdfast_client::wire::subscription::{SubscriptionList, SubscriptionView};
use holdfast_client::{Client, ClientError};
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::Cursor;
use holdfast_proto::tenant::{Quota, Role};
use reqwest::Method;
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::testing::{World, name};

/// Starts a test cluster at a version that supports subscriptions, and returns an operator's client.
async fn world() -> (Arc<World>, Client) {
    let world = World::start().await;
    for level in [2, 3] {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let client = world.client(Some(&world.operator));
    (world, client)
}

fn note(world: &World, text: &str) {
    world.operate(Command::Annotate {
        subject: name("tests"),
        text: text.to_owned(),
    });
}

fn text(event: &CloudEvent) -> String {
    match &event.data {
        Event::Annotated { text, .. } => text.clone(),
        other => other.name().to_owned(),
    }
}

async fn create(client: &Client, request: Value) -> Result<Applied, ClientError> {
    let response = client.command::<Applied>(Method::POST, "/v1/subscriptions", &request);
    Ok(response.await?.body)
}

async fn acknowledge(client: &Client, name: &str, through: impl ToString) -> Result<u64, ClientError> {
    let body = json!({ "through": through.to_string() });
    let path = format!("/v1/subscriptions/{name}/cursor");
    Ok(client.command::<Applied>(Method::PUT, &path, &body).await?.body.index)
}

/// Reads a subscription's unacknowledged events.
async fn page(client: &Client, name: &str) -> EventPage {
    let page = format!("/v1/events?limit=1000&subscription={name}");
    client.get::<EventPage>(&page).await.unwrap().body
}

fn code_of(error: &ClientError) -> &str {
    &error.problem().unwrap().code
}

#[tokio::test]
async fn subscriber_resumes_after_its_acknowledged_cursor() {
    let (world, client) = world().await;
    create(&client, json!({ "name": "notes", "type": "annotated" }))
        .await
        .unwrap();
    for at in 0..5 {
        note(&world, &format!("note {at}"));
    }
    let delivered = page(&client, "notes").await;
    let texts: Vec<String> = delivered.events.iter().map(text).collect();
    assert_eq!(texts, ["note 0", "note 1", "note 2", "note 3", "note 4"]);
    acknowledge(&client, "notes", delivered.events[2].id).await.unwrap();

    let mut stream = client.events("subscription=notes", None);
    let mut again = Vec::new();
    while again.len() < 2 {
        if let Item::Event(event) = stream.next().await.unwrap() {
            again.push(text(&CloudEvent::from(*event)));
        }
    }
    assert_eq!(again, ["note 3", "note 4"]);
    let error = acknowledge(&client, "notes", delivered.events[1].id).await.unwrap_err();
    assert_eq!(code_of(&error), "acknowledged-beyond");
    let later = world.state_cursor();
    let future = Cursor {
        index: later.index + 50,
        sub: 0,
    };
    assert_eq!(
        code_of(&acknowledge(&client, "notes", future).await.unwrap_err()),
        "out-of-range"
    );
}

#[tokio::test]
async fn subscription_is_served_without_a_leader() {
    let (world, client) = world().await;
    create(&client, json!({ "name": "notes", "type": "annotated" }))
        .await
        .unwrap();
    note(&world, "one");
    world.leaderless.store(true, Ordering::SeqCst);
    let mut stream = client.events("subscription=notes", None);
    let event = loop {
        if let Item::Event(event) = stream.next().await.unwrap() {
            break CloudEvent::from(*event);
        }
    };
    assert_eq!(text(&event), "one");
}

#[tokio::test]
async fn acknowledgement_events_are_opt_in() {
    let (world, client) = world().await;
    create(&client, json!({ "name": "all", "from": "start" }))
        .await
        .unwrap();
    create(&client, json!({ "name": "acks", "type": "events-acknowledged" }))
        .await
        .unwrap();
    let remembered = world.state().requests.len();
    for at in 0..10 {
        note(&world, &format!("note {at}"));
        acknowledge(&client, "all", world.state_cursor()).await.unwrap();
    }
    assert_eq!(
        world.state().requests.len(),
        remembered,
        "acknowledgements must not fill the request deduplication table"
    );
    let rest = page(&client, "all").await;
    assert!(rest.events.is_empty(), "{:?}", rest.events);
    assert_eq!(page(&client, "acks").await.events.len(), 10);
    let same = world.state_cursor();
    acknowledge(&client, "all", rest.next).await.unwrap();
    let before = world.state_cursor();
    acknowledge(&client, "all", rest.next).await.unwrap();
    assert!(
        same < before && before == world.state_cursor(),
        "acknowledgements must be idempotent"
    );
}

#[tokio::test]
async fn only_the_owning_tenant_or_an_operator_may_use_a_subscription() {
    let (world, operator) = world().await;
    world.operate(Command::SetTenant {
        tenant: name("blue"),
        quota: Quota { devices_max: 8 },
    });
    let blue = world.client(Some(&world.token(Role::Subscriber, Some("blue"), None)));
    let other = world.client(Some(&world.token(Role::Tenant, Some("default"), None)));
    let reader = world.client(Some(&world.token(Role::ReadOnly, Some("blue"), None)));
    create(&blue, json!({ "name": "mine" })).await.unwrap();
    create(&operator, json!({ "name": "bills", "topic": "billing,lease" }))
        .await
        .unwrap();

    for others in ["default", "*"] {
        let request = json!({ "name": "theirs", "tenant": others });
        let rejected = create(&blue, request).await.unwrap_err();
        assert!(
            ["not-allowed", "bad-request"].contains(&code_of(&rejected)),
            "{rejected:?}"
        );
    }

    let names = |list: SubscriptionList| {
        let all = list.subscriptions.into_iter();
        all.map(|one| (one.owner.map(|owner| owner.to_string()), one.name.to_string()))
            .collect::<Vec<_>>()
    };
    let listed = async |client: &Client| {
        let list = client.get::<SubscriptionList>("/v1/subscriptions").await.unwrap();
        names(list.body)
    };
    let mine = (Some("blue".to_owned()), "mine".to_owned());
    assert_eq!(listed(&operator).await, [(None, "bills".to_owned()), mine.clone()]);
    assert_eq!(listed(&reader).await, [mine]);
    assert_eq!(listed(&other).await, []);

    let at = world.state_cursor();
    let unknown = acknowledge(&other, "mine", at).await.unwrap_err();
    assert_eq!(code_of(&unknown), "subscription-unknown");
    for (client, rejected) in [(&other, "mine/cursor?owner=blue"), (&reader, "mine/cursor")] {
        let path = format!("/v1/subscriptions/{rejected}");
        let body = json!({ "through": at.to_string() });
        let error = client.command::<Applied>(Method::PUT, &path, &body).await.unwrap_err();
        assert_eq!(code_of(&error), "not-allowed", "{rejected}");
    }
    let path = "/v1/subscriptions/mine/cursor?owner=blue";
    let body = json!({ "through": at.to_string() });
    operator.command::<Applied>(Method::PUT, path, &body).await.unwrap();
    let shown = blue
        .get::<SubscriptionView>("/v1/subscriptions/mine")
        .await
        .unwrap()
        .body;
    assert_eq!(shown.acknowledged, at);
}

#[tokio::test]
async fn invalid_subscription_requests_are_rejected() {
    let (world, client) = world().await;
    let old = World::start().await;
    let early = create(&old.client(Some(&old.operator)), json!({ "name": "early" })).await;
    assert_eq!(code_of(&early.unwrap_err()), "level-too-low");
    for (request, code) in [
        (json!({ "name": "a", "topic": "leases" }), "bad-request"),
        (json!({ "name": "a", "type": "lease-over" }), "bad-request"),
        (json!({ "name": "a", "from": "yesterday" }), "bad-request"),
        (json!({ "name": "a", "from": "99999.0" }), "out-of-range"),
        (json!({ "name": "a", "colour": "red" }), "bad-request"),
        (json!({}), "bad-request"),
    ] {
        let error = create(&client, request.clone()).await.unwrap_err();
        assert_eq!(code_of(&error), code, "{request}");
    }
    create(&client, json!({ "name": "a" })).await.unwrap();
    let again = create(&client, json!({ "name": "a" })).await.unwrap_err();
    assert_eq!(code_of(&again), "subscription-exists");
    for (path, code) in [
        ("/v1/events?limit=1&subscription=b", "subscription-unknown"),
        ("/v1/events?limit=1&subscription=a&topic=lease", "bad-request"),
    ] {
        let error = client.get::<EventPage>(path).await.unwrap_err();
        assert_eq!(code_of(&error), code, "{path}");
    }
    let (nothing, a) = (json!({}), "/v1/subscriptions/a");
    client.command::<Applied>(Method::DELETE, a, &nothing).await.unwrap();
    assert!(world.state().subscriptions.is_empty());
}

#[tokio::test]
async fn subscription_lag_is_a_metric() {
    let (world, client) = world().await;
    create(&client, json!({ "name": "bills", "from": "start" }))
        .await
        .unwrap();
    acknowledge(&client, "bills", world.state_cursor()).await.unwrap();
    for at in 0..7 {
        note(&world, &format!("note {at}"));
    }
    let metrics = client.text("/metrics").await.unwrap();
    // The seven notes, and the entry of the acknowledgement itself.
    let lag = "holdfast_subscription_lag_entries{owner=\"\",subscription=\"bills\"} 8\n";
    assert!(metrics.contains(lag), "{metrics}");
    let last = "holdfast_subscription_acknowledged_timestamp_seconds{owner=\"\",subscription=\"bills\"} 1";
    assert!(metrics.contains(last), "{metrics}");
}
