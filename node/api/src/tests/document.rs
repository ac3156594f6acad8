//! Checks the API's responses against its OpenAPI document.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_base::env::{Clock, OsClock};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_proto::command::Command;
use holdfast_proto::id::{Cursor, Digest, LeaseId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::ReserveDevices;
use holdfast_proto::subscription::{EventFilter, Subscription, SubscriptionKey};
use holdfast_proto::time::Span;
use holdfast_proto::webhook::CreateWebhook;
use holdfast_ssh::key::KeyPair;
use holdfast_storage::machine::LEVEL_MAX;
use reqwest::Method;
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::route::openapi::served;
use crate::route::table;
use crate::testing::{World, auth_header, name};

/// Validates a value against a schema of the document, and returns all mismatches.
fn mismatches(document: &Value, schema: &Value, value: &Value, location: &str) -> Vec<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = document
            .pointer(reference.trim_start_matches('#'))
            .unwrap_or(&Value::Null);
        assert!(!target.is_null(), "{reference} is not in the document");
        return mismatches(document, target, value, location);
    }
    for word in ["oneOf", "anyOf"] {
        if let Some(choices) = schema[word].as_array() {
            let fits = choices
                .iter()
                .any(|choice| mismatches(document, choice, value, location).is_empty());
            return if fits {
                Vec::new()
            } else {
                vec![format!("{location}: {value} fits none of {word}")]
            };
        }
    }
    let kinds: Vec<&str> = match &schema["type"] {
        Value::String(kind) => vec![kind],
        Value::Array(kinds) => kinds.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    let is = |kind: &str| match kind {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        other => panic!("{location}: the document uses the type {other}"),
    };
    let mut errors = Vec::new();
    if !kinds.is_empty() && !kinds.iter().any(|kind| is(kind)) {
        errors.push(format!("{location}: {value} is not {kinds:?}"));
    }
    if let (Some(object), Some(properties)) = (value.as_object(), schema["properties"].as_object()) {
        for required in schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
        {
            if !object.contains_key(required) {
                errors.push(format!("{location}: {required} is missing"));
            }
        }
        for (name, member) in object {
            match properties.get(name) {
                Some(schema) => errors.extend(mismatches(document, schema, member, &format!("{location}.{name}"))),
                None => errors.push(format!("{location}: {name} is not documented")),
            }
        }
    }
    if let Some(members) = value.as_array() {
        for (at, member) in members.iter().enumerate() {
            errors.extend(mismatches(
                document,
                &schema["items"],
                member,
                &format!("{location}[{at}]"),
            ));
        }
    }
    errors
}

