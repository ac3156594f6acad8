//! Commands and reads: outcomes, retries, bad input.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_client::wire::bill::Bill;
use holdfast_client::wire::cluster::{Applied, ClusterView, Drill, DrillOrder};
use holdfast_client::wire::event::{EventPage, LeaseHistory};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseList, LeaseOrder, LeaseView, Quote};
use holdfast_client::wire::node::{GpuList, NodeList};
use holdfast_client::wire::problem::code;
use holdfast_client::wire::reservation::{ReservationAccepted, ReservationList};
use holdfast_client::wire::token::{TenantList, TokenList, TokenMade};
use holdfast_client::wire::{AGE_MS, INDEX, REQUEST_ID, SERVED_BY};
use holdfast_client::{Client, ClientError};
use holdfast_proto::command::Command;
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, Generation, LeaseId, RequestId};
use holdfast_proto::lease::Plan;
use holdfast_proto::silence;
use holdfast_proto::telemetry::HealthEdge;
use holdfast_proto::tenant::Role;
use reqwest::Method;
use serde_json::{Value, json};

use crate::Limits;
use crate::testing::{DEVICES, World, auth_header};

fn lease_request(devices: u32) -> LeaseOrder {
    LeaseOrder::new(devices, 3_600_000, vec!["true".to_owned()])
}

fn code_of(error: &ClientError) -> String {
    error
        .problem()
        .map(|problem| problem.code.clone())
        .unwrap_or_else(|| format!("{error:?}"))
}

#[tokio::test]
async fn lease_is_created_shown_renewed_and_released() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let response = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &lease_request(2))
        .await
        .unwrap();
    let lease = response.body.lease;
    assert_eq!(
        (response.index, lease.index),
        (Some(response.body.index), response.body.index)
    );

    let view: LeaseView = client.get(&format!("/v1/leases/{lease}")).await.unwrap().body;
    assert_eq!(
        (view.status.as_str(), view.devices_min, view.currency.as_str()),
        ("pending", 2, "USD")
    );
    world.run(lease);
    let view: LeaseView = client.get(&format!("/v1/leases/{lease}")).await.unwrap().body;
    assert_eq!(
        (view.status.as_str(), view.devices, view.members[0].state.as_str()),
        ("active", 2, "running")
    );
    let renewed: Applied = client
        .command(
            Method::POST,
            &format!("/v1/leases/{lease}/renew"),
            &json!({"more_ms": 1000}),
        )
        .await
        .unwrap()
        .body;
    assert!(renewed.index > response.body.index);
    client
        .command::<Applied>(Method::DELETE, &format!("/v1/leases/{lease}"), &json!({}))
        .await
        .unwrap();
    let view: LeaseView = client.get(&format!("/v1/leases/{lease}")).await.unwrap().body;
    assert_eq!(view.status, "ending");

    let history: LeaseHistory = client.get(&format!("/v1/leases/{lease}/events")).await.unwrap().body;
    assert!(
        history.lines[0].text.starts_with("tenant default requested 2 devices"),
        "{:?}",
        history.lines[0]
    );
    assert!(history.lines.iter().any(|line| line.text.contains("on n1")));
}

async fn create_lease(client: &Client, request: &LeaseOrder) -> Result<LeaseId, ClientError> {
    let accepted = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", request)
        .await?;
    Ok(accepted.body.lease)
}

/// Returns the quoted price in micros per hour.
async fn rate(client: &Client, request: &LeaseOrder) -> u64 {
    let quote = client
        .command::<Quote>(Method::POST, "/v1/quotes", request)
        .await
        .unwrap();
    quote.body.offers[0].micros_per_hour
}

