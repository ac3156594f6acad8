//! Merges the flags of `service update` into the service's current spec, and describes the difference.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::service::{ServiceView, TERM_MS_DEFAULT};
use holdfast_proto::download::MODELS_VARIABLE;
use holdfast_proto::job::Job;
use holdfast_proto::lease::Isolation;
use serde_json::{Value, json};

use crate::command::error::CliError;
use crate::command::render;

/// For each flag, the `LeaseOrder` fields that it sets even when given its default value.
const FIELDS_BY_FLAG: [(&str, &[&str]); 9] = [
    ("nodes", &["nodes", "single_node"]),
    ("devices", &["devices", "devices_max", "share_milli", "models"]),
    ("plan", &["plan", "spot_ceiling_micros"]),
    ("isolation", &["isolation"]),
    ("priority", &["priority"]),
    ("grace", &["grace_ms"]),
    ("retries", &["retries"]),
    ("command", &["command"]),
    ("zone", &["zones"]),
];

#[derive(Debug, Default, Args)]
pub(super) struct Removals {
    /// Remove this environment variable; repeatable.
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with = "replace")]
    remove_env: Vec<String>,
    /// Stop passing this secret; repeatable.
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with = "replace")]
    remove_secret: Vec<String>,
    /// Remove the volume, input or output at this path; repeatable.
    #[arg(long, value_name = "PATH", conflicts_with = "replace")]
    remove_path: Vec<String>,
}

impl Removals {
    pub(super) fn apply(&self, request: &mut LeaseOrder) -> Result<(), CliError> {
        let missing = |what: &str, name: &str| CliError::Usage(format!("the service has no {what} {name:?}"));
        let job = &mut request.job;
        for name in &self.remove_env {
            request
                .environment
                .remove(name)
                .ok_or_else(|| missing("variable", name))?;
        }
        for name in &self.remove_secret {
            job.secrets
                .extract_if(.., |secret| secret == name)
                .last()
                .ok_or_else(|| missing("secret", name))?;
        }
        for path in &self.remove_path {
            let removed = job.volumes.extract_if(.., |one| is_same(&one.target, path)).count()
                + job.inputs.extract_if(.., |one| is_same(&one.path, path)).count()
                + job.outputs.extract_if(.., |one| is_same(&one.path, path)).count();
            (removed > 0)
                .then_some(())
                .ok_or_else(|| missing("volume, input or output at", path))?;
        }
        Ok(())
    }
}

fn is_same(path: &str, other: &str) -> bool {
    let parts = |path| std::path::Path::new("/workspace").join(path);
    parts(path) == parts(other)
}

/// Merges `updates` into `before`, replacing the entries that match.
fn merge<T: Clone + PartialEq>(before: &[T], updates: &[T], matches: impl Fn(&T, &T) -> bool) -> Vec<T> {
    let kept = before
        .iter()
        .filter(|old| updates.contains(old) || !updates.iter().any(|new| matches(old, new)));
    kept.chain(updates.iter().filter(|new| !before.contains(new)))
        .cloned()
        .collect()
}

/// Applies `flags` on top of `before`: the fields that differ from their defaults, and those that [`FIELDS_BY_FLAG`] lists for
/// a `given` flag.
pub(super) fn overlay(
    before: &LeaseOrder,
    flags: &LeaseOrder,
    given: &BTreeSet<String>,
) -> Result<LeaseOrder, CliError> {
    let (mut before, mut flags) = (before.clone(), flags.clone());
    // A variable hides a secret of the same name, so each replaces the other.
    before.environment.retain(|name, _| !flags.job.secrets.contains(name));
    before.job.secrets.retain(|name| !flags.environment.contains_key(name));
    // A model that is replaced is no longer downloaded.
    if let Some((old, new)) = before
        .environment
        .get("MODEL")
        .cloned()
        .zip(flags.environment.get("MODEL"))
        && let Some(pins) = before.environment.get_mut(MODELS_VARIABLE).filter(|_| old != *new)
    {
        *pins = Vec::from_iter(pins.split(',').filter(|pin| pin.split('@').next() != Some(&old))).join(",");
    }
    for volume in flags
        .job
        .volumes
        .iter_mut()
        .filter(|volume| !volume.source.starts_with('/'))
    {
        volume.writable.get_or_insert(false);
    }
    let (old, new) = (&before.job, &mut flags.job);
    new.secrets = merge(&old.secrets, &new.secrets, PartialEq::eq);
    new.volumes = merge(&old.volumes, &new.volumes, |old, new| is_same(&old.target, &new.target));
    new.inputs = merge(&old.inputs, &new.inputs, |old, new| is_same(&old.path, &new.path));
    new.outputs = merge(&old.outputs, &new.outputs, |old, new| is_same(&old.path, &new.path));
    let defaults = LeaseOrder {
        isolation: Isolation::Keep,
        ..LeaseOrder::new(1, TERM_MS_DEFAULT, Vec::new())
    };
    let [mut merged, flags, defaults] =
        [&before, &flags, &defaults].map(|request| match serde_json::to_value(request) {
            Ok(Value::Object(members)) => members,
            _ => Default::default(),
        });
    for member in FIELDS_BY_FLAG
        .iter()
        .filter(|(id, _)| given.contains(*id))
        .flat_map(|(_, members)| *members)
    {
        merged.remove(*member);
        merged.extend(
            flags
                .get_key_value(*member)
                .map(|(name, value)| (name.clone(), value.clone())),
        );
    }
    for (name, value) in flags
        .into_iter()
        .filter(|(name, value)| defaults.get(name) != Some(value))
    {
        match (merged.get_mut(&name), value) {
            (Some(Value::Object(old)), Value::Object(new)) => old.extend(new),
            (_, value) => drop(merged.insert(name, value)),
        }
    }
    serde_json::from_value(merged.into())
        .map_err(|error| CliError::Usage(format!("cannot combine the options: {error}")))
}

