//! Invalid requests: each error is a problem document that names the field, and the documented ranges are the enforced ones.

use reqwest::Method;
use serde_json::{Value, json};

use super::document::populated_world;
use crate::route::openapi::served;
use crate::testing::{World, auth_header};

/// Sends `METHOD PATH` and returns the problem, or null after a success.
async fn problem(world: &World, line: &str, body: impl Into<reqwest::Body>) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    let request = world.http().request(method.parse::<Method>().unwrap(), world.url(path));
    let response = request
        .header("authorization", auth_header(&world.operator))
        .body(body)
        .send()
        .await
        .unwrap();
    if response.status().is_success() {
        return Value::Null;
    }
    assert_eq!(response.headers()["content-type"], "application/problem+json", "{line}");
    response.json().await.unwrap()
}

#[tokio::test]
async fn an_error_names_the_field() {
    let (world, lease, _) = populated_world().await;
    for (line, body, named) in [
        ("GET /v1/leases/{}/bill?explain=maybe", "", "`explain`"),
        ("GET /v1/leases/{}/events?after=x", "", "`after`"),
        ("GET /v1/leases/{}/logs?stream=both", "", "`stream`"),
        ("GET /v1/leases/{}/connect", "", "upgrade"),
        ("GET /v1/leases/nonsense", "", "`lease`"),
        ("GET /v1/leases/%FF", "", "`lease`"),
        ("GET /v1/leases?status=done", "", "`status`"),
        ("GET /v1/leases?limit=-1", "", "`limit`"),
        ("GET /v1/leases?limit=1&limit=2", "", "`limit`"),
        ("GET /v1/leases?offset=100", "", "`offset`"),
        ("GET /v1/nodes?limit=x", "", "`limit`"),
        ("GET /v1/tokens?tenant=a/b", "", "`tenant`"),
        ("GET /v1/events?from=then", "", "`from`"),
        ("DELETE /v1/leases/{}/checkpoints?idd=1", "", "`idd`"),
        ("POST /v1/leases", r#"{"devices":"1"}"#, "`devices`: expected u32"),
        (
            "POST /v1/leases",
            r#"{"job":{"inputs":[{"url":1}]}}"#,
            "`job.inputs[0].url`",
        ),
        ("POST /v1/leases", r#"{"devices":1.0,"retries":0.5}"#, "`retries`"),
        ("POST /v1/leases", "[]", "a JSON object"),
        ("POST /v1/uploads", r#"{"entries":[{"mode":-1}]}"#, "`entries[0].mode`"),
        (
            "POST /v1/tokens",
            r#"{"kind":"join","role":"worker","life_ms":"1h"}"#,
            "`life_ms`",
        ),
        ("POST /v1/tokens", r#"{"kind":"access","role":"king"}"#, "`role`"),
        ("POST /v1/subscriptions", r#"{"name":"s","node":"n1"}"#, "`node`"),
    ] {
        let problem = problem(&world, &line.replace("{}", &lease.to_string()), body).await;
        assert_eq!(problem["code"], "bad-request", "{line}: {problem}");
        assert!(problem["detail"].as_str().unwrap().contains(named), "{line}: {problem}");
    }
}

#[tokio::test]
async fn a_body_may_have_a_bom_and_integers_with_a_decimal_point() {
    let world = World::start().await;
    let note = "\u{feff}{\"subject\":\"s\",\"text\":\"t\"}\r\n";
    assert_eq!(problem(&world, "POST /v1/notes", note).await, Value::Null);
    let order = r#"{"devices":1.0,"duration_ms":5.4e6,"command":["true"]}"#;
    assert_eq!(problem(&world, "POST /v1/leases", order).await, Value::Null);
    let state = crate::backend::CommittedState::state(&*world);
    assert_eq!(state.leases.first().unwrap().1.duration.0, 5_400_000);
    let utf16: Vec<u8> = note.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let problem = problem(&world, "POST /v1/notes", utf16).await;
    assert!(problem["detail"].as_str().unwrap().contains("UTF-16"), "{problem}");
}

#[tokio::test]
async fn documented_ranges_match_the_enforced_ones() {
    let (world, _, _) = populated_world().await;
    let document = served();
    let lease = json!({ "devices": 1, "duration_ms": 60_000, "command": ["true"], "checkpoints": true });
    let price = json!({ "model": "h100", "plan": "spot", "micros_per_device_hour": 1 });
    let tariff = json!({ "tariff": { "version": 0, "currency": "USD", "prices": [price] } });
    // Request line, schema, a valid body, and the JSON pointer of that schema's object in the body.
    for (line, schema, valid, parent) in [
        ("POST /v1/leases", "LeaseOrder", lease, ""),
        ("POST /v1/nodes/n1/drain", "DrainOrder", json!({}), ""),
        ("PUT /v1/preemption", "PreemptionOrder", json!({}), ""),
        ("PUT /v1/tenants/default/limits", "LimitsOrder", json!({}), ""),
        (
            "POST /v1/tokens",
            "TokenOrder/oneOf/0",
            json!({ "kind": "join", "role": "worker", "uses": 1 }),
            "",
        ),
        ("PUT /v1/tariff", "Price", tariff, "/tariff/prices/0"),
    ] {
        let properties = document
            .pointer(&format!("/components/schemas/{schema}/properties"))
            .unwrap();
        for (property, schema) in properties.as_object().unwrap() {
            let Some((minimum, maximum)) = schema["minimum"].as_i64().zip(schema["maximum"].as_i64()) else {
                continue;
            };
            // `nodes` is bounded only by having to divide `devices`.
            if property == "nodes" {
                continue;
            }
            for value in [minimum - 1, minimum, maximum, maximum + 1] {
                let mut body = valid.clone();
                body.pointer_mut(parent).unwrap()[property] = json!(value);
                if let Some(version) = body.pointer_mut("/tariff/version") {
                    *version = json!(crate::backend::CommittedState::state(&*world).cluster.tariff + 1);
                }
                let problem = problem(&world, line, body.to_string()).await;
                // Other rejections, such as `cannot-fit`, depend on the cluster.
                let is_invalid = problem["code"] == "bad-request" || problem["code"] == "out-of-range";
                assert_eq!(
                    is_invalid,
                    !(minimum..=maximum).contains(&value),
                    "{property} = {value}: {problem}"
                );
            }
        }
    }
}