#[tokio::test]
async fn fractional_gpus_are_leased_shown_and_priced_from_cluster_version_2() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let fraction = |share_milli| LeaseOrder {
        share_milli: Some(share_milli),
        ..lease_request(1)
    };
    assert_eq!(
        code_of(&create_lease(&client, &fraction(400)).await.unwrap_err()),
        code::LEVEL_TOO_LOW
    );
    world.apply_as_node(Command::RaiseMachineLevel { level: 2 });
    assert_eq!(
        code_of(&create_lease(&client, &fraction(1000)).await.unwrap_err()),
        "out-of-range"
    );
    let first = create_lease(&client, &fraction(400)).await.unwrap();
    let second = create_lease(&client, &fraction(600)).await.unwrap();
    world.run(first);
    world.run(second);
    let gpus: GpuList = client.get("/v1/gpus").await.unwrap().body;
    let shared: Vec<_> = gpus.gpus.iter().filter(|gpu| gpu.leased).collect();
    assert_eq!(shared.len(), 1);
    let parts: Vec<_> = shared[0].parts.iter().map(|part| (part.milli, part.lease)).collect();
    assert_eq!(
        (shared[0].lease, parts),
        (None, vec![(400, Some(first)), (600, Some(second))])
    );

    let view: LeaseView = client.get(&format!("/v1/leases/{first}")).await.unwrap().body;
    let (whole, quoted) = (
        rate(&client, &lease_request(1)).await,
        rate(&client, &fraction(400)).await,
    );
    assert_eq!((view.share_milli, view.micros_per_hour), (Some(400), Some(quoted)));
    assert_eq!(quoted, whole * 4 / 10);
    let history: LeaseHistory = client.get(&format!("/v1/leases/{first}/events")).await.unwrap().body;
    assert!(
        history.lines[1].text.starts_with("fractional GPU: 40.0 %"),
        "{:?}",
        history.lines[1]
    );
}

#[tokio::test]
async fn losing_a_leased_gpu_does_not_underflow_the_free_count() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let response = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &lease_request(u32::from(DEVICES)))
        .await
        .unwrap();
    world.run(response.body.lease);
    let lost = DeviceId([1; 16]);
    world.apply_as_node(Command::ReportHealth {
        node: world.node,
        edges: vec![HealthEdge {
            device: lost,
            grade: Grade::Missing,
            xid: Some(79),
            reason: "fell off the bus".to_owned(),
        }],
    });

    let node = client.get::<NodeList>("/v1/nodes").await.unwrap().body.nodes.remove(0);
    assert_eq!((node.devices, node.devices_free), (DEVICES.into(), 0));
    let cluster = client.get::<ClusterView>("/v1/cluster").await.unwrap().body;
    assert_eq!((cluster.devices, cluster.devices_free), (DEVICES.into(), 0));
    let gpus = client.get::<GpuList>("/v1/gpus").await.unwrap().body.gpus;
    let gone = gpus.iter().find(|gpu| gpu.id == lost).unwrap();
    assert_eq!(
        (gone.grade, gone.xid, gone.lease),
        (Grade::Missing, Some(79), Some(response.body.lease))
    );
    let metrics = client.text("/metrics").await.unwrap();
    assert!(
        metrics.contains("holdfast_devices{model=\"h100\",free=\"false\"} 8") && !metrics.contains("free=\"true\""),
        "{metrics}"
    );
    let page: EventPage = client
        .get("/v1/events?limit=1000&after=0&topic=node")
        .await
        .unwrap()
        .body;
    assert!(
        page.events.iter().any(|event| event.kind == "holdfast.device-graded"),
        "{page:?}"
    );
    // The lost GPU no longer counts as capacity.
    let rejected = client
        .query::<Quote>("/v1/quotes", &lease_request(u32::from(DEVICES)))
        .await;
    assert_eq!(code_of(&rejected.unwrap_err()), "cannot-fit");
    let quote = client
        .query::<Quote>("/v1/quotes", &lease_request(1))
        .await
        .unwrap()
        .body;
    assert_eq!(quote.offers[0].free, 0);
}

