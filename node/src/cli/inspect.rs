//! `NOUN show` for the nouns that the API only lists: selects an item from the list's JSON, and prints all its fields.

use clap::{Arg, ArgMatches};
use holdfast_proto::billing::display;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::error::{CliError, code};
use super::terminal::Console;
use super::{amount, render, runtime};

const ITEM: &str = "shown_item";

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
        let name = given.get_one::<String>(ITEM).map_or("", String::as_str);
        let mut output = Vec::new();
        list(&mut Console {
            out: &mut output,
            json: true,
            ..console.reborrow()
        })?;
        let list: Value = serde_json::from_slice(&output).map_err(|error| CliError::Io(error.into()))?;
        let (items, noun) = (self.select(&list, name), path.trim_end_matches(" show"));
        if items.is_empty() {
            return Err(match noun {
                "node" => CliError::NodeUnknown(name.to_owned()),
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
            fields.sort_by_key(|(name, _)| self.keys.split(' ').take_while(|key| key != name).count());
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
            (Some((name, "mib")), Some(mib)) => (name.to_owned(), format!("{mib} MiB")),
            (Some((name, "bytes")), Some(bytes)) => (name.to_owned(), render::size(bytes)),
            (_, Some(micros)) if name.contains("micros") => (
                name.replace("_micros", "").replace("micros", "cost"),
                display::exact(micros, currency),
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
            (json!({ "host": { "zones": ["a", "b"] } }), "host zones  a, b\n"),
        ] {
            let mut fields = Vec::new();
            flatten("", &item, &mut fields);
            assert_eq!(describe(&fields, "USD", &TimeZone::UTC), expected);
        }
    }
}
