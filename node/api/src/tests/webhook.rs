//! Webhooks: delivery, signatures, retries, dead letters and ownership.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_base::identity::secret::Secret;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::event::CloudEvent;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::webhook::{WebhookMade, WebhookView};
use holdfast_client::{Client, ClientError};
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::tenant::{Quota, Role};
use holdfast_proto::webhook::{Delivery, Undelivered};
use holdfast_storage::machine::LEVEL_MAX;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{sleep, timeout};

use crate::delivery::SigningSecret;
use crate::testing::{World, name};

const TIMEOUT: Duration = Duration::from_secs(30);

struct WebhookRequest {
    id: String,
    at_s: u64,
    signature: String,
    body: Bytes,
}

impl WebhookRequest {
    fn event(&self) -> Event {
        serde_json::from_slice::<CloudEvent>(&self.body).unwrap().data
    }
}

/// A webhook endpoint that records requests and responds with a configurable status.
struct Receiver {
    url: String,
    status: Arc<AtomicU16>,
    posts: UnboundedReceiver<WebhookRequest>,
}

impl Receiver {
    async fn listen() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/in", listener.local_addr().unwrap());
        let (sender, posts) = unbounded_channel();
        let status = Arc::new(AtomicU16::new(204));
        let response_status = status.clone();
        let handler = move |headers: HeaderMap, body: Bytes| {
            let text = |name: &str| headers[name].to_str().unwrap().to_owned();
            let posted = WebhookRequest {
                id: text("webhook-id"),
                at_s: text("webhook-timestamp").parse().unwrap(),
                signature: text("webhook-signature"),
                body,
            };
            let _ = sender.send(posted);
            let status = StatusCode::from_u16(response_status.load(Ordering::SeqCst)).unwrap();
            std::future::ready(status)
        };
        let router = Router::new().route("/in", post(handler));
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { url, status, posts }
    }

    async fn next(&mut self) -> WebhookRequest {
        timeout(TIMEOUT, self.posts.recv())
            .await
            .expect("timed out waiting for a delivery")
            .unwrap()
    }
}