#[tokio::test]
async fn accrued_cost_stops_at_expiry_or_the_cap() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let mut capped = lease_request(2);
    capped.cap_micros = Some(1_000_000);
    let mut leases = Vec::new();
    for order in [lease_request(2), capped] {
        let accepted: LeaseAccepted = client.command(Method::POST, "/v1/leases", &order).await.unwrap().body;
        world.run(accepted.lease);
        leases.push(accepted.lease);
    }
    let accrued = async |lease| {
        let view: LeaseView = client.get(&format!("/v1/leases/{lease}")).await.unwrap().body;
        let bill: Bill = client.get(&format!("/v1/leases/{lease}/bill")).await.unwrap().body;
        assert_eq!(
            (view.charged_micros, bill.total_micros),
            (0, 0),
            "no charge is committed yet"
        );
        let open = bill.open.unwrap();
        // Cost accrues between the two responses.
        let slack = (bill.as_of_ms - view.as_of_ms) * open.micros_per_hour / 3_600_000 + 1;
        assert!(
            view.so_far_micros.abs_diff(open.so_far_micros) <= slack,
            "{view:?} {open:?}"
        );
        (view.so_far_micros, view.as_of_ms - view.since_ms)
    };
    // Two GPUs for 0.1 h at $2.50/h each.
    world.jump(Duration::from_secs(360));
    for lease in &leases {
        let (so_far, ran_ms) = accrued(*lease).await;
        assert!(
            ran_ms >= 360_000 && so_far.abs_diff(ran_ms * 5_000_000 / 3_600_000) <= 1,
            "{so_far} after {ran_ms}"
        );
    }
    // Neither lease has been ended, but one has expired and the other has reached its cap.
    world.jump(Duration::from_secs(36_000));
    assert_eq!(accrued(leases[0]).await.0, 5_000_000);
    assert_eq!(accrued(leases[1]).await.0, 1_000_000);
    let list = client.get::<LeaseList>("/v1/leases").await.unwrap().body.leases;
    assert_eq!(list.iter().map(|lease| lease.so_far_micros).sum::<u64>(), 6_000_000);
    // Without a leader the node cannot know what still runs, so it reports the cost as of its last update.
    world.leaderless.store(true, Ordering::SeqCst);
    let view: LeaseView = client
        .get(&format!("/v1/leases/{}?consistency=stale", leases[0]))
        .await
        .unwrap()
        .body;
    assert!(
        view.as_of_ms < view.expires_ms.unwrap() && view.so_far_micros < 1_000_000,
        "{view:?}"
    );
}

#[tokio::test]
async fn cost_does_not_accrue_under_a_leader_without_quorum() {
    let world = World::start().await;
    // `silence::LEVEL` is the cluster version from which time without a quorum is not billed.
    for level in 2..=silence::LEVEL {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let client = world.client(Some(&world.operator));
    let accepted: LeaseAccepted = client
        .command(Method::POST, "/v1/leases", &lease_request(2))
        .await
        .unwrap()
        .body;
    world.run(accepted.lease);
    let billed_until = async || {
        let path = format!("/v1/leases/{}/bill?consistency=stale", accepted.lease);
        client.get::<Bill>(&path).await.unwrap().body.as_of_ms
    };
    let before_ms = billed_until().await;
    world.jump(Duration::from_secs(4));
    assert!(billed_until().await >= before_ms + 4_000);
    // The leader is still reachable, but with a quorum it would have committed an entry by now.
    world.jump(Duration::from_secs(60));
    assert!(billed_until().await <= before_ms);
}

#[tokio::test]
async fn devices_of_an_unreachable_node_are_not_free() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let free = async || {
        let node = client.get::<NodeList>("/v1/nodes").await.unwrap().body.nodes.remove(0);
        let cluster = client.get::<ClusterView>("/v1/cluster").await.unwrap().body;
        let quote = client
            .query::<Quote>("/v1/quotes", &lease_request(1))
            .await
            .unwrap()
            .body;
        let metrics = client.text("/metrics").await.unwrap();
        let shown = metrics.contains("holdfast_devices{model=\"h100\",free=\"true\"} 8");
        (node.devices_free, cluster.devices_free, quote.offers[0].free, shown)
    };
    assert_eq!(free().await, (8, 8, 8, true));
    world.apply_as_node(Command::MarkNodeUnreachable {
        node: world.node,
        generation: Generation(1),
    });
    assert_eq!(free().await, (0, 0, 0, false));
    assert_eq!(
        client.get::<NodeList>("/v1/nodes").await.unwrap().body.nodes[0].devices,
        8
    );
}

