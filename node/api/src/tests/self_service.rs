//! Offers, tenants' own tokens, recent events and the audit log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, OsEntropy};
use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Cursor, LeaseId};
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{AccessToken, Quota, Role};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::LEVEL_MAX;
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::testing::{World, auth_header, name};

const DAY_MS: u64 = 86_400_000;

/// Starts a test cluster with the tenants red and blue, and returns a token for each.
async fn world() -> (Arc<World>, BearerToken, BearerToken) {
    let world = World::start().await;
    // Upgrade to the newest cluster version (`level`).
    for level in world.state().cluster.level + 1..=LEVEL_MAX {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let [red, blue] = ["red", "blue"].map(|tenant| {
        let quota = Quota { devices_max: 8 };
        world.operate(Command::SetTenant {
            tenant: name(tenant),
            quota,
        });
        world.token(Role::Tenant, Some(tenant), Some(Timestamp(world.wall_ms() + DAY_MS)))
    });
    (world, red, blue)
}

fn sign_in(world: &World, person: &str) -> BearerToken {
    let bearer = BearerToken::generate(&OsEntropy);
    let token = AccessToken {
        token: bearer.id,
        secret: bearer.digest(),
        role: Role::Tenant,
        tenant: Some(name("red")),
        project: Some(name("vision")),
        note: String::new(),
        expires: Some(Timestamp(world.wall_ms() + DAY_MS)),
    };
    let setting = Box::new(Setting::SignIn {
        token,
        person: person.to_owned(),
    });
    world.apply_as_node(Command::Set { setting });
    bearer
}

async fn send(world: &World, bearer: &BearerToken, line: &str, body: Value) -> (u16, Value) {
    let (method, path) = line.split_once(' ').unwrap();
    let request = world.http().request(method.parse().unwrap(), world.url(path));
    let request = if body.is_null() { request } else { request.json(&body) };
    let response = request
        .header("authorization", auth_header(bearer))
        .send()
        .await
        .unwrap();
    (response.status().as_u16(), response.json().await.unwrap())
}

async fn get(world: &World, bearer: &BearerToken, path: &str) -> Value {
    let (status, body) = send(world, bearer, &format!("GET {path}"), Value::Null).await;
    assert_eq!(status, 200, "{path}: {body}");
    body
}

async fn lease(world: &World, bearer: &BearerToken, devices: u32) -> Option<LeaseId> {
    let request = json!({ "devices": devices, "duration_ms": 60_000, "command": ["true"] });
    let (_, body) = send(world, bearer, "POST /v1/leases", request).await;
    body["lease"].as_str()?.parse().ok()
}

fn pluck(list: &Value, pointer: &str) -> Vec<Value> {
    let items = list.as_array().unwrap().iter();
    items
        .map(|item| item.pointer(pointer).cloned().unwrap_or_default())
        .collect()
}

#[tokio::test]
async fn offers_count_what_a_new_lease_could_get_at_the_tenants_price() {
    let (world, red, blue) = world().await;
    let operator = &world.operator;
    let price = json!({ "model": "h100", "plan": "on-demand", "micros_per_device_hour": 2_000_000 });
    let pricing = json!({ "tariff": { "version": 2, "currency": "USD", "prices": [price] },
        "policy": { "discounts": { "red": 250_000 } } });
    assert_eq!(send(&world, operator, "PUT /v1/pricing", pricing).await.0, 200);
    world.run(lease(&world, &red, 2).await.unwrap());
    let grade = "POST /v1/gpus/GPU-08080808-0808-0808-0808-080808080808/grade";
    send(&world, operator, grade, json!({ "grade": "suspect" })).await;
    let reservation = json!({ "devices": 1, "duration_ms": 3_600_000 });
    assert_eq!(send(&world, &blue, "POST /v1/reservations", reservation).await.0, 201);

    let expected = json!({ "currency": "USD", "offers": [{ "model": "h100", "memory_mib": 81_559, "total": 8, "free": 4,
        "compute_capability": 90, "node_gpus": 8, "simulated": true,
        "zones": [{ "zone": "a", "total": 8, "free": 4 }],
        "on_demand_micros": 1_500_000, "spot_micros": null, "reserved_micros": 1_500_000 }] });
    assert_eq!(get(&world, &red, "/v1/offers").await, expected);
    assert_eq!(get(&world, operator, "/v1/offers?tenant=red").await, expected);
    assert_eq!(
        send(&world, &blue, "GET /v1/offers?tenant=red", Value::Null).await.0,
        403
    );

    send(&world, operator, "POST /v1/nodes/n1/cordon", json!({})).await;
    world.leaderless.store(true, Ordering::SeqCst);
    let offer = &get(&world, &blue, "/v1/offers?consistency=stale").await["offers"][0];
    assert_eq!([&offer["free"], &offer["on_demand_micros"]], [0, 2_000_000]);
    let replica = &get(&world, &blue, "/v1/cluster/replicas").await["replicas"][0];
    assert_eq!(
        [&replica["role"], &replica["reachable"]],
        [&json!("voter"), &json!(true)]
    );
}

#[tokio::test]
async fn a_tenant_manages_only_its_own_tokens() {
    let (world, red, blue) = world().await;
    let session = sign_in(&world, "user@example.org");
    let create = async |bearer: &BearerToken, mut request: Value| {
        request["kind"] = json!(if request["role"] == "worker" { "join" } else { "access" });
        send(&world, bearer, "POST /v1/tokens", request).await
    };
    let (_, of_red) = create(&red, json!({ "role": "tenant" })).await;
    let red_expires = world.state().access_tokens.get(&red.id).unwrap().token.expires;
    assert_eq!(of_red["expires_ms"], red_expires.unwrap().0);
    for life_ms in [None, Some(90 * DAY_MS)] {
        let (_, made) = create(&session, json!({ "role": "read-only", "life_ms": life_ms })).await;
        assert!(
            made["expires_ms"].as_u64() > Some(world.wall_ms() + 89 * DAY_MS),
            "{made}"
        );
    }
    let child: BearerToken = of_red["token"].as_str().unwrap().parse().unwrap();
    for (bearer, request, status, cause) in [
        (&red, json!({ "role": "operator" }), 403, "read-only or subscriber"),
        (&red, json!({ "role": "worker" }), 403, "only access tokens"),
        (
            &red,
            json!({ "role": "tenant", "tenant": "blue" }),
            403,
            "belongs to tenant red",
        ),
        (
            &red,
            json!({ "role": "tenant", "life_ms": 2 * DAY_MS }),
            422,
            "creating token expires",
        ),
        (
            &session,
            json!({ "role": "tenant", "life_ms": 91 * DAY_MS }),
            422,
            "at most",
        ),
        (
            &session,
            json!({ "role": "tenant", "project": "speech" }),
            403,
            "project vision",
        ),
        (&child, json!({ "role": "tenant" }), 403, "cannot create others"),
    ] {
        let (got, problem) = create(bearer, request).await;
        assert!(
            got == status && problem["detail"].as_str().unwrap().contains(cause),
            "{problem}"
        );
    }

    let tokens = &get(&world, &red, "/v1/tokens").await["tokens"];
    assert_eq!(pluck(tokens, "/parent"), [json!(red.id)]);
    let tokens = get(&world, &session, "/v1/tokens").await;
    assert_eq!(pluck(&tokens["tokens"], "/project"), ["vision"; 3]);
    assert_eq!(
        get(&world, &world.operator, "/v1/tokens?person=user@example.org").await,
        tokens
    );
    assert_eq!(get(&world, &blue, "/v1/tokens").await["total"], 0);
    let revoke = format!("DELETE /v1/tokens/{}", child.id);
    for (bearer, status) in [(&blue, 404), (&session, 404), (&red, 200)] {
        assert_eq!(send(&world, bearer, &revoke, Value::Null).await.0, status);
    }
}

#[tokio::test]
async fn recent_events_equal_the_reversed_stream_at_any_page_size() {
    let (world, red, blue) = world().await;
    for bearer in [&red, &blue] {
        let lease = lease(&world, bearer, 1).await.unwrap();
        world.run(lease);
        for _ in 0..300 {
            world.apply_as_node(Command::KeepTime);
        }
        world.finish(lease, 0);
    }
    for (bearer, filter) in [
        (&world.operator, ""),
        (&world.operator, "&tenant=red"),
        (&blue, ""),
        (&red, "&topic=lease"),
    ] {
        let forwards = get(
            &world,
            bearer,
            &format!("/v1/events?limit=1000&version={LEVEL_MAX}{filter}"),
        )
        .await;
        let mut expected = pluck(&forwards["events"], "/id");
        expected.reverse();
        for limit in [3, 1_000] {
            let (mut listed, mut cursor) = (Vec::new(), Some(String::new()));
            while let Some(more) = cursor {
                let page = get(
                    &world,
                    bearer,
                    &format!("/v1/events/recent?limit={limit}{filter}{more}"),
                )
                .await;
                listed.extend(pluck(&page["entries"], "/event/id"));
                cursor = page["next"].as_str().map(|next| format!("&cursor={next}"));
            }
            assert!(
                listed.len() > 2 && listed == expected,
                "{filter}: {listed:?} {expected:?}"
            );
        }
    }
    let own = get(&world, &blue, "/v1/events/recent").await;
    assert!(own.to_string().contains(&blue.id.to_string()) && !own.to_string().contains(&red.id.to_string()));
}

#[tokio::test]
async fn recent_events_scan_is_bounded_and_resumes_from_its_cursor() {
    let (world, ..) = world().await;
    let mut state = Arc::unwrap_or_clone(world.state());
    let mut records = world.events(Cursor::default(), 1_000).await.unwrap();
    let rollup = |index| EventRecord {
        cursor: Cursor { index, sub: 0 },
        at: state.applied.stamp,
        request: None,
        event: Event::RollupReported {
            node: world.node,
            rollups: Vec::new(),
        },
    };
    records.extend((100..=70_000).step_by(100).map(rollup).map(Arc::new));
    (state.applied.index, state.cluster.cursor.index) = (70_000, 70_000);
    world.load(state, records);
    let page = async |query: &str| {
        get(
            &world,
            &world.operator,
            &format!("/v1/events/recent?consistency=stale&{query}"),
        )
        .await
    };
    let first = page("").await;
    assert_eq!(first["entries"], json!([]));
    let second = page(&format!("cursor={}", first["next"].as_str().unwrap())).await;
    assert!(second["next"].is_null() && second["entries"][0]["event"]["type"] == "holdfast.access-token-created");
    assert_eq!(page("topic=telemetry").await["entries"][0]["event"]["id"], "70000.0");
}

#[tokio::test]
async fn the_audit_log_has_each_request_and_sign_in_once_and_no_digest() {
    let (world, red, _) = world().await;
    let (operator, session) = (&world.operator, sign_in(&world, "user@example.org"));
    let first = lease(&world, &session, 1).await.unwrap();
    world.run(first);
    send(&world, &session, &format!("DELETE /v1/leases/{first}"), Value::Null).await;
    assert_eq!(lease(&world, &red, 9).await, None);
    let hook = json!({ "url": "https://hooks.example/in", "subscription": { "name": "hook", "topic": "node" } });
    assert_eq!(send(&world, operator, "POST /v1/webhooks", hook).await.0, 201);

    let all = [
        "subscription-created",
        "request-refused",
        "lease-ending",
        "lease-requested",
        "access-token-created",
    ];
    let all = all.map(|kind| format!("holdfast.{kind}"));
    for (query, expected) in [
        (String::new(), &all[..]),
        ("actor=User@example.org".to_owned(), &all[2..]),
        (format!("actor={}", red.id), &all[1..2]),
        ("tenant=red".to_owned(), &all[1..]),
        ("tenant=blue".to_owned(), &[]),
        (format!("lease={first}"), &all[2..4]),
    ] {
        let page = get(&world, operator, &format!("/v1/audit?{query}")).await;
        assert_eq!(pluck(&page["entries"], "/event/type"), expected, "{query}");
    }
    let entry = &get(&world, operator, "/v1/audit").await["entries"][4];
    assert!(
        entry["sign_in"] == true && entry["actor"]["person"] == "user@example.org",
        "{entry}"
    );

    let state = world.state();
    let hook = state.webhooks.values().next().unwrap();
    let digests = [session.digest(), operator.digest(), hook.secret, hook.salt];
    for path in ["/v1/audit", "/v1/audit?type=webhook-created", "/v1/events/recent"] {
        let text = get(&world, operator, path).await.to_string();
        assert!(
            digests.iter().all(|digest| !text.contains(&digest.to_string())),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_tenant_cannot_choose_the_id_of_its_token() {
    let (world, red, _) = world().await;
    let state = world.state();
    let caller = crate::auth::verify(&state, &red, Timestamp(world.wall_ms())).unwrap();
    let chosen = AccessToken {
        token: holdfast_proto::id::TokenId(world.api().parts().node.0),
        ..state.access_tokens.get(&red.id).unwrap().token.clone()
    };
    let setting = Setting::OwnToken(chosen).into();
    let request = format!("{}-0000000000000001", world.wall_ms()).parse().unwrap();
    let results = crate::command::issue_many(
        &world.api(),
        &caller,
        vec![(request, Command::Set { setting })],
        0,
        false,
    )
    .await;
    assert_eq!(results[0].as_ref().unwrap_err().problem().status, 400);
    assert_eq!(world.state().access_tokens.len(), state.access_tokens.len());
}
