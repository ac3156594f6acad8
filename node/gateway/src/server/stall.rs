//! Resets an HTTP/2 stream whose client has stopped reading it.
//!
//! Such a client withholds flow-control credit while TCP stays healthy, so the socket's timeout never fires. hyper then stops
//! polling the body, so the timeout has to be around the stream's task.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::Either;
use holdfast_base::env::{Clock, OsClock};
use holdfast_net::connection_limit::ConnectionPermit;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use super::STALL_TIMEOUT;
use super::client::CountedBody;

tokio::task_local! {
    /// When hyper took a frame, unless it has since polled for the next.
    static FRAME_TAKEN_MS: Cell<Option<u64>>;
}

/// Runs each stream until it ends or stalls.
#[derive(Clone)]
pub(super) struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        tokio::spawn(FRAME_TAKEN_MS.scope(Cell::new(None), async {
            tokio::select! {
                biased;
                () = stream => {}
                () = stalled() => {}
            }
        }));
    }
}

async fn stalled() {
    let waited = || {
        FRAME_TAKEN_MS
            .with(Cell::get)
            .map(|taken| std::time::Duration::from_millis(OsClock.boot_ms() - taken))
            .unwrap_or_default()
    };
    while let Some(left) = STALL_TIMEOUT.checked_sub(waited()) {
        sleep(left).await;
    }
}

/// A stream's share of the connection limit: either its connection's permit or an extra one.
pub(super) type Permit = Arc<Either<OwnedSemaphorePermit, ConnectionPermit>>;

/// A response body that reports its progress to the [`Executor`].
pub(super) struct WatchedBody {
    pub(super) body: CountedBody,
    pub(super) permit: Option<Permit>,
}

/// Data that keeps the permit: hyper drops a body while its last data still waits for the client's window.
struct Unsent {
    data: Bytes,
    _permit: Option<Permit>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let (frame, _permit) = (Pin::new(&mut self.body).poll_frame(context), self.permit.clone());
        FRAME_TAKEN_MS.with(|taken| taken.set(frame.is_ready().then(|| OsClock.boot_ms())));
        frame.map_ok(|frame| frame.map_data(|data| Bytes::from_owner(Unsent { data, _permit })))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
