//! Authentication and authorization: every endpoint against every kind of token.

// The tables of cases are easier to check in one piece.
#![allow(clippy::unwrap_used, clippy::too_many_lines)]

use std::time::Duration;

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, OsEntropy};
use holdfast_client::ClientError;
use holdfast_client::wire::event::EventPage;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseList, LeaseOrder};
use holdfast_client::wire::node::GpuList;
use holdfast_client::wire::token::TenantList;
use holdfast_proto::command::Command;
use holdfast_proto::tenant::{Quota, Role};
use holdfast_proto::time::Timestamp;
use reqwest::Method;
use serde_json::Value;
use tokio::net::TcpSocket;
use utoipa::openapi::path::HttpMethod;

use crate::Limits;
use crate::auth::{AuthPolicy, verify};
use crate::backend::CommittedState;
use crate::route::table;
use crate::testing::{World, auth_header, name};

fn method(method: &HttpMethod) -> Method {
    match method {
        HttpMethod::Post => Method::POST,
        HttpMethod::Put => Method::PUT,
        HttpMethod::Delete => Method::DELETE,
        _ => Method::GET,
    }
}

fn example_path(path: &str) -> String {
    path.replace("{lease}", "lease-1")
        .replace("{port}", "80")
        .replace("{index}", "0")
        .replace("{snapshot}", "1")
        .replace("{node}", "n1")
        .replace("{gpu}", "GPU-01010101-0101-0101-0101-010101010101")
        .replace("{token}", "tok-0000000000000001")
        // A tenant may remove only its own budget, and that request has no body to fail on first.
        .replace("{tenant}/budget", "default/budget")
        .replace("{tenant}", "blue")
        .replace("{name}", "invoices")
        .replace("{webhook}", "hooks")
        .replace("{reservation}", "reservation-1")
        .replace("{type}", "lease-ended")
}

fn lease_request() -> LeaseOrder {
    LeaseOrder::new(1, 60_000, vec!["true".to_owned()])
}

fn status_of(error: &ClientError) -> u16 {
    error.problem().map_or(0, |problem| problem.status)
}

#[tokio::test]
async fn only_public_endpoints_work_without_a_valid_token() {
    let world = World::start().await;
    let expired = world.token(Role::Operator, None, Some(Timestamp(world.wall_ms() + 60_000)));
    let revoked = world.token(Role::Operator, None, None);
    world.operate(Command::RevokeToken { token: revoked.id });
    world.jump(Duration::from_secs(120));
    let unknown = BearerToken::generate(&OsEntropy);
    let wrong_secret = auth_header(&unknown).replace(&unknown.id.to_string()[4..], &world.operator.id.to_string()[4..]);
    let credentials = [
        None,
        Some("Basic b3BlcmF0b3I6".to_owned()),
        Some("Bearer nonsense".to_owned()),
        Some(auth_header(&unknown)),
        Some(wrong_secret),
        Some(auth_header(&expired)),
        Some(auth_header(&revoked)),
    ];
    let http = world.http();
    let mut details = std::collections::BTreeSet::new();
    for route in table() {
        for credential in &credentials {
            let mut request = http.request(method(&route.method), world.url(&example_path(&route.path)));
            if let Some(credential) = credential {
                request = request.header("authorization", credential);
            }
            let response = request.send().await.unwrap();
            if route.needs == AuthPolicy::Nothing {
                assert_ne!(response.status(), 401, "{}", route.path);
                continue;
            }
            assert_eq!(response.status(), 401, "{} with {credential:?}", route.path);
            assert!(response.headers().contains_key("www-authenticate"));
            let problem: Value = response.json().await.unwrap();
            if problem["code"] == "token-expired" {
                let detail = problem["detail"].as_str().unwrap();
                assert!(
                    detail.contains("expired 1m") && detail.contains("ago, at 20"),
                    "{detail}"
                );
            }
            details.insert(problem["code"].as_str().unwrap().to_owned());
        }
    }
    let codes = [
        "token-expired",
        "token-malformed",
        "token-missing",
        "token-revoked",
        "token-unknown",
    ];
    assert_eq!(details.into_iter().collect::<Vec<_>>(), codes);
}