#[tokio::test]
async fn unsatisfiable_request_names_the_blocking_constraint() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let mut zone = lease_request(2);
    zone.zones = vec!["elsewhere".parse().unwrap()];
    let mut memory = lease_request(2);
    memory.memory_mib_per_device = 512_001;
    let mut cpu = lease_request(8);
    cpu.cpu_milli_per_device = 64_000;
    for (order, expected) in [
        (zone, "8 would fit without \"zone elsewhere\""),
        (memory, "8 would fit without \"512001 MiB of memory per GPU\""),
        (cpu, "8 would fit without \"64000m CPU per GPU\""),
    ] {
        for path in ["/v1/leases", "/v1/quotes", "/v1/previews"] {
            let rejected = match path {
                "/v1/leases" => client.command::<Value>(Method::POST, path, &order).await,
                path => client.query::<Value>(path, &order).await,
            };
            let rejected = rejected.unwrap_err();
            assert_eq!(code_of(&rejected), "cannot-fit", "{path}");
            assert!(rejected.to_string().contains(expected), "{path}: {rejected}");
        }
    }
}

#[tokio::test]
async fn omitted_quota_is_unchanged() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let set_quota = async |order: Value| {
        client
            .command::<Applied>(Method::PUT, "/v1/tenants/blue", &order)
            .await
            .unwrap();
        let tenants = client.get::<TenantList>("/v1/tenants").await.unwrap().body.tenants;
        tenants
            .iter()
            .find(|tenant| tenant.tenant.as_str() == "blue")
            .unwrap()
            .devices_max
    };
    assert_eq!(set_quota(json!({})).await, None, "a new tenant has no quota");
    assert_eq!(set_quota(json!({ "devices_max": 4 })).await, Some(4));
    assert_eq!(set_quota(json!({})).await, Some(4));
    assert_eq!(set_quota(json!({ "devices_max": null })).await, None);
    let page: EventPage = client
        .get("/v1/events?limit=1000&after=0&topic=security")
        .await
        .unwrap()
        .body;
    let text = serde_json::to_string(&page).unwrap();
    assert!(
        text.contains("tenant-set") && !text.contains(&u32::MAX.to_string()),
        "{text}"
    );
}

#[tokio::test]
async fn a_retry_with_the_same_request_id_makes_no_second_lease() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let request = RequestId {
        client_ms: OsClock.wall_ms(),
        random: 7,
    };
    let first: LeaseAccepted = client
        .command_as(request, Method::POST, "/v1/leases", &lease_request(1))
        .await
        .unwrap()
        .body;
    let second: LeaseAccepted = client
        .command_as(request, Method::POST, "/v1/leases", &lease_request(1))
        .await
        .unwrap()
        .body;
    assert_eq!(first, second);
    assert_eq!(
        client.get::<LeaseList>("/v1/leases").await.unwrap().body.leases.len(),
        1
    );
}

#[tokio::test]
async fn lost_response_is_retried_and_the_command_applied_once() {
    let world = World::start().await;
    world.mute.store(true, Ordering::SeqCst);
    let client = world.client(Some(&world.operator));
    let accepted = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &lease_request(1))
        .await
        .unwrap()
        .body;
    let leases = client.get::<LeaseList>("/v1/leases").await.unwrap().body.leases;
    assert_eq!(
        leases.iter().map(|lease| lease.id).collect::<Vec<_>>(),
        [accepted.lease]
    );
}

