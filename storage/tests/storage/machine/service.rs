//! Parses the golden scripts' service commands:
//!
//! - `create-service` and `update-service`, with `settings`, `job` and the arguments of `create-lease`.
//! - `service action=JSON`.
//! - `check lease=L1 node=n1 finding=JSON`, which reports a health check result.

use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::service::{ServiceAction, ServiceName};
use serde_json::{Value, json};

use super::words::Words;
use super::world::{World, name};

pub(super) fn service_name(words: &Words) -> Result<ServiceName, String> {
    Ok(ServiceName {
        tenant: name("blue")?,
        name: name(words.opt("name").unwrap_or("chat"))?,
    })
}

pub(super) fn command(world: &mut World, words: &Words, request: Option<Command>) -> Result<Command, String> {
    let parse = |key| {
        words.opt(key).map_or(Ok(Value::Null), |text| {
            serde_json::from_str(&world.json(text)).map_err(|error| error.to_string())
        })
    };
    let template = match request {
        Some(Command::CreateLease(lease)) if words.opt("devices").is_some() => {
            let fields = json!({ "job": parse("job")?, "unbilled": parse("unbilled")?, "mounts": parse("mounts")? });
            json!({ "lease": lease, "conditions": [], "fields": fields, "health": { "start_timeout_ms": 60_000 } })
        }
        _ => Value::Null,
    };
    let action = match words.verb.as_str() {
        "create-service" => json!({ "create": { "settings": parse("settings")?, "template": template } }),
        "update-service" => json!({ "update": { "settings": parse("settings")?, "template": template } }),
        "check" => {
            let (lease, finding) = (world.lease(words)?, parse("finding")?);
            let fence = world
                .machine
                .state()
                .leases
                .get(&lease)
                .and_then(|lease| lease.checkpoint_fence());
            json!({ "report": { "node": world.node(words.get("node")?), "lease": lease, "fence": fence, "finding": finding } })
        }
        _ => parse("action")?,
    };
    let action: ServiceAction = serde_json::from_value(action).map_err(|error| error.to_string())?;
    Ok(action.on(service_name(words)?))
}

/// Formats a service event, omitting the full records that it carries.
pub(super) fn render(event: &Event) -> Option<String> {
    let text = match event {
        Event::ServiceConfigured(configured) => {
            format!(
                "revision={:?} dropped={:?}",
                configured.revision.as_ref().map(|revision| revision.number),
                configured.dropped
            )
        }
        Event::ServiceStatusChanged(changed) => changed.reason.clone(),
        Event::InstanceChanged(changed) => format!("{} {}", changed.lease, changed.reason),
        Event::ServiceMetered(metered) => format!("serial={}", metered.rollup.serial),
        _ => return None,
    };
    Some(format!("{} {text}", event.name()))
}
