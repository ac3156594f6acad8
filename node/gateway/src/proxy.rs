//! Serves one request: finds its caller and its service, and sends it to an instance.

mod cors;
pub(crate) mod host;
mod mount;
mod openai;
mod sandbox;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_base::bearer::BearerToken;
use holdfast_proto::id::LeaseId;
use holdfast_proto::service::Access;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};

use self::mount::Mount;
use crate::auth::{self, Caller, Principal, Scope};
use crate::balance::BYTES_PER_TOKEN;
use crate::context::Context;
use crate::endpoint::{Endpoint, Pick, Target, Ticket};
use crate::error::Error;
use crate::payload::Payload;
use crate::routes::Routes;
use crate::upload::Upload;
use crate::upstream::{Body, DispatchError, Slot};
use crate::{headers, relay, response, scaling};

/// How long a request waits for this replica to catch up when its key or service is unknown, or the service is stopped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an instance that could not be reached is avoided. The log reports a dead node in about that time.
const AVOID_US: u64 = 2_000_000;
/// Polling interval of a queued request, for changes that send no notification: deadlines, and other gateways'
/// requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An idempotent request is abandoned after failing on this many instances, because it may be what crashes them.
const FAILURES_MAX: u32 = 2;

pub(crate) async fn serve(context: &Context, client: &HeaderValue, request: Request<Upload>) -> Response<Body> {
    let origin = cors::foreign_origin(request.headers());
    finish(handle(context, client, origin.as_ref(), request).await, origin)
}

fn finish(outcome: Result<Response<Body>, Error>, origin: Option<HeaderValue>) -> Response<Body> {
    let mut response = match outcome {
        Ok(response) => response,
        Err(Error::Origin) => return boxed(Error::Origin.response()),
        Err(error) => boxed(error.response()),
    };
    if let Some(origin) = origin {
        cors::allow(response.headers_mut(), origin);
    }
    response
}

fn boxed(response: Response<Bytes>) -> Response<Body> {
    response.map(|body| Full::new(body).map_err(|never| match never {}).boxed_unsync())
}

async fn handle(
    context: &Context,
    client: &HeaderValue,
    origin: Option<&HeaderValue>,
    request: Request<Upload>,
) -> Result<Response<Body>, Error> {
    let (mut head, body) = request.into_parts();
    if origin.is_some()
        && let Some(response) = cors::preflight(&head)
    {
        // Under `/v1/`, only the request itself will show its service.
        let named = mount::service(&head.uri).and_then(|name| context.routes().endpoints.get(&*name).cloned());
        named.map_or(Ok(()), |endpoint| cors::check(&endpoint, origin))?;
        return Ok(boxed(response));
    }
    let caller = authenticate(context, &head.headers).await;
    let (endpoint, principal, payload, mount) = match head.uri.path() {
        "/v1/models" if head.method == Method::GET => return models(context, &caller?, origin).map(boxed),
        path if path.starts_with("/v1/") => {
            let caller = caller?;
            let payload = context.spool.receive(body, caller.tenant(), false).await?;
            let endpoint = openai::route(context, &caller, &head, &payload).await?;
            (endpoint, Principal::Key(caller.key), payload, None)
        }
        _ => {
            let Some(name) = mount::service(&head.uri) else {
                return caller.and_then(|_| mount::return_to_referrer(&head).map(boxed).ok_or(Error::Path));
            };
            let (endpoint, principal) = find(context, |routes| admit(context, routes, &caller, &name)).await?;
            if let Some(redirect) = mount::add_slash(&head) {
                return Ok(boxed(redirect));
            }
            if principal.is_anonymous() {
                sandbox::prepare_request(&mut head.headers);
            }
            let mount = Mount::enter(&mut head, context.parts.config.url.as_deref())?;
            let tenant = endpoint.name.tenant.as_str();
            let payload = context.spool.receive(body, tenant, principal.is_anonymous()).await?;
            (endpoint, principal, payload, Some(mount))
        }
    };
    cors::check(&endpoint, origin)?;
    if endpoint.access() != Access::Public {
        head.headers.remove(AUTHORIZATION);
    }
    headers::prepare_request(&mut head, client, payload.bytes);
    let is_anonymous = principal.is_anonymous();
    let (mut response, _) = forward(context, &endpoint, principal, None, &mut head, &payload).await?;
    if is_anonymous {
        sandbox::prepare_response(response.headers_mut());
    }
    if let Some(mount) = mount {
        mount.leave(response.headers_mut());
    } else if response.status() == StatusCode::NOT_FOUND
        && let Some(model) = openai::model(&endpoint, &head)
    {
        return Ok(boxed(model));
    }
    Ok(response)
}

