//! An instance on this node: its connections, and its open requests from every gateway.

use std::io;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::id::{Fence, LeaseId};
use holdfast_proto::service::ServiceName;
pub(crate) use holdfast_proxy::upstream::{BUFFER_BYTES, Body, IDLE_MS_MAX, handshake};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Request, Response};

use crate::probation::{Outcomes, Pending};
use crate::{anonymous, lock};

/// Connects to a port of a workload on this node, inside its network namespace if it has one. Blocks.
pub type Connect = Arc<dyn Fn(LeaseId, Fence, u16) -> io::Result<TcpStream> + Send + Sync>;
/// A [`Connect`] bound to one instance.
pub(crate) type Dial = Arc<dyn Fn() -> io::Result<TcpStream> + Send + Sync>;

/// Why an instance did not get a request, which may therefore go to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DispatchError {
    Busy,
    Unreachable,
}

pub(crate) struct Local {
    pub(crate) service: ServiceName,
    pub(crate) lease: LeaseId,
    pub(crate) fence: Fence,
    pub(crate) outcomes: Mutex<Outcomes>,
    dial: Dial,
    is_watched: AtomicBool,
    pool: Mutex<Pool>,
}

#[derive(Default)]
struct Pool {
    /// With the time at which each became idle, newest last.
    idle: Vec<(u64, SendRequest<Body>)>,
    open: u32,
    limit: u32,
    is_closed: bool,
}

impl Local {
    pub(crate) fn new(service: ServiceName, lease: LeaseId, fence: Fence, dial: Dial) -> Self {
        Self {
            service,
            lease,
            fence,
            dial,
            is_watched: AtomicBool::new(false),
            pool: Mutex::default(),
            outcomes: Mutex::default(),
        }
    }

    /// True for the first caller only, which starts the instance's health checks.
    pub(crate) fn claim_watch(&self) -> bool {
        !self.is_watched.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn set_limit(&self, limit: u32) {
        lock(&self.pool).limit = limit;
    }

    /// Takes no more requests, and returns whether none is open.
    pub(crate) fn close(&self) -> bool {
        let mut pool = lock(&self.pool);
        pool.is_closed = true;
        pool.open == 0
    }

    /// Closes the connections that have been idle for too long to be used.
    pub(crate) fn sweep(&self) {
        let now_ms = OsClock.boot_ms();
        lock(&self.pool)
            .idle
            .retain(|(since_ms, _)| now_ms < since_ms + IDLE_MS_MAX);
    }

    /// Admits one request and gives it a connection.
    pub(crate) async fn admit(self: &Arc<Self>, is_anonymous: bool) -> Result<Slot, DispatchError> {
        let sender = {
            let (mut pool, now_ms) = (lock(&self.pool), OsClock.boot_ms());
            if pool.is_closed || pool.open >= anonymous::limit(pool.limit, is_anonymous) {
                return Err(if pool.is_closed {
                    DispatchError::Unreachable
                } else {
                    DispatchError::Busy
                });
            }
            pool.open += 1;
            let usable = pool
                .idle
                .iter()
                .rposition(|(since_ms, sender)| now_ms < since_ms + IDLE_MS_MAX && sender.is_ready());
            usable.map(|at| pool.idle.remove(at).1)
        };
        let mut slot = Slot {
            local: self.clone(),
            sender,
            is_reusable: true,
            is_anonymous,
        };
        if slot.sender.is_none() {
            slot.sender = Some(Box::pin(self.connect()).await.map_err(|_| DispatchError::Unreachable)?);
        }
        Ok(slot)
    }

    pub(crate) async fn connect(&self) -> io::Result<SendRequest<Body>> {
        let dial = self.dial.clone();
        let stream = blocking(move || dial()).await?;
        stream.set_nonblocking(true).and_then(|()| stream.set_nodelay(true))?;
        handshake(tokio::net::TcpStream::from_std(stream)?).await
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// One open request on an instance.
pub(crate) struct Slot {
    local: Arc<Local>,
    sender: Option<SendRequest<Body>>,
    is_anonymous: bool,
    /// Its connection has no unfinished exchange.
    pub(crate) is_reusable: bool,
}

impl Slot {
    pub(crate) async fn send(&mut self, request: Request<Body>) -> io::Result<Response<Incoming>> {
        let local = self.local.clone();
        let pending = Pending::new(&local.outcomes, request.method(), self.is_anonymous);
        let response = self.exchange(request).await;
        pending.finish(response.as_ref().ok().map(Response::status));
        response
    }

    async fn exchange(&mut self, request: Request<Body>) -> io::Result<Response<Incoming>> {
        self.is_reusable = false;
        let sender = self.sender.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let mut error = match sender.try_send_request(request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // The request comes back if the instance had closed the connection before any of it was written.
        let request = error
            .take_message()
            .ok_or_else(|| io::Error::other(error.into_error()))?;
        // Rare paths are boxed: hyper moves the whole future of each request several times.
        Box::pin(async {
            let sender = self.sender.insert(self.local.connect().await?);
            sender.send_request(request).await.map_err(io::Error::other)
        })
        .await
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut pool = lock(&self.local.pool);
        pool.open -= 1;
        let sender = self
            .sender
            .take()
            .filter(|sender| self.is_reusable && !sender.is_closed());
        pool.idle.extend(sender.map(|sender| (OsClock.boot_ms(), sender)));
    }
}
