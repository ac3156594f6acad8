//! Extractors for JSON request bodies and the request ID.
//!
//! Parse errors give the location and cause but never echo values, which may be secrets.

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use holdfast_client::wire::REQUEST_ID;
use holdfast_client::wire::problem::code;
use holdfast_proto::id::RequestId;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use serde_path_to_error::Segment;

use crate::Api;
use crate::problem::Failure;

/// Largest invalid body that is examined as a tree, which takes many times its size.
const TREE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of object members to search for the invalid one. Each attempt parses the body again.
const MEMBERS_MAX: usize = 16;

/// A JSON body. An empty one counts as `{}`.
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Api> for JsonBody<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, api: &Api) -> Result<Self, Failure> {
        parse(&read(api, request).await?).map(Self)
    }
}

/// Reads a body within the size limit.
pub(crate) async fn read(api: &Api, request: Request) -> Result<Bytes, Failure> {
    let read = Bytes::from_request(request, api).await;
    read.map_err(|rejection| unreadable(api, &rejection))
}

/// Parses a JSON object, which may start with a BOM. An error names the field.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    let text = match bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes) {
        [] => b"{}",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            return Err(Failure::bad_request("invalid request body: expected UTF-8, not UTF-16"));
        }
        text => text,
    };
    // serde would read an array as a struct's fields in order.
    if text.trim_ascii_start().starts_with(b"[") {
        return Err(Failure::bad_request("invalid request body: expected a JSON object"));
    }
    let error = match serde_json::from_slice(text) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let mut tree = Value::Null;
    if text.len() <= TREE_BYTES_MAX {
        tree = serde_json::from_slice(text).unwrap_or_default();
    }
    if make_integers(&mut tree) {
        return parse_value(&tree);
    }
    let location = format!(" (line {}, column {})", error.line(), error.column());
    Err(invalid::<T>(
        text,
        &tree,
        &error,
        if error.line() == 0 { "" } else { &location },
    ))
}

/// Like [`parse`], for a body that was assembled here, so that lines and columns mean nothing.
pub(crate) fn parse_value<T: DeserializeOwned>(value: &Value) -> Result<T, Failure> {
    let mut tree = value.clone();
    make_integers(&mut tree);
    let text = tree.to_string();
    serde_json::from_str(&text).map_err(|error| invalid::<T>(text.as_bytes(), &tree, &error, ""))
}

/// Rewrites `1000.0` as `1000`, which serde needs and JSON Schema does not. Returns whether anything changed.
fn make_integers(value: &mut Value) -> bool {
    let is_exact = |number: &f64| number.fract() == 0.0 && number.abs() <= (1_u64 << f64::MANTISSA_DIGITS) as f64;
    let visit = |found: bool, child: &mut Value| make_integers(child) | found;
    match value {
        Value::Array(elements) => elements.iter_mut().fold(false, visit),
        Value::Object(members) => members.values_mut().fold(false, visit),
        _ => {
            let whole = value.as_f64().filter(|number| value.is_f64() && is_exact(number));
            whole.map(|number| *value = Value::from(number as i64)).is_some()
        }
    }
}

fn invalid<T: DeserializeOwned>(text: &[u8], tree: &Value, error: &serde_json::Error, location: &str) -> Failure {
    let field = field_at_fault::<T>(text, tree, error).map(|field| format!("`{field:.200}`: "));
    let field = field.unwrap_or_default();
    Failure::bad_request(format!(
        "invalid request body{location}: {field}{}",
        redact_error(error)
    ))
}

/// Parses again with path tracking, which valid requests need not pay for.
fn field_at_fault<T: DeserializeOwned>(text: &[u8], tree: &Value, error: &serde_json::Error) -> Option<String> {
    let tracked = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(text)).err()?;
    if tracked
        .path()
        .iter()
        .any(|segment| !matches!(segment, Segment::Unknown))
    {
        return Some(tracked.path().to_string());
    }
    // serde buffers an enum that is tagged by `kind`, and loses the path. The member at fault is the one whose removal
    // changes the error.
    let members = tree
        .as_object()
        .filter(|members| members.contains_key("kind") && members.len() <= MEMBERS_MAX)?;
    let cause = |members: Map<String, Value>| T::deserialize(members).err().map(|error| redact_error(&error));
    let original =
        cause(members.clone()).filter(|cause| *cause == redact_error(error) && !cause.contains(" field `"))?;
    let is_at_fault = |name: &&String| {
        let mut rest = members.clone();
        *name != "kind" && rest.remove(*name).is_some() && cause(rest).as_ref() != Some(&original)
    };
    members.keys().find(is_at_fault).cloned()
}

fn unreadable(api: &Api, rejection: &BytesRejection) -> Failure {
    if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
        let detail = format!("request body exceeds {} bytes", api.limits().body_bytes_max);
        return Failure::new(StatusCode::PAYLOAD_TOO_LARGE, code::TOO_LARGE, detail);
    }
    Failure::bad_request("request body is truncated")
}

/// Returns serde's message without input values, which may be secrets.
fn redact_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let text = text.split(" at line ").next().unwrap_or_default();
    let shows_value = ["invalid type: ", "invalid value: ", "unknown variant "]
        .iter()
        .any(|begin| text.starts_with(begin));
    match text.split_once(", expected ") {
        Some((_, expected)) if shows_value => format!("expected {expected}"),
        _ if shows_value => "unexpected value type".to_owned(),
        _ => text.to_owned(),
    }
}

/// The request ID: the client's, or a generated one that is returned in the response.
pub struct IdempotencyKey(pub RequestId);

impl FromRequestParts<Api> for IdempotencyKey {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        match parts.headers.get(REQUEST_ID) {
            Some(value) => {
                let text = value.to_str().unwrap_or_default();
                text.parse().map(Self).map_err(|_| {
                    Failure::bad_request(
                        "invalid Holdfast-Request-Id; expected Unix time in milliseconds, a hyphen and 16 hexadecimal digits",
                    )
                })
            }
            None => {
                let api_parts = api.parts();
                Ok(Self(RequestId {
                    client_ms: api_parts.clock.wall_ms(),
                    random: api_parts.entropy.random_u64(),
                }))
            }
        }
    }
}

released_names!(body);
