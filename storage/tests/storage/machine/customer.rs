//! Parses the golden scripts' self-service commands. Tests payment webhooks, fair share among members, owners, member
//! budgets and low-balance emails.
//!
//! `Words` is a parsed script line, and `applied.stamp` is the cluster time.

use holdfast_proto::billing::ledger::Record;
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::id::Digest;
use serde_json::{Value, json};

use super::billing::{TestCluster, entries, micros, records};
use super::words::Words;
use super::world::{World, name, tenant_token};

/// `customer VERB NAME key=value …`. After `enter` (sign in) or `token`, `as=@NAME` authenticates with the new token.
/// `take` reports a refund or dispute of a payment, and `return` reports that the funds came back.
pub(super) fn command(world: &World, words: &Words) -> Result<Command, String> {
    let [verb, subject] = &words.positional[..] else {
        return Err("customer VERB NAME".to_owned());
    };
    let or = |key, default| words.opt(key).unwrap_or(default);
    let (tenant, currency, micros) = (or("tenant", "blue"), or("currency", "USD"), micros(or("amount", "0"))?);
    let value: Value = serde_json::from_str(&world.json(or("value", "{}"))).unwrap();
    let email = words
        .opt("unverified")
        .is_none()
        .then(|| format!("{subject}@{}", or("domain", "example.com")));
    let contact = json!({ "email": email, "language": or("language", "en") });
    let token = json!({ "token": tenant_token(words.opt("session").unwrap_or(subject)), "secret": Digest::default(),
        "role": or("role", "member"), "tenant": tenant, "note": "", "expires": world.now_ms + 86_400_000 });
    let revision: u64 = or("revision", "0").parse().unwrap();
    let timeline = words
        .opt("timeline")
        .map_or_else(|| world.machine.state().timeline(), str::to_owned);
    let action = match verb.as_str() {
        "storefront" => json!({ "set-storefront": value }),
        "branding" => json!({ "set-branding": value }),
        "budget" => json!({ "set-budget": [tenant, (subject == "on").then_some(value)] }),
        "sign-up" => json!({ "sign-up": [subject, { "tenant": tenant, "status": "approved", "created": 0,
            "identities": [words.opt("identity").unwrap_or(subject)] }, contact] }),
        "approve" | "reject" => json!({ "review": [subject, verb == "approve"] }),
        "enter" => {
            json!({ "enter": { "token": token, "person": subject, "is_mapped": or("by", "rule") == "rule", "contact": contact,
                "subject": words.opt("subject").and_then(|text| text.split_once('/')) } })
        }
        "set" => json!({ "set-member": [tenant, subject, value] }),
        "token" => json!({ "member-token": [subject, token] }),
        "remove" => json!({ "remove-member": [tenant, subject] }),
        "share" => json!({ "share": [tenant, value, subject == "on"] }),
        "transfer" => json!({ "transfer": [tenant, value, subject] }),
        "auto-on" => json!({ "auto-top-up": [tenant, { "turn-on": [revision, { "payment": subject, "micros": micros,
            "below_micros": super::billing::micros(or("below", "0"))?, "currency": currency, "timeline": timeline }] }] }),
        "auto-off" => json!({ "auto-top-up": [subject, "turn-off"] }),
        "auto-fail" => json!({ "auto-top-up": [subject, { "fail": revision }] }),
        "charge" => json!({ "auto-top-up": [tenant, { "begin": { "payment": subject, "revision": revision } }] }),
        "finish" => json!({ "auto-top-up": [tenant, { "finish": [subject, words.opt("failure")] }] }),
        "pay" => json!({ "pay": [subject, { "tenant": tenant, "micros": micros, "currency": currency, "note": "" }] }),
        "take" | "return" => {
            json!({ "reverse": { "payment": or("of", "pi"), "reference": subject, "reversal": { "micros": micros,
            "currency": currency, "is_dispute": subject == "dispute", "is_returned": verb == "return" } } })
        }
        _ => json!({ "mail-done": Vec::from_iter(world.machine.state().outbox_of(&name(subject)?).map(|(id, _)| id)) }),
    };
    serde_json::from_value::<CustomerAction>(action)
        .map(Command::from)
        .map_err(|error| error.to_string())
}

