//! Backward compatibility of the Rust API: calls handlers as a program written against commit 5746a61 does. The
//! arguments' types pin the signatures. In those released names, an `Order` is a request.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_api::testing::{World, name};
use holdfast_proto::command::Command;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::tenant::Role;
use holdfast_proto::version;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::auth::Caller;
use crate::api::body::{Named, Posted};
use crate::api::problem::Failure;
use crate::api::read::{Reading, stale};
use crate::api::subscription::Order;
use crate::api::{Api, cluster, lease, preview, quote, reservation, tenant, token, webhook};
use crate::wire::cluster::{ClusterView, TariffView};
use crate::wire::lease::{LeaseAccepted, LeaseOrder};
use crate::wire::reservation::ReservationOrder;
use crate::wire::token::{LimitsOrder, TokenOrder};

/// A model under a name that only alias resolution maps to the node's `h100`.
const ALIAS: &str = "nvidia-h100";

struct Program(Arc<World>);

impl Program {
    async fn start() -> Self {
        let world = World::start().await;
        for level in 2..=version::LATEST {
            world.apply_as_node(Command::RaiseMachineLevel { level });
        }
        Self(world)
    }

    fn api(&self) -> State<Api> {
        State(self.0.api())
    }

    fn operator(&self) -> Caller {
        Caller {
            token: self.0.operator.id,
            role: Role::Operator,
            tenant: Some(name("default")),
            project: None,
        }
    }

    fn id(&self) -> Named {
        Named(self.0.client(None).draw_request())
    }

    fn reading(&self) -> Reading {
        stale(&self.0.api())
    }
}

fn posted<T: DeserializeOwned>(body: Value) -> Posted<T> {
    Posted(serde_json::from_value(body).unwrap())
}

async fn body<T: DeserializeOwned>(response: Result<Response, Failure>) -> T {
    let bytes = axum::body::to_bytes(response.unwrap().into_body(), usize::MAX).await;
    serde_json::from_slice(&bytes.unwrap()).unwrap()
}

fn order() -> LeaseOrder {
    LeaseOrder {
        devices: 2,
        models: vec![name(ALIAS)],
        duration_ms: 3_600_000,
        command: vec!["true".to_owned()],
        ..Default::default()
    }
}

#[tokio::test]
async fn leases_are_quoted_previewed_and_created() {
    let old = Program::start().await;
    let quoted: Value = body(quote::quote(old.api(), old.operator(), Posted(order())).await).await;
    assert_eq!(quoted["offers"][0]["micros_per_hour"], 5_000_000);
    let planned: Value = body(preview::preview(old.api(), old.operator(), old.reading(), Posted(order())).await).await;
    assert_eq!(planned["members"][0]["devices"], 2);
    let accepted: LeaseAccepted = body(lease::create(old.api(), old.operator(), old.id(), Posted(order())).await).await;
    let state = old.reading().state;
    let request = &state.leases.get(&accepted.lease).unwrap().requested.request;
    assert_eq!(request.models, [name("h100")]);
}

#[tokio::test]
async fn reservations_are_quoted_and_created() {
    let old = Program::start().await;
    let order = || Posted(ReservationOrder::of(order(), None));
    let quoted: Value = body(reservation::quote(old.api(), old.operator(), order()).await).await;
    assert_eq!(quoted["members"][0]["devices"], 2);
    let accepted: Value = body(reservation::create(old.api(), old.operator(), old.id(), order()).await).await;
    assert!(accepted["reservation"].is_string(), "{accepted}");
}

#[tokio::test]
async fn prices_and_limits_apply_to_the_next_lease() {
    let old = Program::start().await;
    let price = json!({ "model": ALIAS, "plan": "on-demand", "micros_per_device_hour": 1_000_000 });
    let tariff = posted::<TariffView>(json!({ "tariff": { "version": 2, "currency": "USD", "prices": [price] } }));
    body::<Value>(cluster::set_tariff(old.api(), old.operator(), old.id(), tariff).await).await;
    let quoted: Value = body(quote::quote(old.api(), old.operator(), Posted(order())).await).await;
    assert_eq!(quoted["offers"][0]["micros_per_hour"], 2_000_000);

    let limits = posted::<LimitsOrder>(json!({ "models": { ALIAS: 1 } }));
    body::<Value>(tenant::limit(old.api(), old.operator(), old.id(), Path("default".to_owned()), limits).await).await;
    let rejected = lease::create(old.api(), old.operator(), old.id(), Posted(order())).await;
    let failure = rejected.unwrap_err();
    assert!(failure.problem().detail.contains("h100"), "{failure:?}");
}

#[tokio::test]
async fn a_tenant_is_authorised_and_admitted_as_by_the_current_handlers() {
    let old = Program::start().await;
    let sandboxed = posted(json!({ "trusted": false }));
    body::<Value>(tenant::set(old.api(), old.operator(), old.id(), Path("blue".to_owned()), sandboxed).await).await;
    let access = posted::<TokenOrder>(json!({ "kind": "access", "role": "tenant", "tenant": "blue" }));
    let created: Value = body(token::create(old.api(), old.operator(), old.id(), access).await).await;
    let blue = Caller {
        token: created["id"].as_str().unwrap().parse().unwrap(),
        role: Role::Tenant,
        tenant: Some(name("blue")),
        project: None,
    };

    let join = posted::<TokenOrder>(json!({ "kind": "join", "role": "worker" }));
    let rejected = token::create(old.api(), blue.clone(), old.id(), join).await;
    assert_eq!(rejected.unwrap_err().problem().status, 403);
    let (mut foreign, mut on_host) = (order(), order());
    foreign.tenant = Some(name("default"));
    let rejected = lease::create(old.api(), blue.clone(), old.id(), Posted(foreign)).await;
    assert_eq!(rejected.unwrap_err().problem().status, 403);
    on_host.folder = Some("/srv".to_owned());
    let rejected = lease::create(old.api(), blue, old.id(), Posted(on_host)).await;
    assert_eq!(rejected.unwrap_err().problem().code, "folder-in-sandbox");
}

#[tokio::test]
async fn the_status_needs_no_caller() {
    let old = Program::start().await;
    let status: ClusterView = body(cluster::status(old.api(), old.reading()).await).await;
    assert_eq!(status.leader, Some(old.0.node));
}

#[tokio::test]
async fn a_rotation_invalidates_the_old_secret_immediately() {
    let old = Program::start().await;
    let hook = posted(json!({ "url": old.0.url("/healthz"), "subscription": { "name": "hook" } }));
    let owner = Query(Default::default());
    let created: Value = body(webhook::create(old.api(), old.operator(), old.id(), owner, hook).await).await;
    let key: SubscriptionKey = old.reading().state.webhooks.iter().next().unwrap().0.clone();
    let order = Order {
        api: old.0.api(),
        caller: old.operator(),
        request: old.id().0,
        key,
    };
    let rotated: Value = body(webhook::rotate(order).await).await;
    assert_ne!(rotated["secret"], created["secret"]);
    assert_eq!(rotated["overlap_ms"], 0);
}
