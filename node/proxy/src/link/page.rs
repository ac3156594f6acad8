//! The status pages that a link shows in place of its workload. They are constant, so they leak no data and reflect no
//! input.

use http_body_util::{BodyExt, Full};
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION, REFRESH, RETRY_AFTER, SET_COOKIE};
use hyper::http::response::Builder;
use hyper::{Response, StatusCode};
use serde::{Deserialize, Serialize};

use crate::upstream::Body;

const STYLE: &str =
    ":root{color-scheme:light dark}body{font:16px/1.5 system-ui;max-width:36em;margin:20vh auto;padding:0 1em}";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Page {
    Unknown,
    SignedOut,
    SignedOutLocally,
    SignedOutOfService,
    CrossOrigin,
    Stopped,
    Ended,
    Waiting,
    Starting,
    Busy,
    Failed,
    Disconnected,
    Crashing,
}

impl Page {
    /// The status, the seconds after which it reloads, the heading and the advice.
    #[rustfmt::skip]
    fn content(self) -> (u16, Option<u16>, &'static str, &'static str) {
        match self {
            Self::Unknown => (404, None, "No such link", "Check the address. Its workspace may have been deleted, or started without this port."),
            Self::SignedOut => (403, None, "You are not signed in", "This link is private. Open it from the console, or run <code>holdfast open NAME</code>."),
            Self::SignedOutLocally => (403, None, "You are not signed in", "Press Enter in the terminal of <code>holdfast open</code> for a new link."),
            Self::SignedOutOfService => (403, None, "You are not signed in", "This service is not public. Open it from the console, or run <code>holdfast service open NAME</code>."),
            Self::CrossOrigin => (403, None, "Request from another page", "Other pages cannot use or embed a private link."),
            Self::Stopped => (503, Some(10), "This workspace is stopped", "Start it in the console, or run <code>holdfast workspace start NAME</code>."),
            Self::Ended => (410, None, "This lease has ended", "Its link ended with it."),
            Self::Waiting => (503, Some(2), "Waiting for a node", "The workload is queued, starting or moving. See <code>holdfast why NAME</code>."),
            Self::Starting => (503, Some(2), "Still starting", "Nothing listens on this port yet. A first start may take minutes to install the program. See its logs in the console, or with <code>holdfast logs</code>."),
            Self::Crashing => (503, Some(10), "The program failed to start", "Its installation failed or it exited, and it is being retried. Its logs say why: see them in the console, or with <code>holdfast logs</code>."),
            Self::Busy => (429, Some(5), "Too many connections", "This tenant's links have reached their limit of open requests."),
            Self::Failed => (502, None, "No response", "The program closed the connection, or does not speak plain HTTP. See its logs in the console, or with <code>holdfast logs</code>."),
            Self::Disconnected => (503, Some(2), "Still starting, or stopped", "The port does not respond. The terminal of <code>holdfast open</code> says why."),
        }
    }

    pub fn response(self) -> Response<Body> {
        let (status, reload_s, title, advice) = self.content();
        let mut head = Response::builder().status(status);
        let mut html = format!(
            "<!doctype html><html lang=en><meta name=viewport content='width=device-width'><title>{title}</title>\
             <style>{STYLE}</style>\n<h1>{title}</h1>\n<p>{advice}</p>\n"
        );
        if let Some(seconds) = reload_s {
            head = head.header(REFRESH, seconds).header(RETRY_AFTER, seconds);
            html.push_str("<p>This page reloads by itself.</p>\n");
        }
        finish(head, html)
    }
}

/// Removes the ticket from the URL. If it has expired, a signed-in browser continues, and any other gets sign-in instructions.
pub fn home(cookie: Option<String>) -> Response<Body> {
    let mut head = Response::builder().status(StatusCode::SEE_OTHER).header(LOCATION, "/");
    if let Some(cookie) = cookie {
        // A strict cookie would be withheld after a click in the console, which is another site.
        head = head.header(SET_COOKIE, format!("{cookie}; Path=/; HttpOnly; SameSite=Lax"));
    }
    finish(head, String::new())
}

fn finish(head: Builder, html: String) -> Response<Body> {
    head.header(CONTENT_TYPE, "text/html; charset=utf-8")
        .header(CACHE_CONTROL, "no-store")
        .header(CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'")
        .body(Full::from(html).map_err(|never| match never {}).boxed_unsync())
        .expect("the headers are constants, or a cookie that was made here")
}
