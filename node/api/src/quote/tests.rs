//! Checks that quotes match the ledger's charges, and each plan's rules, through the API and the real state machine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseView, Quote};
use holdfast_client::wire::pricing::{Comparison, PlanCost, PricingView};
use holdfast_client::wire::reservation::{ReservationAccepted, ReservationList, ReservationQuote};
use holdfast_proto::billing::Action;
use holdfast_proto::billing::ledger::{Kind, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Shard, ShardedCheckpoint};
use holdfast_proto::command::Command;
use holdfast_proto::id::{Digest, Incarnation, LeaseId};
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::tenant::Role;
use holdfast_storage::machine::{LEVEL_MAX, State};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::testing::{World, name};

const HOUR_MS: u64 = 3_600_000;

/// A cluster with a stopped clock, and a client of tenant `blue`.
struct Fixture {
    world: Arc<World>,
    operator: Client,
    blue: Client,
}

impl Fixture {
    /// H100s cost 2.95 on demand and 1.25 as spot; `blue` has 12.5 % off and pays 8.875 % tax.
    async fn open(mut policy: Value) -> Self {
        let world = World::start().await;
        for level in 2..=LEVEL_MAX {
            world.apply_as_node(Command::RaiseMachineLevel { level });
        }
        world.load(State::clone(&world.state()), Vec::new());
        world.leaderless.store(false, std::sync::atomic::Ordering::SeqCst);
        let operator = world.client(Some(&world.operator));
        for tenant in ["blue", "red"] {
            let (path, quota) = (
                format!("/v1/tenants/{tenant}"),
                json!({ "devices_max": 64, "trusted": true }),
            );
            operator.command::<Value>(Method::PUT, &path, &quota).await.unwrap();
        }
        policy["discounts"] = json!({ "blue": 125_000, "red": 500_000 });
        policy["tenant_tax"] = json!({ "blue": 88_750, "red": 0 });
        let blue = world.client(Some(&world.token(Role::Tenant, Some("blue"), None)));
        let fixture = Self { world, operator, blue };
        fixture
            .set(json!({ "tariff": fixture.tariff("USD"), "policy": policy }))
            .await
            .unwrap();
        fixture
    }

    fn tariff(&self, currency: &str) -> Value {
        let price = |plan, micros| json!({ "model": "H100", "plan": plan, "micros_per_device_hour": micros });
        let prices = [price("on-demand", 2_950_000), price("spot", 1_250_000)];
        json!({ "version": self.world.state().cluster.tariff + 1, "currency": currency, "prices": prices })
    }