async fn world() -> (Arc<World>, Client) {
    let world = World::start().await;
    for level in 2..=LEVEL_MAX {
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

async fn create(client: &Client, url: &str, subscription: Value) -> Result<WebhookMade, ClientError> {
    let request = json!({ "url": url, "subscription": subscription });
    Ok(client.command(Method::POST, "/v1/webhooks", &request).await?.body)
}

async fn post_action(client: &Client, webhook: &str, action: &str) {
    let path = format!("/v1/webhooks/{webhook}/{action}");
    client
        .command::<Applied>(Method::POST, &path, &json!({}))
        .await
        .unwrap();
}

/// Polls the webhook until it meets a condition.
async fn wait_until(client: &Client, webhook: &str, condition: impl Fn(&WebhookView) -> bool) -> WebhookView {
    let path = format!("/v1/webhooks/{webhook}");
    let poll = async {
        loop {
            let view: WebhookView = client.get(&path).await.unwrap().body;
            if condition(&view) {
                return view;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, poll)
        .await
        .expect("timed out waiting for the webhook's state")
}

#[tokio::test]
async fn events_are_delivered_in_order_and_signed() {
    let (world, client) = world().await;
    let mut receiver = Receiver::listen().await;
    let created = create(&client, &receiver.url, json!({ "name": "notes", "type": "annotated" })).await;
    let secret = parse_secret(&created.unwrap().secret);
    let mut ids = Vec::new();
    for at in 0..5 {
        note(&world, &format!("note {at}"));
    }
    for at in 0..5 {
        let posted = receiver.next().await;
        assert!(matches!(posted.event(), Event::Annotated { text, .. } if text == format!("note {at}")));
        assert_eq!(posted.signature, secret.sign(&posted.id, posted.at_s, &posted.body));
        ids.push(posted.id);
    }
    ids.dedup();
    assert_eq!(ids.len(), 5);
    let last = world.state_cursor();
    wait_until(&client, "notes", |view| {
        view.acknowledged >= last && view.status == "delivering"
    })
    .await;
}

#[tokio::test]
async fn rotation_changes_the_signature_and_keeps_the_cursor() {
    let (world, client) = world().await;
    let mut receiver = Receiver::listen().await;
    let subscription = json!({ "name": "notes", "type": "annotated" });
    let old = create(&client, &receiver.url, subscription).await.unwrap().secret;
    note(&world, "signed as before");
    receiver.next().await;

    let (path, nothing) = ("/v1/webhooks/notes/rotate", json!({}));
    let new = client.command::<WebhookMade>(Method::POST, path, &nothing).await;
    let new = new.unwrap().body.secret;
    assert_ne!(new, old);
    note(&world, "signed twice");
    let mut posted = receiver.next().await;
    // The cursor may not be committed yet, so the first event may be redelivered.
    while !matches!(posted.event(), Event::Annotated { text, .. } if text == "signed twice") {
        posted = receiver.next().await;
    }
    let sign = |text: &str| parse_secret(text).sign(&posted.id, posted.at_s, &posted.body);
    assert_eq!(posted.signature, format!("{} {}", sign(&new), sign(&old)));

    // Without an overlap, no earlier secret signs.
    let path = "/v1/webhooks/notes/rotate?overlap_ms=0";
    let last = client.command::<WebhookMade>(Method::POST, path, &nothing).await;
    note(&world, "signed once");
    while !matches!(posted.event(), Event::Annotated { text, .. } if text == "signed once") {
        posted = receiver.next().await;
    }
    let secret = parse_secret(&last.unwrap().body.secret);
    assert_eq!(posted.signature, secret.sign(&posted.id, posted.at_s, &posted.body));
}

#[tokio::test]
async fn status_410_pauses_delivery_until_a_retry() {
    let (world, client) = world().await;
    let mut receiver = Receiver::listen().await;
    receiver.status.store(410, Ordering::SeqCst);
    let subscription = json!({ "name": "notes", "type": "annotated" });
    create(&client, &receiver.url, subscription).await.unwrap();
    note(&world, "kept");
    let rejected = receiver.next().await;
    let paused = async {
        loop {
            let view: WebhookView = client.get("/v1/webhooks/notes").await.unwrap().body;
            if view.status != "delivering" {
                return view;
            }
        }
    };
    let view = timeout(TIMEOUT, paused).await.unwrap();
    assert_eq!((view.status.as_str(), view.waiting.unwrap().next_ms), ("gone", None));
    receiver.status.store(204, Ordering::SeqCst);
    let retry = client
        .command::<Applied>(Method::POST, "/v1/webhooks/notes/retry", &())
        .await;
    retry.unwrap();
    assert_eq!(receiver.next().await.id, rejected.id);
}

/// Parses a secret in its `whsec_` form.
fn parse_secret(text: &str) -> SigningSecret {
    let secret = STANDARD.decode(text.strip_prefix("whsec_").unwrap()).unwrap();
    SigningSecret::new(Secret::new(secret.try_into().unwrap()))
}

#[tokio::test]
async fn failed_delivery_blocks_later_events_and_keeps_its_id() {
    let (world, client) = world().await;
    let mut receiver = Receiver::listen().await;
    create(&client, &receiver.url, json!({ "name": "notes", "type": "annotated" }))
        .await
        .unwrap();
    receiver.status.store(500, Ordering::SeqCst);
    note(&world, "first");
    note(&world, "second");
    let first = receiver.next().await.id;
    let view = wait_until(&client, "notes", |view| view.status == "retrying").await;
    let waiting = view.waiting.unwrap();
    assert!(waiting.reason.contains("status 500") && waiting.next_ms > Some(waiting.at_ms));

    receiver.status.store(200, Ordering::SeqCst);
    post_action(&client, "notes", "test").await;
    let mut posted = receiver.next().await;
    // Skip retries of the first event.
    while posted.id == first && !matches!(posted.event(), Event::Annotated { text, .. } if text == "second") {
        posted = receiver.next().await;
    }
    assert!(matches!(posted.event(), Event::Annotated { text, .. } if text == "second"));
    assert!(matches!(receiver.next().await.event(), Event::WebhookTested { .. }));

    // An event that an earlier leader dead-lettered is redelivered on request.
    receiver.status.store(404, Ordering::SeqCst);
    note(&world, "third");
    let third = receiver.next().await.id;
    let waiting = wait_until(&client, "notes", |view| view.waiting.is_some())
        .await
        .waiting
        .unwrap();
    let key = SubscriptionKey {
        tenant: None,
        subscription: name("notes"),
    };
    let delivery = Delivery::GivenUp(Box::new(Undelivered {
        event: waiting.event,
        attempts: 36,
        reason: waiting.reason,
    }));
    world.apply_as_node(Command::ReportDelivery { key, delivery });
    receiver.status.store(200, Ordering::SeqCst);
    assert_eq!(wait_until(&client, "notes", |_| true).await.dead_letters.len(), 1);
    post_action(&client, "notes", "retry").await;
    while receiver.next().await.id != third {}
    wait_until(&client, "notes", |view| view.dead_letters.is_empty()).await;
}

#[tokio::test]
async fn unresponsive_receiver_does_not_block_others() {
    let (world, client) = world().await;
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", unresponsive.local_addr().unwrap());
    let mut receiver = Receiver::listen().await;
    create(&client, &url, json!({ "name": "silent" })).await.unwrap();
    create(&client, &receiver.url, json!({ "name": "well", "type": "annotated" }))
        .await
        .unwrap();
    for at in 0..300 {
        note(&world, &format!("note {at}"));
    }
    for _ in 0..300 {
        receiver.next().await;
    }
}

#[tokio::test]
async fn webhook_is_scoped_to_its_tenant_and_stops_with_its_token() {
    let (world, operator) = world().await;
    let mut receiver = Receiver::listen().await;
    let quota = |devices_max| Command::SetTenant {
        tenant: name("blue"),
        quota: Quota { devices_max },
    };
    world.operate(quota(8));
    let token = world.token(Role::Subscriber, Some("blue"), None);
    let blue = world.client(Some(&token));
    create(&blue, &receiver.url, json!({ "name": "mine" })).await.unwrap();
    note(&world, "not for blue");
    world.operate(quota(9));
    assert!(matches!(receiver.next().await.event(), Event::TenantSet { quota, .. } if quota.devices_max == 9));
    let others = world.client(Some(&world.token(Role::Tenant, Some("default"), None)));
    for client in [&others, &operator] {
        let unseen = client.get::<WebhookView>("/v1/webhooks/mine").await.unwrap_err();
        assert_eq!(unseen.problem().unwrap().code, "webhook-unknown");
    }
    world.operate(Command::RevokeToken { token: token.id });
    world.operate(quota(10));
    let view: WebhookView = operator.get("/v1/webhooks/mine?owner=blue").await.unwrap().body;
    assert_eq!(view.status, "token-ended");
    sleep(Duration::from_millis(300)).await;
    assert!(receiver.posts.try_recv().is_err(), "delivered after the revocation");
}

#[tokio::test]
async fn invalid_webhook_requests_are_rejected_with_a_hint() {
    let (world, client) = world().await;
    let old = World::start().await;
    let early = create(
        &old.client(Some(&old.operator)),
        "https://hooks.example/",
        json!({ "name": "a" }),
    )
    .await;
    assert_eq!(early.unwrap_err().problem().unwrap().code, "level-too-low");
    for (url, subscription, code, hint) in [
        ("https://10.0.0.1/", json!({ "name": "a" }), "bad-request", "networks"),
        (
            "https://169.254.169.254/",
            json!({ "name": "a" }),
            "bad-request",
            "networks",
        ),
        (
            "ftp://hooks.example/",
            json!({ "name": "a" }),
            "bad-request",
            "https://",
        ),
        ("hooks", json!({ "name": "a" }), "bad-request", "URL"),
        (
            "https://hooks.example/",
            json!({ "name": "a", "topic": "leases" }),
            "bad-request",
            "valid topics:",
        ),
        (
            "https://hooks.example/",
            json!({ "name": "a", "from": "900.0" }),
            "out-of-range",
            "at most",
        ),
    ] {
        let rejected = create(&client, url, subscription).await.unwrap_err();
        let problem = rejected.problem().unwrap();
        assert!(
            problem.code == code && problem.detail.contains(hint),
            "{url}: {problem:?}"
        );
    }
    // Errors that appear only on delivery are reported too.
    create(&client, "http://127.0.0.1:1/", json!({ "name": "a" }))
        .await
        .unwrap();
    note(&world, "one");
    let view = wait_until(&client, "a", |view| view.waiting.is_some()).await;
    assert!(view.waiting.unwrap().reason.contains("refused"));
    let metrics = client.text("/metrics").await.unwrap();
    let tries = "holdfast_webhook_failed_attempts{owner=\"\",subscription=\"a\"} ";
    assert!(metrics.contains(tries), "{metrics}");
}

#[tokio::test]
async fn a_receiver_gets_no_environment_values() {
    let (_world, client) = world().await;
    let mut receiver = Receiver::listen().await;
    let subscription = json!({ "name": "leases", "type": "lease-requested" });
    create(&client, &receiver.url, subscription).await.unwrap();
    let mut request = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
    request.environment.insert("PASSWORD".to_owned(), "hunter2".to_owned());
    client
        .command::<Value>(Method::POST, "/v1/leases", &request)
        .await
        .unwrap();
    let Event::LeaseRequested(requested) = receiver.next().await.event() else {
        panic!("expected lease-requested")
    };
    assert_eq!(
        requested.workload.environment,
        [("PASSWORD".to_owned(), "[redacted]".to_owned())]
    );
}

#[tokio::test]
async fn expired_telemetry_is_one_dead_letter_for_its_subscribers() {
    let (world, client) = world().await;
    note(&world, "before");
    world.expire_telemetry();
    note(&world, "after");
    for (name, types, dead_letters_expected) in [("notes", "annotated", 0), ("both", "annotated,rollup-reported", 1)] {
        let mut receiver = Receiver::listen().await;
        create(
            &client,
            &receiver.url,
            json!({ "name": name, "type": types, "from": "start" }),
        )
        .await
        .unwrap();
        for expected in ["before", "after"] {
            assert!(matches!(receiver.next().await.event(), Event::Annotated { text, .. } if text == expected));
        }
        wait_until(&client, name, |view| view.dead_letters.len() == dead_letters_expected).await;
    }
}
