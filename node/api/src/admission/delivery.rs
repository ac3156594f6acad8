//! Delivers every large or streamed response under a [`Permit`], whether or not its handler has asked for one.
//!
//! A task of its own reads the body, because hyper stops polling one whose client stops reading. That task ends at the
//! permit's idle timeout, or when the caller loses access, and so frees whatever produced the body.

use std::io;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{RawPathParams, Request, State};
use axum::http::header::CONTENT_LENGTH;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use holdfast_base::share::Party;
use tokio::sync::mpsc::{self, Sender};

use super::Permit;
use crate::Api;
use crate::auth::Caller;
use crate::problem::Failure;
use crate::revocation::{self, Subject};
use crate::unauthenticated::ConnectionAuth;

/// A smaller response counts as a part of its request.
const SMALL_BYTES: u64 = 64 << 10;
/// A body is passed on in pieces of at most this size, so that a slow client shows progress.
const PIECE_BYTES: usize = 256 << 10;

/// Marks a response whose producer has its permit, and ends by itself with a message that gives the reason.
#[derive(Clone)]
pub(crate) struct EndsItself;

pub(crate) async fn deliver(
    State(api): State<Api>,
    path: RawPathParams,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let subject = Subject::parse(&api, &request, &path);
    request.extensions_mut().insert(subject.clone());
    let access = request
        .extensions()
        .get::<Caller>()
        .map(|caller| (caller.clone(), subject));
    let party = request.extensions().get().cloned().unwrap_or(Party::Anonymous);
    let connection = request.extensions().get::<ConnectionAuth>().cloned();
    let mut response = next.run(request).await;
    let bytes = response.body().size_hint().exact();
    if bytes.is_some_and(|bytes| bytes <= SMALL_BYTES) || response.extensions().get::<EndsItself>().is_some() {
        return Ok(response);
    }
    let permit = match (response.extensions_mut().remove::<Permit>(), bytes) {
        (Some(permit), _) => permit,
        (None, Some(bytes)) => api.admit_buffer(&party, bytes)?,
        (None, None) => api.admit_stream(&party)?,
    };
    response
        .headers_mut()
        .extend(bytes.map(|bytes| (CONTENT_LENGTH, bytes.into())));
    // A complete response may be the one that reports the revocation.
    let access = access.filter(|_| bytes.is_none());
    Ok(response.map(|body| pump(api, body, permit, access, connection)))
}

fn pump(
    api: Api,
    body: Body,
    permit: Permit,
    access: Option<(Caller, Subject)>,
    connection: Option<ConnectionAuth>,
) -> Body {
    let (sender, receiver) = mpsc::channel(1);
    let (task_api, task_access) = (api.clone(), access.clone());
    let task = tokio::spawn(async move {
        let denied = async {
            match &task_access {
                Some((caller, subject)) => revocation::ended(&task_api, caller, subject).await,
                None => std::future::pending().await,
            }
        };
        let reason = tokio::select! {
            biased;
            () = sender.closed() => None,
            copied = copy(body, &sender, &permit) => copied.err(),
            reason = denied => Some(reason),
        };
        // A client that does not read would never see the error, and would keep its connection.
        if let Some(connection) = connection.filter(|_| reason.is_some() && sender.capacity() == 0) {
            connection.close();
        }
        reason
    });
    // An error aborts the response. A clean end would look like a complete one.
    let denied = |reason| axum::Error::new(io::Error::other(reason));
    Body::from_stream(stream::try_unfold((receiver, task), move |(mut receiver, task)| {
        let (api, access) = (api.clone(), access.clone());
        async move {
            let Some(piece) = receiver.recv().await else {
                return task
                    .await
                    .map_err(axum::Error::new)?
                    .map_or(Ok(None), |reason| Err(denied(reason)));
            };
            let checked = access.map_or(Ok(()), |(caller, subject)| revocation::check(&api, &caller, &subject));
            checked.map_err(denied)?;
            Ok(Some((piece?, (receiver, task))))
        }
    }))
}

async fn copy(body: Body, to: &Sender<Result<Bytes, axum::Error>>, permit: &Permit) -> Result<(), &'static str> {
    let idle_max = permit.idle_max;
    let send = async |piece| {
        to.send_timeout(piece, idle_max)
            .await
            .map_err(|_| "the client stopped reading")
    };
    let mut data = body.into_data_stream();
    while let Some(next) = data.next().await {
        let mut rest = match next {
            Ok(bytes) => bytes,
            Err(error) => return send(Err(error)).await,
        };
        while !rest.is_empty() {
            send(Ok(rest.split_to(rest.len().min(PIECE_BYTES)))).await?;
        }
    }
    Ok(())
}
