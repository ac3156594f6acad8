//! A sample of every command and event about services.

use holdfast_proto::command::{Command, CreateLease};
use holdfast_proto::event::Event;
use holdfast_proto::service::ServiceAction;
use serde_json::{Value, from_value, json};

use crate::values::{NODE, TOKEN, digest, fence};

fn name() -> Value {
    json!({ "tenant": "blue", "name": "chat" })
}

fn rollup() -> Value {
    let counts = json!({ "requests": 5, "errors": 4, "input_tokens": 3, "output_tokens": 2, "estimated": 1 });
    json!({ "node": NODE, "serial": 7, "usage": [{ "key": TOKEN, "counts": counts }], "latency": vec![1; 16] })
}

fn settings() -> Value {
    let schedule = json!({ "days": 31, "from_minute": 480, "until_minute": 1_080, "time_zone": "UTC", "instances": 2 });
    json!({ "instances_max": 8, "schedules": [schedule], "model": "m", "cap_micros": 5, "until_ms": 6 })
}

pub(super) fn commands(lease: CreateLease) -> Vec<Command> {
    let template =
        json!({ "lease": lease, "conditions": [], "fields": { "retries": 1 }, "health": { "path": "/health" } });
    let actions = [
        json!({ "create": { "settings": settings(), "template": template } }),
        json!({ "update": { "settings": settings(), "template": null } }),
        json!({ "rollback": 1 }),
        json!("delete"),
        json!({ "create-key": { "key": TOKEN, "secret": digest(1), "note": "web" } }),
        json!({ "revoke-key": TOKEN }),
        json!({ "scale": { "to": 2, "reason": "load" } }),
        json!("reconcile"),
        json!({ "report": { "node": NODE, "lease": "lease-4097", "fence": fence(), "finding": { "unhealthy": "503" } } }),
        json!({ "meter": rollup() }),
    ];
    actions
        .map(|action| {
            from_value::<ServiceAction>(action)
                .unwrap()
                .on(from_value(name()).unwrap())
        })
        .into()
}

pub(super) fn events() -> Vec<Event> {
    let status = json!({ "revision": 2, "stable": 1, "halted": true, "stopped": false, "deleting": false, "failures": 3,
        "blocked": false, "retry_at": 4, "problem": "exited" });
    let health = json!({ "fence": fence(), "has_passed": true, "problem": null, "since": 5 });
    let instance =
        json!({ "revision": 1, "port": 26_000, "zone": "a", "health": health, "retired": false, "draining": 6 });
    let events = [
        json!({ "type": "service-configured", "project": "vision", "settings": settings(), "dropped": [1] }),
        json!({ "type": "service-status-changed", "status": status, "reason": "given up" }),
        json!({ "type": "service-scaled", "from": 1, "to": 2, "reason": "load" }),
        json!({ "type": "instance-changed", "lease": "lease-4097", "instance": instance, "reason": "draining" }),
        json!({ "type": "service-key-changed", "id": TOKEN, "key": { "secret": digest(1), "note": "web", "created": 7 } }),
        json!({ "type": "service-metered", "rollup": rollup() }),
        json!({ "type": "service-deleted" }),
    ];
    let event = |mut members: Value| {
        members["service"] = name();
        from_value(members).unwrap()
    };
    events.map(event).into()
}
