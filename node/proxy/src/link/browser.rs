//! Isolates links from each other in browsers, which treat them all as same-site, and hides Holdfast's credentials from
//! workloads.

use hyper::header::{COOKIE, EXPECT, HOST, HeaderValue, ORIGIN, SET_COOKIE};
use hyper::{HeaderMap, Method, Request, Uri};

use super::page::Page;
use crate::headers::{FORWARDED_PROTO, remove_credentials, remove_hop_by_hop};

/// Returns the ticket in a sign-in URL.
pub fn ticket(uri: &Uri) -> Option<&str> {
    uri.path().strip_prefix(super::TICKET_PATH)
}

fn parts(line: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    line.as_bytes().split(|byte| *byte == b';').map(<[u8]>::trim_ascii)
}

fn joined<'a>(parts: impl Iterator<Item = &'a [u8]>) -> Option<HeaderValue> {
    let line = HeaderValue::from_bytes(&Vec::from_iter(parts).join(&b"; "[..]));
    line.ok().filter(|line| !line.is_empty())
}

pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut pairs = headers.get_all(COOKIE).iter().flat_map(parts);
    pairs.find_map(|pair| std::str::from_utf8(pair).ok()?.strip_prefix(name)?.strip_prefix('='))
}

/// Whether a cookie is Holdfast's. Cookies ignore ports, so on loopback this includes the cookie of `holdfast console`.
fn is_ours(pair: &[u8]) -> bool {
    pair.strip_prefix(b"__Host-").unwrap_or(pair).starts_with(b"holdfast-")
}

/// Lets other origins navigate to a private link, and nothing else. SameSite does not stop a sibling host.
pub fn check_origin<B>(request: &Request<B>, scheme: &str) -> Result<(), Page> {
    let text = |name: &str| Some(request.headers().get(name)?.to_str().unwrap_or_default());
    let is_allowed = match text("sec-fetch-site") {
        Some("same-origin" | "none") => true,
        Some(_) => request.method() == Method::GET && text("sec-fetch-dest") == Some("document"),
        // Chromium's WebSockets, old browsers, and programs.
        None => text(ORIGIN.as_str()).is_none_or(|origin| {
            origin.eq_ignore_ascii_case(&format!("{scheme}://{}", text(HOST.as_str()).unwrap_or_default()))
        }),
    };
    is_allowed.then_some(()).ok_or(Page::CrossOrigin)
}

pub fn prepare_request(headers: &mut HeaderMap, scheme: &'static str) {
    remove_hop_by_hop(headers);
    remove_credentials(headers);
    let kept = joined(
        headers
            .get_all(COOKIE)
            .iter()
            .flat_map(parts)
            .filter(|pair| !is_ours(pair)),
    );
    for name in [
        COOKIE.as_str(),
        EXPECT.as_str(),
        "forwarded",
        "x-forwarded-host",
        "x-forwarded-prefix",
        "x-gradio-server",
        "x-real-ip",
    ] {
        headers.remove(name);
    }
    headers.extend(kept.map(|line| (COOKIE, line)));
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));
}

/// Confines a response to its own host.
pub fn prepare_response(headers: &mut HeaderMap, public: bool) {
    remove_hop_by_hop(headers);
    let is_domain = |attribute: &[u8]| attribute.to_ascii_lowercase().starts_with(b"domain");
    let confined = headers.get_all(SET_COOKIE).iter().filter_map(|line| {
        let mut parts = parts(line);
        let pair = parts.next().filter(|pair| !is_ours(pair) && !pair.starts_with(b"="))?;
        joined(
            [pair]
                .into_iter()
                .chain(parts.filter(|attribute| !is_domain(attribute))),
        )
    });
    let confined: Vec<_> = confined.map(|line| (SET_COOKIE, line)).collect();
    headers.remove(SET_COOKIE);
    headers.extend(confined);
    // This header would delete the cookies of every host in the domain.
    headers.remove("clear-site-data");
    if !public {
        // Siblings share the browser's cache, where `check_origin` does not see their requests.
        headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
        headers.append(
            "content-security-policy",
            HeaderValue::from_static("frame-ancestors 'self'"),
        );
        headers.remove("access-control-allow-origin");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.split('|').filter_map(|line| line.split_once(": "));
        pairs
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn other_origins_may_only_navigate() {
        for (method, lines, allowed) in [
            (Method::POST, "", true),
            (Method::POST, "sec-fetch-site: same-origin|origin: null", true),
            (Method::GET, "sec-fetch-site: cross-site|sec-fetch-dest: document", true),
            (
                Method::POST,
                "sec-fetch-site: same-site|sec-fetch-dest: document",
                false,
            ),
            (Method::GET, "sec-fetch-site: same-site|sec-fetch-dest: iframe", false),
            (Method::GET, "origin: https://a.apps.test", true),
            (Method::GET, "origin: https://b.apps.test", false),
            (Method::GET, "origin: null", false),
        ] {
            let mut request = Request::builder().method(method).body(()).unwrap();
            *request.headers_mut() = headers(&format!("host: a.apps.test|{lines}"));
            assert_eq!(check_origin(&request, "https").is_ok(), allowed, "{lines}");
        }
    }

    #[test]
    fn a_workload_sees_and_sets_only_its_own_cookies() {
        let mut sent = headers("cookie: a=1; __Host-holdfast-link=x|cookie: holdfast-console-81=y; b=2");
        prepare_request(&mut sent, "https");
        assert_eq!(Vec::from_iter(sent.get_all(COOKIE)), ["a=1; b=2"]);
        let mut set = headers(
            "set-cookie: domain=1; DOMAIN =apps.test; Path=/|set-cookie: __Host-holdfast-link=x|set-cookie: b=2",
        );
        prepare_response(&mut set, true);
        assert_eq!(Vec::from_iter(set.get_all(SET_COOKIE)), ["domain=1; Path=/", "b=2"]);
    }
}