/// Returns the paths of the volumes and the saved image that an update names again, to get their newest snapshots.
pub(super) fn remounted(before: &ServiceView, named: &Job) -> Option<Vec<String>> {
    let volumes = named.volumes.iter().filter(|volume| !volume.source.starts_with('/'));
    let is_saved = before.snapshots.contains_key("/") && named.image == before.instance.job.image;
    let paths = Vec::from_iter(
        volumes
            .map(|volume| volume.target.clone())
            .chain(is_saved.then(|| "/".to_owned())),
    );
    (!paths.is_empty() && !before.snapshots.is_empty()).then_some(paths)
}

/// Returns one line for each option that differs.
pub(super) fn difference(before: &ServiceView, after: &ServiceView) -> Vec<String> {
    let [old, new] = [before, after].map(|view| {
        let mut leaves = BTreeMap::new();
        for part in [
            json!(view.instance),
            json!(view.settings),
            json!(view.options),
            json!({ "health": view.health, "snapshot": view.snapshots, "own_network": view.own_network }),
        ] {
            flatten("", part, &mut leaves);
        }
        leaves
    });
    let names = BTreeSet::from_iter(
        old.keys()
            .chain(new.keys())
            .filter(|name| old.get(*name) != new.get(*name)),
    );
    let line = |name: &String| {
        // Hide variable values: they may hold credentials, and this output ends up in CI logs.
        let is_opaque = name.starts_with("environment.") || is_upload(name);
        let duration = name.strip_suffix("_ms").filter(|name| !is_opaque && *name != "until");
        let text = |value: Option<&Value>| match (value, duration.and(value).and_then(Value::as_u64)) {
            (_, Some(ms)) => render::duration(ms),
            (value, None) => value.map_or_else(|| "unset".to_owned(), Value::to_string),
        };
        let change = match (old.get(name), new.get(name)) {
            (old, new) if !is_opaque => format!("{} -> {}", text(old), text(new)),
            (None, _) => "added".to_owned(),
            (_, None) => "removed".to_owned(),
            _ => "changed".to_owned(),
        };
        format!("{}: {change}", duration.unwrap_or(name).trim_start_matches("job."))
    };
    names.into_iter().map(line).collect()
}

fn is_upload(name: &str) -> bool {
    ["job.upload", "job.image.archive"].contains(&name)
}

fn flatten(name: &str, value: Value, leaves: &mut BTreeMap<String, Value>) {
    match value {
        Value::Null => {}
        _ if is_upload(name) => drop(leaves.insert(name.to_owned(), value["root"].clone())),
        Value::Object(members) => {
            for (member, value) in members {
                flatten(format!("{name}.{member}").trim_start_matches('.'), value, leaves);
            }
        }
        _ => drop(leaves.insert(name.to_owned(), value)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_update_preserves_options_that_it_does_not_set() {
        let request = |members: Value| {
            let mut request =
                json!({ "devices": 1, "duration_ms": TERM_MS_DEFAULT, "command": [], "isolation": "keep" });
            request
                .as_object_mut()
                .unwrap()
                .extend(members.as_object().unwrap().clone());
            serde_json::from_value::<LeaseOrder>(request).unwrap()
        };
        let before = request(
            json!({ "share_milli": 400, "models": ["t4"], "command": ["a"], "priority": 7,
            "environment": { "A": "1", "B": "1" }, "job": { "secrets": ["S"] } }),
        );
        assert_eq!(overlay(&before, &request(json!({})), &BTreeSet::new()).unwrap(), before);
        let flags =
            request(json!({ "environment": { "B": "2" }, "job": { "secrets": ["T"], "image": { "name": "i" } } }));
        let after = request(
            json!({ "command": ["a"], "environment": { "A": "1", "B": "2" }, "job": { "secrets": ["S", "T"], "image": { "name": "i" } } }),
        );
        assert_eq!(
            overlay(&before, &flags, &["devices", "priority"].map(str::to_owned).into()).unwrap(),
            after
        );
        let served = request(json!({ "environment": { "MODEL": "a/b", "HOLDFAST_MODELS": "a/b@1,a/bc" } }));
        for (model, pins) in [("a/b", "a/b@1,a/bc"), ("c/d", "a/bc")] {
            let flags = request(json!({ "environment": { "MODEL": model } }));
            assert_eq!(
                overlay(&served, &flags, &BTreeSet::new()).unwrap().environment[MODELS_VARIABLE],
                pins
            );
        }
    }
}
