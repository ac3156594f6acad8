//! Checks that accounts, invoices and usage reports agree on the balance, and tests the tariff's invoice settings.

use holdfast_client::wire::pricing::{PricingOrder, PricingView};
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::version::FLEET_HEALTH;
use holdfast_storage::machine::invariant;
use reqwest::Method;

use super::*;
use crate::report::{Format, InvoiceRequest, Period, render_invoice};

impl Rental {
    async fn send(&self, method: Method, path: &str, body: &Value) -> u16 {
        let request = self.0.http().request(method, self.0.url(path)).json(body);
        let response = request
            .header("authorization", auth_header(&self.0.operator))
            .send()
            .await;
        response.unwrap().status().as_u16()
    }

    async fn put_policy(&self, policy: Value) -> u16 {
        let mut tariff = self.json("/v1/pricing").await["tariff"].take();
        tariff["version"] = json!(self.0.state().cluster.tariff + 1);
        self.send(
            Method::PUT,
            "/v1/pricing",
            &json!({ "tariff": tariff, "policy": policy }),
        )
        .await
    }

    /// Returns the account balance, and asserts that it equals the draft invoice's closing balance.
    fn balance(&self, currency: &str) -> i64 {
        let (state, now, tenant) = (self.0.state(), Timestamp(self.0.wall_ms()), name("blue"));
        let account = crate::account::views(&state, now, &|other| *other == tenant)
            .unwrap()
            .remove(0);
        let balance = *account
            .other_balances_micros
            .get(currency)
            .unwrap_or(&account.balance_micros);
        let request = InvoiceRequest {
            tenant,
            period: Period::Current,
            currency: Some(currency.to_owned()),
            explain: false,
            format: Format::Json,
        };
        let draft: Value = serde_json::from_str(&render_invoice(&state, now, &request).unwrap().1).unwrap();
        assert_eq!(draft["closing_balance_micros"], balance);
        assert_eq!(balance % minor_unit(currency), 0);
        assert_eq!(invariant::check(&state), []);
        balance
    }
}

fn every_setting() -> Value {
    json!({
        "tax_ppm": 60_000, "tax_included": true, "time_zone": "Asia/Shanghai", "language": "zh", "first_invoice_number": "HF/0099",
        "seller_tax_id": "S1", "tenant_tax_ids": { "blue": "B1" }, "due_days": 10, "credit_notes": true, "gpu_hours": true,
        "new_tenant_devices_max": 4, "new_tenant_credit_limit_micros": 0,
    })
}

#[tokio::test]
async fn balance_invoice_usage_and_payout_agree() {
    for (currency, included) in [("USD", false), ("JPY", true), ("KWD", false)] {
        let (rental, unit) = (Rental::start(|_| {}).await, minor_unit(currency));
        rental.tariff(currency, |policy| {
            (policy.tax_ppm, policy.tax_included) = (190_000, included)
        });
        let post = async |kind: &str, micros: i64, reference: &str| {
            let body = json!({ "kind": kind, "amount_micros": micros, "currency": currency, "reference": reference });
            rental.send(Method::POST, "/v1/tenants/blue/transactions", &body).await
        };
        for charge in 0..25 {
            post("adjustment", unit * 4 / 10, &charge.to_string()).await;
        }
        assert_eq!(rental.balance(currency), if included { -10 } else { -12 } * unit);
        assert_eq!(
            rental.json("/v1/tenants/blue/account").await["billed_micros"],
            if included { 8 } else { 10 } * unit
        );
        post("payment", 5_000_000_000, "wire").await;
        rental.tariff(currency, |policy| policy.tax_ppm = 88_750);
        let lease = rental.request("blue", None, 3);
        rental.0.run(lease);
        for tariff_currency in [currency, currency, "EUR"] {
            let before = rental.balance(currency);
            rental.tariff(tariff_currency, |policy| policy.tax_ppm /= 2);
            rental.advance(1);
            assert!(rental.balance(currency) < before);
        }
        rental.0.finish(lease, 0);
        let (balance, listed) = (
            rental.balance(currency),
            rental.json("/v1/invoices").await["invoices"][0].take(),
        );
        assert_eq!(listed["closing_balance_micros"], balance);
        assert_eq!(
            listed["subtotal_micros"],
            rental.json("/v1/usage").await["rows"][0]["rounded_micros"]
        );
        assert_eq!(post("payout", balance + 1, "back").await, 422);
        assert_eq!(post("payout", balance, "back").await, 200);
        rental.next_month();
        assert_eq!(rental.balance(currency), 0);
        let closed = rental.json("/v1/invoices/last?tenant=blue").await;
        assert!(
            closed["closing_balance_micros"] == 0 && closed["taxes"][0]["ppm"] == 88_750,
            "{closed}"
        );
    }
}

