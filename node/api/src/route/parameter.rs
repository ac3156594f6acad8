//! Checks a request's parameters before its endpoint runs.

use std::sync::Arc;

use axum::extract::{Query, RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use serde_json::json;

use super::Route;
use crate::auth::AuthPolicy;
use crate::parameter::Kind;
use crate::problem::Failure;
use crate::{Api, body};

/// The typed parameters of one endpoint: where each is (`path`, `query` or `header`), its name and its kind.
pub(super) struct Parameters {
    typed: Vec<(String, String, Kind)>,
    is_list: bool,
    /// The endpoint takes a token and a small body.
    buffers_body: bool,
}

impl Parameters {
    pub(super) fn of(route: &Route) -> Self {
        let documented = json!(route.operation.parameters);
        let typed = documented.as_array().into_iter().flatten().filter_map(|parameter| {
            let (location, name) = (parameter["in"].as_str()?, parameter["name"].as_str()?);
            Some((location.to_owned(), name.to_owned(), Kind::of(&route.path, name)?))
        });
        let filters = route.list().into_iter().flat_map(|list| &list.filters);
        let filters = filters.map(|filter| ("query".to_owned(), filter.name.to_owned(), filter.kind.clone()));
        Self {
            typed: typed.chain(filters).collect(),
            is_list: route.list().is_some(),
            buffers_body: route.operation.request_body.is_some()
                && route.needs != AuthPolicy::Nothing
                && !route.path.starts_with("/v1/uploads"),
        }
    }
}

/// Rejects a request with an invalid parameter before its endpoint runs.
pub(super) async fn check(
    State((api, parameters)): State<(Api, Arc<Parameters>)>,
    path: RawPathParams,
    Query(query): Query<Vec<(String, String)>>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    // Responding before the body is read closes the connection, and a client that is still writing never sees the error.
    if parameters.buffers_body {
        let (head, unread) = request.into_parts();
        let bytes = body::read(&api, Request::from_parts(head.clone(), unread)).await?;
        request = Request::from_parts(head, bytes.into());
    }
    for (location, name, kind) in &parameters.typed {
        let text = match location.as_str() {
            "path" => path.iter().find(|(key, _)| key == name).map(|(_, text)| text),
            "query" => query.iter().find(|(key, _)| key == name).map(|(_, text)| &**text),
            _ => request
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap_or_default()),
        };
        if let Some(text) = text {
            kind.parse(&format!("{location} parameter"), name, text)?;
        }
    }
    // Ignoring these would return the first page for ever.
    let offset = query.iter().find(|(name, _)| name == "offset" || name == "page");
    if let Some((name, _)) = offset.filter(|_| parameters.is_list) {
        let detail = format!("invalid query parameter `{name}`: pass the previous page's `next` as `cursor` instead");
        return Err(Failure::bad_request(detail));
    }
    Ok(next.run(request).await)
}
