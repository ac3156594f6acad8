//! Serves a cluster's console on loopback over plain HTTP, so that a browser needs neither the cluster CA nor the token.
//!
//! A one-time link is exchanged for a cookie of this proxy. Requests with that cookie go to a node with the CLI's token.

mod guard;
mod sessions;
mod upstream;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, LOCATION, SET_COOKIE, TRANSFER_ENCODING};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::serve::ListenerExt;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_client::wire::problem::{Problem, code};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use self::sessions::{Session, Sessions};
pub use self::upstream::Upstream;
use crate::response::{self, harden};

/// Largest request body. It is held in memory, so that it can be sent to a second node.
const BODY_BYTES_MAX: usize = 64 << 20;

/// A proxy that listens on 127.0.0.1.
pub struct Proxy {
    listener: TcpListener,
    shared: Arc<ProxyState>,
}

/// Issues the links of a [`Proxy`].
pub struct Links(Arc<ProxyState>);

struct ProxyState {
    port: u16,
    sessions: Sessions,
    upstream: Upstream,
}

/// An error of the proxy itself, in the API's format.
struct Failure(Box<Problem>);

impl Failure {
    fn new(status: StatusCode, code: &str, detail: impl AsRef<str>) -> Self {
        Self(Box::new(response::problem(status, code, detail.as_ref())))
    }

    fn not_allowed(detail: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, code::NOT_ALLOWED, detail)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        response::of_problem(&self.0)
    }
}

impl Links {
    /// Returns a link that signs one browser in. It replaces an earlier link that was not used.
    pub fn issue(&self) -> String {
        format!("http://127.0.0.1:{}/link/{}", self.0.port, self.0.sessions.issue_link())
    }
}

impl Proxy {
    /// Listens on `port`, or on a free one for 0.
    ///
    /// # Errors
    /// When the port cannot be used.
    pub async fn bind(port: u16, upstream: Upstream) -> io::Result<(Self, Links)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let port = listener.local_addr()?.port();
        let shared = Arc::new(ProxyState {
            port,
            sessions: Sessions::new(port),
            upstream,
        });
        let links = Links(shared.clone());
        Ok((Self { listener, shared }, links))
    }

    /// Serves until it is dropped.
    ///
    /// # Errors
    /// When the listener fails.
    pub async fn serve(self) -> io::Result<()> {
        let router = Router::new().fallback(respond).layer(from_fn(harden));
        // Without TCP_NODELAY, a terminal's echo can wait for an ACK.
        let listener = self.listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        axum::serve(listener, router.with_state(self.shared)).await
    }
}

async fn respond(State(shared): State<Arc<ProxyState>>, mut request: Request) -> Result<Response, Failure> {
    let upgrade = hyper::upgrade::on(&mut request);
    let (mut head, body) = request.into_parts();
    guard::check_host(&head.headers)?;
    let path = head.uri.path().to_owned();
    if head.method == Method::GET {
        if let Some(link) = path.strip_prefix("/link/") {
            // A used link also redirects to the console, which shows sign-in instructions to a browser without the
            // cookie.
            let cookie = shared.sessions.redeem(link).map(|cookie| [(SET_COOKIE, cookie)]);
            return Ok((StatusCode::SEE_OTHER, cookie, [(LOCATION, "/")], ()).into_response());
        }
        if path == "/" || path == "/licenses.txt" || path.starts_with("/assets/") {
            let response = shared.upstream.send(&head, None).await?;
            let (status, headers) = (response.status(), forwarded_headers(&response));
            return Ok((status, headers, Body::from_stream(response.bytes_stream())).into_response());
        }
    }
    let session = shared.sessions.find(&head.headers).ok_or_else(link_required)?;
    guard::check_origin(&head.method, &head.headers)?;
    if path == "/v1/session" && head.method == Method::POST {
        return Err(link_required());
    }
    if path == "/v1/session" && head.method == Method::DELETE {
        // Forwarding it would revoke the CLI's token.
        let cookie = [(SET_COOKIE, shared.sessions.end(&session))];
        head.method = Method::GET;
        let response = shared.upstream.send(&head, Some(Default::default())).await?;
        let (status, headers) = (response.status(), forwarded_headers(&response));
        return Ok((status, headers, cookie, Body::from_stream(response.bytes_stream())).into_response());
    }
    let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|_| {
        let detail = format!("request body is incomplete or over {} MiB", BODY_BYTES_MAX >> 20);
        Failure::new(StatusCode::PAYLOAD_TOO_LARGE, code::TOO_LARGE, detail)
    })?;
    Ok(relay(shared.upstream.send(&head, Some(body)).await?, upgrade, session))
}

/// Relays a response or a WebSocket until the session ends.
fn relay(response: reqwest::Response, browser: OnUpgrade, session: Session) -> Response {
    let (status, headers) = (response.status(), forwarded_headers(&response));
    let ended = session.ended().shared();
    if status == StatusCode::SWITCHING_PROTOCOLS {
        tokio::spawn(async move {
            if let (Ok(browser), Ok(mut node)) = tokio::join!(browser, response.upgrade()) {
                let mut browser = TokioIo::new(browser);
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut browser, &mut node) => {}
                    () = ended => {}
                }
            }
        });
        return (status, headers).into_response();
    }
    let data = response
        .bytes_stream()
        .map_err(io::Error::other)
        .take_until(ended.clone());
    // End with an error, so that an interrupted download does not look complete.
    let abort = stream::once(async move { ended.now_or_never() })
        .filter_map(async |ended| ended.map(|()| Err(io::Error::other("signed out"))));
    (status, headers, Body::from_stream(data.chain(abort))).into_response()
}

fn forwarded_headers(response: &reqwest::Response) -> HeaderMap {
    let mut headers = response.headers().clone();
    // A node's cookie holds a token.
    headers.remove(SET_COOKIE);
    headers.remove(TRANSFER_ENCODING);
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        headers.remove(CONNECTION);
    }
    headers
}

fn link_required() -> Failure {
    let detail = "open a link from `holdfast console`; press Enter in its terminal for a new one";
    Failure::new(StatusCode::UNAUTHORIZED, "link-required", detail)
}
