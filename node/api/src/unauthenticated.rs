//! Limits connections that have not presented a valid token yet.
//!
//! A connection takes a permit before the TLS handshake and releases it once [`crate::auth`] accepts its token, so
//! unauthenticated connections cannot crowd out authenticated ones. The handshake and header timeouts soon close idle
//! ones.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_net::connection_limit::{ConnectionLimit, ConnectionPermit};

/// A connection's authentication state. Holds a permit until the connection authenticates or closes.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionAuth {
    permit: Arc<Mutex<Option<ConnectionPermit>>>,
    limit: Arc<ConnectionLimit>,
    from: IpAddr,
}

impl ConnectionAuth {
    /// Admits a connection, unless the limit is reached.
    pub(crate) fn admit(limit: &Arc<ConnectionLimit>, from: IpAddr) -> Option<Self> {
        Some(Self {
            permit: Arc::new(Mutex::new(Some(limit.take(from)?))),
            limit: limit.clone(),
            from,
        })
    }

    /// Releases the permit, after a valid token.
    pub(crate) fn mark_authenticated(&self) {
        drop(self.permit.lock().unwrap_or_else(PoisonError::into_inner).take());
    }

    pub(crate) fn has_token(&self) -> bool {
        self.permit.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Takes a permit for an additional concurrent request on this connection.
    pub(crate) fn extra_permit(&self) -> Option<ConnectionPermit> {
        self.limit.take(self.from)
    }
}