/// Returns a sample path and body for an operation.
fn sample_request(method: &str, path: &str, lease: LeaseId, lease_to_delete: LeaseId) -> (String, Option<Value>) {
    let order = serde_json::to_value(LeaseOrder::new(1, 60_000, vec!["true".to_owned()])).unwrap();
    let body = match (method, path) {
        ("post", "/v1/services") => Some(json!({ "name": "new", "instance": order })),
        ("post", "/v1/services/{service}/update") => Some(json!({ "health": { "path": "/" } })),
        ("post", "/v1/services/{service}/rollback") => Some(json!({ "revision": 1 })),
        ("post", "/v1/services/{service}/keys" | "/v1/maintenance") => Some(json!({})),
        ("post", "/v1/workspaces") => Some(json!({ "name": "dev", "devices": 1 })),
        ("post", "/v1/workspaces/{name}/fork" | "/v1/workspaces/{name}/save-image") => Some(json!({ "name": "copy" })),
        ("post", "/v1/workspaces/{name}/rename") => Some(json!({ "name": "renamed" })),
        ("post", "/v1/workspaces/{name}/start") => Some(json!({ "devices": 1 })),
        ("post", "/v1/workspaces/{name}/restore" | "/v1/volumes/{name}/restore") => Some(json!({ "snapshot": 1 })),
        ("put", _) if path.ends_with("/mirror") => Some(json!({ "url": format!("s3://bucket{path}") })),
        ("post", _) if path.ends_with("/mirror/check") => Some(json!({ "url": null })),
        ("put", "/v1/shares") => Some(json!({ "kind": "service", "name": "kept", "shared": true })),
        ("post", "/v1/members/{user}/resources") => Some(json!({ "kind": "service", "name": "kept" })),
        ("post", "/v1/volumes") => Some(json!({ "name": "data" })),
        ("put", "/v1/health/policy") => Some(json!({ "migrate": true })),
        ("post", "/v1/leases" | "/v1/quotes" | "/v1/previews") => Some(order),
        ("post", "/v1/reservations" | "/v1/reservations/quote") => Some(json!({ "devices": 1, "duration_ms": 60_000 })),
        ("post", "/v1/leases/{lease}/resize") => Some(json!({ "devices": 1 })),
        ("post", "/v1/leases/{lease}/renew" | "/v1/leases/{lease}/renew/quote") => Some(json!({ "more_ms": 1_000 })),
        ("post", "/v1/nodes/{node}/cordon") => Some(json!({ "reason": "fan" })),
        ("post", "/v1/nodes/{node}/drain") => Some(json!({ "deadline_ms": 60_000 })),
        ("post", "/v1/gpus/{gpu}/grade") => Some(json!({ "grade": "quarantined", "reason": "smells" })),
        ("post", "/v1/drills/leader-kill") => Some(json!({ "term": 1 })),
        ("post", "/v1/notes") => Some(json!({ "subject": "tests", "text": "a note" })),
        ("put", "/v1/cluster/time") => Some(json!({ "time_ms": OsClock.wall_ms() })),
        ("put", "/v1/tariff") => Some(json!({ "tariff": { "version": 2, "currency": "EUR", "prices": [
            { "model": "h100", "plan": "on-demand", "micros_per_device_hour": 1 } ] } })),
        ("put", "/v1/pricing") => Some(json!({ "tariff": { "version": 2, "currency": "USD", "prices": [] },
            "policy": {}, "effective_ms": OsClock.wall_ms() + 86_400_000 })),
        ("post", "/v1/quotes/compare") => Some(json!({ "devices": 1, "duration_ms": 60_000 })),
        ("post", "/v1/tokens") => Some(json!({ "kind": "access", "role": "read-only" })),
        ("put", "/v1/tenants/{tenant}/limits") => Some(json!({ "models": { "h100": 4 }, "micros_per_hour_max": null })),
        ("put", "/v1/tenants/{tenant}/status") => Some(json!({ "status": "suspended" })),
        ("put", "/v1/tenants/{tenant}/contact") => Some(json!({ "email": "blue@example.com" })),
        ("put", "/v1/storefront/branding") => Some(json!({ "headline": "GPUs" })),
        ("put", "/v1/tenants/{tenant}/address") => Some(json!({ "address": "Blue Ltd" })),
        ("put", "/v1/tenants/{tenant}/budget" | "/v1/tenants/{tenant}/credit-limit") => {
            Some(json!({ "amount_micros": 5 }))
        }
        ("post", "/v1/tenants/{tenant}/transactions") => {
            Some(json!({ "kind": "payment", "amount_micros": 5, "reference": "r" }))
        }
        ("put", "/v1/tenants/{tenant}") => Some(json!({ "devices_max": 4 })),
        ("post", "/v1/subscriptions") => Some(json!({ "name": "new", "topic": "lease" })),
        ("post", "/v1/webhooks") => {
            Some(json!({ "url": "https://hooks.example/in", "subscription": { "name": "hook" } }))
        }
        ("put", "/v1/subscriptions/{name}/cursor") => Some(json!({ "through": "2.0" })),
        ("post", "/v1/join") => Some(
            json!({ "token": "tok-0000000000000001", "secret": "00", "public_key": "00",
            "label": "n2", "zone": "a", "role": "replica",
            "address": { "host": "10.0.0.2", "main_port": 1, "lease_port": 2, "bulk_port": 3 } }),
        ),
        ("put", "/v1/slurm/partitions/{name}") => Some(json!({ "models": ["h100"] })),
        ("put", "/v1/topology") => Some(json!({ "levels": ["leaf"], "nodes": { "n1": { "leaf": "s1" } } })),
        ("put", "/v1/shared-roots/{name}") => Some(json!({ "path": "/lab", "quota_command": "/bin/quota" })),
        ("put", "/v1/templates/{name}") => Some(json!({ "port": 80, "command": "serve" })),
        ("post", "/v1/ssh-keys") => {
            Some(json!({ "public_key": KeyPair::from_seed(&[1; 32]).public(), "name": "gone" }))
        }
        ("put", "/v1/images/{name}") => Some(json!({ "variants": [{ "reference": "base:1" }] })),
        ("post", "/v1/leases/{lease}/migrate") => Some(json!({})),
        _ => None,
    };
    (
        fill_placeholders(method, path, if method == "delete" { lease_to_delete } else { lease }),
        body,
    )
}

