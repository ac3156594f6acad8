//! `/v1/schemas`: a JSON Schema for each event type, generated from the Rust types.
//!
//! An event's `dataschema` points to the schema of its `data`. Fields may be added, but never changed or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::event::{SchemaList, schema_path as path};
use holdfast_client::wire::problem::code;
use holdfast_proto::event::Event;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema, ToSchema};

use crate::problem::Failure;

/// `$ref` prefixes, as utoipa generates them and as they are served.
const OPENAPI_PREFIX: &str = "#/components/schemas/";
const DEFS_PREFIX: &str = "#/$defs/";

/// Serialized schemas by event type.
static DOCUMENTS: LazyLock<BTreeMap<&'static str, Bytes>> = LazyLock::new(|| {
    let parts = EventSchemas::of_event();
    let names = Event::TABLE.iter().map(|(_, name, _)| *name);
    names
        .filter_map(|name| Some((name, parts.document(name)?.to_string().into())))
        .collect()
});

/// Lists event types and the schema path of each type's `data`.
#[utoipa::path(get, path = "/v1/schemas", tag = "events",
    responses((status = 200, description = "Event types and their schema paths", body = SchemaList)))]
pub async fn list() -> Response {
    let schemas = DOCUMENTS.keys().map(|name| ((*name).to_owned(), path(name))).collect();
    axum::Json(SchemaList { schemas }).into_response()
}

/// Returns the JSON Schema (2020-12) of an event type's `data`.
#[utoipa::path(get, path = "/v1/schemas/{type}", tag = "events",
    params(("type" = String, Path, description = "Event type, such as `lease-ended`")),
    responses((status = 200, description = "The schema", content_type = "application/schema+json", body = Object)))]
pub async fn show(Path(name): Path<String>) -> Result<Response, Failure> {
    let name = name.strip_prefix("holdfast.").unwrap_or(&name);
    let document = DOCUMENTS.get(name).cloned().ok_or_else(|| {
        let detail = "unknown event type; see /v1/schemas";
        Failure::new(StatusCode::NOT_FOUND, code::NO_SUCH_PATH, detail)
    })?;
    Ok(([(CONTENT_TYPE, "application/schema+json")], document).into_response())
}

/// The schemas that utoipa derives for [`Event`].
struct EventSchemas {
    /// One schema per event type.
    events: Vec<Value>,
    /// Referenced schemas, by name.
    named: BTreeMap<String, Value>,
}

impl EventSchemas {
    fn of_event() -> Self {
        let mut named = Vec::new();
        Event::schemas(&mut named);
        let read = |(name, schema)| (name, rewrite_refs(serde_json::to_value(schema).unwrap_or_default()));
        let whole = rewrite_refs(serde_json::to_value(Event::schema()).unwrap_or_default());
        Self {
            events: whole["oneOf"].as_array().cloned().unwrap_or_default(),
            named: named.into_iter().map(read).collect(),
        }
    }

    fn document(&self, name: &str) -> Option<Value> {
        let mut document = self.events.iter().find(|event| is_type(event, name))?.clone();
        let mut needed = BTreeSet::new();
        self.collect_refs(&document, &mut needed);
        let named = needed
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.named.get(&name)?.clone())));
        let definitions: Map<String, Value> = named.collect();
        document["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
        document["$id"] = json!(path(name));
        document["title"] = json!(name);
        document["$defs"] = Value::Object(definitions);
        Some(document)
    }

    /// Collects a schema's transitive references.
    fn collect_refs(&self, schema: &Value, needed: &mut BTreeSet<String>) {
        match schema {
            Value::Object(fields) => {
                for (key, value) in fields {
                    match value.as_str().and_then(|text| text.strip_prefix(DEFS_PREFIX)) {
                        Some(name) if key == "$ref" => {
                            if needed.insert(name.to_owned())
                                && let Some(named) = self.named.get(name)
                            {
                                self.collect_refs(named, needed);
                            }
                        }
                        _ => self.collect_refs(value, needed),
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| self.collect_refs(item, needed)),
            _ => {}
        }
    }
}

/// Whether the schema, or one of its `allOf` parts, has `name` as its `type` tag.
fn is_type(schema: &Value, name: &str) -> bool {
    let own = schema.pointer("/properties/type/enum/0");
    let parts = schema["allOf"].as_array().map(Vec::as_slice).unwrap_or_default();
    own.is_some_and(|own| own == name) || parts.iter().any(|part| is_type(part, name))
}

/// Rewrites OpenAPI references to point into `$defs`.
fn rewrite_refs(schema: Value) -> Value {
    match schema {
        Value::Object(fields) => Value::Object(
            fields
                .into_iter()
                .map(|(key, value)| (key, rewrite_refs(value)))
                .collect(),
        ),
        Value::Array(items) => Value::Array(items.into_iter().map(rewrite_refs).collect()),
        Value::String(text) => Value::String(match text.strip_prefix(OPENAPI_PREFIX) {
            Some(name) => format!("{DEFS_PREFIX}{name}"),
            None => text,
        }),
        other => other,
    }
}
