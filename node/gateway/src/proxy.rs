//! Serves one request: finds its caller and its service, and sends it to an instance.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_base::bearer::Bearer;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, Uri};
use serde_json::json;

use crate::auth::{self, Caller, Scope};
use crate::balance::BYTES_PER_TOKEN;
use crate::context::Context;
use crate::endpoint::{Endpoint, Pick, Target, Ticket};
use crate::error::{Error, json_response};
use crate::payload::Payload;
use crate::routes::Routes;
use crate::upstream::{Body, Refusal, Slot};
use crate::{headers, relay, response};

/// How long a request waits for this replica to catch up when its key or service is unknown.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an instance that could not be reached is avoided. The log reports a dead node in about that time.
const AVOID_US: u64 = 2_000_000;
/// A waiting request looks again this often, for what changes without notice: deadlines, and other gateways' requests.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Instances that an idempotent request may fail on; it could be the cause.
const FAILURES_MAX: u32 = 2;

pub(crate) async fn serve(context: &Context, client: &HeaderValue, request: Request<Incoming>) -> Response<Body> {
    handle(context, client, request)
        .await
        .unwrap_or_else(|error| own(error.response()))
}

fn own(response: Response<Bytes>) -> Response<Body> {
    response.map(|body| Full::new(body).map_err(|never| match never {}).boxed_unsync())
}

async fn handle(context: &Context, client: &HeaderValue, request: Request<Incoming>) -> Result<Response<Body>, Error> {
    let (mut head, body) = request.into_parts();
    if head.uri.path() == "/healthz" {
        return Ok(own(json_response(&json!({ "status": "ok" }))));
    }
    let bearer = auth::bearer(&head.headers)?;
    let caller = find(context, |routes| identify(context, routes, &bearer)).await?;
    let (endpoint, payload) = match head.uri.path() {
        "/v1/models" if head.method == Method::GET => return Ok(own(models(&context.routes(), &caller))),
        path if path.starts_with("/v1/") => {
            let payload = context.spool.receive(body, caller.tenant()).await?;
            let model = payload.model().await;
            (
                find(context, |routes| by_model(routes, &caller, model.as_deref())).await?,
                payload,
            )
        }
        _ => {
            let (name, rest) = split(&head.uri).ok_or(Error::Path)?;
            let endpoint = find(context, |routes| by_name(routes, &caller, &name)).await?;
            head.uri = rest;
            let payload = context.spool.receive(body, endpoint.name.tenant.as_str()).await?;
            (endpoint, payload)
        }
    };
    let upgrade = head.extensions.remove::<OnUpgrade>();
    headers::prepare_request(&mut head, client, payload.bytes);
    let mut ticket = Ticket::open(endpoint.clone(), caller.key, payload.bytes / BYTES_PER_TOKEN);
    match dispatch(context, &endpoint, &mut ticket, &head, &payload).await {
        Ok((response, slot)) => Ok(response::pass_on(response, upgrade, slot, Some(ticket))),
        Err(error) => {
            ticket.fail(&error);
            Err(error)
        }
    }
}

/// Looks something up, and again after catching up if it is unknown, so that a new key or service works on every node at once.
async fn find<T>(context: &Context, look: impl Fn(&Routes) -> Result<T, Error>) -> Result<T, Error> {
    match look(&context.routes()) {
        Err(Error::Unauthorized(_) | Error::Service | Error::Model(_)) => {}
        found => return found,
    }
    drop(tokio::time::timeout(CATCH_UP_TIMEOUT, context.parts.linearize.linearize()).await);
    context.refresh();
    look(&context.routes())
}

fn identify(context: &Context, routes: &Routes, bearer: &Bearer) -> Result<Caller, Error> {
    match routes.keys.get(&bearer.id) {
        Some((secret, service)) if bearer.proves(secret) => Ok(Caller {
            key: bearer.id,
            scope: Scope::Service(service.clone()),
        }),
        _ => auth::judge_token(&context.parts.source.state(), bearer),
    }
}

/// Splits `/services/TENANT/NAME/REST?QUERY` into `TENANT/NAME` and `/REST?QUERY`.
fn split(uri: &Uri) -> Option<(Cow<'_, str>, Uri)> {
    let target = uri.path_and_query()?.as_str().strip_prefix("/services/")?;
    let slash = target.find('/')? + 1;
    let (name, rest) = target.split_at(target[slash..].find(['/', '?']).map_or(target.len(), |end| slash + end));
    let rest = if rest.starts_with('/') {
        rest.parse()
    } else {
        format!("/{rest}").parse()
    };
    Some((
        percent_encoding::percent_decode_str(name).decode_utf8().ok()?,
        rest.ok()?,
    ))
}

