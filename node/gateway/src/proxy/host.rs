//! Serves a service on its own host name, where browsers sign in as they do to links and every other path is the app's.

use std::sync::Arc;

use holdfast_proto::service::Access;
use hyper::header::{HeaderValue, SET_COOKIE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Request, Response};

use super::{authenticate, boxed, cors, find, finish, forward};
use crate::auth::{Principal, may_use_service};
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::headers;
use crate::link::{self, Page, browser};
use crate::routes::Routes;
use crate::upload::Upload;
use crate::upstream::Body;

/// Names the instance that has a browser's session. It grants nothing, so it is not signed.
const AFFINITY_COOKIE: &str = "__Host-holdfast-instance";

pub(crate) async fn serve(
    context: &Context,
    client: &HeaderValue,
    label: &str,
    request: Request<Upload>,
) -> Response<Body> {
    if let Some(ticket) = browser::ticket(request.uri()) {
        return link::sign_in(context, label, ticket).await;
    }
    let (origin, origin_check) = (
        cors::foreign_origin(request.headers()),
        browser::check_origin(&request, "https"),
    );
    let (head, body) = request.into_parts();
    let endpoint = match find(context, |routes| routes.hosts.get(label).cloned().ok_or(Error::Service)).await {
        Ok(endpoint) => endpoint,
        Err(error) => return finish(Err(error), origin),
    };
    let allowed = cors::check(&endpoint, origin.as_ref());
    if let Some(response) = cors::preflight(&head).filter(|_| origin.is_some()) {
        return finish(allowed.map(|()| boxed(response)), origin);
    }
    let (principal, origin) = match (admit(context, &endpoint, &head.headers).await, allowed) {
        // Never grant CORS access to a request that a cookie authenticated.
        (Ok(principal @ Principal::Browser(_)), _) => match origin_check {
            Ok(()) => (principal, None),
            Err(page) => return page.response(),
        },
        (Ok(principal), Ok(())) => (principal, origin),
        (Err(Error::Unauthorized(_)), _) if is_navigation(&head.headers) => return Page::SignedOutOfService.response(),
        (Err(error), _) | (_, Err(error)) => return finish(Err(error), origin),
    };
    finish(
        exchange(context, client, &endpoint, principal, head, body).await,
        origin,
    )
}

fn is_navigation(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-mode").is_some_and(|mode| mode == "navigate")
}

async fn admit(context: &Context, endpoint: &Arc<Endpoint>, headers: &HeaderMap) -> Result<Principal, Error> {
    let (caller, name) = (authenticate(context, headers).await, endpoint.name.to_string());
    let signed_in = || {
        let cookie = browser::cookie(headers, link::COOKIE).filter(|_| endpoint.access() == Access::SignedIn)?;
        let token = link::signed_in(context, &endpoint.label, cookie)?;
        may_use_service(&context.parts.source.state(), token, &endpoint.name).then_some(Principal::Browser(token))
    };
    let lookup = |routes: &Routes| match super::admit(context, routes, &caller, &name) {
        Ok((found, principal)) => Arc::ptr_eq(&found, endpoint).then_some(principal).ok_or(Error::Service),
        Err(error) => signed_in().ok_or(error),
    };
    find(context, lookup).await
}

async fn exchange(
    context: &Context,
    client: &HeaderValue,
    endpoint: &Arc<Endpoint>,
    principal: Principal,
    mut head: Parts,
    body: Upload,
) -> Result<Response<Body>, Error> {
    // `CONNECT` has no path.
    if !head.uri.path().starts_with('/') {
        return Err(Error::Path);
    }
    let (tenant, is_anonymous) = (endpoint.name.tenant.as_str(), principal.is_anonymous());
    let payload = context.spool.receive(body, tenant, is_anonymous).await?;
    let affinity = browser::cookie(&head.headers, AFFINITY_COOKIE).and_then(|lease| lease.parse().ok());
    headers::prepare_request(&mut head, client, payload.bytes);
    browser::prepare_request(&mut head.headers, "https");
    let (mut response, instance) = forward(context, endpoint, principal, affinity, &mut head, &payload).await?;
    browser::prepare_response(response.headers_mut(), is_anonymous);
    // Only browsers send this header. API clients keep cookies too, but their requests must stay balanced.
    if head.headers.contains_key("sec-fetch-site")
        && let Some(lease) = instance.filter(|_| instance != affinity)
        && let Ok(cookie) =
            format!("{AFFINITY_COOKIE}={lease}; Path=/; Secure; HttpOnly; SameSite=None; Partitioned").try_into()
    {
        response.headers_mut().append(SET_COOKIE, cookie);
    }
    Ok(response)
}
