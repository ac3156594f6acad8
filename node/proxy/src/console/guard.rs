//! Keeps other web pages from using the proxy through the user's browser.

use axum::http::header::{HOST, ORIGIN, UPGRADE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method};

use super::Failure;

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Rejects DNS rebinding, where a foreign name resolves to loopback. Any port will do, because `ssh -L` may change it.
pub(super) fn check_host(headers: &HeaderMap) -> Result<(), Failure> {
    let host = text(headers, HOST.as_str()).and_then(|host| host.parse::<Authority>().ok());
    match host.as_ref().map(Authority::host) {
        Some("127.0.0.1" | "localhost" | "[::1]") => Ok(()),
        _ => Err(Failure::not_allowed("this proxy serves only 127.0.0.1 and localhost")),
    }
}

/// Rejects requests from other origins. SameSite does not: to a browser, every port of loopback is the same site.
pub(super) fn check_origin(method: &Method, headers: &HeaderMap) -> Result<(), Failure> {
    let is_own = match text(headers, ORIGIN.as_str()) {
        Some(origin) => origin.strip_prefix("http://") == text(headers, HOST.as_str()),
        // A WebSocket can carry no header of ours, so its origin is all that there is to check.
        None => !headers.contains_key(UPGRADE),
    };
    if !is_own || matches!(text(headers, "sec-fetch-site"), Some("cross-site" | "same-site")) {
        return Err(Failure::not_allowed("request from another origin"));
    }
    if !matches!(*method, Method::GET | Method::HEAD) && !headers.contains_key("holdfast-csrf") {
        return Err(Failure::not_allowed("a write needs the header `Holdfast-Csrf: 1`"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.split(';').filter_map(|line| line.split_once('='));
        pairs
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn only_loopback_names_are_served() {
        for (lines, allowed) in [
            ("host=127.0.0.1:81", true),
            ("host=localhost:9000", true),
            ("host=localhost", true),
            ("host=127.0.0.1.example.com:81", false),
            ("host=example.com", false),
            ("", false),
        ] {
            assert_eq!(check_host(&headers(lines)).is_ok(), allowed, "{lines}");
        }
    }

    #[test]
    fn only_the_consoles_own_requests_pass() {
        for (method, lines, allowed) in [
            (Method::GET, "", true),
            (Method::GET, "sec-fetch-site=none", true),
            (Method::GET, "sec-fetch-site=same-site", false),
            (Method::GET, "upgrade=websocket", false),
            (Method::GET, "upgrade=websocket;origin=http://127.0.0.1:81", true),
            (Method::GET, "upgrade=websocket;origin=http://127.0.0.1:82", false),
            (Method::POST, "origin=http://127.0.0.1:81", false),
            (Method::POST, "origin=http://127.0.0.1:81;holdfast-csrf=1", true),
            (Method::POST, "origin=null;holdfast-csrf=1", false),
        ] {
            let headers = headers(&format!("host=127.0.0.1:81;{lines}"));
            assert_eq!(check_origin(&method, &headers).is_ok(), allowed, "{method} {lines}");
        }
    }
}