#[tokio::test]
async fn retried_reservation_does_not_conflict_with_itself() {
    let world = World::start().await;
    // Reservations need cluster version 4.
    for level in 2..=4 {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    world.mute.store(true, Ordering::SeqCst);
    let client = world.client(Some(&world.operator));
    let order = json!({ "devices": DEVICES, "duration_ms": 3_600_000 });
    let created: ReservationAccepted = client
        .command(Method::POST, "/v1/reservations", &order)
        .await
        .unwrap()
        .body;
    let list: ReservationList = client.get("/v1/reservations").await.unwrap().body;
    let ids: Vec<_> = list.reservations.iter().map(|one| one.id).collect();
    assert_eq!(ids, [created.reservation]);
}

#[tokio::test]
async fn without_a_leader_writes_have_an_unknown_outcome_and_stale_reads_work() {
    let world = World::start().await;
    world.leaderless.store(true, Ordering::SeqCst);
    let client = world
        .client(Some(&world.operator))
        .with_timeout(Duration::from_millis(1));
    let request = client.new_request_id();
    let error = client
        .command_as::<LeaseAccepted>(request, Method::POST, "/v1/leases", &lease_request(1))
        .await
        .unwrap_err();
    assert!(
        matches!(error, ClientError::Unknown { request: reported, .. } if reported == request),
        "{error:?}"
    );

    let http = world.http();
    let get = |path: &str| {
        http.get(world.url(path))
            .header("authorization", auth_header(&world.operator))
            .send()
    };
    let fresh = get("/v1/cluster").await.unwrap();
    assert_eq!(fresh.status(), 503);
    assert_eq!(fresh.json::<Value>().await.unwrap()["code"], "not-fresh");
    let stale = get("/v1/cluster?consistency=stale").await.unwrap();
    assert_eq!(stale.status(), 200);
    assert_eq!(stale.headers()[AGE_MS], "7000");
    assert_eq!(stale.headers()[SERVED_BY], world.node.to_string());
    assert!(stale.headers().contains_key(INDEX));
    assert_eq!(get("/readyz").await.unwrap().status(), 503);
    assert_eq!(get("/healthz").await.unwrap().status(), 200);

    world.leaderless.store(false, Ordering::SeqCst);
    let accepted: LeaseAccepted = client
        .command_as(request, Method::POST, "/v1/leases", &lease_request(1))
        .await
        .unwrap()
        .body;
    assert_eq!(client.get::<ClusterView>("/v1/cluster").await.unwrap().body.leases, 1);
    assert_eq!(accepted.lease.index, accepted.index);
}

#[tokio::test]
async fn invalid_lease_requests_are_rejected_with_a_hint_and_no_effect() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let mut unknown = lease_request(1);
    unknown.models = vec!["h900".parse().unwrap()];
    let mut zero_time = lease_request(1);
    zero_time.duration_ms = 0;
    let mut hostile = lease_request(1);
    hostile.command = vec!["a\0b".to_owned()];
    let mut endless = lease_request(1);
    endless.duration_ms = u64::MAX;
    for (order, code, hint) in [
        (lease_request(0), "out-of-range", "1"),
        (lease_request(u32::MAX), "out-of-range", "1024"),
        (lease_request(u32::from(DEVICES) + 1), "cannot-fit", "8"),
        (unknown, "model-unknown", "h100"),
        (zero_time, "out-of-range", "1"),
        (endless, "out-of-range", "9600h"),
        (hostile, "out-of-range", ""),
    ] {
        let error = client
            .command::<Value>(Method::POST, "/v1/leases", &order)
            .await
            .unwrap_err();
        assert_eq!(code_of(&error), code, "{error}");
        assert!(error.to_string().contains(hint), "{error}");
        assert!(!error.to_string().contains(['\0', '\u{1b}', '\n']), "{error:?}");
    }
    let http = world.http();
    for body in [
        r#"{"devices": 4294967296, "duration_ms": 1000, "command": []}"#,
        r#"{"devices": -1, "duration_ms": 1000, "command": []}"#,
        r#"{"devices": 1.5, "duration_ms": 1000, "command": []}"#,
        r#"{"devices": 1, "duration_ms": 1000, "command": [], "colour": "red"}"#,
        r#"{"devices": 1"#,
        r#"{"devices": 1, "duration_ms": 1000, "command": [], "label": "\u001b[2J"}"#,
        "",
        "\u{feff}",
    ] {
        let response = http
            .post(world.url("/v1/leases"))
            .header("authorization", auth_header(&world.operator))
            .body(body)
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), 400, "{body}");
        let detail = response.json::<Value>().await.unwrap()["detail"]
            .as_str()
            .unwrap()
            .to_owned();
        assert!(!detail.contains('\u{1b}'), "{detail:?}");
    }
    assert!(
        client
            .get::<LeaseList>("/v1/leases")
            .await
            .unwrap()
            .body
            .leases
            .is_empty()
    );
}

#[tokio::test]
async fn oversized_bodies_are_rejected() {
    let world = World::start().await;
    let http = world.http();
    let mut big = lease_request(1);
    big.command = vec!["x".repeat(300 * 1_024)];
    let client = world.client(Some(&world.operator));
    assert_eq!(
        code_of(
            &client
                .command::<Value>(Method::POST, "/v1/leases", &big)
                .await
                .unwrap_err()
        ),
        "too-large"
    );
    let huge = vec![b' '; world.limits.body_bytes_max + 1];
    let response = http
        .post(world.url("/v1/leases"))
        .header("authorization", auth_header(&world.operator))
        .body(huge)
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), 413);
}

