//! Connections that have shown no valid token yet.
//!
//! Sits in front of TLS, and learns from [`crate::auth`] who has shown one. The one rule: a connection without a token takes no place from those
//! that have one, however many there are; the timers for handshakes and heads end it soon.

use std::future::{Ready, ready};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use axum::Extension;
use axum::middleware::AddExtension;
use axum_server::accept::Accept;
use holdfast_net::connection_limit::{Place, Places};
use tokio::net::TcpStream;
use tower_layer::Layer;

/// Lets connections in while there are places for strangers.
#[derive(Debug, Clone)]
pub(crate) struct Porter(pub(crate) Arc<Places>);

/// The place that a connection holds until it shows a valid token, or ends.
#[derive(Debug, Clone)]
pub(crate) struct Stranger(Arc<Mutex<Option<Place>>>);

impl Stranger {
    /// It has shown one.
    pub(crate) fn is_known(&self) {
        drop(self.0.lock().unwrap_or_else(PoisonError::into_inner).take());
    }
}

impl<S> Accept<TcpStream, S> for Porter {
    type Stream = TcpStream;
    type Service = AddExtension<S, Stranger>;
    type Future = Ready<io::Result<(Self::Stream, Self::Service)>>;

    fn accept(&self, stream: TcpStream, service: S) -> Self::Future {
        let place = stream.peer_addr().map(|from| self.0.take(from.ip()));
        ready(place.and_then(|place| {
            let place = place.ok_or_else(|| io::Error::other("too many unauthenticated connections"))?;
            let stranger = Stranger(Arc::new(Mutex::new(Some(place))));
            Ok((stream, Extension(stranger).layer(service)))
        }))
    }
}