#[tokio::test]
async fn invoices_are_numbered_fall_due_and_are_corrected_by_credit_notes() {
    let rental = Rental::start(|_| {}).await;
    assert_eq!(rental.put_policy(every_setting()).await, 200);
    rental.post(Movement::Adjustment, 100_000_000, "setup");
    rental.post(Movement::Payment, 30_000_000, "wire-1");
    rental.lease("red", None, 4);
    let month = rental.next_month();
    let (blue, red) = (
        rental.json("/v1/invoices/last?tenant=blue").await,
        rental.json("/v1/invoices/last?tenant=red").await,
    );
    assert_eq!([&blue["number"], &red["number"]], ["HF/0099", "HF/0100"]);
    assert_eq!([&blue["subtotal_micros"], &blue["tax_micros"]], [94_340_000, 5_660_000]);
    assert_eq!(
        blue["due"],
        json!({ "date": format!("{}-11", month.next()), "amount_micros": 70_000_000 })
    );
    assert_eq!(red["lines"][0]["gpu_hours"]["unit_micros"], PRICE_MICROS);
    let issued = rental.formats(month).await;
    assert!(issued[2].starts_with("\u{feff}invoice,") && issued[4].is_ascii());

    let listed = async || {
        rental
            .text(&format!("/v1/invoices?tenant=blue&month={month}&format=csv"))
            .await
    };
    assert!(listed().await.ends_with(",70.00,unpaid\n"));
    rental.advance(11 * 86_400);
    assert!(listed().await.ends_with(",70.00,overdue\n"));
    rental.post(Movement::Payment, 70_000_000, "wire-2");
    assert!(listed().await.ends_with(",0.00,paid\n"));
    rental
        .put_policy(json!({ "language": "en", "time_zone": "UTC", "seller_tax_id": "S2" }))
        .await;
    rental.next_month();
    let last = async || rental.text("/v1/invoices/last?tenant=blue&format=table").await;
    assert!(last().await.starts_with("Statement "));

    rental.post(Movement::RefundMonth(month), 53_000_000, "refund");
    rental.next_month();
    let note = last().await;
    for part in [
        "Credit note HF/0101",
        &format!("Refund for {month} (refund), corrects HF/0099"),
        " -3.00\n",
    ] {
        assert!(note.contains(part), "{note}");
    }
    rental.post(Movement::Adjustment, 53_000_000, "covered");
    rental.next_month();
    assert!(last().await.contains("Status  Paid\n"));
    assert_eq!(rental.formats(month).await, issued);
}

#[tokio::test]
async fn a_month_that_closed_before_the_upgrade_never_changes() {
    let rental = Rental::before_billing().await;
    // Raises the cluster version (`level`) one step at a time.
    let raise = |to| {
        for level in rental.0.state().cluster.level + 1..=to {
            rental.0.apply_as_node(Command::RaiseMachineLevel { level });
        }
    };
    raise(FLEET_HEALTH);
    rental
        .0
        .apply_as_node(Action::Import(Importer::default().finish(&rental.0.state()).unwrap()).into());
    rental.lease("blue", None, 2);
    (0..9).for_each(|charge| rental.post(Movement::Adjustment, 4_000, &charge.to_string()));
    rental.tariff("USD", |policy| policy.tax_ppm = 190_000);
    let month = rental.next_month();
    let before = rental.formats(month).await;
    assert!(!before[1].contains("Rounding") && before[1].contains("Tax (19 %)"));
    assert_eq!(rental.put_policy(every_setting()).await, 409);
    raise(LEVEL_MAX);
    assert_eq!(rental.put_policy(every_setting()).await, 200);
    rental.post(Movement::RefundMonth(month), 30_000, "refund");
    rental.next_month();
    assert_eq!(rental.formats(month).await, before);
}

#[tokio::test]
async fn settings_omitted_from_an_update_are_kept() {
    let rental = Rental::start(|_| {}).await;
    rental.put_policy(every_setting()).await;
    let mut expected = rental.0.state().current_policy().clone();
    assert_eq!(rental.put_policy(json!(Policy::default())).await, 200);
    expected.tax_ppm = 0;
    assert_eq!(*rental.0.state().current_policy(), expected);
    assert_eq!(rental.put_policy(json!({ "time_zone": "Mars/Olympus" })).await, 422);

    for (tenant, order, quota) in [("a", json!({}), 4), ("b", json!({ "devices_max": null }), u32::MAX)] {
        rental.send(Method::PUT, &format!("/v1/tenants/{tenant}"), &order).await;
        let (state, tenant) = (rental.0.state(), name(tenant));
        assert_eq!(state.tenants.get(&tenant).unwrap().quota.devices_max, quota);
        assert_eq!(state.books.account(&tenant).credit_limit_micros, Some(0));
    }

    let mut view: PricingView = serde_json::from_value(rental.json("/v1/pricing").await).unwrap();
    view.tariff.version += 1;
    let order = PricingOrder {
        tariff: view.tariff,
        policy: Policy::default(),
        effective_ms: None,
        dry_run: false,
    };
    rental
        .send(Method::PUT, "/v1/pricing", &order.replacing(&view.policy))
        .await;
    assert_eq!(*rental.0.state().current_policy(), Policy::default());
}
