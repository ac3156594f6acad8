//! A client's request body.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};

/// Time for a client to notice an early response.
const LINGER: Duration = Duration::from_secs(2);

pub struct Upload {
    /// `None` once it has ended.
    body: Option<Incoming>,
    lingers: bool,
}

impl Upload {
    pub fn new(body: Incoming) -> Self {
        Self {
            body: Some(body),
            lingers: false,
        }
    }

    /// Wraps a body that is drained for up to `LINGER` when dropped. Dropping an unread HTTP/2 body resets its stream,
    /// and some clients, such as curl 7, then discard the response.
    pub fn lingering(body: Incoming) -> Self {
        Self {
            body: Some(body),
            lingers: true,
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = self
            .body
            .as_mut()
            .map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context));
        self.body.take_if(|_| matches!(polled, Poll::Ready(None)));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(mut body) = self.body.take().filter(|body| self.lingers && !body.is_end_stream())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(LINGER, discard).await });
        }
    }
}
