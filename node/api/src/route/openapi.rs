//! Generates the OpenAPI document from the route table.

use std::sync::LazyLock;

use axum::body::Bytes;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::problem::Problem;
use serde_json::{Value, json};
use utoipa::openapi::path::{HttpMethod, Operation};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    ComponentsBuilder, ContentBuilder, InfoBuilder, OpenApi, OpenApiBuilder, Paths, Ref, ResponseBuilder,
};
use utoipa::{PartialSchema, ToSchema};

use crate::auth::AuthPolicy;
use crate::list::PAGE_MAX;
use crate::list::table::List;
use crate::parameter::Kind;
use crate::route::{Route, constraints, table};

/// Returns the OpenAPI document.
#[utoipa::path(get, path = "/openapi.json", tag = "about", responses((status = 200, description = "This document", content_type = "application/json", body = Object)))]
pub async fn document() -> Response {
    static JSON: LazyLock<Bytes> = LazyLock::new(|| served().to_string().into());
    ([(CONTENT_TYPE, "application/json")], JSON.clone()).into_response()
}

/// Builds the document that is served: [`openapi`] with constraints, filters and paging.
pub(crate) fn served() -> Value {
    let mut document = json!(openapi());
    let mut schemas = document["components"]["schemas"].take();
    constraints::apply(&mut schemas);
    for route in table() {
        let operation = &mut document["paths"][&route.path][verb(&route.method)];
        let mut parameters: Vec<Value> = serde_json::from_value(operation["parameters"].take()).unwrap_or_default();
        for parameter in &mut parameters {
            if let Some(kind) = parameter["name"].as_str().and_then(|name| Kind::of(&route.path, name)) {
                parameter["schema"] = kind.schema();
            }
        }
        if let Some(list) = route.list() {
            parameters.extend(list_parameters(list));
            add_paging(&mut schemas[json_schema_name(&operation["responses"]["200"])]);
        }
        operation["parameters"] = json!(parameters);
        // An empty body counts as `{}`.
        let body = &schemas[json_schema_name(&operation["requestBody"])];
        if body["type"] == "object" && body["required"].is_null() && body["minProperties"].is_null() {
            operation["requestBody"]["required"] = json!(false);
        }
    }
    document["components"]["schemas"] = schemas;
    document
}

/// The name of the schema of a request's or response's JSON body; empty if it has none.
fn json_schema_name(body: &Value) -> &str {
    let reference = body["content"]["application/json"]["schema"]["$ref"].as_str();
    reference
        .unwrap_or_default()
        .trim_start_matches("#/components/schemas/")
}

fn list_parameters(list: &List) -> impl Iterator<Item = Value> {
    let parameter = |name: &str, kind: &Kind, description: &str| {
        json!({
            "name": name, "in": "query", "required": false, "explode": !matches!(kind, Kind::AnyOf(_)),
            "description": description, "schema": kind.schema(),
        })
    };
    let limit = match list.limit {
        Some(default) => format!("Page size (default {default}); larger values than {PAGE_MAX} count as {PAGE_MAX}"),
        None => "Page size (default: all items)".to_owned(),
    };
    let paging = [
        parameter("limit", &Kind::Number, &limit),
        parameter(
            "cursor",
            &Kind::Text,
            "`next` of the previous page; keep the filters unchanged",
        ),
    ];
    let filters = list.filters.iter();
    filters
        .map(move |filter| parameter(filter.name, &filter.kind, filter.description))
        .chain(paging)
}

/// Documents the fields of [`Page`](holdfast_client::wire::page::Page). They are optional because older nodes omit them.
fn add_paging(list: &mut Value) {
    let properties = &mut list["properties"];
    properties["total"] = json!({ "type": "integer", "minimum": 0, "description": "Matching items on all pages." });
    properties["total_is_partial"] = json!({ "type": "boolean", "description": "`total` is a lower bound." });
    properties["next"] = json!({ "type": "string", "description": "`cursor` of the next page; absent on the last." });
}

/// Builds the part of the document that follows from the endpoints' annotations and types.
pub fn openapi() -> OpenApi {
    let mut paths = Paths::new();
    let mut components = ComponentsBuilder::new()
        .schema(Problem::name(), Problem::schema())
        .security_scheme(
            "bearer",
            SecurityScheme::Http(
                HttpBuilder::new()
                    .scheme(HttpAuthScheme::Bearer)
                    .bearer_format("hfa")
                    .build(),
            ),
        );
    for route in table() {
        for (name, schema) in &route.schemas {
            components = components.schema(name.clone(), schema.clone());
        }
        let (path, method, operation) = complete_operation(route);
        paths.add_path_operation(path, vec![method], operation);
    }
    OpenApiBuilder::new()
        .info(
            InfoBuilder::new()
                .title("Holdfast")
                .version(env!("CARGO_PKG_VERSION"))
                .description(Some(
                    "GPU leasing API. Times are Unix milliseconds; amounts are micro-units of the tariff's currency.",
                ))
                .build(),
        )
        .paths(paths)
        .components(Some(components.build()))
        .build()
}

/// Adds the parts common to all operations: the ID, the error response and the security requirement.
fn complete_operation(route: Route) -> (String, HttpMethod, Operation) {
    let mut operation = route.operation;
    operation.operation_id = Some(operation_id(&route.method, &route.path));
    let problem = ContentBuilder::new()
        .schema(Some(Ref::from_schema_name("Problem")))
        .build();
    let response = ResponseBuilder::new()
        .description("Request rejected or failed; see the error code")
        .content("application/problem+json", problem)
        .build();
    operation
        .responses
        .responses
        .insert("default".to_owned(), response.into());
    if route.needs != AuthPolicy::Nothing {
        operation.security = Some(vec![SecurityRequirement::new("bearer", Vec::<String>::new())]);
    }
    (route.path, route.method, operation)
}

pub(super) fn verb(method: &HttpMethod) -> &'static str {
    match method {
        HttpMethod::Post => "post",
        HttpMethod::Put => "put",
        HttpMethod::Delete => "delete",
        _ => "get",
    }
}

/// Derives an operation ID from the method and path. Generated clients use it as the function name.
fn operation_id(method: &HttpMethod, path: &str) -> String {
    let words = path
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty() && *word != "v1");
    std::iter::once(verb(method)).chain(words).collect::<Vec<_>>().join("_")
}
