//! The gateway that every node runs in front of services, and their autoscaler.
//!
//! A request passes `auth`, is received whole by `payload`, gets an instance from `balance`, and is sent by `proxy`: through
//! `upstream` if the instance is on this node, and through `relay` otherwise. Routing reads only this replica's state, so it
//! needs no leader. Three loops feed the log: `health` reports on this node's instances, `metering` commits rollups, and
//! `scaling` collects the load on the leader for the pure [`autoscale`], which [`simulate`] also runs on traces.
//!
//! It also serves links to the ports of leases; see `link`.

mod activity;
mod anonymous;
mod auth;
mod config;
mod context;
mod endpoint;
mod error;
mod health;
mod host_name;
mod key_limits;
mod lifecycle;
#[doc(hidden)]
pub mod link;
mod metering;
mod payload;
mod probation;
mod proxy;
mod relay;
mod response;
mod routes;
mod scaling;
mod server;
mod tokens;
mod tunnel;
mod upstream;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

pub use holdfast_proxy::{autoscale, simulate};
use holdfast_proxy::{balance, headers, upload};

pub use self::config::Config;
use self::context::Context;
pub use self::context::Parts;
pub use self::upstream::Connect;

/// The gateway of one node.
pub struct Gateway(Arc<Context>);

impl Gateway {
    /// Starts the background work. It must be called inside a tokio runtime.
    #[must_use]
    pub fn start(parts: Parts) -> Self {
        let context = Arc::new(Context::new(parts));
        tokio::spawn(follow(context.clone()));
        tokio::spawn(metering::run(context.clone()));
        tokio::spawn(scaling::run(context.clone()));
        Self(context)
    }

    /// Accepts the link tickets that this CA has signed.
    #[doc(hidden)]
    pub fn trust(&self, ca: rustls::pki_types::CertificateDer<'static>) {
        self.0.ca.get_or_init(|| ca);
    }

    /// Returns the handler for other gateways' requests, for [`holdfast_net::Class::Gateway`].
    #[must_use]
    pub fn service(&self) -> Arc<dyn holdfast_net::Service> {
        Arc::new(relay::Responder(self.0.clone()))
    }

    /// Serves clients, at most `connections_max` at once.
    ///
    /// # Errors
    /// When the listener cannot be used.
    pub fn listen(&self, listener: TcpListener, tls: rustls::ServerConfig, connections_max: usize) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        self.0.anonymous.set_connections(connections_max);
        tokio::spawn(server::run(self.0.clone(), listener, tls, connections_max));
        Ok(())
    }

    /// Appends this gateway's series in the OpenMetrics text form.
    pub fn write_metrics(&self, out: &mut String) {
        metering::write_metrics(&self.0, out);
    }

    /// Fails `/healthz`, and waits for open requests for at most [`Config::stop_seconds_max`].
    #[doc(hidden)]
    pub async fn stop(&self) {
        let limit = std::time::Duration::from_secs(self.0.parts.config.stop_seconds_max.into());
        self.0.lifecycle.stop(limit).await;
    }

    /// Commits the requests that have not been metered yet, as before a stop.
    pub async fn flush(&self) {
        metering::commit(&self.0).await;
    }
}

/// Keeps the routes in sync with the applied state, and health-checks each instance that starts on this node.
async fn follow(context: Arc<Context>) {
    // `arranged` wakes on applied entries that may affect workloads.
    let mut arranged = context.parts.source.arranged();
    loop {
        context.refresh();
        for local in context.routes().locals.values().filter(|local| local.claim_watch()) {
            tokio::spawn(health::watch(context.clone(), local.clone()));
        }
        // A busy log changes far more often than routes need to.
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        if arranged.changed().await.is_none() {
            return;
        }
    }
}

/// A poisoned lock only holds counters, which stay usable.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
