//! Builds a client.

use std::sync::{Arc, Mutex};

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, Entropy};
use reqwest::header::HeaderValue;
use rustls::ClientConfig;

use crate::{CONNECT_TIMEOUT, Client, ClientError, REQUEST_TIMEOUT, Secret, View};

/// Failed TCP keepalive probes after which a stream reconnects.
const PROBES_MAX: u32 = 3;

impl Client {
    /// Creates a client for the nodes at `addresses` (`host:port`), in order of preference.
    ///
    /// # Errors
    /// If the HTTP client cannot use the TLS configuration.
    pub fn new(
        addresses: Vec<String>,
        tls: ClientConfig,
        bearer: Option<&BearerToken>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self, ClientError> {
        Self::through(None, addresses, tls, bearer, clock, entropy)
    }

    /// As [`Self::new`], but connects to a Unix socket if one is given. See [`crate::SOCKET_VARIABLE`].
    #[doc(hidden)]
    pub fn through(
        socket: Option<&std::path::Path>,
        addresses: Vec<String>,
        tls: ClientConfig,
        bearer: Option<&BearerToken>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self, ClientError> {
        let builder = match socket {
            #[cfg(unix)]
            Some(socket) => reqwest::Client::builder().unix_socket(socket),
            _ => reqwest::Client::builder(),
        };
        let http = builder
            .tls_backend_preconfigured(tls)
            .https_only(true)
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(CONNECT_TIMEOUT)
            .tcp_keepalive_interval(CONNECT_TIMEOUT)
            .tcp_keepalive_retries(PROBES_MAX)
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .map_err(ClientError::Setup)?;
        let authorization = bearer.and_then(|bearer| {
            let mut value = HeaderValue::from_str(&format!("Bearer {}", bearer.reveal().expose())).ok()?;
            value.set_sensitive(true);
            Some(Secret::new(value))
        });
        Ok(Self {
            http,
            addresses: Mutex::new(addresses),
            authorization,
            clock,
            entropy,
            timeout: REQUEST_TIMEOUT,
            view: View::Fresh,
            lane: None,
            notice: None,
            discovers_nodes: true,
        })
    }
}
