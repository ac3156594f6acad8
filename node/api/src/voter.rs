//! Requests that need a voter, because only voters have the providers' settings.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::problem::code;

use crate::problem::Failure;
use crate::{Api, body, worker};

pub(crate) fn is_voter(api: &Api) -> bool {
    let parts = api.parts();
    parts.committed.state().cluster.voters.contains(&parts.node)
}

pub(crate) async fn relay(api: &Api, request: Request) -> Result<Response, Failure> {
    let (head, unread) = request.into_parts();
    let bytes = body::read(api, Request::from_parts(head.clone(), unread)).await?;
    if head.headers.contains_key(FORWARDED) {
        return Err(Failure::new(
            StatusCode::SERVICE_UNAVAILABLE,
            code::BUSY,
            "the leader is changing; retry",
        ));
    }
    worker::relay(api, Request::from_parts(head, bytes.into())).await
}
