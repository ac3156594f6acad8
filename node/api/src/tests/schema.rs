//! The JSON Schemas of events accept real events and reject malformed ones.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use holdfast_client::wire::event::{EventPage, SchemaList};
use holdfast_proto::event::{Event, EventRecord};
use serde_json::{Value, json};

use crate::backend::Committed;
use crate::event::present;
use crate::testing::World;

/// Validates a value against the subset of JSON Schema that the API uses. Unknown keywords fail, so that none is
/// silently skipped.
fn adheres(value: &Value, schema: &Value, whole: &Value) -> Result<(), String> {
    let Some(words) = schema.as_object() else {
        return if *schema == true {
            Ok(())
        } else {
            Err(format!("unexpected value {value}"))
        };
    };
    for (word, said) in words {
        let all = || said.as_array().unwrap().iter();
        let fits = |schema: &&Value| adheres(value, schema, whole).is_ok();
        match word.as_str() {
            "$ref" => {
                let place = said.as_str().unwrap().strip_prefix('#').unwrap();
                adheres(
                    value,
                    whole.pointer(place).ok_or(format!("unresolved reference {said}"))?,
                    whole,
                )?;
            }
            "type" => {
                let kinds = said.as_array().cloned().unwrap_or(vec![said.clone()]);
                if !kinds.iter().any(|kind| is_a(value, kind.as_str().unwrap())) {
                    return Err(format!("{value} is not of type {said}"));
                }
            }
            "enum" if !all().any(|one| one == value) => return Err(format!("{value} is not in {said}")),
            "allOf" => all().try_for_each(|part| adheres(value, part, whole))?,
            "oneOf" if all().filter(fits).count() != 1 => {
                return Err(format!("{value} does not match exactly one of {said}"));
            }
            "anyOf" if !all().any(|part| fits(&part)) => return Err(format!("{value} matches none of {said}")),
            "required" => {
                if let Some(missing) = all().find(|name| value.get(name.as_str().unwrap()).is_none()) {
                    return Err(format!("{value} has no {missing}"));
                }
            }
            "properties" | "propertyNames" | "additionalProperties" => members_adhere(value, word, schema, whole)?,
            "items" => {
                let before = schema["prefixItems"].as_array().map_or(0, Vec::len);
                for item in value.as_array().into_iter().flatten().skip(before) {
                    adheres(item, said, whole)?;
                }
            }
            "prefixItems" => {
                for (item, schema) in value.as_array().into_iter().flatten().zip(all()) {
                    adheres(item, schema, whole)?;
                }
            }
            "minimum" if value.as_f64().is_some_and(|value| value < said.as_f64().unwrap()) => {
                return Err(format!("{value} is below {said}"));
            }
            "pattern" | "minLength" | "maxLength" => match value.as_str() {
                Some(text) if !text_adheres(text, word, said) => return Err(format!("{value} violates {word} {said}")),
                _ => {}
            },
            "enum" | "oneOf" | "anyOf" | "minimum" | "maximum" | "format" | "description" | "title" | "$schema"
            | "$id" | "$defs" | "default" => {}
            other => return Err(format!("unsupported keyword {other}: {said}")),
        }
    }
    Ok(())
}

fn members_adhere(value: &Value, word: &str, schema: &Value, whole: &Value) -> Result<(), String> {
    for (name, member) in value.as_object().into_iter().flatten() {
        let judged = match (word, schema["properties"].get(name)) {
            ("propertyNames", _) => adheres(&json!(name), &schema[word], whole),
            ("properties", Some(own)) => adheres(member, own, whole),
            ("additionalProperties", None) => adheres(member, &schema[word], whole),
            _ => Ok(()),
        };
        judged.map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

fn text_adheres(text: &str, word: &str, said: &Value) -> bool {
    let length = text.chars().count() as u64;
    match word {
        "pattern" => regex_lite::Regex::new(said.as_str().unwrap()).unwrap().is_match(text),
        "minLength" => length >= said.as_u64().unwrap(),
        _ => length <= said.as_u64().unwrap(),
    }
}

fn is_a(value: &Value, kind: &str) -> bool {
    match kind {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        _ => false,
    }
}

async fn schemas(world: &World) -> BTreeMap<String, Value> {
    let http = world.http();
    // Schemas need no token.
    let list = http.get(world.url("/v1/schemas")).send().await.unwrap();
    let list: SchemaList = list.json().await.unwrap();
    let mut found = BTreeMap::new();
    for (name, path) in list.schemas {
        let response = http.get(world.url(&path)).send().await.unwrap();
        assert_eq!(response.headers()["content-type"], "application/schema+json");
        found.insert(name, response.json().await.unwrap());
    }
    found
}

fn samples() -> impl Iterator<Item = EventRecord> {
    let golden = include_str!("../../../../proto/tests/golden/events.txt");
    let bytes = golden.lines().filter_map(|line| line.rsplit(' ').next());
    bytes.map(|bytes| EventRecord::decode(&hex::decode(bytes).unwrap()).unwrap())
}

#[tokio::test]
async fn every_event_matches_its_schema() {
    let world = World::start().await;
    let schemas = schemas(&world).await;
    let names: Vec<&str> = Event::TABLE.iter().map(|(_, name, _)| *name).collect();
    assert_eq!(schemas.len(), names.len());
    let client = world.client(Some(&world.operator));
    let real: EventPage = client.get("/v1/events?limit=1000&after=0").await.unwrap().body;
    let state = world.state();
    let sampled = samples().map(|record| present(&state, &record));
    for event in real.events.into_iter().chain(sampled) {
        let name = event.data.name();
        assert_eq!(
            event.dataschema.as_deref(),
            Some(format!("/v1/schemas/{name}").as_str())
        );
        let data = serde_json::to_value(&event.data).unwrap();
        let schema = &schemas[name];
        adheres(&data, schema, schema).unwrap_or_else(|error| panic!("{name}: {error}\n{schema}"));
    }
}

#[tokio::test]
async fn schemas_reject_fields_of_the_wrong_type() {
    let world = World::start().await;
    let schemas = schemas(&world).await;
    for record in samples() {
        let schema = &schemas[record.event.name()];
        let data = serde_json::to_value(&record.event).unwrap();
        for (field, value) in data.as_object().unwrap() {
            let mut wrong = data.clone();
            wrong[field] = if value.is_boolean() { json!(7) } else { json!(true) };
            assert!(
                adheres(&wrong, schema, schema).is_err(),
                "field {field} of {} accepts the wrong type",
                record.event.name()
            );
        }
    }
    let unknown = world
        .http()
        .get(world.url("/v1/schemas/lease-over"))
        .send()
        .await
        .unwrap();
    assert_eq!(unknown.status(), 404);
}
