#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::command::Command;
use holdfast_proto::id::LeaseId;
use holdfast_proto::tenant::{Quota, Role};
use holdfast_proto::version::BILLING;
use reqwest::Method;
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::testing::{World, auth_header, name};

const TRANSACTIONS: &str = "POST /v1/tenants/blue/transactions";

async fn world() -> Arc<World> {
    let world = World::start().await;
    // Raise the cluster version (`level`) to the one that has billing.
    for level in world.state().cluster.level + 1..=BILLING {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    for tenant in ["blue", "red"].map(name) {
        let quota = Quota { devices_max: 8 };
        world.operate(Command::SetTenant { tenant, quota });
    }
    world
}

/// Sends `METHOD PATH` and returns the body of the response.
async fn send_as(world: &World, bearer: &BearerToken, line: &str, body: Value) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    let request = world.http().request(method.parse().unwrap(), world.url(path));
    let response = request
        .header("authorization", auth_header(bearer))
        .json(&body)
        .send()
        .await;
    response.unwrap().json().await.unwrap()
}

async fn send(world: &World, line: &str, body: Value) -> Value {
    send_as(world, &world.operator, line, body).await
}

async fn get(world: &World, path: &str) -> Value {
    world.client(Some(&world.operator)).get(path).await.unwrap().body
}

async fn balance(world: &World) -> Value {
    get(world, "/v1/tenants/blue/account").await["balance_micros"].take()
}

fn run(world: &World, tenant: &str) -> LeaseId {
    let order = LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]);
    world.operate(crate::order::command(order, name(tenant)));
    let lease = *world.state().leases.last().unwrap().0;
    world.run(lease);
    lease
}

#[tokio::test]
async fn a_retried_payment_succeeds_once_and_a_repeated_reference_is_rejected() {
    let world = world().await;
    let client = world.client(Some(&world.operator));
    let payment = json!({ "kind": "payment", "amount_micros": 5_000_000, "reference": "wire-1" });
    let request = client.new_request_id();
    let pay = || client.command_as::<Value>(request, Method::POST, "/v1/tenants/blue/transactions", &payment);
    assert_eq!(pay().await.unwrap().body, pay().await.unwrap().body);
    let repeated = send(&world, TRANSACTIONS, payment.clone()).await;
    assert_eq!(
        (&repeated["status"], &repeated["code"]),
        (&json!(409), &json!("reference-used"))
    );
    assert_eq!(balance(&world).await, 5_000_000);
}

#[tokio::test]
async fn a_lease_is_refunded_to_its_own_tenant_up_to_its_charges() {
    let world = world().await;
    let (lease, foreign) = (run(&world, "blue"), run(&world, "red"));
    world.jump(Duration::from_secs(2));
    world.finish(lease, 0);
    let charged = -balance(&world).await.as_i64().unwrap();
    assert!(charged > 1);
    // Other charges must not raise what the lease can be refunded.
    let fee = json!({ "kind": "adjustment", "amount_micros": 9_000_000, "reference": "fee" });
    assert!(send(&world, TRANSACTIONS, fee).await["code"].is_null());

    let refund = |changes: Value| {
        let mut body = json!({ "kind": "refund", "amount_micros": 1, "reference": "r", "lease": lease });
        body.as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        send(&world, TRANSACTIONS, body)
    };
    for (changes, detail) in [
        (json!({ "amount_micros": 1_000_000 }), "charged and not yet refunded"),
        (json!({ "lease": foreign }), "tenant is blue; it must be red"),
        (json!({ "lease": "lease-9999" }), "lease-9999"),
        (json!({ "currency": "JPY" }), "the currency of lease-"),
        (json!({ "month": "2027-01" }), "either `lease` or `month`"),
        (json!({ "lease": null }), "either `lease` or `month`"),
        (json!({ "kind": "payment" }), "take neither"),
    ] {
        let problem = refund(changes).await;
        assert!(problem["detail"].as_str().unwrap().contains(detail), "{problem}");
    }
    // The second partial refund passes only if the first is not subtracted twice.
    for (reference, amount) in [("a", charged - 1), ("b", 1)] {
        let done = refund(json!({ "reference": reference, "amount_micros": amount })).await;
        assert!(done["code"].is_null(), "{done}");
    }
    assert_eq!(refund(json!({ "amount_micros": 10_000 })).await["code"], "out-of-range");
    assert_eq!(balance(&world).await, -9_000_000);
}

