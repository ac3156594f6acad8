//! `NOUN show` for the nouns that the API only lists: selects an item from the list's JSON, and prints all its fields.

use clap::{Arg, ArgMatches};
use holdfast_client::credentials::context::Contexts;
use holdfast_proto::billing::display;
use holdfast_proto::image::Version;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::error::{CliError, code};
use super::terminal::Console;
use super::{amount, render, runtime};

const ITEM: &str = "shown_item";

/// JSON names and their labels, in display order. A label keeps the unit suffix that [`describe`] formats.
const NODE_LABELS: &[(&str, &str)] = &[
    ("label", "name"),
    ("since_ms", "status since_ms"),
    ("cordoned", "cordoned"),
    ("zone", "zone"),
    ("role", "role"),
    ("release", "version"),
    ("commit", "commit"),
    ("version", "build"),
    ("devices", "GPUs"),
    ("devices_free", "GPUs free"),
    ("cpu_milli", "CPU_milli"),
    ("memory_mib", "memory_mib"),
];
const TENANT_LABELS: &[(&str, &str)] = &[
    ("tenant", "name"),
    ("trusted", "trusted (no sandbox)"),
    ("devices_max", "GPU quota"),
    ("devices", "GPUs in use"),
    ("devices_held", "GPUs in use or queued"),
    ("micros_per_hour", "cost_micros_per_hour"),
    ("micros_per_hour_max", "spending limit_micros_per_hour"),
    ("storage_bytes_max", "storage quota_bytes"),
    ("priority_max", "maximum priority"),
    ("fractions", "fractional GPUs"),
];
const RESERVATION_LABELS: &[(&str, &str)] = &[
    ("label", "name"),
    ("tenant", "tenant"),
    ("from_ms", "from_ms"),
    ("until_ms", "until_ms"),
    ("devices", "GPUs"),
    ("models", "GPU models"),
    ("micros_per_hour", "cost_micros_per_hour"),
    ("so_far_micros", "cost so far_micros"),
    ("total_micros", "total cost_micros"),
    ("cancelled_micros", "cost if cancelled now_micros"),
];

/// How to find an item in the JSON output of a list command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lookup {
    /// Space-separated JSON pointers to the arrays to search.
    pub(super) lists: &'static str,
    /// Space-separated fields that identify an item.
    pub(super) keys: &'static str,
}

impl Lookup {
    /// The positional argument that names the item.
    pub(super) fn argument(self) -> Arg {
        if self.lists == "/contexts" {
            return Arg::new(ITEM)
                .value_name("NAME")
                .help("Context name [default: the current one]");
        }
        let name = if self.keys.starts_with("id") { "ID" } else { "NAME" };
        Arg::new(ITEM)
            .required(true)
            .value_name(name)
            .help("Name or ID, as `list` prints it")
    }

    /// Several items can match: a model has a price for each plan, and two tenants may use one name.
    fn select(self, list: &Value, name: &str) -> Vec<Value> {
        let mut found = Vec::new();
        let lists = self
            .lists
            .split(' ')
            .filter_map(|at| Some((at, list.pointer(at)?.as_array()?)));
        for (at, item) in lists.flat_map(|(at, items)| items.iter().map(move |item| (at, item))) {
            let matches = |key: &str| match &item[key] {
                Value::String(text) if key == "model" => text.eq_ignore_ascii_case(name),
                Value::String(text) => text == name,
                Value::Number(number) => name.parse().is_ok_and(|id| number.as_u64() == Some(id)),
                _ => false,
            };
            if self.keys.split(' ').any(matches) {
                let mut item = item.clone();
                // Outside its list, the spot price that is charged now would look like a listed price.
                if at == "/spot" {
                    item["plan"] = "current-spot".into();
                }
                found.push(item);
            } else if found.is_empty() && item == name {
                // A secret without an owner is listed as a bare name.
                found.push(json!({ "name": name }));
            }
        }
        found
    }

