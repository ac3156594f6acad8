//! Supplies the node's certificate to its TLS servers. A renewal takes effect at the next handshake, without a restart.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::Error;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

#[derive(Debug)]
pub(super) struct CertResolver(RwLock<Arc<CertifiedKey>>);

impl CertResolver {
    pub(super) fn new(chain: Vec<CertificateDer<'static>>, key: &PrivateKeyDer<'_>) -> Result<Self, Error> {
        let key = any_supported_type(key)?;
        Ok(Self(RwLock::new(Arc::new(CertifiedKey::new(chain, key)))))
    }

    /// The node's certificate, followed by the CA's.
    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.current().cert.clone()
    }

    /// Replaces the chain, keeping the key.
    pub(super) fn renew(&self, chain: Vec<CertificateDer<'static>>) {
        let renewed = Arc::new(CertifiedKey::new(chain, self.current().key.clone()));
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = renewed;
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}
