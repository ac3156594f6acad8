//! The JSON Schemas of events accept real events and reject malformed ones.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use holdfast_client::wire::event::{EventPage, SchemaList};
use holdfast_proto::event::{Event, EventRecord};
use serde_json::{Value, json};

use crate::backend::CommittedState;
use crate::event::present;
use crate::testing::World;

/// Validates a value against the subset of JSON Schema that the API uses. Unknown keywords fail, so that none is
/// silently skipped.
fn validate(value: &Value, schema: &Value, root: &Value) -> Result<(), String> {
    let Some(keywords) = schema.as_object() else {
        return if *schema == true {
            Ok(())
        } else {
            Err(format!("unexpected value {value}"))
        };
    };
    for (keyword, argument) in keywords {
        let all = || argument.as_array().unwrap().iter();
        let fits = |schema: &&Value| validate(value, schema, root).is_ok();
        match keyword.as_str() {
            "$ref" => {
                let pointer = argument.as_str().unwrap().strip_prefix('#').unwrap();
                validate(
                    value,
                    root.pointer(pointer)
                        .ok_or(format!("unresolved reference {argument}"))?,
                    root,
                )?;
            }
            "type" => {
                let kinds = argument.as_array().cloned().unwrap_or(vec![argument.clone()]);
                if !kinds.iter().any(|kind| has_type(value, kind.as_str().unwrap())) {
                    return Err(format!("{value} is not of type {argument}"));
                }
            }
            "enum" if !all().any(|one| one == value) => return Err(format!("{value} is not in {argument}")),
            "allOf" => all().try_for_each(|part| validate(value, part, root))?,
            "oneOf" if all().filter(fits).count() != 1 => {
                return Err(format!("{value} does not match exactly one of {argument}"));
            }
            "anyOf" if !all().any(|part| fits(&part)) => return Err(format!("{value} matches none of {argument}")),
            "required" => {
                if let Some(missing) = all().find(|name| value.get(name.as_str().unwrap()).is_none()) {
                    return Err(format!("{value} has no {missing}"));
                }
            }
            "properties" | "propertyNames" | "additionalProperties" => {
                validate_properties(value, keyword, schema, root)?
            }
            "items" => {
                let before = schema["prefixItems"].as_array().map_or(0, Vec::len);
                for item in value.as_array().into_iter().flatten().skip(before) {
                    validate(item, argument, root)?;
                }
            }
            "prefixItems" => {
                for (item, schema) in value.as_array().into_iter().flatten().zip(all()) {
                    validate(item, schema, root)?;
                }
            }
            "minimum" if value.as_f64().is_some_and(|value| value < argument.as_f64().unwrap()) => {
                return Err(format!("{value} is below {argument}"));
            }
            "pattern" | "minLength" | "maxLength" => match value.as_str() {
                Some(text) if !is_valid_string(text, keyword, argument) => {
                    return Err(format!("{value} violates {keyword} {argument}"));
                }
                _ => {}
            },
            "enum" | "oneOf" | "anyOf" | "minimum" | "maximum" | "format" | "description" | "title" | "$schema"
            | "$id" | "$defs" | "default" => {}
            other => return Err(format!("unsupported keyword {other}: {argument}")),
        }
    }
    Ok(())
}

fn validate_properties(value: &Value, keyword: &str, schema: &Value, root: &Value) -> Result<(), String> {
    for (name, member) in value.as_object().into_iter().flatten() {
        let result = match (keyword, schema["properties"].get(name)) {
            ("propertyNames", _) => validate(&json!(name), &schema[keyword], root),
            ("properties", Some(own)) => validate(member, own, root),
            ("additionalProperties", None) => validate(member, &schema[keyword], root),
            _ => Ok(()),
        };
        result.map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

fn is_valid_string(text: &str, keyword: &str, argument: &Value) -> bool {
    let length = text.chars().count() as u64;
    match keyword {
        "pattern" => regex_lite::Regex::new(argument.as_str().unwrap())
            .unwrap()
            .is_match(text),
        "minLength" => length >= argument.as_u64().unwrap(),
        _ => length <= argument.as_u64().unwrap(),
    }
}

fn has_type(value: &Value, kind: &str) -> bool {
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
        validate(&data, schema, schema).unwrap_or_else(|error| panic!("{name}: {error}\n{schema}"));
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
                validate(&wrong, schema, schema).is_err(),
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
