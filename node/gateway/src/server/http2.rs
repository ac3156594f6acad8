//! Serves one HTTP/2 connection, within the limits that HTTP/1.1 has. The rest of the gateway sees only HTTP/1.1 requests.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::Either;
use holdfast_net::connection_limit::ConnectionPermit;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_LENGTH, COOKIE, HOST, HeaderValue, RETRY_AFTER, TRANSFER_ENCODING};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;

use super::client::{Client, CountedBody};
use super::stall::{Executor, WatchedBody};
use super::{HEAD_TIMEOUT, Stream, finish};
use crate::link::Domain;
use crate::upload::Upload;
use crate::upstream::BUFFER_BYTES;

/// Concurrent requests on one connection: enough to fill an instance with the default `--max-concurrency`.
const STREAMS_MAX: u32 = 256;
/// Bounds a connection's unread request bodies.
const WINDOW_BYTES: u32 = 1 << 20;
/// Smaller than the connection window, so that one unread upload does not block the other streams.
const STREAM_WINDOW_BYTES: u32 = WINDOW_BYTES / 4;

pub(super) async fn serve(stream: Stream, client: &Arc<Client>, extra_permit: impl Fn() -> Option<ConnectionPermit>) {
    let server_name = stream.get_ref().1.server_name();
    let is_wildcard = server_name.is_some_and(|name| is_in_link_domain(client, name));
    // The connection's permit covers one request. Each further concurrent request counts as a connection.
    let first = Arc::new(Semaphore::new(1));
    let service = service_fn(|request| {
        let permit = match first.clone().try_acquire_owned() {
            Ok(first) => Some(Arc::new(Either::Left(first))),
            Err(_) => extra_permit().map(|permit| Arc::new(Either::Right(permit))),
        };
        let client = client.clone();
        async move {
            let response = match permit {
                Some(_) => respond(&client, is_wildcard, request).await,
                None => Err(StatusCode::SERVICE_UNAVAILABLE),
            };
            Ok::<_, Infallible>(
                response
                    .unwrap_or_else(rejection)
                    .map(|body| WatchedBody { body, permit }),
            )
        }
    });
    let mut http = Builder::new(Executor);
    // Extended CONNECT stays off, so browsers open WebSockets on an HTTP/1.1 connection.
    http.max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(BUFFER_BYTES as u32)
        .max_send_buf_size(BUFFER_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = &mut connection => return,
        () = client.context.lifecycle.closing.child_token().cancelled_owned() => {}
        () = client.requests.idle(HEAD_TIMEOUT) => {}
    }
    connection.as_mut().graceful_shutdown();
    finish(connection, client).await;
}

async fn respond(
    client: &Client,
    is_wildcard: bool,
    mut request: Request<Incoming>,
) -> Result<Response<CountedBody>, StatusCode> {
    // Browsers coalesce connections for all names in a certificate. Another name, such as the console's, may belong to another
    // server behind a load balancer that routes by SNI. 421 makes them connect again.
    if is_wildcard
        && request
            .uri()
            .host()
            .is_some_and(|host| !is_in_link_domain(client, host))
    {
        return Err(StatusCode::MISDIRECTED_REQUEST);
    }
    to_http1(&mut request).ok_or(StatusCode::BAD_REQUEST)?;
    let is_head = request.method() == Method::HEAD;
    let response = client.respond(request.map(Upload::lingering)).await;
    // hyper omits this body only in HTTP/1.1.
    Ok(response.map(|body| if is_head { Bytes::new().into() } else { body }))
}

fn is_in_link_domain(client: &Client, host: &str) -> bool {
    let (host, domain) = (host.trim_end_matches('.'), Domain::of(&client.context.parts.config));
    domain.is_some_and(|domain| host.to_ascii_lowercase().ends_with(&domain.host("")))
}

fn rejection(status: StatusCode) -> Response<CountedBody> {
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = status;
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(1));
    }
    response
}

/// Converts a request as RFC 9113 sections 8.2.3 and 8.3.1 require. `None` if it has no path, as for `CONNECT`.
fn to_http1(request: &mut Request<impl Body>) -> Option<()> {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    *request.uri_mut() = uri
        .path_and_query
        .filter(|target| target.as_str().starts_with('/'))?
        .into();
    *request.version_mut() = Version::HTTP_11;
    let (length, has_ended) = (request.body().size_hint().exact(), request.body().is_end_stream());
    let headers = request.headers_mut();
    if let Some(authority) = uri.authority {
        let host = Some(authority.as_str()).filter(|host| !host.contains('@'))?;
        headers.insert(HOST, HeaderValue::from_str(host).ok()?);
    }
    let cookies = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes));
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..])).ok()?;
        headers.insert(COOKIE, joined);
    }
    // HTTP/1.1 frames a body by its headers, so they must be there and unambiguous.
    if headers.contains_key(CONTENT_LENGTH) {
        headers.insert(CONTENT_LENGTH, length?.into());
    } else if !has_ended {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    Some(())
}