/// Meters and sends an admitted request, for as long as its principal has access. Also returns the instance that responded.
async fn forward(
    context: &Context,
    endpoint: &Arc<Endpoint>,
    principal: Principal,
    affinity: Option<LeaseId>,
    head: &mut Parts,
    payload: &Payload,
) -> Result<(Response<Body>, Option<LeaseId>), Error> {
    // The body may have taken minutes to arrive.
    if let Some(id) = principal.id()
        && context.routes().key(id).is_none()
        && !auth::may_use_service(&context.parts.source.state(), id, &endpoint.name)
    {
        return Err(auth::INVALID);
    }
    principal
        .id()
        .map_or(Ok(()), |id| endpoint.admit_key(id, context.parts.node))?;
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let mut ticket = Ticket::open(endpoint.clone(), principal, payload.bytes / BYTES_PER_TOKEN);
    ticket.affinity = affinity;
    let revoked = ticket.revoked.clone();
    let sent = tokio::select! {
        biased;
        () = revoked.cancelled() => Err(Error::Unauthorized("access was revoked while the request was open")),
        sent = dispatch(context, endpoint, &mut ticket, head, payload) => sent,
    };
    let (mut response, slot) = sent.inspect_err(|error| ticket.fail(error))?;
    ticket.set_status(response.status(), &head.method, response::is_event_stream(&response));
    let instance = ticket.instance();
    let is_own = |port| {
        endpoint
            .service()
            .instances
            .values()
            .any(|instance| instance.port == port)
    };
    headers::restore_origin(response.headers_mut(), "https", headers::host(&head.headers), is_own);
    Ok((response::to_client(response, upgrade, slot, Some(ticket)), instance))
}

async fn authenticate(context: &Context, headers: &HeaderMap) -> Result<Caller, Error> {
    let bearer = auth::bearer(headers)?;
    let lookup = || identify(context, &context.routes(), &bearer);
    match lookup() {
        Err(Error::Unauthorized(_)) => {}
        found => return found,
    }
    let is_current = catch_up(context).await;
    match lookup() {
        Err(Error::Unauthorized(_)) if !is_current => Err(Error::Stale),
        found => found,
    }
}

/// Admits a caller to the service `TENANT/NAME`. A public service treats a caller with an invalid key as anonymous.
fn admit(
    context: &Context,
    routes: &Routes,
    caller: &Result<Caller, Error>,
    name: &str,
) -> Result<(Arc<Endpoint>, Principal), Error> {
    let with_key = |caller: &Caller| Ok((by_name(context, routes, caller, name)?, Principal::Key(caller.key)));
    caller
        .as_ref()
        .map_err(Error::clone)
        .and_then(with_key)
        .or_else(|error| {
            let endpoint = routes
                .endpoints
                .get(name)
                .filter(|endpoint| endpoint.access() == Access::Public)
                .ok_or(error)?;
            let _permit = context.anonymous.admit(&endpoint.name.tenant)?;
            Ok((endpoint.clone(), Principal::Anonymous { _permit }))
        })
}

/// Looks something up, and again after catching up if it is unknown, so that a new key or service works on every node at once.
async fn find<T>(context: &Context, lookup: impl Fn(&Routes) -> Result<T, Error>) -> Result<T, Error> {
    match lookup(&context.routes()) {
        Err(Error::Unauthorized(_) | Error::Service | Error::Model(_)) => {}
        found => return found,
    }
    let is_current = catch_up(context).await;
    match lookup(&context.routes()) {
        // `Unauthorized` stands: the request has no well-formed key, or `authenticate` rejected it on current state.
        Err(Error::Service | Error::Model(_)) if !is_current => Err(Error::Stale),
        found => found,
    }
}

