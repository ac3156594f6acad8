//! Event streams over the client lane (the binary QUIC API), as rkyv frames.
//!
//! [`crate::lane`] hands over authenticated channels. Query parsing, filters, permissions and limits are shared with
//! `GET /v1/events`. QUIC flow control provides backpressure: unsent events stay in the log, so a slow subscriber costs
//! only its queue.

use axum::extract::Query;
use axum::http::{Method, StatusCode, Uri};
use holdfast_net::{Channel, FrameSource};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc::Receiver;

use super::filter::FilterQuery;
use super::stream::{StreamChunk, StreamFormat, feed};
use super::{EventQuery, resolve_request};
use crate::Api;
use crate::auth::Caller;
use crate::problem::Failure;

/// The path label of these streams in request metrics.
const PATH: &str = "client-lane-events";

/// Opens a stream. Each chunk is a complete frame.
pub async fn open(api: &Api, caller: Caller, query: &str) -> Result<Receiver<StreamChunk>, Failure> {
    let opened = parse_and_open(api, caller, query).await;
    let status = match &opened {
        Ok(_) => StatusCode::OK,
        Err(failure) => StatusCode::from_u16(failure.problem().status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
    };
    api.requests.add(&Method::GET, PATH, status, 1);
    opened
}

async fn parse_and_open(api: &Api, caller: Caller, query: &str) -> Result<Receiver<StreamChunk>, Failure> {
    let (params, filters): (EventQuery, FilterQuery) = (parse_query(query)?, parse_query(query)?);
    if params.limit.is_some() {
        return Err(Failure::bad_request("subscriptions are not paginated; omit `limit`"));
    }
    let (filter, after) = resolve_request(api, caller, None, &params, &filters).await?;
    feed(api, filter, StreamFormat::Frames, after)
}

/// Parses a query string as the HTTP API does.
fn parse_query<T: DeserializeOwned>(query: &str) -> Result<T, Failure> {
    let malformed = |error: String| Failure::bad_request(format!("invalid query: {error}"));
    let uri = Uri::builder().path_and_query(format!("/v1/events?{query}")).build();
    let uri = uri.map_err(|error| malformed(error.to_string()))?;
    let read = Query::try_from_uri(&uri).map_err(|error| malformed(error.body_text()))?;
    Ok(read.0)
}

/// Writes chunks to the channel until the stream ends or the subscriber disconnects.
pub async fn forward(channel: Channel, mut chunks: Receiver<StreamChunk>) {
    let Channel { mut sink, mut source } = channel;
    let writing = async {
        while let Some(chunk) = chunks.recv().await {
            if sink.send(chunk.bytes).await.is_err() {
                return;
            }
        }
        // The subscriber may have disconnected already.
        let _ = sink.finish().await;
    };
    tokio::select! {
        () = writing => {}
        () = closed(&mut *source) => {}
    }
}

/// Waits until the subscriber closes the channel or sends another frame, which violates the protocol.
async fn closed(source: &mut dyn FrameSource) {
    let _ = source.next().await;
}

released_names!(event::channel);
