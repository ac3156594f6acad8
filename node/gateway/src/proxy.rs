//! Serves one request: finds its caller and its service, and sends it to an instance.

mod cors;
mod mount;
mod openai;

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
use hyper::{Method, Request, Response, StatusCode};

use self::mount::Mount;
use crate::auth::{self, Caller, Scope};
use crate::balance::BYTES_PER_TOKEN;
use crate::context::Context;
use crate::endpoint::{Endpoint, Pick, Target, Ticket};
use crate::error::Error;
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
    let origin = cors::foreign_origin(request.headers());
    let mut response = match handle(context, client, origin.as_ref(), request).await {
        Ok(response) => response,
        Err(Error::Origin) => return own(Error::Origin.response()),
        Err(error) => own(error.response()),
    };
    if let Some(origin) = origin {
        cors::allow(response.headers_mut(), origin);
    }
    response
}

fn own(response: Response<Bytes>) -> Response<Body> {
    response.map(|body| Full::new(body).map_err(|never| match never {}).boxed_unsync())
}

async fn handle(
    context: &Context,
    client: &HeaderValue,
    origin: Option<&HeaderValue>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Error> {
    let (mut head, body) = request.into_parts();
    if origin.is_some()
        && let Some(response) = cors::preflight(&head)
    {
        // Under `/v1/`, only the request itself will show its service.
        let named = mount::service(&head.uri).and_then(|name| context.routes().endpoints.get(&*name).cloned());
        named.map_or(Ok(()), |endpoint| cors::check(&endpoint, origin))?;
        return Ok(own(response));
    }
    let bearer = auth::bearer(&head.headers)?;
    let caller = find(context, |routes| identify(context, routes, &bearer)).await?;
    let (endpoint, payload, mount) = match head.uri.path() {
        "/v1/models" if head.method == Method::GET => return models(&context.routes(), &caller, origin).map(own),
        path if path.starts_with("/v1/") => {
            let payload = context.spool.receive(body, caller.tenant()).await?;
            (openai::route(context, &caller, &head, &payload).await?, payload, None)
        }
        _ => {
            let Some(name) = mount::service(&head.uri) else {
                return mount::return_to_referrer(&head).map(own).ok_or(Error::Path);
            };
            let endpoint = find(context, |routes| by_name(routes, &caller, &name)).await?;
            if let Some(redirect) = mount::add_slash(&head) {
                return Ok(own(redirect));
            }
            let mount = Mount::enter(&mut head, context.parts.config.url.as_deref())?;
            let payload = context.spool.receive(body, endpoint.name.tenant.as_str()).await?;
            (endpoint, payload, Some(mount))
        }
    };
    cors::check(&endpoint, origin)?;
    let upgrade = head.extensions.remove::<OnUpgrade>();
    headers::prepare_request(&mut head, client, payload.bytes);
    let mut ticket = Ticket::open(endpoint.clone(), caller.key, payload.bytes / BYTES_PER_TOKEN);
    match dispatch(context, &endpoint, &mut ticket, &head, &payload).await {
        Ok((mut response, slot)) => {
            if let Some(mount) = mount {
                mount.leave(response.headers_mut());
            } else if response.status() == StatusCode::NOT_FOUND
                && let Some(model) = openai::model(&endpoint, &head)
            {
                return Ok(own(model));
            }
            ticket.set_status(response.status(), &head.method, response::is_event_stream(&response));
            Ok(response::pass_on(response, upgrade, slot, Some(ticket)))
        }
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

/// Lists the values of `model` that the caller can use, without waking any service.
fn models(routes: &Routes, caller: &Caller, origin: Option<&HeaderValue>) -> Result<Response<Bytes>, Error> {
    let own = routes
        .of_tenant(caller.tenant())
        .filter(|endpoint| caller.may_call(&endpoint.name));
    let (allowed, denied): (Vec<_>, Vec<_>) = own.partition(|endpoint| cors::check(endpoint, origin).is_ok());
    if allowed.is_empty() && !denied.is_empty() {
        return Err(Error::Origin);
    }
    Ok(openai::models(allowed.into_iter()))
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