/// Refreshes the routes, and returns whether they include every write acknowledged before the call.
async fn catch_up(context: &Context) -> bool {
    let outcome = tokio::time::timeout(CATCH_UP_TIMEOUT, context.parts.linearize.linearize()).await;
    context.refresh();
    matches!(outcome, Ok(Ok(_)))
}

fn identify(context: &Context, routes: &Routes, bearer: &BearerToken) -> Result<Caller, Error> {
    match routes.key(bearer.id) {
        Some((secret, service)) if bearer.matches_digest(secret) => Ok(Caller {
            key: bearer.id,
            scope: Scope::Service(service.clone()),
        }),
        _ => auth::authenticate_token(&context.parts.source.state(), bearer),
    }
}

fn by_name(context: &Context, routes: &Routes, caller: &Caller, name: &str) -> Result<Arc<Endpoint>, Error> {
    let endpoint = routes.endpoints.get(name).ok_or(Error::Service)?;
    match &caller.scope {
        _ if caller.may_call(&context.parts.source.state(), &endpoint.name) => Ok(endpoint.clone()),
        Scope::Service(own) if own.tenant == endpoint.name.tenant => Err(Error::Forbidden),
        // Report "not found" for another tenant's service or another member's private one, to hide its existence.
        _ => Err(Error::Service),
    }
}

/// Lists the values of `model` that the caller can use, without waking any service.
fn models(context: &Context, caller: &Caller, origin: Option<&HeaderValue>) -> Result<Response<Bytes>, Error> {
    let routes = context.routes();
    let own = routes
        .of_tenant(caller.tenant())
        .filter(|endpoint| caller.may_call(&context.parts.source.state(), &endpoint.name));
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
    let (mut busy, mut failures) = (Vec::new(), 0);
    let (mut is_cold_start, mut may_catch_up) = (false, true);
    loop {
        // Subscribe before picking, so that no later change is missed.
        let changed = pin!(endpoint.changed.notified());
        match ticket.pick(&payload.prefixes, &busy) {
            Pick::Target(target) => {
                match send(context, &target, head, payload, ticket.principal.is_anonymous()).await {
                    Ok(Some(sent)) => return Ok(sent),
                    Ok(None) if head.method.is_idempotent() && failures + 1 < FAILURES_MAX => {
                        failures += 1;
                        ticket.withdraw(AVOID_US);
                    }
                    Ok(None) => return Err(Error::Upstream),
                    Err(DispatchError::Unreachable) => ticket.withdraw(AVOID_US),
                    Err(DispatchError::Busy) => {
                        busy.push(target.lease);
                        ticket.withdraw(0);
                    }
                }
            }
            // A request that has waited for a cold start stays queued.
            Pick::Busy if !is_cold_start => return Err(Error::Overloaded),
            pick @ (Pick::Busy | Pick::Unreachable | Pick::Unavailable) => {
                let queued = ticket.wait();
                // The service may just have been started through another node.
                if may_catch_up && matches!(queued, Err(Error::NotRunning(_))) {
                    may_catch_up = false;
                    catch_up(context).await;
                    continue;
                }
                queued?;
                Box::pin(scaling::wake(context, endpoint)).await;
                is_cold_start |= matches!(pick, Pick::Unavailable);
                drop(tokio::time::timeout(POLL_INTERVAL, changed).await);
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
    is_anonymous: bool,
) -> Result<Option<(Response<Incoming>, Option<Slot>)>, DispatchError> {
    let request = Request::from_parts(head.clone(), payload.body());
    let (response, slot) = match &target.local {
        Some(local) => {
            let mut slot = local.admit(is_anonymous).await?;
            (slot.send(request).await, Some(slot))
        }
        None => {
            let mut sender = Box::pin(relay::open(context, target.node, target.lease, is_anonymous)).await?;
            (sender.send_request(request).await.map_err(std::io::Error::other), None)
        }
    };
    let response =
        response.inspect_err(|error| tracing::debug!(lease = %target.lease, ?error, "an instance failed a request"));
    Ok(response.ok().map(|response| (response, slot)))
}