fn fill_placeholders(method: &str, path: &str, lease: LeaseId) -> String {
    let filled = path
        .replace("{name}/rename", "old/rename")
        .replace("{name}/snapshots", "kept/snapshots")
        .replace("/workspaces/", "/workspaces/dev-")
        .replace("{snapshot}", "1")
        .replace("{service}", if method == "delete" { "gone" } else { "kept" })
        .replace("{lease}", &lease.to_string())
        .replace("{port}", "80")
        .replace("{index}", "0")
        .replace("{user}", if method == "delete" { "gone" } else { "kept" })
        .replace("{files}", "cache")
        .replace("{month}", "current")
        .replace("{node}", "n1")
        .replace("{gpu}", "GPU-08080808-0808-0808-0808-080808080808")
        .replace("{token}", "tok-00000000000000ff")
        .replace("{name}", if method == "delete" { "gone" } else { "kept" })
        .replace("{type}", "lease-ended")
        .replace("{webhook}", if method == "delete" { "hook-gone" } else { "hook-kept" })
        .replace("{tenant}", "blue");
    match (method, path) {
        (_, "/v1/events") => filled + "?limit=5&after=0",
        ("delete", "/v1/leases/{lease}/tasks") => filled + "?indexes=90-99",
        _ => filled,
    }
}

fn member(user: &str) -> Command {
    let action = json!({ "set-member": ["default", user, {}] });
    crate::member::command(serde_json::from_value(action).unwrap())
}

fn template(name: &str) -> Command {
    let setting = serde_json::from_value(json!({ "template": [name, { "port": 80, "command": "serve" }] })).unwrap();
    Command::Set { setting }
}

async fn create_lease(world: &World) -> LeaseId {
    let mut order = json!(LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]));
    order["public_ports"] = json!([80]);
    let client = world.client(Some(&world.operator));
    client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &order)
        .await
        .unwrap()
        .body
        .lease
}

fn array(world: &World, is_ended: bool) -> LeaseId {
    let fields = json!({ "array": { "ranges": [{ "first": 0, "last": 2, "step": 1 }] } });
    let command = crate::order::command(LeaseOrder::new(1, 60_000, vec!["true".to_owned()]), name("default"));
    world.operate(command.with_fields(serde_json::from_value(fields).unwrap()));
    let lease = *world.state().leases.last().unwrap().0;
    if is_ended {
        world.operate(Command::ReleaseLease { lease });
    }
    lease
}

/// Builds a one-hour reservation of the node's last GPU, starting tomorrow.
fn reserved(world: &World, lease: LeaseId) -> ReserveDevices {
    let state = world.state();
    let requested = &state.leases.get(&lease).unwrap().requested;
    ReserveDevices {
        tenant: requested.tenant.clone(),
        label: None,
        request: requested.request.clone(),
        from: state.applied.stamp.plus(Span(86_400_000)),
        span: Span(3_600_000),
        allocations: vec![Allocation {
            node: world.node,
            rank: 0,
            devices: vec![*state.devices.last().unwrap().0],
            cpu_milli: requested.request.cpu_milli_per_device,
            memory_mib: requested.request.memory_mib_per_device,
        }],
    }
}

fn passed_check(world: &World) -> Command {
    let device = *world.state().devices.last().unwrap().0;
    let result = json!({ "check": "kept", "device": device, "revision": 1, "outcome": "passed", "detail": "" });
    let setting = serde_json::from_value(json!({ "checks": [world.node, [result]] })).unwrap();
    Command::Set { setting }
}