#[tokio::test]
async fn request_id_is_validated_or_generated() {
    let world = World::start().await;
    let http = world.http();
    let post = || {
        let body = json!({"subject": "tests", "text": "x"});
        http.post(world.url("/v1/notes"))
            .header("authorization", auth_header(&world.operator))
            .json(&body)
    };
    for wrong in ["x", "1", "1-zz", "-", "99999999999999999999-0000000000000001"] {
        assert_eq!(
            post().header(REQUEST_ID, wrong).send().await.unwrap().status(),
            400,
            "{wrong}"
        );
    }
    let response = post().send().await.unwrap();
    assert!(
        response.headers()[REQUEST_ID]
            .to_str()
            .unwrap()
            .parse::<RequestId>()
            .is_ok()
    );
    let ancient = post().header(REQUEST_ID, "1000-0000000000000001").send().await.unwrap();
    assert_eq!(ancient.json::<Value>().await.unwrap()["code"], "request-too-old");
}

#[tokio::test]
async fn bill_matches_the_quote() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let mut order = lease_request(4);
    order.cap_micros = Some(5_000_000);
    let quote: Quote = client.query("/v1/quotes", &order).await.unwrap().body;
    let offer = &quote.offers[0];
    assert_eq!(
        (offer.micros_per_hour, offer.total_micros, offer.free),
        (10_000_000, 10_000_000, 8)
    );
    assert_eq!((quote.most_micros, offer.capped_after_ms), (5_000_000, Some(1_800_000)));
    // An elastic lease is quoted at its maximum size.
    let mut elastic = order.clone();
    (elastic.devices, elastic.devices_max, elastic.cap_micros) = (1, Some(4), None);
    let quote: Quote = client.query("/v1/quotes", &elastic).await.unwrap().body;
    assert_eq!(
        (quote.offers[0].micros_per_hour, quote.most_micros),
        (10_000_000, 10_000_000)
    );

    let lease = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &order)
        .await
        .unwrap()
        .body
        .lease;
    world.run(lease);
    world.jump(Duration::from_secs(360));
    world.finish(lease, 0);
    let bill: Bill = client
        .get(&format!("/v1/leases/{lease}/bill?explain=true"))
        .await
        .unwrap()
        .body;
    assert!(bill.is_final && bill.open.is_none());
    assert_eq!(bill.lines.len(), 1);
    let line = &bill.lines[0];
    assert_eq!(line.micros_per_hour, offer.micros_per_hour);
    assert_eq!(line.amount_micros, bill.total_micros);
    assert!(
        line.amount_micros >= 1_000_000 && line.charged_at.is_some_and(|at| at > line.opened_at),
        "{line:?}"
    );

    let mut unknown = order.clone();
    unknown.models = vec!["h900".parse().unwrap()];
    assert_eq!(
        code_of(&client.query::<Quote>("/v1/quotes", &unknown).await.unwrap_err()),
        "model-unknown"
    );
    unknown.models.clear();
    unknown.devices = u32::from(DEVICES) + 1;
    assert_eq!(
        code_of(&client.query::<Quote>("/v1/quotes", &unknown).await.unwrap_err()),
        "cannot-fit"
    );
}

#[tokio::test]
async fn each_plan_is_quoted_and_billed_at_its_own_price() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let plans = [
        (Plan::OnDemand, 2_500_000),
        (Plan::Reserved, 2_000_000),
        (Plan::Spot, 700_000),
    ];
    let prices = plans.map(|(plan, price)| json!({"model": "h100", "plan": plan, "micros_per_device_hour": price}));
    let tariff = json!({"tariff": {"version": 2, "currency": "USD", "prices": prices}});
    client
        .command::<Applied>(Method::PUT, "/v1/tariff", &tariff)
        .await
        .unwrap();
    for (plan, price) in plans {
        let mut order = lease_request(2);
        order.plan = plan;
        let quote: Quote = client.query("/v1/quotes", &order).await.unwrap().body;
        let accepted: LeaseAccepted = client.command(Method::POST, "/v1/leases", &order).await.unwrap().body;
        world.run(accepted.lease);
        world.jump(Duration::from_secs(360));
        world.finish(accepted.lease, 0);
        let path = format!("/v1/leases/{}/bill", accepted.lease);
        let bill: Bill = client.get(&path).await.unwrap().body;
        assert_eq!(
            (quote.offers[0].micros_per_hour, bill.lines[0].micros_per_hour),
            (2 * price, 2 * price),
            "{plan:?}"
        );
    }
}