#[test]
fn every_order_and_repetition_of_reports_gives_one_ledger() {
    // `order` numbers the 4! permutations of the payment provider's reports.
    for order in 0..24 {
        let (mut sim, mut rest) = (TestCluster::new(100_000, "8xh100", "h100:36", 22), order);
        let mut reports = vec![
            "pay pi amount=10",
            "take refund amount=3",
            "take dispute amount=7",
            "return dispute amount=7",
        ];
        let all = reports.clone();
        for count in (1..=4).rev() {
            sim.apply(&format!("customer {}", reports.remove(rest % count)));
            rest /= count;
        }
        let posted = entries(sim.state());
        for report in all {
            sim.apply(&format!("customer {report}"));
        }
        assert_eq!(entries(sim.state()), posted);
        let mut amounts = Vec::from_iter(posted.iter().map(|entry| entry.amount_micros / 1_000_000));
        amounts.sort_unstable();
        assert_eq!(amounts, [-10, -7, 3, 7], "order {order}");
    }
}

#[test]
fn fair_share_alternates_members_and_queues_a_gpu_holder_last() {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", 22);
    for user in ["a", "b", "c"] {
        sim.apply(&format!("customer enter {user}"));
    }
    sim.start("devices=4 as=@c", "n1:0-3");
    for user in ["c", "a", "a", "a", "b", "b"] {
        sim.apply(&format!("create-lease devices=1 as=@{user}"));
    }
    let state = sim.state();
    let queue = state.queue(state.applied.stamp, 10).into_iter();
    assert_eq!(
        queue
            .filter_map(|lease| state.owner_of(lease.id().index))
            .collect::<String>(),
        "ababac"
    );
}

#[test]
fn closing_a_month_moves_a_deleted_resources_owner_to_the_ledger() {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", 22);
    sim.apply("customer enter a");
    sim.apply("workspace create dev as=@a");
    let index = sim.state().applied.index;
    sim.apply("workspace delete dev as=@a");
    assert_eq!(sim.state().owner_of(index), Some("a"));
    sim.apply("t=2678401 tick");
    assert_eq!(sim.state().owner_of(index), None);
    assert!(matches!(&records(sim.state())[..], [Record::Owner(owner)] if (owner.index, &*owner.user) == (index, "a")));
}

#[test]
fn a_colleagues_spending_does_not_shorten_a_members_budget() {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", 22);
    sim.apply("customer enter a");
    sim.apply("customer set a value={'budget_micros':36000000}");
    let lease = sim.start("devices=1 grace=1 as=@a", "n1:0");
    sim.start("devices=7", "n1:1-7");
    assert_eq!(
        sim.state()
            .funded_span(sim.state().leases.get(&lease).unwrap())
            .unwrap()
            .0,
        3_600_000
    );
}

#[test]
fn a_transfer_leaves_past_spending_with_the_earlier_owner() {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", 25);
    sim.apply("customer enter a");
    sim.apply("customer enter b");
    let lease = sim.start("devices=1 grace=1 as=@a", "n1:0");
    let spent = |sim: &TestCluster| {
        let state = sim.state();
        Vec::from_iter(
            state
                .spent_by_user(&name("blue").unwrap(), state.applied.stamp)
                .into_values(),
        )
    };
    sim.apply("t=103 tick");
    let before = spent(&sim);
    assert!(before[0] > 0 && before[1] == 0, "{before:?}");
    sim.apply(&format!("customer transfer b value={{'lease':'{lease}'}}"));
    assert_eq!(spent(&sim), before);
    sim.apply("t=105 tick");
    assert_eq!(spent(&sim), [before[0], 20_000]);
}

#[test]
fn low_funds_are_reported_once_a_day_and_an_imminent_stop_always() {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", 22);
    sim.apply("customer enter admin role=tenant");
    sim.apply("customer storefront - value={'email':true}");
    sim.apply("customer pay pi amount=100");
    sim.start("devices=1 grace=1", "n1:0");
    for (line, messages) in [
        ("set-account change={'credit-limit':0}", 1),
        ("customer take refund amount=99.9", 1),
        ("customer pay second amount=100", 0),
        ("customer take dispute of=second amount=100", 1),
    ] {
        sim.apply(line);
        assert_eq!(
            sim.state().outbox_of(&name("blue").unwrap()).count(),
            messages,
            "{line}"
        );
        sim.apply("customer delivered blue");
    }
}
