//! Filters and pages the response of an endpoint that returns its whole list.

use std::collections::BTreeMap;

use axum::body::{Body, to_bytes};
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_LENGTH;
use axum::middleware::Next;
use axum::response::Response;
use holdfast_client::wire::problem::code;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::table::{Filter, List, Sort};
use super::{PAGE_MAX, cut, decode, encode};
use crate::problem::Failure;

#[derive(Deserialize)]
struct Paging {
    limit: Option<usize>,
    cursor: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum Part {
    Number(u64),
    Text(String),
}

/// The sort key, and how many earlier items have the same one.
type Key = (Vec<Part>, usize);

/// The requested page.
struct Selection {
    list: &'static List,
    /// Each filter with its comma-separated values in canonical form.
    filters: Vec<(&'static Filter, String)>,
    after: Option<Key>,
    limit: Option<usize>,
}

pub(crate) async fn page(State(list): State<&'static List>, request: Request, next: Next) -> Result<Response, Failure> {
    let Query(paging) = Query::<Paging>::try_from_uri(request.uri())?;
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(request.uri())?;
    let filters = pairs.iter().filter_map(|(name, text)| {
        let filter = list.filters.iter().find(|filter| filter.name == name)?;
        Some(
            filter
                .kind
                .parse("query parameter", name, text)
                .map(|text| (filter, text)),
        )
    });
    let selection = Selection {
        list,
        filters: filters.collect::<Result<_, _>>()?,
        after: decode(list.member, paging.cursor.as_deref())?,
        limit: match list.limit {
            Some(default) => Some(paging.limit.unwrap_or(default).min(PAGE_MAX)),
            None => paging.limit,
        },
    };
    let response = next.run(request).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let full_list = to_bytes(body, usize::MAX).await.map_err(internal)?;
    let page = selection.apply(&full_list).map_err(internal)?;
    head.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(head, Body::from(page)))
}

fn internal(error: impl std::error::Error) -> Failure {
    let detail = format!("cannot page the list: {error}");
    Failure::new(StatusCode::INTERNAL_SERVER_ERROR, code::INTERNAL, detail)
}

impl Selection {
    fn apply(&self, full_list: &[u8]) -> serde_json::Result<Vec<u8>> {
        let mut members: BTreeMap<&str, Box<RawValue>> = serde_json::from_slice(full_list)?;
        let items = members.remove(self.list.member).unwrap_or_default();
        let mut items: Vec<&RawValue> = serde_json::from_str(items.get())?;
        let mut total = items.len();
        // Most requests want everything, and then no item is parsed.
        if !self.filters.is_empty() || self.after.is_some() || self.limit.is_some() {
            let mut matching = self.matching(&items)?;
            total = matching.len();
            if let Some(last) = cut(&mut matching, self.after.as_ref(), self.limit.unwrap_or(usize::MAX)) {
                members.insert("next", to_raw_value(&encode(self.list.member, &last))?);
            }
            items = matching.into_iter().map(|(_, item)| item).collect();
        }
        members.insert(self.list.member, to_raw_value(&items)?);
        members.insert("total", to_raw_value(&total)?);
        serde_json::to_vec(&members)
    }

    fn matching<'a>(&self, items: &[&'a RawValue]) -> serde_json::Result<Vec<(Key, &'a RawValue)>> {
        let (mut matching, mut seen) = (Vec::new(), BTreeMap::new());
        for raw in items {
            let item: Value = serde_json::from_str(raw.get())?;
            let passes = |(filter, text): &(&Filter, String)| {
                let mut values = filter.kind.alternatives(text);
                values.any(|value| filter.fields.iter().any(|field| field_matches(&item, field, value)))
            };
            if self.filters.iter().all(passes) {
                let parts: Vec<Part> = self.list.order.iter().map(|sort| part(sort, &item)).collect();
                let repeat = *seen.entry(parts.clone()).and_modify(|count| *count += 1).or_insert(0);
                matching.push(((parts, repeat), *raw));
            }
        }
        Ok(matching)
    }
}

/// Whether the value at a JSON pointer equals `wanted`. An array matches if any of its elements does.
fn field_matches(value: &Value, pointer: &str, wanted: &str) -> bool {
    match (value, pointer.strip_prefix('/')) {
        (Value::Array(elements), _) => elements.iter().any(|element| field_matches(element, pointer, wanted)),
        (_, Some(path)) => {
            let (name, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
            field_matches(&value[name], rest, wanted)
        }
        (Value::String(text), None) => text == wanted,
        (Value::Bool(flag), None) => wanted.parse() == Ok(*flag),
        (Value::Number(number), None) => number.to_string() == wanted,
        (Value::Null | Value::Object(_), None) => false,
    }
}

fn part(sort: &Sort, item: &Value) -> Part {
    let at = |pointer| item.pointer(pointer).unwrap_or(&Value::Null);
    match *sort {
        Sort::Ascending(pointer) => match at(pointer).as_u64() {
            Some(number) => Part::Number(number),
            None => Part::Text(at(pointer).as_str().unwrap_or_default().to_owned()),
        },
        // The bitwise complement reverses the order.
        Sort::Descending(pointer) => Part::Number(!at(pointer).as_u64().unwrap_or(0)),
        Sort::First(pointer, value) => Part::Number(u64::from(at(pointer) != value)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::list::table::find;

    #[test]
    fn running_transfers_come_first_and_equal_keys_lose_no_item() {
        let transfer = |n, status, started_ms| json!({ "n": n, "status": status, "started_ms": started_ms });
        let transfers = [
            transfer(0, "running", 1),
            transfer(1, "failed", 9),
            transfer(2, "done", 5),
            transfer(3, "done", 5),
        ];
        let full_list = json!({ "transfers": transfers }).to_string();
        let mut selection = Selection {
            list: find("/v1/transfers").unwrap(),
            filters: Vec::new(),
            after: None,
            limit: Some(1),
        };
        for expected in transfers {
            let page: Value = serde_json::from_slice(&selection.apply(full_list.as_bytes()).unwrap()).unwrap();
            assert_eq!((&page["transfers"], &page["total"]), (&json!([expected]), &json!(4)));
            selection.after = decode("transfers", page["next"].as_str()).unwrap();
        }
        assert_eq!(selection.after, None);
    }

    #[test]
    fn a_pointer_looks_into_each_element_of_an_array() {
        let gpu = json!({ "lease": null, "parts": [{ "lease": "lease-1" }, { "lease": "lease-2" }] });
        assert!(field_matches(&gpu, "/parts/lease", "lease-2"));
        assert!(!field_matches(&gpu, "/parts/lease", "lease-3") && !field_matches(&gpu, "/lease", "null"));
    }
}