/// Starts a cluster with resources for every operation. Also returns a running lease and a lease to delete.
/// Resources named `gone` are the targets of DELETE requests, and those named `kept` of all others.
pub(super) async fn populated_world() -> (Arc<World>, LeaseId, LeaseId) {
    let world = World::start().await;
    // Upgrade to the newest cluster version (`level`).
    for level in world.state().cluster.level + 1..=LEVEL_MAX {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let (lease, lease_to_delete) = (create_lease(&world).await, create_lease(&world).await);
    let epoch = world.run(lease);
    // One is cancelled, and the fee of the other is waived.
    for days in 0..2 {
        let mut reserve = reserved(&world, lease);
        reserve.from.0 += days * 86_400_000;
        world.operate(Command::ReserveDevices(Box::new(reserve)));
    }
    world.operate(Command::DrainNode {
        node: world.node,
        span: Span(3_600_000),
        reason: "fan".to_owned(),
    });
    world.write(lease, epoch, "hello\n", true);
    world.apply_as_node(passed_check(&world));
    let setting = serde_json::from_value(json!({ "partition": ["gone", []] })).unwrap();
    world.operate(Command::Set { setting });
    let secret = json!({ "secret": { "tenant": "default", "name": "gone", "sealed": { "key": "k", "data": "AAAA" } } });
    world.operate(Command::Set {
        setting: serde_json::from_value(secret).unwrap(),
    });
    for name in ["kept", "gone"] {
        world.operate(template(name));
        world.operate(member(name));
        let setting = serde_json::from_value(json!({ "shared-root": [name, { "set": { "path": "/lab", "id": 1 } }] }));
        world.operate(Command::Set {
            setting: setting.unwrap(),
        });
        let instance = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
        let (client, order) = (
            world.client(Some(&world.operator)),
            json!({ "name": name, "instance": instance }),
        );
        client
            .command::<Value>(Method::POST, "/v1/services", &order)
            .await
            .unwrap();
    }
    super::workspace::create_volumes(&world);
    for subscription in ["kept", "gone"] {
        world.operate(Command::CreateSubscription(Box::new(Subscription {
            key: SubscriptionKey {
                tenant: None,
                subscription: name(subscription),
            },
            filter: EventFilter::default(),
            after: Cursor::default(),
        })));
    }
    for webhook in ["hook-kept", "hook-gone"] {
        world.operate(Command::CreateWebhook(Box::new(CreateWebhook {
            subscription: Subscription {
                key: SubscriptionKey {
                    tenant: None,
                    subscription: name(webhook),
                },
                filter: EventFilter::default(),
                after: Cursor::default(),
            },
            url: "https://127.0.0.1:1/".to_owned(),
            salt: Digest([1; 32]),
            secret: Digest([2; 32]),
        })));
    }
    (world, lease, lease_to_delete)
}

/// Whether an operation is expected to fail in this fixture.
fn fails(method: &str, path: &str) -> bool {
    // The token to revoke does not exist, and the fixture rejects all joins.
    matches!(
        (method, path),
        ("delete", "/v1/tokens/{token}" | "/v1/services/{service}/keys/{token}" | "/v1/nodes/{node}") | ("post", "/v1/join")
            // It stores no checkpoints.
            | ("get", "/v1/leases/{lease}/checkpoints/archive") | ("delete", "/v1/leases/{lease}/checkpoints")
            | ("delete", "/v1/leases/{lease}/storage")
            // Nor snapshots; the workspaces suite covers these.
            | ("get", "/v1/workspaces/{name}/files" | "/v1/volumes/{name}/files")
            | ("get", "/v1/workspaces/{name}/import" | "/v1/volumes/{name}/import")
            | ("post", "/v1/workspaces/{name}/restore" | "/v1/volumes/{name}/restore")
            | ("delete", "/v1/workspaces/{name}/snapshots/{snapshot}" | "/v1/volumes/{name}/snapshots/{snapshot}")
            // It runs no workloads and has no key for secrets; the containers suite covers these.
            | ("get", "/v1/leases/{lease}/connect" | "/v1/leases/{lease}/files")
            | ("post", "/v1/uploads") | ("put", "/v1/uploads/chunks" | "/v1/secrets/{name}")
            | ("get", "/v1/storage") | ("delete", "/v1/storage/{files}")
            // Its only voter cannot be taken down; the fleet suite covers these.
            | ("post" | "delete", "/v1/maintenance")
            // Nor can it be removed; `test_replicas.py` covers this.
            | ("post", "/v1/nodes/{node}/abandon")
            // It has no link domain; the workspaces and services suites cover these.
            | ("post", "/v1/leases/{lease}/links/{port}/ticket" | "/v1/services/{service}/ticket")
            // It has no SMTP server.
            | ("post", "/v1/mail/test")
            // It has no payment provider; the customers suite covers these.
            | ("post", "/v1/top-ups" | "/v1/payments/stripe" | "/v1/payments/callback/{provider}")
            // It has no identity provider.
            | ("post", "/v1/sign-ups/{person}/approve" | "/v1/sign-ups/{person}/reject") | ("put", "/v1/profile")
            | ("get", "/v1/sign-in/oidc" | "/v1/sign-in/oidc/callback")
            | ("post", "/v1/sign-in/device" | "/v1/sign-in/device/token")
    )
}

#[tokio::test]
async fn every_response_matches_the_openapi_document() {
    let (world, lease, lease_to_delete) = populated_world().await;
    let arrays = [array(&world, false), array(&world, true), array(&world, true)];
    let png = serde_json::from_value(json!({ "logo": "iVBORw==" })).unwrap();
    world.operate(holdfast_proto::customer::CustomerAction::SetBranding(png).into());
    let http = world.http();
    let document: Value = http
        .get(world.url("/openapi.json"))
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap();

    let mut called = 0;
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let array = ["/tasks", "/rerun/quote", "/rerun"]
                .iter()
                .position(|part| path.contains(part));
            let (lease, lease_to_delete) = array.map_or((lease, lease_to_delete), |at| (arrays[at], arrays[at]));
            let (filled, body) = sample_request(method, path, lease, lease_to_delete);
            let reservation = world.state().reservations.keys().next().map(ToString::to_string);
            let filled = filled.replace("{reservation}", &reservation.unwrap_or_default());
            let verb = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
            let mut request = http
                .request(verb, world.url(&filled))
                .header("authorization", auth_header(&world.operator));
            if let Some(body) = body {
                request = request.json(&body);
            }
            let response = request.send().await.unwrap();
            let (status, kind) = (
                response.status(),
                response.headers()["content-type"].to_str().unwrap().to_owned(),
            );
            let kind = kind.split(';').next().unwrap();
            let bytes = response.bytes().await.unwrap();
            assert_eq!(
                status.is_success(),
                !fails(method, path),
                "{method} {path}: {status} {}",
                String::from_utf8_lossy(&bytes)
            );
            let responses = &operation["responses"];
            let documented = responses.get(status.as_str()).unwrap_or(&responses["default"]);
            let schema = &documented["content"][kind]["schema"];
            assert!(!schema.is_null(), "{method} {path}: {status} {kind} is not documented");
            if kind.ends_with("json") {
                let value: Value = serde_json::from_slice(&bytes).unwrap();
                assert_eq!(
                    mismatches(&document, schema, &value, path),
                    Vec::<String>::new(),
                    "{method} {path}"
                );
            }
            called += 1;
        }
    }
    assert_eq!(called, table().len());
}

