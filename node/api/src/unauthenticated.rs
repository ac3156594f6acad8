//! Connections that have shown no valid token yet.
//!
//! Sits in front of TLS, and learns from [`crate::auth`] who has shown one. The one rule: a connection without a token takes no place from those
//! that have one, however many there are; the timers for handshakes and heads end it soon.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_net::connection_limit::{Place, Places};

/// The place that a connection holds until it shows a valid token, or ends.
#[derive(Debug, Clone)]
pub(crate) struct Stranger {
    place: Arc<Mutex<Option<Place>>>,
    places: Arc<Places>,
    from: IpAddr,
}

impl Stranger {
    /// Admits a connection, if there is a place for it.
    pub(crate) fn admit(places: &Arc<Places>, from: IpAddr) -> Option<Self> {
        Some(Self {
            place: Arc::new(Mutex::new(Some(places.take(from)?))),
            places: places.clone(),
            from,
        })
    }

    /// It has shown one.
    pub(crate) fn is_known(&self) {
        drop(self.place.lock().unwrap_or_else(PoisonError::into_inner).take());
    }

    pub(crate) fn has_token(&self) -> bool {
        self.place.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Takes a place for a further concurrent request on this connection.
    pub(crate) fn another_place(&self) -> Option<Place> {
        self.places.take(self.from)
    }
}
