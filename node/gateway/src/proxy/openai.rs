//! Finds the service of a request to `/v1/`, where all of a tenant's services share one OpenAI-style API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::BodyExt;
use hyper::header::HOST;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, Uri};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::{by_name, find, send};
use crate::auth::{Caller, Scope};
use crate::context::Context;
use crate::endpoint::{Endpoint, Target};
use crate::error::{Error, json_response};
use crate::headers;
use crate::payload::{Payload, multipart};
use crate::routes::Routes;

/// The API's stored objects, whose routes carry an ID and no model.
const COLLECTIONS: [&str; 7] = [
    "/v1/responses/",
    "/v1/conversations/",
    "/v1/chat/completions/",
    "/v1/files/",
    "/v1/batches/",
    "/v1/messages/batches/",
    "/v1/videos/",
];
/// How long a hung instance delays the search for an object.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Services that one request probes at once, which bounds its connections.
const PROBES_MAX: usize = 8;
/// How much of an object is searched for its ID.
const PROBE_BYTES_MAX: usize = 64 << 10;

pub(super) async fn route(
    context: &Context,
    caller: &Caller,
    head: &Parts,
    payload: &Payload,
) -> Result<Arc<Endpoint>, Error> {
    if let Scope::Service(own) = &caller.scope {
        return by_name(context, &context.routes(), caller, &own.to_string());
    }
    let boundary = multipart::boundary(&head.headers);
    if let Some(model) = payload.model(boundary).await.or_else(|| model_in(&head.uri)) {
        let lookup = |routes: &Routes| {
            let found = routes
                .by_model(caller.tenant(), &model, |name| {
                    caller.may_call(&context.parts.source.state(), name)
                })
                .cloned();
            found.ok_or_else(|| Error::Model(model.clone()))
        };
        return find(context, lookup).await;
    }
    let routes = context.routes();
    let mut services = Vec::from_iter(routes.of_tenant(caller.tenant()));
    services.retain(|endpoint| caller.may_call(&context.parts.source.state(), &endpoint.name));
    match (&services[..], object(head.uri.path())) {
        ([only], object) if object.is_some() || boundary.is_some() || payload.bytes == 0 => Ok(Arc::clone(only)),
        (_, Some(path)) => Box::pin(owner(context, &routes, &services, headers::host(&head.headers), path)).await,
        _ => Err(Error::NoModel),
    }
}

fn model_in(uri: &Uri) -> Option<String> {
    let in_query = || uri.query()?.split('&').find_map(|pair| pair.strip_prefix("model="));
    let encoded = match uri.path().strip_prefix("/v1/models/") {
        Some(model) => model.to_owned(),
        None => in_query()?.replace('+', " "),
    };
    Some(percent_decode_str(&encoded).decode_utf8_lossy().into_owned())
}

/// Truncates a path after the ID of a stored object.
fn object(path: &str) -> Option<&str> {
    let rest = COLLECTIONS
        .iter()
        .find_map(|collection| path.strip_prefix(collection))?;
    let id = rest.split('/').next().filter(|id| !id.is_empty())?;
    Some(&path[..path.len() - rest.len() + id.len()])
}

/// Finds the running service that has an object. Gateways keep no table of IDs, since another one may have seen it created.
async fn owner(
    context: &Context,
    routes: &Routes,
    services: &[&Arc<Endpoint>],
    host: &str,
    path: &str,
) -> Result<Arc<Endpoint>, Error> {
    for batch in services.chunks(PROBES_MAX) {
        let mut probes = FuturesUnordered::new();
        for endpoint in batch {
            probes.push(async move {
                let probing = probe(context, routes.first_targets.get(&endpoint.name)?, host, path);
                tokio::time::timeout(PROBE_TIMEOUT, probing).await.ok()??;
                Some(Arc::clone(endpoint))
            });
        }
        while let Some(found) = probes.next().await {
            if let Some(endpoint) = found {
                return Ok(endpoint);
            }
        }
    }
    Err(Error::Object)
}

/// Succeeds if an instance returns the object. The status is not enough: many web apps return 200 for every path.
async fn probe(context: &Context, target: &Target, host: &str, path: &str) -> Option<()> {
    let (head, ()) = Request::get(path).header(HOST, host).body(()).ok()?.into_parts();
    let (response, _slot) = send(context, target, &head, &Payload::default(), false).await.ok()??;
    let mut body = response.status().is_success().then(|| response.into_body())?;
    let mut text = Vec::new();
    while text.len() < PROBE_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        text.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
    }
    let id = format!("\"{}\"", path.rsplit('/').next()?);
    (text.trim_ascii_start().starts_with(b"{") && memchr::memmem::find(&text, id.as_bytes()).is_some()).then_some(())
}

fn entry(endpoint: &Endpoint, id: &str) -> Value {
    json!({ "id": id, "object": "model", "created": endpoint.created.0 / 1_000, "owned_by": endpoint.name.tenant })
}

/// Lists the values of `model` that select these services.
pub(super) fn models<'a>(services: impl Iterator<Item = &'a Arc<Endpoint>>) -> Response<Bytes> {
    let entries = services.map(|endpoint| {
        let service = endpoint.service();
        entry(
            endpoint,
            service.settings.model.as_deref().unwrap_or(endpoint.name.name.as_str()),
        )
    });
    json_response(&json!({ "object": "list", "data": Vec::from_iter(entries) }))
}

/// Responds to `GET /v1/models/NAME` for an engine that lacks the route.
pub(super) fn model(endpoint: &Endpoint, head: &Parts) -> Option<Response<Bytes>> {
    let id =
        model_in(&head.uri).filter(|_| head.method == Method::GET && head.uri.path().starts_with("/v1/models/"))?;
    let is_known = id == endpoint.name.name.as_str() || endpoint.service().settings.model.as_ref() == Some(&id);
    is_known.then(|| json_response(&entry(endpoint, &id)))
}
