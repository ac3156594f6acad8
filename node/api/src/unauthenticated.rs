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
pub(crate) struct Stranger {
    place: Arc<Mutex<Option<ConnectionPermit>>>,
    places: Arc<ConnectionLimit>,
    from: IpAddr,
}

impl Stranger {
    /// Admits a connection, unless the limit is reached.
    pub(crate) fn admit(places: &Arc<ConnectionLimit>, from: IpAddr) -> Option<Self> {
        Some(Self {
            place: Arc::new(Mutex::new(Some(places.take(from)?))),
            places: places.clone(),
            from,
        })
    }

    /// Releases the permit, after a valid token.
    pub(crate) fn is_known(&self) {
        drop(self.place.lock().unwrap_or_else(PoisonError::into_inner).take());
    }

    pub(crate) fn has_token(&self) -> bool {
        self.place.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Takes a permit for an additional concurrent request on this connection.
    pub(crate) fn another_place(&self) -> Option<ConnectionPermit> {
        self.places.take(self.from)
    }
}