    async fn set(&self, order: Value) -> Result<(), String> {
        let done = self.operator.command::<Value>(Method::PUT, "/v1/pricing", &order).await;
        done.map(drop).map_err(|error| error.to_string())
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> T {
        // The stopped clock may be far from the client's, which would make a request ID too old.
        let mut request = self.blue.new_request_id();
        request.client_ms = self.world.state().applied.stamp.0;
        self.blue
            .command_as(request, Method::POST, path, body)
            .await
            .unwrap()
            .body
    }

    async fn compared(&self, usage: Value, plan: Plan, months: Option<u32>) -> PlanCost {
        let comparison: Comparison = self.post("/v1/quotes/compare", &usage).await;
        let mut plans = comparison.plans.into_iter();
        plans.find(|cost| (cost.plan, cost.months) == (plan, months)).unwrap()
    }

    async fn lease(&self, order: &Value) -> LeaseId {
        self.post::<LeaseAccepted>("/v1/leases", order).await.lease
    }

    /// Lets time pass under a leader, which writes often enough for it to be billed.
    fn run_for(&self, seconds: u64) {
        for _ in 0..seconds {
            self.world.jump(Duration::from_secs(1));
            self.world.apply_as_node(Command::KeepTime);
        }
    }

    fn expire(&self, lease: LeaseId) {
        let (reason, renewal) = (
            EndReason::Expired,
            self.world.state().leases.get(&lease).unwrap().renewal,
        );
        self.world.apply_as_node(Command::EndLease { lease, reason, renewal });
    }

    fn checkpoint(&self, lease: LeaseId, step: u8, bytes: u64) {
        let (state, digest) = (self.world.state(), Digest([step; 32]));
        let shard = Shard {
            rank: 0,
            root: Chunk { digest, bytes: 1 },
            bytes,
            holders: vec![self.world.node],
        };
        let change = Box::new(CheckpointChange::Commit {
            fence: state.leases.get(&lease).unwrap().checkpoint_fence().unwrap(),
            incarnation: Incarnation(1),
            since: state.applied.index,
            checkpoint: ShardedCheckpoint {
                id: 0,
                step: step.into(),
                name: format!("step-{step}"),
                taken: state.applied.stamp,
                manifest: digest,
                bytes,
                shards: vec![shard],
                contents: None,
            },
        });
        self.world.apply_as_node(Command::ChangeCheckpoints { lease, change });
    }

    /// Closes the month, and returns the sum of each kind of entry in the ledger (`books`).
    fn ledger(&self) -> BTreeMap<Kind, u64> {
        self.world.jump(Duration::from_secs(32 * 86_400));
        self.world.apply_as_node(Action::Tick.into());
        let (books, mut sums) = (&self.world.state().books, BTreeMap::new());
        for month in books.first_month().unwrap().0..=books.month().unwrap().0 {
            let add = |record| {
                if let Record::Entry(entry) = record {
                    *sums.entry(entry.kind).or_insert(0) += entry.amount_micros;
                }
            };
            books.records(Month(month), add).unwrap();
        }
        sums.remove(&Kind::Rounding);
        sums.into_iter()
            .map(|(kind, sum)| (kind, sum.try_into().unwrap()))
            .collect()
    }

    /// Returns what the tenant's closed invoices add up to.
    fn invoiced(&self) -> u64 {
        let state = self.world.state();
        let posted: i64 = state.books.statements().map(|(.., totals)| totals.posted_micros).sum();
        posted.try_into().unwrap()
    }
}

/// Builds the JSON body of a lease request.
fn order(devices: u32, more: Value) -> Value {
    let mut order = json!({ "devices": devices, "duration_ms": 60_000, "command": ["true"] });
    order.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    order
}

/// Moves the clock to the start of a month, so that a short test is on one invoice.
fn start_month(fixture: &Fixture) {
    let now = fixture.world.state().applied.stamp;
    fixture
        .world
        .jump(Duration::from_millis(Month::of(now).end().since(now).0));
    fixture.world.apply_as_node(Action::Tick.into());
}

#[tokio::test]
async fn the_ledger_equals_the_quote_on_demand_and_as_spot() {
    const BYTES: u64 = 200_000_000_000;
    for (plan, rate) in [(Plan::OnDemand, 7_743_750), (Plan::Spot, 3_281_250)] {
        let fixture = Fixture::open(json!({ "minimum": 600_000, "storage_micros_per_gb_month": 23_000 })).await;
        start_month(&fixture);
        let usage = json!({ "devices": 3, "duration_ms": 60_000, "grace_ms": 45_000,
            "checkpoints": 5, "checkpoint_bytes": BYTES, "keep_checkpoints_ms": 48 * HOUR_MS });
        let cost = fixture.compared(usage, plan, None).await;
        let order = order(
            3,
            json!({ "plan": plan, "grace_ms": 45_000, "keep_checkpoints_ms": 48 * HOUR_MS }),
        );
        let quote: Quote = fixture.post("/v1/quotes", &order).await;
        assert_eq!((cost.micros_per_hour, quote.offers[0].micros_per_hour), (rate, rate));

        let lease = fixture.lease(&order).await;
        fixture.world.run(lease);
        for step in 1..=5 {
            fixture.run_for(12);
            fixture.checkpoint(lease, step, BYTES);
        }
        fixture.expire(lease);
        fixture.run_for(45);
        fixture.world.finish(lease, 0);
        fixture.world.jump(Duration::from_millis(48 * HOUR_MS));
        let change = Box::new(CheckpointChange::Expire);
        fixture
            .world
            .apply_as_node(Command::ChangeCheckpoints { lease, change });

        let quoted = [
            (Kind::Gpu, cost.gpu_micros),
            (Kind::Grace, cost.grace_micros),
            (Kind::Minimum, cost.minimum_micros),
            (Kind::Storage, cost.storage_micros),
            (Kind::Tax, cost.tax_micros),
        ];
        assert_eq!(fixture.ledger(), quoted.into(), "{plan:?}");
        assert_eq!(fixture.invoiced(), cost.total_micros);
        assert_eq!(quote.most_micros, cost.subtotal_micros - cost.storage_micros);
    }
}

#[tokio::test]
async fn the_ledger_equals_the_quote_of_a_commitment_kept_or_cancelled() {
    for cancels in [false, true] {
        let fixture = Fixture::open(json!({})).await;
        let usage = json!({ "devices": 8, "duration_ms": 60_000 });
        let cost = fixture.compared(usage, Plan::Reserved, Some(12)).await;
        let order = json!({ "devices": 8, "months": 12 });
        let quote: ReservationQuote = fixture.post("/v1/reservations/quote", &order).await;
        // 8 × 2.95 × 60 % × 87.5 % × 8,760 hours.
        assert_eq!(
            [cost.gpu_micros, quote.total_micros, quote.cancelled_micros],
            [108_536_400_000; 3]
        );
        assert_eq!(quote.tax_micros, cost.tax_micros);
        let reservation = fixture
            .post::<ReservationAccepted>("/v1/reservations", &order)
            .await
            .reservation;

        let lease = fixture
            .lease(&self::order(8, json!({ "plan": "reserved", "grace_ms": 45_000 })))
            .await;
        fixture.world.run(lease);
        fixture.run_for(60);
        fixture.expire(lease);
        fixture.run_for(45);
        fixture.world.finish(lease, 0);
        let listed: ReservationList = fixture.blue.get("/v1/reservations").await.unwrap().body;
        let view = &listed.reservations[0];
        assert_eq!([view.total_micros, view.cancelled_micros], [quote.total_micros; 2]);
        if cancels {
            fixture.world.operate(Command::CancelReservation { reservation });
        } else {
            fixture.world.keep_time(Duration::from_millis(8_760 * HOUR_MS));
            fixture.world.apply_as_node(Action::Tick.into());
            fixture.world.apply_as_node(Command::EndReservation { reservation });
        }
        let mut ledger = fixture.ledger();
        // Each of the 13 invoices rounds its own tax, by up to half a cent.
        assert!(ledger.remove(&Kind::Tax).unwrap().abs_diff(cost.tax_micros) <= 13 * 5_000);
        assert_eq!(ledger.values().sum::<u64>(), cost.subtotal_micros, "{ledger:?}");
    }
}

#[tokio::test]
async fn a_cap_includes_the_grace_period() {
    let fixture = Fixture::open(json!({ "grace_max": 60_000 })).await;
    let order = order(8, json!({ "grace_ms": 30_000, "cap_micros": 400_000 }));
    let quote: Quote = fixture.post("/v1/quotes", &order).await;
    let lease = fixture.lease(&order).await;
    fixture.world.run(lease);
    let state = fixture.world.state();
    let (due, reason) = state.lease_due(state.leases.get(&lease).unwrap()).unwrap();
    assert_eq!((reason, quote.most_micros), (EndReason::Capped, 400_000));
    assert_eq!(quote.offers[0].capped_after_ms, Some(due.since(state.applied.stamp).0));

    let long = self::order(1, json!({ "grace_ms": 60_001 }));
    let quoted = fixture.blue.query::<Value>("/v1/quotes", &long).await.unwrap_err();
    let leased = fixture.blue.command::<Value>(Method::POST, "/v1/leases", &long).await;
    assert_eq!(quoted.to_string(), leased.unwrap_err().to_string());
}

#[tokio::test]
async fn floating_spot_is_quoted_up_to_the_list_price_or_the_ceiling() {
    let fixture = Fixture::open(json!({ "spot_floating": true })).await;
    for (ceiling, most) in [
        (None, 2_581_250),
        (Some(2_000_000), 1_750_000),
        (Some(9_000_000), 2_581_250),
    ] {
        let order = order(
            1,
            json!({ "plan": "spot", "duration_ms": HOUR_MS, "spot_ceiling_micros": ceiling }),
        );
        let quote: Quote = fixture.post("/v1/quotes", &order).await;
        assert_eq!((quote.offers[0].total_micros, quote.most_micros), (1_093_750, most));
        let lease = fixture.lease(&order).await;
        assert_eq!(fixture.world.state().lease_fields(lease).spot_ceiling_micros, ceiling);
    }
    let (model, micros) = (name("h100"), 590_000);
    fixture
        .world
        .apply_as_node(Action::AnnounceSpot { model, micros }.into());
    let spot = fixture
        .blue
        .get::<PricingView>("/v1/pricing")
        .await
        .unwrap()
        .body
        .spot
        .remove(0);
    assert_eq!(
        (spot.micros_per_device_hour, spot.next.unwrap().micros),
        (1_250_000, micros)
    );
}

#[tokio::test]
async fn spot_price_change_does_not_reset_progress_at_risk() {
    let fixture = Fixture::open(json!({ "spot_floating": true, "spot_notice": 10_000 })).await;
    let lease = fixture.lease(&order(1, json!({ "plan": "spot" }))).await;
    fixture.world.run(lease);
    fixture.run_for(5);
    fixture.checkpoint(lease, 1, 1);
    let (model, micros) = (name("h100"), 590_000);
    fixture
        .world
        .apply_as_node(Action::AnnounceSpot { model, micros }.into());
    fixture.run_for(12);
    fixture.world.apply_as_node(Action::Tick.into());
    let state = fixture.world.state();
    let lease = state.leases.get(&lease).unwrap();
    let failover = crate::checkpoint::failover(&state, lease, state.applied.stamp).unwrap();
    assert_eq!((lease.meter.lines.len(), failover.would_lose_ms), (1, Some(12_000)));
}

#[tokio::test]
async fn the_reserved_plan_uses_a_reservation_with_room_and_is_otherwise_overage() {
    let fixture = Fixture::open(json!({})).await;
    let later = fixture.world.state().applied.stamp.0 + HOUR_MS;
    fixture
        .post::<Value>(
            "/v1/reservations",
            &json!({ "devices": 2, "months": 1, "from_ms": later }),
        )
        .await;
    let others = json!({ "tenant": "red", "devices": 2, "months": 1 });
    fixture
        .operator
        .command::<Value>(Method::POST, "/v1/reservations", &others)
        .await
        .unwrap();
    let own: ReservationAccepted = fixture
        .post("/v1/reservations", &json!({ "devices": 3, "months": 1 }))
        .await;
    for (devices, memory_mib, claims) in [
        (4, 1_024, false),
        (1, 4_096, false),
        (2, 1_024, true),
        (2, 1, false),
        (1, 1, true),
        (1, 1, false),
    ] {
        let order = order(
            devices,
            json!({ "plan": "reserved", "memory_mib_per_device": memory_mib }),
        );
        let (quote, expected) = (
            fixture.post::<Quote>("/v1/quotes", &order).await,
            claims.then_some(own.reservation),
        );
        assert_eq!((quote.reservation, quote.overage), (expected, !claims), "{order}");
        let rate = if claims { 0 } else { 2_581_250 * u64::from(devices) };
        assert_eq!(quote.offers[0].micros_per_hour, rate);
        // A retry must return the same lease, although its first attempt has used the reservation's capacity.
        let (request, before) = (fixture.blue.new_request_id(), fixture.world.state().leases.len());
        let send = || {
            fixture
                .blue
                .command_as::<LeaseAccepted>(request, Method::POST, "/v1/leases", &order)
        };
        let lease = send().await.unwrap().body.lease;
        assert_eq!(
            (send().await.unwrap().body.lease, fixture.world.state().leases.len()),
            (lease, before + 1)
        );
        let view: LeaseView = fixture.blue.get(&format!("/v1/leases/{lease}")).await.unwrap().body;
        assert_eq!((view.reservation, view.plan), (expected, Plan::OnDemand));
    }
}

#[tokio::test]
async fn a_reservation_keeps_its_currency() {
    let fixture = Fixture::open(json!({})).await;
    fixture
        .post::<Value>("/v1/reservations", &json!({ "devices": 1, "duration_ms": HOUR_MS }))
        .await;
    fixture
        .set(json!({ "tariff": fixture.tariff("EUR"), "policy": {} }))
        .await
        .unwrap();
    let listed: ReservationList = fixture.blue.get("/v1/reservations").await.unwrap().body;
    let view = &listed.reservations[0];
    assert_eq!(
        (&*view.currency, view.micros_per_hour, view.cancelled_micros),
        ("USD", 2_581_250, 258_125)
    );
}

#[tokio::test]
async fn a_tenant_sees_no_other_tenants_terms() {
    let fixture = Fixture::open(json!({})).await;
    let later = fixture.world.state().applied.stamp.0 + HOUR_MS;
    let policy = json!({ "discounts": { "blue": 1, "red": 2 }, "tenant_tax": { "red": 3 } });
    fixture
        .set(json!({ "tariff": fixture.tariff("USD"), "policy": policy, "effective_ms": later }))
        .await
        .unwrap();
    let own = fixture.blue.text("/v1/pricing").await.unwrap();
    assert!(
        own.contains(r#""blue":125000"#) && own.contains(r#""blue":1}"#) && !own.contains(r#""red""#),
        "{own}"
    );
    assert_eq!(
        fixture
            .operator
            .text("/v1/pricing")
            .await
            .unwrap()
            .matches(r#""red""#)
            .count(),
        4
    );
    let usage = json!({ "tenant": "red", "devices": 1, "duration_ms": HOUR_MS });
    let error = fixture
        .blue
        .query::<Value>("/v1/quotes/compare", &usage)
        .await
        .unwrap_err();
    assert_eq!(error.problem().unwrap().status, 403);
}

#[tokio::test]
async fn an_invalid_or_dry_run_tariff_changes_nothing() {
    let fixture = Fixture::open(json!({})).await;
    let (before, earlier) = (
        fixture.operator.text("/v1/pricing").await.unwrap(),
        fixture.world.state().applied.stamp.0 + 1,
    );
    fixture.world.jump(Duration::from_secs(60));
    for dry_run in [true, false] {
        for (policy, effective_ms, error) in [
            (json!({}), Some(earlier), "effective date"),
            (json!({ "tax_pmm": 1 }), None, "unknown field `tax_pmm`"),
            (json!({ "tax_ppm": -1 }), None, "`tax_ppm`"),
            (json!({ "transfer_micros_per_gb": u64::MAX }), None, "transfer price"),
            (json!({ "discounts": { "nobody": 1 } }), None, "nobody"),
        ] {
            let order = json!({ "tariff": fixture.tariff("USD"), "policy": policy, "effective_ms": effective_ms, "dry_run": dry_run });
            let found = fixture.set(order).await.unwrap_err();
            assert!(found.contains(error), "{found}");
        }
    }
    fixture
        .set(json!({ "tariff": fixture.tariff("EUR"), "policy": {}, "dry_run": true }))
        .await
        .unwrap();
    assert_eq!(fixture.operator.text("/v1/pricing").await.unwrap(), before);
}

#[tokio::test]
async fn a_comparison_lengthens_commitments_and_bounds_its_input() {
    let fixture = Fixture::open(json!({})).await;
    let mut usage = json!({ "devices": 1, "duration_ms": 9_000 * HOUR_MS, "checkpoints": 9, "checkpoint_bytes": 1e14 });
    let months = fixture.post::<Comparison>("/v1/quotes/compare", &usage).await.plans;
    let months: Vec<_> = months.iter().filter_map(|cost| cost.months).collect();
    assert_eq!(months, [13, 36]);
    usage["checkpoint_bytes"] = json!(u64::MAX);
    let error = fixture
        .blue
        .query::<Value>("/v1/quotes/compare", &usage)
        .await
        .unwrap_err();
    assert!(error.to_string().starts_with("checkpoint_bytes"), "{error}");
}

#[tokio::test]
async fn below_the_billing_version_quotes_work_and_new_routes_name_the_required_version() {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let quote: Quote = client
        .query("/v1/quotes", &order(1, json!({ "grace_ms": HOUR_MS })))
        .await
        .unwrap()
        .body;
    assert_eq!((quote.most_micros, quote.fees), (quote.offers[0].total_micros, None));
    let tariff = json!({ "version": 2, "currency": "USD", "prices": [] });
    let ceiling = order(1, json!({ "plan": "spot", "spot_ceiling_micros": 1 }));
    for (method, path, body) in [
        (Method::GET, "/v1/pricing", json!({})),
        (Method::PUT, "/v1/pricing", json!({ "tariff": tariff, "policy": {} })),
        (Method::DELETE, "/v1/pricing/scheduled", json!({})),
        (
            Method::POST,
            "/v1/quotes/compare",
            json!({ "devices": 1, "duration_ms": HOUR_MS }),
        ),
        (
            Method::POST,
            "/v1/reservations/quote",
            json!({ "devices": 1, "months": 1 }),
        ),
        (Method::POST, "/v1/quotes", ceiling.clone()),
        (Method::POST, "/v1/leases", ceiling),
    ] {
        let error = client.command::<Value>(method, path, &body).await.unwrap_err();
        assert!(
            error.to_string().starts_with("requires cluster version 13"),
            "{path}: {error}"
        );
    }
}
