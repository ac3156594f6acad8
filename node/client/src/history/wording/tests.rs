#![allow(clippy::unwrap_used)]

use std::path::Path;

use holdfast_proto::event::Event;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, LeaseStatus};
use serde_json::json;

use super::template::{Table, split};
use super::*;

const TABLES: [Table; 6] = [reasons::REASONS, MESSAGES, FIELDS, ALLOWED, STATES, CONFLICTS];

fn expand(mut template: &str, value: impl Fn(&str) -> String) -> String {
    let mut text = String::new();
    while let Some((literal, placeholder, rest)) = split(template) {
        text.push_str(literal);
        text.push_str(&value(placeholder));
        template = rest;
    }
    text + template
}

fn source(path: &Path) -> String {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| source(&entry.unwrap().path())).collect(),
        Err(_) => std::fs::read_to_string(path).unwrap(),
    }
}

#[test]
fn every_translated_or_parsed_text_is_still_produced() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let paths = [
        "storage/src/machine/decide",
        "storage/src/machine/cpu_only.rs",
        "proto/src/rejection.rs",
        "node/api/src/delivery/advice.rs",
    ];
    let code = paths.map(|path| source(&root.join(path))).concat();
    let code: String = code.split("\\\n").map(str::trim_start).collect();
    let blank = |text: &str| expand(text, |_| String::new());
    let literals: Vec<String> = code.split('"').map(blank).collect();
    // The CLI, the console's timeline and invoices match these.
    let parsed = [
        RUNS_LEASES,
        SECRET_UNSET,
        SECRET_UNKNOWN,
        "node {} is lost",
        "Refund of",
        "Failed refund of",
        "Dispute of",
        "Closed dispute of",
    ];
    for stored in TABLES.concat().into_iter().map(|(stored, _)| stored).chain(parsed) {
        assert!(literals.contains(&blank(stored)), "nothing produces {stored:?}");
    }
}

#[test]
fn every_row_applies_and_keeps_its_values() {
    for table in TABLES {
        for (stored, shown) in table {
            let sample = |template: &str, count: &str| {
                expand(template, |placeholder| {
                    let name = placeholder.trim_end_matches(['*', '!', '#']);
                    assert!(shown.contains(&format!("{{{name}}}")), "{shown:?} drops {name}");
                    match stored.contains(&format!("{{{name}#}}")) {
                        true => count.to_owned(),
                        false => name.to_uppercase(),
                    }
                })
            };
            assert_eq!(
                translate(&[table], &sample(stored, "2 devices")),
                sample(shown, "2 GPUs")
            );
            let is_unanchored =
                split(stored).is_some_and(|(before, first, _)| before.is_empty() && first.ends_with(['*', '!']));
            assert!(!is_unanchored, "{stored:?} could match inside a user's text");
        }
    }
}

#[test]
fn rejections_show_the_value_and_the_next_step() {
    for (stored, shown) in [
        (
            json!({
                "code": "volume-conflict", "volume": {"tenant": "ada", "kind": "workspace", "name": "dev"},
                "problem": {"started": "lease-4"},
            }),
            "workspace dev is already started as lease-4; stop it first; run `holdfast workspace stop dev`",
        ),
        (
            json!({"code": "out-of-range", "field": "secret", "given": "NO", "allowed": SECRET_UNSET}),
            "there is no secret NO; create it with `holdfast secret set NO`",
        ),
        (
            json!({"code": "out-of-range", "field": "secret", "given": "zz", "allowed": SECRET_UNKNOWN}),
            "there is no secret zz; see `holdfast secret list`",
        ),
        (
            json!({"code": "quota-exceeded", "tenant": "ada", "asked": 1, "left": 0}),
            "1 GPU requested, 0 left in the quota of tenant ada; release a lease, or ask an operator for more",
        ),
        (
            json!({"code": "spend-quota-exceeded", "tenant": "ada", "asked_micros": 300_000_000, "left_micros": 0}),
            "300 JPY per hour requested, 0 JPY left in the spending limit of tenant ada; release a lease, request less, \
             or ask an operator for more",
        ),
        (
            json!({
                "code": "out-of-range", "field": "level of the rules for SSH keys", "given": "9",
                "allowed": "12: every node must run a version that knows them",
            }),
            "the cluster version for SSH keys is 9; it must be at least 12; upgrade every node first",
        ),
        (
            json!({"code": "out-of-range", "field": "zones", "given": "told to wait", "allowed": "named once"}),
            "zones is told to wait; it must be unique",
        ),
        (
            json!({"code": "reservation-conflict", "problem": "it cannot be reserved: node n1 cannot be heard"}),
            "cannot reserve the GPUs: node n1 is unreachable",
        ),
        (
            json!({"code": "placement-conflict", "lease": "lease-4", "problem": "node n1 is cordoned: cannot be heard"}),
            "cannot place lease-4: node n1 is cordoned: cannot be heard",
        ),
    ] {
        assert_eq!(rejection(&serde_json::from_value(stored).unwrap(), "JPY"), shown);
    }
    let ended = Rejection::LeaseState {
        lease: LeaseId::from_index(4),
        status: LeaseStatus::Ended(EndReason::Released),
        needed: "only a lease that goes on can be changed".to_owned(),
    };
    assert_eq!(
        rejection(&ended, ""),
        "lease-4 has ended; it can no longer be changed and needs no release"
    );
}

#[test]
fn quoted_text_is_not_altered() {
    for text in [
        "",
        "the launch failed: x has a better right to its devices",
        "the launch failed: it makes room for lease-4",
        "unhealthy: 2 devices asked, 0 left of the quota of tenant a; release some, or ask an operator for more",
    ] {
        assert_eq!(reason(text), text);
    }
    assert_eq!(
        conflict("device g is out: {gpu} 风扇 cannot be heard"),
        "GPU g is out of service: {gpu} 风扇 cannot be heard"
    );
    let cordoned = Event::NodeCordoned {
        node: NodeId(1),
        cordoned: true,
        reason: "it makes room for lease-4".to_owned(),
    };
    assert!(crate::history::sentence(&cordoned, &|_| None, "").ends_with(": it makes room for lease-4"));
}

#[test]
fn the_console_knows_the_prefix_of_an_interruption() {
    let console = include_str!("../../../../console/web/leases/history.ts");
    assert!(console.contains(&format!("INTERRUPTED = {:?}", crate::history::INTERRUPTED)));
}