#[test]
fn references_resolve_and_operation_ids_are_unique() {
    fn walk(value: &Value, found: &mut BTreeSet<String>) {
        match value {
            Value::Object(object) => {
                if let Some(Value::String(reference)) = object.get("$ref") {
                    found.insert(reference.clone());
                }
                object.values().for_each(|value| walk(value, found));
            }
            Value::Array(values) => values.iter().for_each(|value| walk(value, found)),
            _ => {}
        }
    }
    let document = served();
    let mut references = BTreeSet::new();
    walk(&document, &mut references);
    assert!(references.len() > 10);
    for reference in references {
        assert!(
            document.pointer(reference.trim_start_matches('#')).is_some(),
            "{reference}"
        );
    }
    let operations = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|path| path.as_object().unwrap().values());
    let ids: Vec<&str> = operations
        .map(|operation| operation["operationId"].as_str().unwrap())
        .collect();
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len(), "{ids:?}");
}

#[tokio::test]
async fn unknown_paths_and_methods_return_problem_documents() {
    let world = World::start().await;
    let http = world.http();
    for (method, path, status) in [
        (Method::GET, "/v1/nothing", 404),
        (Method::GET, "/", 404),
        (Method::PATCH, "/v1/leases", 405),
    ] {
        let response = http
            .request(method, world.url(path))
            .header("authorization", auth_header(&world.operator))
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(response.headers()["content-type"], "application/problem+json");
    }
}
