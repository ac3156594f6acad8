//! Omits the holes of sparse files from archives, for clients that accept [`zeros::CODING`].

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::TryStreamExt as _;
use holdfast_base::zeros;

pub(crate) async fn encode_response(request: Request, next: Next) -> Response {
    let accepted = request
        .headers()
        .get(ACCEPT_ENCODING)
        .is_some_and(|coding| coding == zeros::CODING);
    let response = next.run(request).await;
    let is_archive = response
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind == "application/x-tar");
    if !accepted || !is_archive || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    parts
        .headers
        .insert(CONTENT_ENCODING, HeaderValue::from_static(zeros::CODING));
    let encoded = body.into_data_stream().map_ok(|piece| zeros::encode(&piece));
    Response::from_parts(parts, Body::from_stream(encoded))
}
