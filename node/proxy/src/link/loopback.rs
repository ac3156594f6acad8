//! A private link on a user's own machine, over plain HTTP. A one-time ticket becomes a cookie, which keeps other local users out.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
use holdfast_base::identity::secret::constant_time_eq;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::header::HOST;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::page::{self, Page};
use super::{TICKET_PATH, browser, forward};
use crate::upload::Upload;
use crate::upstream::{BUFFER_BYTES, Body, IDLE_MS_MAX, handshake};

/// The upstream connection kept for reuse by one browser connection, with the time of its last response. A new one
/// takes several round trips.
type Idle = Mutex<Option<(u64, SendRequest<Body>)>>;

/// Serves browsers that connect to a port of 127.0.0.1.
pub struct Loopback {
    port: u16,
    ticket: Mutex<Option<String>>,
    secret: String,
    dial: mpsc::UnboundedSender<DuplexStream>,
}

fn random() -> String {
    format!("{:016x}{:016x}", OsEntropy.random_u64(), OsEntropy.random_u64())
}

impl Loopback {
    /// The caller connects each stream from the receiver to the workload, or drops it.
    #[must_use]
    pub fn new(port: u16) -> (Arc<Self>, mpsc::UnboundedReceiver<DuplexStream>) {
        let ((dial, streams), ticket, secret) = (mpsc::unbounded_channel(), Mutex::default(), random());
        (
            Arc::new(Self {
                port,
                ticket,
                secret,
                dial,
            }),
            streams,
        )
    }

    /// Returns a URL that signs one browser in. It replaces an earlier one that was not used.
    pub fn issue(&self) -> String {
        format!(
            "http://127.0.0.1:{}{}{}",
            self.port,
            TICKET_PATH,
            lock(&self.ticket).insert(random())
        )
    }

    /// Serves one connection.
    pub async fn serve(self: Arc<Self>, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let (this, idle) = (&*self, &Idle::default());
        let service = service_fn(|request| async move {
            Ok::<_, Infallible>(this.handle(request, idle).await.unwrap_or_else(Page::response))
        });
        let connection = Builder::new().serve_connection(TokioIo::new(stream), service);
        drop(connection.with_upgrades().await);
    }

    async fn handle(&self, request: Request<Incoming>, idle: &Idle) -> Result<Response<Body>, Page> {
        // Any other name is DNS rebinding. Any port will do, because `ssh -L` may change it.
        let host = request
            .headers()
            .get(HOST)
            .and_then(|host| host.to_str().ok()?.split(':').next());
        if !matches!(host, Some("127.0.0.1" | "localhost")) {
            return Err(Page::CrossOrigin);
        }
        let name = format!("holdfast-link-{}", self.port);
        if let Some(presented) = browser::ticket(request.uri()) {
            let used = lock(&self.ticket).take_if(|valid| constant_time_eq(valid.as_bytes(), presented.as_bytes()));
            return Ok(page::home(used.map(|_| format!("{name}={}", self.secret))));
        }
        if !browser::cookie(request.headers(), &name)
            .is_some_and(|presented| constant_time_eq(presented.as_bytes(), self.secret.as_bytes()))
        {
            return Err(Page::SignedOutLocally);
        }
        browser::check_origin(&request, "http")?;
        let last = lock(idle).take();
        let mut sender = match last {
            Some((since_ms, sender)) if OsClock.boot_ms() < since_ms + IDLE_MS_MAX && sender.is_ready() => sender,
            _ => {
                let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
                self.dial.send(theirs).map_err(|_| Page::Disconnected)?;
                handshake(ours).await.map_err(|_| Page::Disconnected)?
            }
        };
        let response = forward::exchange(&mut sender, request.map(Upload::new), "http", false).await;
        *lock(idle) = Some((OsClock.boot_ms(), sender));
        response.map_err(|_| Page::Disconnected)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