#[tokio::test]
async fn a_token_reads_the_accounts_of_the_tenants_that_it_sees() {
    let world = world().await;
    for (role, tenant, visible) in [
        (Role::Tenant, Some("blue"), &["blue"][..]),
        (Role::ReadOnly, Some("blue"), &["blue"]),
        (Role::ReadOnly, None, &["blue", "default", "red"]),
    ] {
        let token = world.token(role, tenant, None);
        let list = send_as(&world, &token, "GET /v1/accounts", Value::Null).await;
        let accounts = list["accounts"].as_array().unwrap().iter();
        assert_eq!(
            accounts.map(|account| account["tenant"].clone()).collect::<Vec<_>>(),
            visible
        );
        let red = send_as(&world, &token, "GET /v1/tenants/red/account", Value::Null).await;
        assert_eq!(red["code"] == "tenant-unknown", tenant.is_some(), "{red}");
    }
}

#[tokio::test]
async fn budgets_are_set_and_removed_one_by_one() {
    let world = world().await;
    let (path, budget) = ("/v1/tenants/blue/budget", json!({ "amount_micros": 7 }));
    send(&world, &format!("PUT {path}"), budget.clone()).await;
    send(&world, &format!("PUT {path}?project=vision"), budget).await;
    let misspelled = send(&world, &format!("DELETE {path}?projects=vision"), Value::Null).await;
    assert_eq!(misspelled["status"], 400);
    assert_eq!(
        get(&world, "/v1/tenants/blue/account").await["limits"][1]["project"],
        "vision"
    );
    send(&world, &format!("DELETE {path}?project=vision"), Value::Null).await;
    assert_eq!(
        get(&world, "/v1/tenants/blue/account").await["limits"],
        json!([{
            "kind": "budget", "project": null, "limit_micros": 7, "left_micros": 7, "micros_per_hour": 0,
            "lasts_ms": null, "stop": false, "level": "ok",
        }])
    );
}

#[tokio::test]
async fn a_notice_is_the_cause_only_if_it_ended_the_lease() {
    let world = world().await;
    let (released, suspended) = (run(&world, "blue"), run(&world, "blue"));
    // Enough credit to run both leases for a few minutes.
    let limit = json!({ "amount_micros": 200_000 });
    send(&world, "PUT /v1/tenants/blue/credit-limit", limit).await;
    let cause = async |lease| get(&world, &format!("/v1/leases/{lease}")).await["notice"]["cause"].take();
    assert_eq!(cause(released).await, "funds");

    world.operate(Command::ReleaseLease { lease: released });
    send(&world, "PUT /v1/tenants/blue/status", json!({ "status": "suspended" })).await;
    for (lease, expected, text) in [
        (released, Value::Null, "released; stopping the workload"),
        (
            suspended,
            json!("suspended"),
            "stopping the workload: the tenant is suspended",
        ),
    ] {
        assert_eq!(cause(lease).await, expected);
        let history = get(&world, &format!("/v1/leases/{lease}/events")).await;
        let lines = history["lines"].as_array().unwrap();
        assert!(lines.iter().any(|line| line["text"] == text), "{history}");
    }
}

#[tokio::test]
async fn below_the_billing_version_only_the_new_routes_fail() {
    let world = World::start().await;
    let payment = json!({ "kind": "payment", "amount_micros": 1, "reference": "r" });
    for (line, body) in [
        ("GET /v1/accounts", Value::Null),
        ("GET /v1/tenants/default/account", Value::Null),
        ("DELETE /v1/tenants/default/budget", Value::Null),
        ("POST /v1/tenants/default/transactions", payment),
    ] {
        assert_eq!(send(&world, line, body).await["code"], "level-too-low", "{line}");
    }
    assert_eq!(get(&world, "/v1/tenants").await["tenants"][0]["status"], "active");
    let metrics = world.client(Some(&world.operator)).text("/metrics").await.unwrap();
    assert!(metrics.contains("holdfast_leases{") && !metrics.contains("holdfast_tenant_balance{"));
}
