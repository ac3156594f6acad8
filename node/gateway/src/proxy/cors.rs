//! Cross-origin resource sharing. A page must send a key itself, so browsers are never allowed to add cookies.

use bytes::Bytes;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode};

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::headers;

/// Chromium's limit. A cached preflight grants nothing, since each request is checked again.
const PREFLIGHT_SECONDS: u32 = 7_200;

/// Returns the origin of the page that sent a request, unless it is the gateway's own.
pub(super) fn foreign_origin(request: &HeaderMap) -> Option<HeaderValue> {
    let origin = request.get(ORIGIN)?;
    let is_own = origin.as_bytes().strip_prefix(b"https://") == Some(headers::host(request).as_bytes());
    (!is_own).then(|| origin.clone())
}

pub(super) fn check(endpoint: &Endpoint, origin: Option<&HeaderValue>) -> Result<(), Error> {
    let Some(origin) = origin else { return Ok(()) };
    match &endpoint.service().options.origins {
        Some(allowed) if !allowed.iter().any(|one| one == "*" || one == origin) => Err(Error::Origin),
        _ => Ok(()),
    }
}

/// Responds to a request if it is a preflight, which carries no key and must wake no service.
pub(super) fn preflight(head: &Parts) -> Option<Response<Bytes>> {
    let method = head
        .headers
        .get(ACCESS_CONTROL_REQUEST_METHOD)
        .filter(|_| head.method == Method::OPTIONS)?;
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS.into());
    // `*` would not cover `Authorization`.
    for names in head.headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    Some(response)
}

/// Lets the page read a response, whatever the instance's own policy is.
pub(super) fn allow(response: &mut HeaderMap, origin: HeaderValue) {
    response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    response.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
    response.append(VARY, HeaderValue::from_static("Origin"));
}
