//! The session cookie, and the checks that keep other origins from using it.
//!
//! SameSite alone is not enough: it treats every port and sibling host as the same site.

use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, COOKIE, HOST, ORIGIN, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use holdfast_base::bearer::BearerToken;

use crate::Api;
use crate::problem::Failure;

/// A header that no other origin can send without a CORS preflight, which is never granted.
const CSRF: &str = "holdfast-csrf";
/// The cookie outlives its token by this long, so that the console can say that the session expired.
const EXPIRED_RETENTION_S: u64 = 86_400;

/// One of this cluster's cookies.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cookie {
    /// Holds the access token.
    Session,
    /// Binds a sign-in to the browser that started it.
    SignIn,
}

impl Cookie {
    /// Cookies ignore ports, so the name includes a prefix of the CA fingerprint to distinguish clusters on one host.
    fn name(self, api: &Api) -> String {
        let [a, b, c, d, ..] = api.parts().authority;
        let kind = match self {
            Self::Session => "session",
            Self::SignIn => "sign-in",
        };
        format!("__Host-holdfast-{kind}-{:08x}", u32::from_be_bytes([a, b, c, d]))
    }

    /// Returns the cookie's value. HTTP/2 may split cookies over several headers, and other applications' cookies need
    /// not be ASCII.
    pub(crate) fn get<'a>(self, api: &Api, headers: &'a HeaderMap) -> Option<&'a [u8]> {
        let prefix = self.name(api) + "=";
        let lines = headers.get_all(COOKIE).into_iter();
        lines
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
            .find_map(|pair| pair.trim_ascii().strip_prefix(prefix.as_bytes()))
            .filter(|value| !value.is_empty())
    }

    /// Returns a `Set-Cookie` value. Without an age, the cookie ends with the browser session.
    pub(crate) fn set(self, api: &Api, value: &str, age_s: Option<u64>) -> String {
        let same_site = match self {
            Self::Session => "Strict",
            // The browser must send this cookie with the identity provider's cross-site redirect.
            Self::SignIn => "Lax",
        };
        let age = age_s.map(|age| format!("; Max-Age={age}")).unwrap_or_default();
        let name = self.name(api);
        format!("{name}={value}; Path=/; Secure; HttpOnly; SameSite={same_site}{age}")
    }

    pub(crate) fn clear(self, api: &Api) -> String {
        self.set(api, "", Some(0))
    }
}

/// Returns the `Set-Cookie` value that starts a session.
pub(crate) fn session(api: &Api, bearer: &BearerToken, expires_ms: Option<u64>) -> String {
    let left_s = expires_ms.map(|at| at.saturating_sub(super::token_time(api).0) / 1_000);
    Cookie::Session.set(
        api,
        bearer.reveal().expose(),
        left_s.map(|left| left + EXPIRED_RETENTION_S),
    )
}

/// Turns the session cookie of a same-origin request into an `Authorization` header, which other nodes accept too.
pub(crate) fn copy_to_bearer(api: &Api, request: &mut Request) -> Result<(), Failure> {
    let headers = request.headers();
    let token = Cookie::Session.get(api, headers);
    let Some(token) = token.filter(|_| !headers.contains_key(AUTHORIZATION)) else {
        return Ok(());
    };
    check_origin(request)?;
    if let Ok(mut value) = HeaderValue::from_bytes(&[b"Bearer ", token].concat()) {
        value.set_sensitive(true);
        request.headers_mut().insert(AUTHORIZATION, value);
    }
    request.headers_mut().remove(COOKIE);
    Ok(())
}

/// The host and port that the client addressed. HTTP/2 has them in the URI.
pub(crate) fn authority(request: &Request) -> Option<&str> {
    let host = request.uri().authority().map(|authority| authority.as_str());
    let host = host.or_else(|| request.headers().get(HOST)?.to_str().ok())?;
    Some(host.strip_suffix(":443").unwrap_or(host))
}

fn check_origin(request: &Request) -> Result<(), Failure> {
    let (headers, method) = (request.headers(), request.method());
    let writes = !matches!(*method, Method::GET | Method::HEAD);
    let own = authority(request).map(|authority| format!("https://{authority}"));
    let is_own_origin = match headers.get(ORIGIN) {
        Some(origin) => own.is_some_and(|own| origin.as_bytes().eq_ignore_ascii_case(own.as_bytes())),
        // Browsers omit `Origin` from navigations and same-origin reads.
        None => !writes && !headers.contains_key(UPGRADE),
    };
    let site = headers.get("sec-fetch-site");
    if !is_own_origin || site.is_some_and(|site| site != "same-origin" && site != "none") {
        let detail = "the session cookie is valid only for requests from the console's own origin";
        return Err(Failure::new(StatusCode::FORBIDDEN, "cross-origin", detail));
    }
    if writes && !headers.contains_key(CSRF) {
        let detail = "a write with the session cookie requires the header `Holdfast-Csrf: 1`";
        return Err(Failure::new(StatusCode::FORBIDDEN, "csrf-missing", detail));
    }
    Ok(())
}
