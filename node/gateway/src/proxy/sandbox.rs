//! Anonymous requests under the path prefix. Any link can lead a browser there, to an origin that all tenants share and a host
//! that may be the console's. So a response can neither run scripts nor store anything in the browser.

use hyper::HeaderMap;
use hyper::header::{CONTENT_SECURITY_POLICY, COOKIE, HeaderValue, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};

use crate::link::browser;

/// Headers that a browser applies to the whole origin or host.
const ORIGIN_WIDE: [&str; 7] = [
    "alt-svc",
    "clear-site-data",
    "nel",
    "report-to",
    "service-worker-allowed",
    "set-cookie",
    "strict-transport-security",
];

pub(super) fn prepare_request(headers: &mut HeaderMap) {
    headers.remove(COOKIE);
    browser::prepare_request(headers, "https");
}

pub(super) fn prepare_response(headers: &mut HeaderMap) {
    for name in ORIGIN_WIDE {
        headers.remove(name);
    }
    // A browser would repeat a Basic password to any tenant that names the same realm.
    if headers.contains_key(WWW_AUTHENTICATE) {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}