    /// Orders fields by importance, name and status first, and relabels those whose JSON names are obscure.
    fn arrange(self, noun: &str, fields: &mut [(String, &Value)]) {
        let labels: &[(&str, &str)] = match noun {
            "node" => NODE_LABELS,
            "tenant" => TENANT_LABELS,
            "reservation" => RESERVATION_LABELS,
            _ => &[("label", "name")],
        };
        let mut order = Vec::from_iter(self.keys.split(' ').take(1));
        order.extend(["name", "label", "status", "state", "health"]);
        order.extend(labels.iter().map(|(key, _)| *key));
        order.extend(self.keys.split(' '));
        fields.sort_by_key(|(name, _)| order.iter().take_while(|key| **key != name.as_str()).count());
        for (name, _) in fields {
            if let Some((_, label)) = labels.iter().find(|(key, _)| *key == name.as_str()) {
                (*label).clone_into(name);
            } else if noun == "reservation" {
                *name = name.replace("members[", "placement[");
            }
        }
    }

    /// Runs `list`, and prints the items that the `show` command at `path` names; as JSON, one on each line.
    pub(super) fn show(
        self,
        path: &str,
        mut given: &ArgMatches,
        console: &mut Console<'_>,
        list: impl FnOnce(&mut Console<'_>) -> Result<u8, CliError>,
    ) -> Result<u8, CliError> {
        while let Some((_, inner)) = given.subcommand() {
            given = inner;
        }
        let name = match given.get_one::<String>(ITEM) {
            Some(name) => name.clone(),
            // Only `context show` may omit the name.
            None => Contexts::locate(console.env)?.selected(console.env)?,
        };
        let mut output = Vec::new();
        list(&mut Console {
            out: &mut output,
            json: true,
            ..console.reborrow()
        })?;
        let list: Value = serde_json::from_slice(&output).map_err(|error| CliError::Io(error.into()))?;
        let (items, noun) = (self.select(&list, &name), path.trim_end_matches(" show"));
        if items.is_empty() {
            return Err(match noun {
                "node" => CliError::NodeUnknown(name),
                "reservation" => CliError::NotTaken(format!(
                    "reservation `{name}` not found, or it has ended; see `holdfast reservation list`, or \
                     `holdfast invoice show` for past charges"
                )),
                _ => CliError::NotTaken(format!("{noun} `{name}` not found; see `holdfast {noun} list`")),
            });
        }
        for (at, item) in items.iter().enumerate() {
            if console.json {
                console.print_json(item)?;
                continue;
            }
            let mut fields = Vec::new();
            flatten("", item, &mut fields);
            self.arrange(noun, &mut fields);
            let currency = match item["currency"].as_str() {
                Some(currency) => currency.to_owned(),
                None if fields.iter().any(|(name, _)| name.contains("micros")) => {
                    runtime()?.block_on(async { Ok::<_, CliError>(amount::currency(&console.client()?).await) })?
                }
                None => String::new(),
            };
            let gap = if at == 0 { "" } else { "\n" };
            console.print(&format!("{gap}{}", describe(&fields, &currency, &console.zone)))?;
        }
        Ok(code::DONE)
    }
}

/// Collects the leaves of a value, each named by its path.
fn flatten<'a>(path: &str, value: &'a Value, fields: &mut Vec<(String, &'a Value)>) {
    match value {
        Value::Null => {}
        Value::Object(members) => {
            for (key, member) in members {
                flatten(format!("{path} {key}").trim_start(), member, fields);
            }
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            for (at, item) in items.iter().enumerate() {
                flatten(&format!("{path}[{at}]"), item, fields);
            }
        }
        _ => fields.push((path.to_owned(), value)),
    }
}

/// Formats each field in the unit that its JSON name states.
fn describe(fields: &[(String, &Value)], currency: &str, zone: &TimeZone) -> String {
    /// Both timestamps and durations end in `_ms`. This is the year 2001, or 31 years.
    const TIMESTAMP_MIN: u64 = 1_000_000_000_000;
    let rows = Vec::from_iter(fields.iter().map(|(name, value)| {
        let (name, text) = match (name.rsplit_once('_'), value.as_u64()) {
            (Some((name, "ms")), Some(ms @ TIMESTAMP_MIN..)) => (name.to_owned(), render::timestamp(ms, zone)),
            (Some((name, "mib")), Some(mib)) => (name.to_owned(), render::size(mib.saturating_mul(1 << 20))),
            (Some((name @ ("cpu" | "CPU"), "milli")), Some(milli)) => {
                let unit = if milli == 1000 { "core" } else { "cores" };
                (name.to_owned(), format!("{} {unit}", milli as f64 / 1000.0))
            }
            (Some((name, "bytes")), Some(bytes)) => (name.to_owned(), render::size(bytes)),
            (Some((kind, bound @ ("min" | "max"))), Some(version))
                if (kind.ends_with(" cuda") || kind.ends_with(" compute"))
                    && let Ok(version) = u16::try_from(version) =>
            {
                (format!("{kind} {bound}"), Version(version).to_string())
            }
            (_, Some(micros)) if name.contains("micros") => (
                name.replace("_micros", "").replace("micros", "cost"),
                display::price(micros, currency),
            ),
            _ => (name.clone(), text(value)),
        };
        (render::plain(&name.replace('_', " ")), text)
    }));
    render::fields(&Vec::from_iter(
        rows.iter().map(|(name, text)| (name.as_str(), text.clone())),
    ))
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Bool(is_set) => if *is_set { "yes" } else { "no" }.to_owned(),
        Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(", "),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_selected_by_any_key() {
        let lookup = Lookup {
            lists: "/absent /owned /names",
            keys: "name id",
        };
        let list = json!({ "owned": [{ "name": "a", "id": 1 }, { "name": "a", "id": 2 }], "names": ["a", "b"] });
        for (name, count) in [("a", 2), ("2", 1), ("b", 1), ("c", 0), ("", 0)] {
            assert_eq!(lookup.select(&list, name).len(), count, "{name}");
        }
    }

    #[test]
    fn a_reservations_cancellation_cost_does_not_read_as_its_status() {
        let item = json!({ "cancelled_micros": 250_000, "id": "reservation-3", "members": [{ "node": "n1" }] });
        let mut fields = Vec::new();
        flatten("", &item, &mut fields);
        Lookup { lists: "", keys: "id" }.arrange("reservation", &mut fields);
        assert_eq!(
            Vec::from_iter(describe(&fields, "USD", &TimeZone::UTC).lines()),
            [
                "id                     reservation-3",
                "cost if cancelled now  0.25 USD",
                "placement[0] node      n1",
            ]
        );
    }

    #[test]
    fn fields_are_printed_in_their_units() {
        for (item, expected) in [
            (
                json!({ "since_ms": 1_800_000_000_000_u64 }),
                "since  2027-01-15 08:00:00 +00:00\n",
            ),
            (json!({ "offset_ms": 5, "note": null }), "offset ms  5\n"),
            (
                json!({ "shards": [{ "size_bytes": 2048 }] }),
                "shards[0] size  2.0 KiB\n",
            ),
            (
                json!({ "variants": [{ "cuda_min": 128 }] }),
                "variants[0] cuda min  12.8\n",
            ),
            (json!({ "cpu_milli": 128_000 }), "cpu  128 cores\n"),
            (json!({ "memory_mib": 2048 }), "memory  2.0 GiB\n"),
            (json!({ "micros_per_hour": 2_900_000 }), "cost per hour  2.90 USD\n"),
            (json!({ "host": { "zones": ["a", "b"] } }), "host zones  a, b\n"),
        ] {
            let mut fields = Vec::new();
            flatten("", &item, &mut fields);
            assert_eq!(describe(&fields, "USD", &TimeZone::UTC), expected);
        }
    }
}
