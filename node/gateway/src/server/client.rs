//! One client's connection: counts its requests, and passes each to a link, the health check or a service.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, SizeHint};
use hyper::header::HeaderValue;
use hyper::{Request, Response, StatusCode};
use serde_json::json;

use crate::activity::{Activity, Open};
use crate::context::Context;
use crate::error::json_response;
use crate::upload::Upload;
use crate::upstream::Body;
use crate::{link, proxy};

pub(super) struct Client {
    pub(super) context: Arc<Context>,
    pub(super) address: HeaderValue,
    pub(super) requests: Arc<Activity>,
}

impl Client {
    /// The request must have the form of HTTP/1.1.
    pub(super) async fn respond(&self, request: Request<Upload>) -> Response<CountedBody> {
        let (context, own) = (&self.context, self.requests.open());
        let link = link::host_label(context, request.headers());
        if link.is_none() && request.uri().path() == "/healthz" {
            return health(context).map(CountedBody::from);
        }
        let _open = [Some(own), context.lifecycle.count_request()];
        let response = match link {
            Some(host) if link::is_service_label(&host) => {
                Box::pin(proxy::host::serve(context, &self.address, &host, request)).await
            }
            Some(host) => Box::pin(link::serve(context, &self.address, host, request)).await,
            None => proxy::serve(context, &self.address, request).await,
        };
        response.map(|body| CountedBody { body, _open })
    }
}

fn health(context: &Context) -> Response<Bytes> {
    context.lifecycle.probes.touch();
    let (status, word) = if context.lifecycle.is_stopping() {
        (StatusCode::SERVICE_UNAVAILABLE, "stopping")
    } else if context.parts.source.state().drains.contains_key(&context.parts.node) {
        (StatusCode::SERVICE_UNAVAILABLE, "draining")
    } else {
        (StatusCode::OK, "ok")
    };
    let mut response = json_response(&json!({ "status": word }));
    *response.status_mut() = status;
    response
}

/// A response body that keeps its request open, on the connection and on the gateway.
pub(super) struct CountedBody {
    body: Body,
    _open: [Option<Open>; 2],
}

impl From<Bytes> for CountedBody {
    fn from(data: Bytes) -> Self {
        Self {
            body: Full::new(data).map_err(|never| match never {}).boxed_unsync(),
            _open: [None, None],
        }
    }
}

impl hyper::body::Body for CountedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
