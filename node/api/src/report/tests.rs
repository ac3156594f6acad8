//! Reports and bills over a real state machine.

#![allow(clippy::unwrap_used)]

mod accounting;

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, OsEntropy};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_consensus::Outcome;
use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{AccountChange, Movement, Transaction};
use holdfast_proto::billing::ledger::{Entry, FinalBill, Import, Item, Kind, LeaseMonth, Record, Subject, Uptime};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{Policy, TariffChange};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Cursor, LeaseId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::tariff::Tariff;
use holdfast_proto::tenant::{AccessToken, Principal, Quota, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::LEVEL_MAX;
use holdfast_storage::machine::billing::import::Importer;
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::testing::{World, auth_header, name};

/// A GPU costs 1.00 a second.
const PRICE_MICROS: u64 = 3_600_000_000;

/// A test cluster with the tenants `blue` and `red`.
struct Rental(Arc<World>);

impl Rental {
    /// Starts at the beginning of a month, below the cluster version that has billing.
    async fn before_billing() -> Self {
        let rental = Self(World::start().await);
        rental.next_month();
        for tenant in ["blue", "red"].map(name) {
            let quota = Quota { devices_max: u32::MAX };
            rental.0.operate(Command::SetTenant { tenant, quota });
        }
        rental
    }

    async fn start(change: impl FnOnce(&mut Policy)) -> Self {
        let rental = Self::before_billing().await;
        rental.upgrade();
        rental.tariff("USD", change);
        rental
    }

    fn upgrade(&self) {
        self.upgrade_with(Vec::new());
    }

    /// Raises the cluster version (`level`) to the newest, which opens the ledger (`books`), and imports these records.
    fn upgrade_with(&self, records: Vec<Record>) {
        for level in self.0.state().cluster.level + 1..=LEVEL_MAX {
            self.0.apply_as_node(Command::RaiseMachineLevel { level });
        }
        let import = Importer::default().finish(&self.0.state()).unwrap();
        self.0
            .apply_as_node(Action::Import(Import { records, ..import }).into());
    }

    fn tariff(&self, currency: &str, change: impl FnOnce(&mut Policy)) {
        let state = self.0.state();
        let mut tariff = Tariff::clone(state.tariffs.get(&state.cluster.tariff).unwrap());
        (tariff.version, tariff.currency) = (tariff.version + 1, currency.to_owned());
        for price in &mut tariff.prices {
            price.micros_per_device_hour = PRICE_MICROS;
        }
        let (mut policy, effective) = (state.current_policy().clone(), None);
        change(&mut policy);
        let change = Box::new(TariffChange {
            tariff,
            policy,
            effective,
        });
        self.0.operate(Action::SetTariff(change).into());
    }

    /// Advances the clock into the next month, and returns the month that ended.
    fn next_month(&self) -> Month {
        let now = Timestamp(self.0.wall_ms());
        self.0
            .jump(Duration::from_millis(Month::of(now).end().since(now).0 + 1_000));
        if self.0.state().books.month().is_some() {
            self.0.apply_as_node(Action::Tick.into());
        }
        Month::of(now)
    }

    /// Advances the clock and runs a billing tick. A gap of 5 s or more counts as a loss of quorum.
    fn advance(&self, seconds: u64) {
        self.0.jump(Duration::from_secs(seconds));
        self.0.apply_as_node(Action::Tick.into());
    }

    fn request(&self, tenant: &str, project: Option<&str>, devices: u32) -> LeaseId {
        let order = LeaseOrder::new(devices, 3_600_000, vec!["true".to_owned()]);
        let mut envelope = by_node(self.0.node, crate::order::command(order, name(tenant)));
        let (token, role, tenant) = (self.0.operator.id, Role::Operator, Some(name("default")));
        (envelope.principal, envelope.project) = (Principal::Bearer { token, role, tenant }, project.map(name));
        match self.0.apply(envelope) {
            Outcome::Applied { index, .. } => LeaseId::from_index(index),
            other => panic!("{other:?}"),
        }
    }

    /// Runs a lease for two seconds.
    fn lease(&self, tenant: &str, project: Option<&str>, devices: u32) -> LeaseId {
        let lease = self.request(tenant, project, devices);
        self.0.run(lease);
        self.0.jump(Duration::from_secs(2));
        self.0.finish(lease, 0);
        lease
    }

    fn post(&self, movement: Movement, micros: u64, reference: &str) {
        let transaction = Transaction {
            tenant: name("blue"),
            movement,
            micros,
            currency: "USD".to_owned(),
            reference: reference.to_owned(),
            note: String::new(),
        };
        self.0.operate(Action::Post(transaction).into());
    }

    async fn get_as(&self, bearer: &BearerToken, path: &str) -> (u16, String) {
        let request = self.0.http().get(self.0.url(path));
        let response = request
            .header("authorization", auth_header(bearer))
            .send()
            .await
            .unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    async fn text(&self, path: &str) -> String {
        self.get_as(&self.0.operator, path).await.1
    }

    async fn json(&self, path: &str) -> Value {
        serde_json::from_str(&self.text(path).await).unwrap()
    }

    fn charged(&self, lease: LeaseId) -> u64 {
        self.0.state().leases.get(&lease).unwrap().meter.charged_micros
    }

    async fn formats(&self, month: Month) -> Vec<String> {
        let mut texts = Vec::new();
        for format in ["json", "table", "csv", "html", "focus", "hledger"] {
            let path = format!("/v1/invoices/{month}?tenant=blue&explain=true&format={format}");
            texts.push(self.text(&path).await);
        }
        texts
    }
}

#[tokio::test]
async fn a_closed_invoice_equals_its_draft_and_ignores_later_settings() {
    let rental = Rental::start(|policy| (policy.tax_ppm, policy.seller) = (190_000, "Seller".to_owned())).await;
    let lease = rental.lease("blue", None, 2);
    rental.lease("red", None, 1);
    rental.post(Movement::Payment, 50_000_000, "wire-1");
    let mut draft = rental.json("/v1/invoices/current?tenant=blue").await;
    assert_eq!(draft["total_micros"], rental.charged(lease));
    assert!(draft["is_final"] == false && draft["tax_micros"].as_i64() >= Some(760_000));
    let listed = rental.json("/v1/invoices?tenant=blue").await;
    assert_eq!(
        listed["invoices"][0]["closing_balance_micros"],
        draft["closing_balance_micros"]
    );

    let listed = &listed["invoices"][0];
    assert!(listed["tax_micros"] == draft["tax_micros"] && listed["paid_micros"] == 50_000_000);

    let month = rental.next_month();
    (draft["is_final"], draft["as_of_ms"]) = (json!(true), Value::Null);
    assert_eq!(rental.json("/v1/invoices/last?tenant=blue").await, draft);
    let before = rental.formats(month).await;
    rental.post(Movement::RefundMonth(month), 1_000_000, "refund-1");
    let next = rental.json("/v1/invoices/current?tenant=blue").await;
    assert_eq!(next["opening_balance_micros"], draft["closing_balance_micros"]);
    assert_eq!(next["gross_micros"], -1_190_000);
    let (tenant, change) = (name("blue"), AccountChange::Address("Moved".to_owned()));
    rental.0.operate(Action::SetAccount { tenant, change }.into());
    rental.tariff("EUR", |policy| {
        (policy.tax_ppm, policy.seller) = (0, "Other".to_owned())
    });
    rental.next_month();
    assert_eq!(rental.formats(month).await, before);
}

#[tokio::test]
async fn a_running_lease_counts_in_every_draft() {
    let rental = Rental::start(|_| {}).await;
    rental.0.run(rental.request("blue", None, 3));
    rental.advance(2);
    for (path, pointer, least) in [
        ("/v1/invoices/current?tenant=blue", "/total_micros", 6_000_000),
        ("/v1/invoices", "/invoices/0/total_micros", 6_000_000),
        ("/v1/usage", "/rows/0/gpu_ms", 6_000),
        ("/v1/sla", "/leases/0/covered_ms", 2_000),
    ] {
        let report = rental.json(path).await;
        assert!(report.pointer(pointer).unwrap().as_i64() >= Some(least), "{report}");
    }
    let journal = rental.text("/v1/invoices/current?tenant=blue&format=hledger").await;
    assert!(journal.contains(" ! blue | lease-"), "{journal}");
}

#[tokio::test]
async fn each_currency_has_its_own_invoice() {
    let rental = Rental::start(|_| {}).await;
    let dollars = rental.lease("blue", None, 1);
    rental.tariff("JPY", |_| {});
    let yen = rental.lease("blue", None, 2);
    rental.next_month();
    for (query, lease, other) in [("", yen, "USD"), ("&currency=USD", dollars, "JPY")] {
        let invoice = rental.json(&format!("/v1/invoices/last?tenant=blue{query}")).await;
        assert_eq!(invoice["total_micros"], rental.charged(lease));
        assert_eq!(invoice["other_currencies"], json!([other]));
    }
    let absent = rental.text("/v1/invoices/last?tenant=blue&currency=EUR").await;
    assert!(absent.contains("use JPY or USD"), "{absent}");
    assert_eq!(rental.json("/v1/usage?month=last").await["rows"][1]["currency"], "USD");
}

#[tokio::test]
async fn failed_reports_return_specific_error_codes() {
    let rental = Rental::before_billing().await;
    for path in ["/v1/invoices/current", "/v1/invoices", "/v1/usage", "/v1/sla"] {
        assert_eq!(rental.json(path).await["code"], "level-too-low");
    }
    rental.upgrade();
    rental.tariff("USD", |policy| policy.keep_months = Some(12));
    let total = rental.charged(rental.lease("blue", None, 1));
    let month = rental.next_month();
    for _ in 0..12 {
        rental.next_month();
    }
    for (path, code) in [
        (&*format!("/v1/invoices/{month}?tenant=blue"), "records-expired"),
        (&format!("/v1/usage?month={month}&through=current"), "records-expired"),
        ("/v1/invoices/9999-12", "month-not-begun"),
        ("/v1/sla?month=9999-12", "month-not-begun"),
        ("/v1/usage?through=last", "months-reversed"),
        ("/v1/invoices/current?tenant=green", "tenant-unknown"),
        ("/v1/sla?lease=lease-99999", "lease-unknown"),
        ("/v1/invoices/2027-13", "bad-request"),
        ("/v1/invoices/current?currency=usd", "bad-request"),
        ("/v1/usage?by=colour", "bad-request"),
        ("/v1/usage?format=html", "bad-request"),
    ] {
        assert_eq!(rental.json(path).await["code"], code, "{path}");
    }
    assert_eq!(rental.json("/v1/invoices").await["invoices"][0]["total_micros"], total);
    let idle = rental.json("/v1/invoices/last?tenant=blue").await;
    assert!(idle["total_micros"] == 0 && idle["closing_balance_micros"].as_i64() <= Some(-2_000_000));
}

#[tokio::test]
async fn a_token_sees_only_its_tenant_and_project() {
    let rental = Rental::start(|_| {}).await;
    let leases = [("blue", Some("vision")), ("blue", None), ("red", Some("vision"))];
    let leases = leases.map(|(tenant, project)| rental.lease(tenant, project, 1));
    let (blue, vision) = (
        rental.0.token(Role::Tenant, Some("blue"), None),
        BearerToken::generate(&OsEntropy),
    );
    rental.0.operate(Command::CreateAccessToken(AccessToken {
        token: vision.id,
        secret: vision.digest(),
        project: Some(name("vision")),
        ..rental.0.state().access_tokens.get(&blue.id).unwrap().token.clone()
    }));
    for (bearer, path, status, visible_leases) in [
        (&blue, "/v1/invoices/current", 200, 2),
        (&blue, "/v1/usage?by=lease", 200, 2),
        (&blue, "/v1/usage?by=lease&project=vision", 200, 1),
        (&blue, "/v1/sla", 200, 2),
        (&blue, "/v1/invoices/current?tenant=red", 403, 0),
        (&blue, "/v1/invoices?tenant=green", 403, 0),
        (&vision, "/v1/invoices/current", 403, 0),
        (&vision, "/v1/invoices", 403, 0),
        (&vision, "/v1/usage?by=lease", 200, 1),
        (&vision, "/v1/usage?project=audio", 403, 0),
        (&vision, "/v1/sla", 200, 1),
        (&rental.0.operator, "/v1/usage?by=lease", 200, 3),
    ] {
        let (got, body) = rental.get_as(bearer, path).await;
        let named = leases.map(|lease| body.contains(&format!("\"{lease}\"")));
        assert_eq!(
            (got, named),
            (status, [0, 1, 2].map(|at| at < visible_leases)),
            "{path}: {body}"
        );
    }
    assert!(!rental.get_as(&blue, "/v1/invoices").await.1.contains("red"));
    assert_eq!(
        rental.get_as(&blue, &format!("/v1/sla?lease={}", leases[2])).await.0,
        404
    );
}

#[tokio::test]
async fn usage_groups_add_up_to_the_invoices() {
    let rental = Rental::start(|_| {}).await;
    let first = rental.charged(rental.lease("blue", Some("vision"), 4));
    rental.next_month();
    let second = rental.charged(rental.lease("blue", None, 1));
    let path = "/v1/usage?month=last&through=9999-12";
    let whole = rental.json(path).await;
    assert_eq!(whole["rows"][0]["amount_micros"], first + second);
    assert_eq!(whole["rows"][0]["gpu_ms"], (first + second) / 1_000);
    let split = rental.json(&format!("{path}&by=project,model,plan")).await;
    let group = json!({ "project": "vision", "model": "h100", "plan": "on-demand" });
    assert_eq!(
        (&split["rows"][1]["group"], &split["rows"][1]["amount_micros"]),
        (&group, &json!(first))
    );
    let table = rental.text(&format!("{path}&by=project&format=table")).await;
    assert!(table.lines().last().unwrap().starts_with("Total"), "{table}");
}

#[tokio::test]
async fn an_outage_shows_as_a_pending_and_then_a_posted_credit() {
    let rental = Rental::before_billing().await;
    let unmeasured = rental.lease("blue", None, 1);
    rental.upgrade();
    rental.tariff("USD", |policy| policy.sla_credits = true);
    let lease = rental.request("blue", None, 1);
    rental.0.run(lease);
    rental.advance(3);
    rental.advance(60);
    let live = rental.json("/v1/sla").await["leases"].take();
    assert!(
        live[0]["outages"] == 1 && live[0]["down_ms"].as_u64() > Some(50_000),
        "{live}"
    );
    assert!(live[0]["pending_credit_ppm"] == 1_000_000 && live[0]["credit_micros"] == 0);
    assert!(live[1]["lease"] == json!(unmeasured) && live[1]["availability_ppm"].is_null());
    rental.0.finish(lease, 0);
    let ended = rental.json(&format!("/v1/sla?lease={lease}")).await["leases"][0].take();
    assert!(ended["pending_credit_ppm"] == 0 && ended["credit_micros"] == rental.charged(lease));
    let table = rental.text("/v1/sla?format=table").await;
    assert!(table.contains("1 of 2 below the objective of 99.95 %") && table.contains("not measured"));
    assert_eq!(rental.text("/v1/sla?format=csv").await.lines().count(), 3);
}

#[tokio::test]
async fn bill_survives_lease_eviction_and_event_compaction() {
    let rental = Rental::start(|policy| policy.minimum = Span::seconds(600)).await;
    let lease = rental.lease("blue", None, 1);
    let charged_micros = rental.charged(lease);
    let months = (
        holdfast_proto::billing::month::Month(0),
        rental.0.state().books.month().unwrap(),
    );
    rental.post(
        Movement::RefundLease {
            lease,
            charged_micros,
            months,
        },
        1_500_000,
        "refund-1",
    );
    let path = format!("/v1/leases/{lease}/bill");
    let before = rental.json(&format!("{path}?explain=true")).await;
    assert!(before["lines"][1]["meter"] == "minimum-time" && before["lines"][1]["charged_at"].is_string());
    assert!(before["other_micros"] == -1_500_000 && before["total_micros"] == charged_micros);
    while rental.0.state().leases.contains_key(&lease) {
        let lease = rental.request("red", None, 1);
        rental.0.operate(Command::ReleaseLease { lease });
    }
    rental.0.compact(rental.0.state_cursor());
    assert_eq!(rental.json(&path).await, before);
    let red = rental.0.token(Role::Tenant, Some("red"), None);
    assert_eq!(rental.get_as(&red, &path).await.0, 404);
}

#[tokio::test]
async fn before_the_ledger_bill_explanation_reads_past_ten_thousand_events() {
    let rental = Rental::before_billing().await;
    let lease = rental.lease("blue", None, 1);
    let records = rental.0.lease_events(lease, Cursor::default(), 100).await.unwrap();
    let charge = records
        .iter()
        .find(|record| matches!(record.event, Event::LeaseCharged(_)));
    let at = |sub| Cursor { index: 1_000, sub };
    // The last charge of a line counts.
    rental.0.append_events((0..=10_000).map(|sub| EventRecord {
        cursor: at(sub),
        ..EventRecord::clone(if sub < 10_000 { &records[0] } else { charge.unwrap() })
    }));
    let bill = rental.json(&format!("/v1/leases/{lease}/bill?explain=true")).await;
    assert_eq!(bill["lines"][0]["charged_at"], at(10_000).to_string());
}

#[tokio::test]
async fn imported_records_make_one_bill_and_an_invoice_without_tax() {
    let rental = Rental::before_billing().await;
    let model = rental.lease("red", None, 1);
    let line = rental.0.state().leases.get(&model).unwrap().meter.lines[0].clone();
    let (lease, month) = (LeaseId::from_index(1), rental.next_month());
    let item = Item {
        subject: Subject::Lease(lease),
        ..Item::account(name("blue"), "USD".to_owned())
    };
    let part = Record::Lease(LeaseMonth {
        item: item.clone(),
        month,
        uptime: Uptime::default(),
        bill: Some(FinalBill {
            at: line.until,
            reason: EndReason::Released,
            tariff: 1,
            lines: vec![line.clone()],
        }),
    });
    let entry = Record::Entry(Entry::new(item, month, Kind::Gpu, line.until, 0, 1_234_567));
    rental.upgrade_with(vec![entry, part.clone(), part]);
    rental.tariff("USD", |policy| policy.tax_ppm = 190_000);
    let bill = rental.json(&format!("/v1/leases/{lease}/bill")).await;
    assert!(bill["lines"][1].is_object() && bill["total_micros"] == 2 * line.amount_micros);
    let past = rental.json("/v1/invoices/last?tenant=blue").await;
    assert!(past["is_final"] == true && past["is_rebuilt"] == true && past["gross_micros"] == 1_230_000);
    let next = rental.json("/v1/invoices/current?tenant=blue").await;
    assert!(past["closing_balance_micros"] == -1_230_000 && next["opening_balance_micros"] == -1_230_000);
}

#[tokio::test]
async fn days_and_resources_add_up_to_the_month() {
    let rental = Rental::start(|_| {}).await;
    let days = [("01", 1), ("02", 2)].map(|(day, devices)| {
        let lease = rental.lease("blue", None, devices);
        let micros = rental.charged(lease);
        rental.advance(86_400);
        (day, lease, micros)
    });
    let month = rental.next_month();
    let report = rental.json("/v1/usage?tenant=blue&month=last&by=day,resource").await;
    let rows = report["rows"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(rows.map(|row| json!([row["group"], row["amount_micros"]]))),
        days.map(|(day, lease, micros)| json!([{ "day": format!("{month}-{day}"), "resource": lease }, micros]))
    );
}

#[tokio::test]
async fn sla_and_lost_work_credits_are_reported_apart() {
    let rental = Rental::before_billing().await;
    let month = Month(Month::of(Timestamp(rental.0.wall_ms())).0 - 1);
    let item = Item {
        subject: Subject::Lease(LeaseId::from_index(1)),
        ..Item::account(name("blue"), "USD".to_owned())
    };
    let credit = |kind, micros| Record::Entry(Entry::new(item.clone(), month, kind, month.start(), 0, micros));
    let mut records = vec![
        credit(Kind::SlaCredit, -45_350_000),
        credit(Kind::LostWorkCredit, -43_890_000),
    ];
    let (uptime, bill) = (Uptime::default(), None);
    records.push(Record::Lease(LeaseMonth {
        item,
        month,
        uptime,
        bill,
    }));
    rental.upgrade_with(records);
    let row = rental.json("/v1/sla?month=last").await["leases"][0].take();
    assert!(
        row["credit_micros"] == 89_240_000 && row["lost_work_micros"] == 43_890_000,
        "{row}"
    );
    let table = rental.text("/v1/sla?month=last&format=table").await;
    let words = Vec::from_iter(table.split_whitespace());
    assert!(
        table.contains("SLA CREDIT  LOST-WORK CREDIT") && words.ends_with(&["45.35", "USD", "43.89", "USD"]),
        "{table}"
    );
}
