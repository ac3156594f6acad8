//! Rewrites the headers of proxied requests and responses.

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::AUTHORIZATION;
use hyper::header::{
    ACCEPT_ENCODING, CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderName, HeaderValue, LOCATION,
    PROXY_AUTHORIZATION, SET_COOKIE, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, Version};

/// Where Anthropic's clients send their key.
pub const API_KEY: HeaderName = HeaderName::from_static("x-api-key");
/// Browsers send the console's cookies to every port of its host.
const CONSOLE_COOKIE: &[u8] = b"__Host-holdfast-";
static HOP_BY_HOP: [HeaderName; 6] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
];
pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Removes the headers that concern one connection (RFC 9110, section 7.6.1), except for the two of a WebSocket handshake.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_hop_by_hop = |name: &HeaderName| HOP_BY_HOP.contains(name);
    if !headers.keys().any(is_hop_by_hop) {
        return;
    }
    let is_websocket = headers
        .get(UPGRADE)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let named = headers
        .get_all(CONNECTION)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let named: Vec<HeaderName> = named
        .filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok())
        .collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
    if is_websocket {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    }
}

/// Formats a client's address for a forwarding header.
pub fn client_address(ip: IpAddr) -> Option<HeaderValue> {
    HeaderValue::try_from(ip.to_canonical().to_string()).ok()
}

/// The host that a request is addressed to. HTTP/1.0 clients may name none.
pub fn host(headers: &HeaderMap) -> &str {
    headers
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or("localhost")
}

/// Turns a client's request into one for an instance. No credential of the cluster is left in it.
pub fn prepare_request(head: &mut Parts, client: &HeaderValue, body_bytes: u64) {
    let headers = &mut head.headers;
    let has_body = body_bytes > 0 || headers.contains_key(CONTENT_LENGTH) || headers.contains_key(TRANSFER_ENCODING);
    remove_hop_by_hop(headers);
    for name in [PROXY_AUTHORIZATION, EXPECT] {
        headers.remove(name);
    }
    remove_credentials(headers);
    if headers.contains_key(COOKIE) {
        let pairs = headers
            .get_all(COOKIE)
            .iter()
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let kept: Vec<&[u8]> = pairs
            .map(<[u8]>::trim_ascii)
            .filter(|pair| !pair.starts_with(CONSOLE_COOKIE))
            .collect();
        let kept = HeaderValue::from_bytes(&kept.join(&b"; "[..]))
            .ok()
            .filter(|value| !value.is_empty());
        headers.remove(COOKIE);
        headers.extend(kept.map(|value| (COOKIE, value)));
    }
    if head.method == Method::POST {
        // The token counts in a compressed response could not be read.
        headers.remove(ACCEPT_ENCODING);
    }
    if has_body {
        headers.insert(CONTENT_LENGTH, body_bytes.into());
    }
    headers.entry(HOST).or_insert(HeaderValue::from_static("localhost"));
    headers.insert(FORWARDED_FOR, client.clone());
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static("https"));
    head.version = Version::HTTP_11;
}

/// Turns an instance's response into one for the client. Drops console cookies, so that an app cannot sign a browser in
/// to the console.
pub fn prepare_response(headers: &mut HeaderMap) {
    remove_hop_by_hop(headers);
    if !headers.contains_key(SET_COOKIE) {
        return;
    }
    let is_harmless = |line: &&HeaderValue| memchr::memmem::find(line.as_bytes(), CONSOLE_COOKIE).is_none();
    let kept: Vec<HeaderValue> = headers
        .get_all(SET_COOKIE)
        .iter()
        .filter(is_harmless)
        .cloned()
        .collect();
    headers.remove(SET_COOKIE);
    for line in kept {
        headers.append(SET_COOKIE, line);
    }
}

/// Rewrites a redirect that an app has built from the name in `Host` and its own scheme and port, as nginx does.
pub fn restore_origin(response: &mut HeaderMap, scheme: &str, host: &str, is_own: impl Fn(u16) -> bool) {
    let rewrite = |location: &HeaderValue| {
        let url = str::from_utf8(location.as_bytes()).ok()?.strip_prefix("http://")?;
        let (authority, rest) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
        let (named, public) = (authority.parse::<Authority>().ok()?, host.parse::<Authority>().ok()?);
        let is_inside = named.host().eq_ignore_ascii_case(public.host()) && is_own(named.port_u16().unwrap_or(80));
        (is_inside || named == public)
            .then(|| format!("{scheme}://{host}{rest}"))?
            .try_into()
            .ok()
    };
    if let Some(location) = response.get(LOCATION).and_then(rewrite) {
        response.insert(LOCATION, location);
    }
}

/// Whether a header contains a key or token, even one that is quoted, truncated, part of a list or a Basic password.
fn has_credential(value: &HeaderValue) -> bool {
    let is_start = |text: &[u8]| matches!(text, [b'h', b'f', b'a' | b'k', b'.', id @ .., b'.'] if id.iter().all(u8::is_ascii_hexdigit));
    let contains = |text: &[u8]| text.windows("hfk.0123456789abcdef.".len()).any(is_start);
    let last_word = value.as_bytes().rsplit(|byte| *byte == b' ').next().unwrap_or_default();
    contains(value.as_bytes()) || STANDARD.decode(last_word).is_ok_and(|text| contains(&text))
}

/// Removes Holdfast's keys and tokens, and leaves the app's own.
pub fn remove_credentials(headers: &mut HeaderMap) {
    for name in [AUTHORIZATION, API_KEY] {
        if headers.get_all(&name).iter().any(has_credential) {
            headers.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_to_the_apps_own_port_returns_to_the_gateway() {
        for (port, location, expected) in [
            (80, "http://gw/sub/", "https://gw:7443/sub/"),
            (8080, "http://GW:8080?a", "https://gw:7443?a"),
            (8080, "http://gw:7443/a", "https://gw:7443/a"),
            (8080, "http://gw/", "http://gw/"),
            (80, "http://gw.example/", "http://gw.example/"),
        ] {
            let mut headers = HeaderMap::from_iter([(LOCATION, HeaderValue::from_static(location))]);
            restore_origin(&mut headers, "https", "gw:7443", |named| named == port);
            assert_eq!(headers[LOCATION], expected);
        }
    }
}