#[tokio::test]
async fn each_role_may_call_only_its_endpoints() {
    let world = World::start().await;
    let tokens = [
        (Role::Tenant, world.token(Role::Tenant, Some("default"), None)),
        (Role::Subscriber, world.token(Role::Subscriber, Some("default"), None)),
        (Role::ReadOnly, world.token(Role::ReadOnly, None, None)),
    ];
    let http = world.http();
    for route in table() {
        // The event stream would stay open. Other routes cover the same permission.
        if route.path == "/v1/events" {
            continue;
        }
        for (role, bearer) in &tokens {
            let allowed = match route.needs {
                AuthPolicy::Nothing | AuthPolicy::AnyToken => true,
                AuthPolicy::Reads if route.path == "/v1/gpus/{gpu}/series" => *role == Role::ReadOnly,
                AuthPolicy::Reads => *role != Role::Subscriber,
                AuthPolicy::Leases => *role == Role::Tenant,
                AuthPolicy::Subscribes => *role != Role::ReadOnly,
                AuthPolicy::Operator => false,
                AuthPolicy::Everything | AuthPolicy::Fleet => *role == Role::ReadOnly,
            };
            let request = http.request(method(&route.method), world.url(&example_path(&route.path)));
            let response = request
                .header("authorization", auth_header(bearer))
                .send()
                .await
                .unwrap();
            let status = response.status().as_u16();
            assert_eq!(status != 403, allowed, "{:?} {role:?}: {status}", route.path);
        }
    }
}

#[tokio::test]
async fn tenant_accesses_only_its_own_resources() {
    let world = World::start().await;
    for tenant in ["red", "blue"] {
        world.operate(Command::SetTenant {
            tenant: name(tenant),
            quota: Quota { devices_max: 4 },
        });
    }
    let (red, blue) = (
        world.token(Role::Tenant, Some("red"), None),
        world.token(Role::Tenant, Some("blue"), None),
    );
    let (red, blue) = (world.client(Some(&red)), world.client(Some(&blue)));
    let lease = red
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &lease_request())
        .await
        .unwrap()
        .body
        .lease;
    let epoch = world.run(lease);
    world.write(lease, epoch, "secret of red\n", true);

    assert_eq!(red.get::<LeaseList>("/v1/leases").await.unwrap().body.leases.len(), 1);
    for path in ["/v1/leases", "/v1/leases?tenant=red"] {
        assert!(blue.get::<LeaseList>(path).await.unwrap().body.leases.is_empty());
    }
    for path in ["", "/events", "/bill", "/logs"] {
        let error = blue
            .get::<Value>(&format!("/v1/leases/{lease}{path}"))
            .await
            .unwrap_err();
        assert_eq!(status_of(&error), 404, "{path}");
        let absent = blue
            .get::<Value>(&format!("/v1/leases/lease-99999{path}"))
            .await
            .unwrap_err();
        assert_eq!(absent.problem().unwrap().code, error.problem().unwrap().code);
    }
    let error = blue
        .command::<Value>(Method::DELETE, &format!("/v1/leases/{lease}"), &())
        .await
        .unwrap_err();
    assert!(matches!(status_of(&error), 403 | 404), "{error}");
    let gpus = blue.get::<GpuList>("/v1/gpus").await.unwrap().body.gpus;
    assert_eq!(gpus.iter().filter(|gpu| gpu.leased).count(), 1);
    assert!(gpus.iter().all(|gpu| gpu.lease.is_none()));
    let tenants = blue.get::<TenantList>("/v1/tenants").await.unwrap().body.tenants;
    assert_eq!(
        tenants.iter().map(|tenant| tenant.tenant.as_str()).collect::<Vec<_>>(),
        ["blue"]
    );

    let mut for_red = lease_request();
    for_red.tenant = Some(name("red"));
    assert_eq!(
        status_of(
            &blue
                .command::<Value>(Method::POST, "/v1/leases", &for_red)
                .await
                .unwrap_err()
        ),
        403
    );
}

/// An unfiltered stream must still be scoped to the token's tenant.
#[tokio::test]
async fn event_stream_hides_other_tenants() {
    let world = World::start().await;
    for tenant in ["red", "blue"] {
        world.operate(Command::SetTenant {
            tenant: name(tenant),
            quota: Quota { devices_max: 4 },
        });
    }
    let red = world.client(Some(&world.token(Role::Tenant, Some("red"), None)));
    let blue = world.client(Some(&world.token(Role::Subscriber, Some("blue"), None)));
    let lease = red
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &lease_request())
        .await
        .unwrap()
        .body
        .lease;
    world.run(lease);
    world.finish(lease, 0);

    let mine = red
        .get::<EventPage>("/v1/events?limit=1000&after=0")
        .await
        .unwrap()
        .body
        .events;
    let subject = |event: &holdfast_client::wire::event::CloudEvent| event.subject.clone().unwrap_or_default();
    assert!(mine.iter().any(|event| subject(event) == lease.to_string()));
    assert!(
        mine.iter()
            .all(|event| [lease.to_string(), "red".to_owned(), String::new()].contains(&subject(event)))
    );
    for query in ["", "&topic=lease,placement,billing", &format!("&lease={lease}")] {
        let page = blue
            .get::<EventPage>(&format!("/v1/events?limit=1000&after=0{query}"))
            .await
            .unwrap()
            .body;
        assert!(page.end);
        let text = serde_json::to_string(&page.events).unwrap();
        assert!(!text.contains("red") && !text.contains(&lease.to_string()), "{text}");
    }
    let error = blue
        .get::<EventPage>("/v1/events?limit=10&after=0&tenant=red")
        .await
        .unwrap_err();
    assert_eq!(status_of(&error), 403);
}