fn by_name(routes: &Routes, caller: &Caller, name: &str) -> Result<Arc<Endpoint>, Error> {
    // Another tenant's service looks like none.
    let is_visible =
        |endpoint: &&Arc<Endpoint>| caller.scope == Scope::All || endpoint.name.tenant.as_str() == caller.tenant();
    let endpoint = routes.endpoints.get(name).filter(is_visible).ok_or(Error::Service)?;
    caller
        .may_call(&endpoint.name)
        .then(|| endpoint.clone())
        .ok_or(Error::Forbidden)
}

fn by_model(routes: &Routes, caller: &Caller, model: Option<&str>) -> Result<Arc<Endpoint>, Error> {
    let name = match (model, &caller.scope) {
        (Some(model), _) => {
            &routes
                .by_model(caller.tenant(), model)
                .ok_or_else(|| Error::Model(model.to_owned()))?
                .name
        }
        (None, Scope::Service(own)) => own,
        (None, _) => return Err(Error::NoModel),
    };
    by_name(routes, caller, &name.to_string())
}

/// Lists the values of `model` that the caller can use, without waking any service.
fn models(routes: &Routes, caller: &Caller) -> Response<Bytes> {
    let own = routes
        .of_tenant(caller.tenant())
        .filter(|endpoint| caller.may_call(&endpoint.name));
    let entries = own.map(|endpoint| {
        let id = endpoint
            .service()
            .settings
            .model
            .clone()
            .unwrap_or_else(|| endpoint.name.name.to_string());
        json!({ "id": id, "object": "model", "created": endpoint.created.0 / 1_000, "owned_by": endpoint.name.tenant })
    });
    json_response(&json!({ "object": "list", "data": Vec::from_iter(entries) }))
}

/// Tries instances until one responds. A request is repeated only if it was never sent, or if its method is idempotent.
async fn dispatch(
    context: &Context,
    endpoint: &Endpoint,
    ticket: &mut Ticket,
    head: &Parts,
    payload: &Payload,
) -> Result<(Response<Incoming>, Option<Slot>), Error> {
    let (mut busy, mut failures, mut has_waited) = (Vec::new(), 0, false);
    loop {
        // Created before the look, so that no change after it is missed.
        let changed = pin!(endpoint.changed.notified());
        match ticket.pick(&payload.prefixes, &busy) {
            Pick::Target(target) => match send(context, &target, head, payload).await {
                Ok(Some(sent)) => return Ok(sent),
                Ok(None) if head.method.is_idempotent() && failures + 1 < FAILURES_MAX => {
                    failures += 1;
                    ticket.withdraw(AVOID_US);
                }
                Ok(None) => return Err(Error::Upstream),
                Err(Refusal::Unreachable) => ticket.withdraw(AVOID_US),
                Err(Refusal::Busy) => {
                    busy.push(target.lease);
                    ticket.withdraw(0);
                }
            },
            // Whoever has waited for a cold start keeps waiting for a turn.
            Pick::Busy if !has_waited => return Err(Error::Overloaded),
            Pick::Busy | Pick::Nobody => {
                ticket.wait()?;
                drop(tokio::time::timeout(LOOK_EVERY, changed).await);
                if ticket.revoked.is_cancelled() {
                    return Err(auth::INVALID);
                }
                has_waited = true;
                busy.clear();
            }
        }
    }
}

/// `Ok(None)` means that the instance may have got the request, and failed.
async fn send(
    context: &Context,
    target: &Target,
    head: &Parts,
    payload: &Payload,
) -> Result<Option<(Response<Incoming>, Option<Slot>)>, Refusal> {
    let request = Request::from_parts(head.clone(), payload.body());
    let (response, slot) = match &target.local {
        Some(local) => {
            let mut slot = local.admit().await?;
            (slot.send(request).await, Some(slot))
        }
        None => {
            let mut sender = Box::pin(relay::open(context, target.node, target.lease)).await?;
            (sender.send_request(request).await.map_err(std::io::Error::other), None)
        }
    };
    let response =
        response.inspect_err(|error| tracing::debug!(lease = %target.lease, ?error, "an instance failed a request"));
    Ok(response.ok().map(|response| (response, slot)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_split_into_the_service_and_what_its_instance_gets() {
        for (url, parts) in [
            ("/services/blue/chat/v1/a%20b?x=/y", Some("blue/chat /v1/a%20b?x=/y")),
            ("/services/blue/chat", Some("blue/chat /")),
            ("/services/blue/chat?x", Some("blue/chat /?x")),
            ("/services/%E7%A0%94/chat/", Some("研/chat /")),
            ("/services/blue", None),
            ("/other/blue/chat", None),
        ] {
            let uri = Uri::from_static(url);
            assert_eq!(
                split(&uri).map(|(name, rest)| format!("{name} {rest}")).as_deref(),
                parts
            );
        }
    }
}
