//! Counts each connection towards its address until it presents a valid token, and then towards its tenant.
//!
//! A connection takes a permit before the TLS handshake and releases it once [`crate::auth`] accepts its token, so
//! unauthenticated connections cannot crowd out authenticated ones. The handshake and header timeouts soon close idle
//! ones.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_base::share::{Exhausted, Party, Pool, Share};
use holdfast_net::connection_limit::{ConnectionLimit, ConnectionPermit, source_of};
use tokio::sync::Notify;

#[derive(Debug)]
enum Counted {
    Anonymous { _permit: ConnectionPermit },
    Authenticated(Share),
}

/// A connection's authentication state.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionAuth {
    counted: Arc<Mutex<Counted>>,
    limit: Arc<ConnectionLimit>,
    from: IpAddr,
    closing: Arc<Notify>,
}

impl ConnectionAuth {
    /// Admits a connection, unless the limit is reached.
    pub(crate) fn admit(limit: &Arc<ConnectionLimit>, from: IpAddr) -> Option<Self> {
        let _permit = limit.take(from)?;
        Some(Self {
            counted: Arc::new(Mutex::new(Counted::Anonymous { _permit })),
            limit: limit.clone(),
            from,
            closing: Arc::default(),
        })
    }

    fn counted(&self) -> MutexGuard<'_, Counted> {
        self.counted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The party of its requests without a token.
    pub(crate) fn source(&self) -> Party {
        Party::Address(source_of(self.from))
    }

    /// Counts it towards the party of its latest token. Another node sends many tenants' requests on one connection.
    pub(crate) fn assign(&self, pool: &Pool, party: &Party) -> Result<(), Exhausted> {
        let mut counted = self.counted();
        match &*counted {
            Counted::Authenticated(share) if share.party() == party => {}
            _ if *party == Party::Node => *counted = Counted::Authenticated(pool.empty(party)),
            _ => *counted = Counted::Authenticated(pool.take(party)?),
        }
        Ok(())
    }

    pub(crate) fn has_token(&self) -> bool {
        matches!(*self.counted(), Counted::Authenticated(_))
    }

    /// Has the server drop the connection.
    pub(crate) fn close(&self) {
        self.closing.notify_one();
    }

    /// Completes after [`Self::close`].
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + use<> {
        self.closing.clone().notified_owned()
    }

    /// Takes a permit for an additional concurrent request on this connection.
    pub(crate) fn extra_permit(&self) -> Option<ConnectionPermit> {
        self.limit.take(self.from)
    }
}
