//! Ends open streams when their token is revoked or expires.

use std::io;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::{StreamExt, stream};

use crate::Api;
use crate::auth::{Caller, holds_for, token_time};

/// How often a silent stream checks its token. Waking every stream for every commit would cost more.
pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(1);

fn is_valid(api: &Api, caller: &Caller) -> bool {
    let parts = api.parts();
    holds_for(&parts.committed.state(), caller, token_time(api)).is_some()
}

/// Completes when the caller's token is no longer valid.
pub(crate) async fn ended(api: &Api, caller: &Caller) {
    while is_valid(api, caller) {
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Aborts a streamed response, such as logs or a download, so that the client does not take it for complete.
pub(crate) async fn guard(State(api): State<Api>, request: Request, next: Next) -> Response {
    // An event stream ends by itself, with a note that says why.
    let is_events = request.uri().path() == "/v1/events";
    let caller = request.extensions().get::<Caller>().filter(|_| !is_events).cloned();
    let response = next.run(request).await;
    let Some(caller) = caller.filter(|_| response.body().size_hint().exact().is_none()) else {
        return response;
    };
    response.map(|body| {
        let state = (body.into_data_stream(), api, caller);
        Body::from_stream(stream::try_unfold(state, |(mut data, api, caller)| async move {
            let next = tokio::select! {
                biased;
                next = data.next() => Some(next),
                () = ended(&api, &caller) => None,
            };
            match next {
                Some(None) => Ok(None),
                Some(Some(bytes)) if is_valid(&api, &caller) => Ok(Some((bytes?, (data, api, caller)))),
                _ => Err(axum::Error::new(io::Error::other(
                    "the token was revoked or has expired",
                ))),
            }
        }))
    })
}