#[tokio::test]
async fn no_response_leaks_a_secret() {
    let world = World::start().await;
    let marker = auth_header(&world.operator).rsplit('.').next().unwrap().to_owned();
    let http = world.http();
    let mut texts = String::new();
    for route in table().into_iter().filter(|route| route.path != "/v1/events") {
        let request = http.request(method(&route.method), world.url(&example_path(&route.path)));
        let response = request
            .header("authorization", auth_header(&world.operator))
            .send()
            .await
            .unwrap();
        let mut headers = response.headers().clone();
        // The session cookie holds the caller's own token, out of scripts' reach.
        if route.path == "/v1/session" && route.method == HttpMethod::Post {
            assert!(
                headers
                    .remove("set-cookie")
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .contains("; HttpOnly")
            );
        }
        texts.push_str(&format!("{headers:?}"));
        texts.push_str(&response.text().await.unwrap());
    }
    // Parse errors must not echo a secret from a malformed body.
    for path in ["/v1/join", "/v1/leases", "/v1/tokens"] {
        for body in [
            format!("{{\"secret\": {{\"a\": \"{marker}\"}}}}"),
            format!("\"{marker}\""),
            format!("{{\"kind\": \"{marker}\"}}"),
        ] {
            let request = http
                .post(world.url(path))
                .header("authorization", auth_header(&world.operator))
                .body(body);
            texts.push_str(&request.send().await.unwrap().text().await.unwrap());
        }
    }
    let client = world.client(Some(&world.operator));
    let page = client
        .get::<EventPage>("/v1/events?limit=1000&after=0")
        .await
        .unwrap()
        .body;
    texts.push_str(&serde_json::to_string(&page).unwrap());
    texts.push_str(&format!("{:?} {:?}", world.operator, world.state()));
    assert!(!texts.contains(&marker), "the operator's secret leaked");
    // Snapshots must not contain it either.
    let written = hex::encode(world.state().encode());
    assert!(!written.contains(&marker) && !written.contains(&hex::encode(&marker)));
}

#[tokio::test]
async fn unknown_token_and_wrong_secret_get_the_same_error() {
    let world = World::start().await;
    let now = Timestamp(world.wall_ms());
    let unknown = BearerToken::generate(&OsEntropy);
    let text = auth_header(&unknown).replace(
        &format!("{:016x}", unknown.id.0),
        &format!("{:016x}", world.operator.id.0),
    );
    let wrong: BearerToken = text.trim_start_matches("Bearer ").parse().unwrap();
    let state = holdfast_storage::machine::State::clone(&world.state());
    let detail = |bearer: &BearerToken| {
        verify(&state, bearer, now)
            .unwrap_err()
            .problem()
            .detail
            .replace(&bearer.id.to_string(), "ID")
    };
    assert_eq!(detail(&unknown), detail(&wrong));
    assert!(verify(&state, &world.operator, now).is_ok());
}

#[tokio::test]
async fn unauthenticated_connections_do_not_starve_authenticated_ones() {
    // `strangers_max` limits unauthenticated connections.
    let world = World::start_with(Limits {
        strangers_max: 20,
        ..Limits::default()
    })
    .await;
    let address = world.address.parse().unwrap();
    let mut connections = Vec::new();
    for _ in 0..500 {
        let socket = TcpSocket::new_v4().unwrap();
        // Use a different source address from the client below, which must still be admitted.
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        connections.push(socket.connect(address).await.unwrap());
    }
    let client = world.client(Some(&world.operator));
    client.get::<Value>("/v1/cluster").await.unwrap();
    let admitted = world.api().unauthenticated.taken();
    assert!(admitted <= 10, "{admitted} of 500 connections hold a permit");
    drop(connections);
}

#[tokio::test]
async fn a_metrics_token_reads_metrics_and_nothing_else() {
    let world = World::start().await;
    for level in 2..=holdfast_proto::version::LATEST {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let (token, http) = (auth_header(&world.token(Role::Metrics, None, None)), world.http());
    for route in table().into_iter().filter(|route| route.needs != AuthPolicy::Nothing) {
        let request = http.request(method(&route.method), world.url(&example_path(&route.path)));
        let response = request.header("authorization", &token).send().await.unwrap();
        let expected = if route.path == "/metrics" { 200 } else { 403 };
        assert_eq!(response.status(), expected, "{}", route.path);
    }
}