#[tokio::test]
async fn new_token_works_at_once_and_is_listed_without_its_secret() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let order = json!({"kind": "access", "role": "read-only", "note": "dashboard"});
    let created: TokenMade = client.command(Method::POST, "/v1/tokens", &order).await.unwrap().body;
    let reader = world.client(Some(&created.token.parse().unwrap()));
    assert!(reader.get::<ClusterView>("/v1/cluster").await.is_ok());
    let join: TokenMade = client
        .command(Method::POST, "/v1/tokens", &json!({"kind": "join", "role": "worker"}))
        .await
        .unwrap()
        .body;
    assert_eq!(
        join.join_line.unwrap(),
        format!("holdfast join {} --token {}", world.address, join.token)
    );
    assert!(join.token.parse::<holdfast_base::join::JoinToken>().is_ok());

    let list = client.get::<TokenList>("/v1/tokens").await.unwrap().body;
    assert_eq!(list.tokens.len(), 3);
    assert!(
        !serde_json::to_string(&list)
            .unwrap()
            .contains(created.token.rsplit('.').next().unwrap())
    );
    client
        .command::<Applied>(Method::DELETE, &format!("/v1/tokens/{}", created.id), &json!({}))
        .await
        .unwrap();
    assert_eq!(
        code_of(&reader.get::<ClusterView>("/v1/cluster").await.unwrap_err()),
        "token-revoked"
    );
}

#[tokio::test]
async fn retried_token_creation_reports_the_lost_secret() {
    let world = World::start().await;
    world.mute.store(true, Ordering::SeqCst);
    let client = world.client(Some(&world.operator));
    let error = client
        .command::<TokenMade>(Method::POST, "/v1/tokens", &json!({"kind": "join", "role": "worker"}))
        .await
        .unwrap_err();
    assert_eq!(code_of(&error), "secret-lost");
}

#[tokio::test]
async fn requests_over_the_limit_get_retry_after() {
    let world = World::start_with(Limits {
        in_flight_max: 0,
        ..Limits::default()
    })
    .await;
    let response = world.http().get(world.url("/healthz")).send().await.unwrap();
    assert_eq!(response.status(), 503);
    assert!(response.headers().contains_key("retry-after"));
    let busy = world
        .client(Some(&world.operator))
        .with_timeout(Duration::from_millis(1));
    // The client reports overload, not an unreachable cluster.
    assert!(matches!(
        busy.get::<Value>("/v1/cluster").await,
        Err(ClientError::Refused { problem }) if problem.code == code::BUSY
    ));
}

#[tokio::test]
async fn metrics_count_the_requests_and_name_no_lease() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let lease = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &lease_request(1))
        .await
        .unwrap()
        .body
        .lease;
    client.get::<LeaseView>(&format!("/v1/leases/{lease}")).await.unwrap();
    let reader = world.token(Role::ReadOnly, None, None);
    let response = world
        .http()
        .get(world.url("/metrics"))
        .header("authorization", auth_header(&reader))
        .send()
        .await
        .unwrap();
    let text = response.text().await.unwrap();
    assert!(
        text.contains("holdfast_http_requests_total{method=\"GET\",path=\"/v1/leases/{lease}\",status=\"200\"} 1"),
        "{text}"
    );
    assert!(text.contains("holdfast_leases{status=\"pending\"} 1"), "{text}");
    assert!(!text.contains(&lease.to_string()));
    let mut families: Vec<&str> = text.lines().filter(|line| line.starts_with("# TYPE")).collect();
    let count = families.len();
    families.sort_unstable();
    families.dedup();
    assert_eq!(families.len(), count);
}

#[tokio::test]
async fn drill_kills_only_the_leader_of_the_given_term() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let drill = async |term| {
        let order = DrillOrder { term };
        client.query::<Drill>("/v1/drills/leader-kill", &order).await
    };
    let late = drill(0).await.unwrap_err();
    assert_eq!(code_of(&late), code::NOT_LEADING);
    let response = drill(1).await.unwrap().body;
    assert!(response.in_ms > 0, "the kill must leave time for the response");
    world.killed.notified().await;
}
