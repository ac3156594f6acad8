//! Serves an app under `/services/TENANT/NAME`, although it expects to be at the root of its host.

use std::borrow::Cow;

use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue, LOCATION, REFERER};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode, Uri};
use percent_encoding::percent_decode_str;

use crate::error::Error;
use crate::headers;

const SERVICES: &str = "/services/";
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
/// Gradio ignores `X-Forwarded-Prefix`. It reads its URL from here, unless there is an `X-Forwarded-Host`.
const GRADIO_SERVER: HeaderName = HeaderName::from_static("x-gradio-server");

/// Splits `/services/TENANT/NAME/REST?QUERY` after `NAME`.
fn split(target: &str) -> Option<(&str, &str)> {
    let name = SERVICES.len() + target.strip_prefix(SERVICES)?.find('/')? + 1;
    Some(target.split_at(target[name..].find(['/', '?']).map_or(target.len(), |end| name + end)))
}

fn target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("", |target| target.as_str())
}

/// Returns the `TENANT/NAME` in a path.
pub(super) fn service(uri: &Uri) -> Option<Cow<'_, str>> {
    let (prefix, _) = split(uri.path())?;
    percent_decode_str(&prefix[SERVICES.len()..]).decode_utf8().ok()
}

/// Returns what follows the host in a URL, if that is `host`.
fn on_host<'a>(url: &'a str, host: &str) -> Option<&'a str> {
    let url = ["https://", "http://", "//"]
        .iter()
        .find_map(|scheme| url.strip_prefix(scheme))?;
    let (authority, rest) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
    let [authority, host] = [authority, host].map(|name| name.trim_end_matches(":443"));
    authority.eq_ignore_ascii_case(host).then_some(rest)
}

fn redirect(location: String) -> Option<Response<Bytes>> {
    let response = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
    response.header(LOCATION, location).body(Bytes::new()).ok()
}

/// Adds the slash that a page's relative links need. API clients, which may not follow redirects, are served without it.
pub(super) fn add_slash(head: &Parts) -> Option<Response<Bytes>> {
    let (prefix, query) = split(target(&head.uri)).filter(|(_, rest)| !rest.starts_with('/'))?;
    if head.method != Method::GET || head.headers.get("sec-fetch-mode")? != "navigate" {
        return None;
    }
    redirect(format!("./{}/{query}", prefix.rsplit('/').next()?))
}

/// Sends a page's request for an absolute path, such as FastAPI's `/openapi.json`, back into the page's service.
pub(super) fn return_to_referrer(head: &Parts) -> Option<Response<Bytes>> {
    let page = head.headers.get(REFERER)?.to_str().ok()?;
    let (prefix, _) = split(on_host(page, headers::host(&head.headers))?)?;
    redirect([prefix, target(&head.uri)].concat())
}

/// A service's URL as one client sees it.
pub(super) struct Mount(HeaderValue);

impl Mount {
    /// Moves the prefix from a request's path to its headers. `public` is the configured URL of the gateway.
    pub(super) fn enter(head: &mut Parts, public: Option<&str>) -> Result<Self, Error> {
        let (prefix, rest) = split(target(&head.uri)).ok_or(Error::Path)?;
        let host = headers::host(&head.headers);
        let (url, outer) = match public.and_then(|url| Some((url, on_host(url, host)?))) {
            Some((url, path)) => ([url.trim_end_matches('/'), prefix].concat(), path.trim_end_matches('/')),
            None => (["https://", host, prefix].concat(), ""),
        };
        let url = Bytes::from(url);
        let value = |bytes: Bytes| HeaderValue::from_maybe_shared(bytes).map_err(|_| Error::Path);
        let (path, url) = (value(url.slice(url.len() - prefix.len() - outer.len()..))?, value(url)?);
        let rest = if rest.starts_with('/') {
            rest.parse()
        } else {
            format!("/{rest}").parse()
        };
        head.uri = rest.map_err(|_| Error::Path)?;
        if head
            .headers
            .get(FORWARDED_HOST)
            .is_some_and(|forwarded| forwarded == host)
        {
            head.headers.remove(FORWARDED_HOST);
        }
        head.headers.insert(FORWARDED_PREFIX, path);
        head.headers.insert(GRADIO_SERVER, url.clone());
        Ok(Self(url))
    }

    /// Keeps a response's `Location` inside the service.
    pub(super) fn leave(&self, response: &mut HeaderMap) {
        if let Some(location) = response.get_mut(LOCATION)
            && let Some(inside) = self.relocate(location)
        {
            *location = inside;
        }
    }

    fn relocate(&self, location: &HeaderValue) -> Option<HeaderValue> {
        let (url, location) = (
            str::from_utf8(self.0.as_bytes()).ok()?,
            str::from_utf8(location.as_bytes()).ok()?,
        );
        let (_, address) = url.split_once("://")?;
        let (host, prefix) = address.split_at(address.find('/')?);
        let (base, path) = match location.starts_with('/') && !location.starts_with("//") {
            true => (prefix, location),
            false => (url, on_host(location, host)?),
        };
        // The app knows its prefix, or points to another service of its tenant.
        let [tenant, decoded] =
            [&prefix[..=prefix.rfind('/')?], path].map(|text| percent_decode_str(text).decode_utf8_lossy());
        if decoded.starts_with(&*tenant) {
            return None;
        }
        [base, path].concat().try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn head(url: &str) -> Parts {
        hyper::Request::get(url)
            .header("host", "gw")
            .body(())
            .unwrap()
            .into_parts()
            .0
    }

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
            let mut head = head(url);
            let name = service(&head.uri).map(Cow::into_owned);
            assert_eq!(Mount::enter(&mut head, None).is_ok(), name.is_some());
            assert_eq!(name.map(|name| format!("{name} {}", head.uri)).as_deref(), parts);
        }
    }

    #[test]
    fn only_redirects_that_would_lose_the_prefix_are_rewritten() {
        let mount = Mount::enter(&mut head("/services/t/a/x"), None).unwrap();
        for (location, rewritten) in [
            ("/login?next=/", Some("/services/t/a/login?next=/")),
            ("/services/list", Some("/services/t/a/services/list")),
            ("http://GW/x/", Some("https://gw/services/t/a/x/")),
            ("//gw:443?x", Some("https://gw/services/t/a?x")),
            ("https://gw/services/t/a/x", None),
            ("/services/%74/b", None),
            ("https://gw:8443/", None),
            ("//gw.example/", None),
            ("next", None),
        ] {
            let found = mount.relocate(&HeaderValue::from_static(location));
            assert_eq!(found, rewritten.map(HeaderValue::from_static), "{location}");
        }
    }

    #[test]
    fn a_load_balancers_path_is_part_of_the_prefix_on_its_host() {
        for (public, prefix) in [
            ("https://gw/ai/", "/ai/services/t/a"),
            ("https://lb/ai", "/services/t/a"),
        ] {
            let mut head = head("/services/t/a/x");
            Mount::enter(&mut head, Some(public)).unwrap();
            assert_eq!(head.headers[FORWARDED_PREFIX], prefix);
        }
    }
}
