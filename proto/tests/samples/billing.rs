//! Samples of the billing commands and events, as their public JSON.

use holdfast_proto::billing::Action;
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use serde_json::{Value, from_value, json};

fn change() -> Value {
    let prices = json!([{ "model": "h100", "plan": "spot", "micros_per_device_hour": 1_250_000 }]);
    json!({
        "tariff": { "version": 2, "currency": "EUR", "prices": prices },
        "policy": { "discounts": { "blue": 100_000 }, "keep_months": 84 },
        "effective": 1_801_440_000_000_u64,
    })
}

fn item() -> Value {
    json!({
        "tenant": "blue", "project": "vision", "subject": { "lease": "lease-4097" }, "label": "train", "plan": "spot",
        "models": ["h100"], "gpu_milli": 8_000, "discount_ppm": 100_000, "currency": "EUR",
    })
}

fn entry() -> Value {
    json!({
        "item": item(), "month": "2027-01", "kind": "payout", "from": 1, "until": 2, "quantity": 3, "unit_micros": 4,
        "amount_micros": -5, "rounded_micros": -6, "opened_at": "7.1", "posted_at": "8.2", "reference": "r", "note": "n",
    })
}

fn import() -> Value {
    let line = json!({
        "lease": "lease-4097", "epoch": 1, "meter": "grace-time", "from": 1, "until": 2, "unpaid": 0,
        "micros_per_hour": 3, "amount_micros": 4, "opened_at": "7.1",
    });
    let lease = json!({
        "item": item(), "month": "2027-01", "uptime": { "covered": 9, "down": 1, "outages": 1 },
        "bill": { "at": 2, "reason": "capped", "tariff": 2, "lines": [line] },
    });
    let head = json!({ "tenant": "blue", "month": "2027-01", "seller": "s", "buyer": "b", "tax_name": "VAT", "tax_ppm": 190_000 });
    json!({
        "after": { "cursor": "1.0", "records": 1 }, "through": { "cursor": "9.0", "records": 2 },
        "records": [{ "entry": entry() }, { "lease": lease }, { "invoice": head }],
    })
}

pub(super) fn commands() -> Vec<Command> {
    let post = |movement| json!({ "post": { "tenant": "blue", "movement": movement, "micros": 5, "currency": "EUR", "reference": "r", "note": "n" } });
    let budget = json!({ "budget": { "project": "vision", "budget": { "micros": 9, "stop": true } } });
    let actions = [
        json!({ "set-tariff": change() }),
        json!({ "set-account": { "tenant": "blue", "change": budget } }),
        post(
            json!({ "refund-lease": { "lease": "lease-4097", "charged_micros": 7, "months": ["2027-01", "2027-02"] } }),
        ),
        json!({ "announce-spot": { "model": "h100", "micros": 1_600_000 } }),
        json!("tick"),
        json!({ "import": import() }),
    ];
    actions
        .map(|action| from_value::<Action>(action).unwrap().into())
        .into()
}

pub(super) fn events() -> Vec<Event> {
    let spot = json!({ "model": "h100", "micros": 1_600_000, "from": 5 });
    let account = json!({ "status": "suspended", "credit_limit_micros": 0, "projects": { "vision": { "micros": 9, "stop": true } } });
    let alert = json!({ "tenant": "blue", "scope": { "project": "vision" }, "level": "exhausted", "left_micros": -1, "currency": "EUR" });
    let events = [
        ("ledger-posted", entry()),
        ("month-closed", json!({ "month": "2027-01", "next": "2027-02" })),
        ("account-set", json!({ "tenant": "blue", "account": account })),
        ("spend-alerted", alert),
        ("tariff-scheduled", json!({ "change": change() })),
        ("policy-set", change()["policy"].take()),
        ("spot-price-announced", spot.clone()),
        ("spot-price-changed", spot),
        (
            "lease-repriced",
            json!({ "lease": "lease-4097", "micros_per_hour": 6, "from": 5 }),
        ),
        ("transfer-metered", json!({ "lease": "lease-4097", "bytes": 7 })),
        ("bills-imported", import()),
    ];
    let event = |(name, mut members): (&str, Value)| {
        members["type"] = name.into();
        from_value(members).unwrap()
    };
    events.map(event).into()
}
