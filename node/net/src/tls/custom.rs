//! The operator's own HTTPS certificate, served beside the one from the cluster CA.
//!
//! A client gets it only if it asks for one of its names (SNI) and cannot be relying on the cluster CA. So adding a
//! certificate breaks no node, CLI or script.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use std::{fs, io};

use holdfast_base::error::chain;
use holdfast_base::identity::Identity;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{Error, NamedGroup};

/// How often the files are read. Comparing contents notices renames and symlink swaps, which a file watch misses.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The cipher suites that Holdfast's own clients offer, in their order. Released clients cannot be changed to send a marker.
const OWN_SUITES: [u16; 10] = [
    0x1302, 0x1301, 0x1303, 0xc02c, 0xc02b, 0xcca9, 0xc030, 0xc02f, 0xcca8, 0x00ff,
];
const OWN_GROUPS: [NamedGroup; 3] = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];

/// Why a certificate and key cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file cannot be read.
    #[error("cannot read {0:?}")]
    Read(PathBuf, #[source] io::Error),
    /// The certificate file is empty or damaged.
    #[error("{0:?} is not a certificate chain in PEM form")]
    Certificate(PathBuf),
    /// The key is damaged, encrypted or of an unsupported kind.
    #[error("{0:?} is not an unencrypted private key in PEM form (RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519)")]
    Key(PathBuf),
    /// The key belongs to another certificate.
    #[error("the key {key:?} does not match the first certificate in {certificate:?}")]
    Mismatch {
        /// The certificate file.
        certificate: PathBuf,
        /// The key file.
        key: PathBuf,
    },
}

/// A certificate chain and its key, as last read from their files.
#[derive(Debug)]
pub struct CustomCertificate {
    certificate: PathBuf,
    key: PathBuf,
    current: RwLock<Arc<CertifiedKey>>,
}

impl CustomCertificate {
    /// Reads two PEM files, which may be the same one.
    pub fn load(certificate: &Path, key: &Path) -> Result<Arc<Self>, LoadError> {
        Ok(Arc::new(Self {
            current: RwLock::new(Arc::new(read(certificate, key, None)?)),
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        }))
    }

    /// Whether it is valid for a host name or address.
    pub fn covers(&self, host: &str) -> bool {
        covers(&self.current(), host)
    }

    /// The chain in use, leaf first.
    #[doc(hidden)]
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.current().cert.clone()
    }

    /// Reloads the files periodically, forever. While they are invalid, the last good pair stays in use.
    pub async fn follow(self: Arc<Self>) {
        let mut reported = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let this = self.clone();
            let Ok(result) = tokio::task::spawn_blocking(move || this.reload()).await else {
                return;
            };
            let error = result.err().map(|error| chain(&error));
            if let Some(error) = error.as_ref().filter(|_| error != reported) {
                tracing::warn!(%error, "keeping the previous HTTPS certificate");
            }
            reported = error;
        }
    }

    fn reload(&self) -> Result<(), LoadError> {
        let old = self.current();
        let new = read(&self.certificate, &self.key, Some(&old))?;
        if new.cert != old.cert {
            *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
            tracing::info!(file = %self.certificate.display(), "reloaded the HTTPS certificate");
        }
        Ok(())
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Chooses between this certificate and the node's own at each handshake.
    pub fn beside(self: Arc<Self>, identity: &Identity) -> Arc<dyn ResolvesServerCert> {
        Arc::new(Resolver {
            custom: self,
            cluster: identity.cert_resolver(),
        })
    }
}

/// Reads a pair. The key is parsed only if the chain differs from `old`, because checking an RSA key takes milliseconds.
fn read(certificate: &Path, key: &Path, old: Option<&CertifiedKey>) -> Result<CertifiedKey, LoadError> {
    let bytes = |path: &Path| {
        let bytes = fs::read(path).map_err(|error| LoadError::Read(path.to_owned(), error))?;
        Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
    };
    let is_valid = |der: &CertificateDer<'_>| ParsedCertificate::try_from(der).is_ok();
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes(certificate)?).collect();
    let chain = chain.ok().filter(|chain| chain.first().is_some_and(is_valid));
    let chain = chain.ok_or_else(|| LoadError::Certificate(certificate.to_owned()))?;
    if let Some(old) = old.filter(|old| old.cert == chain) {
        return Ok(old.clone());
    }
    let der = PrivateKeyDer::from_pem_slice(&bytes(key)?).map_err(|_| LoadError::Key(key.to_owned()))?;
    CertifiedKey::from_der(chain, der, &super::provider()).map_err(|error| match error {
        Error::InconsistentKeys(_) => LoadError::Mismatch {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        },
        _ => LoadError::Key(key.to_owned()),
    })
}

fn covers(pair: &CertifiedKey, host: &str) -> bool {
    let leaf = pair.end_entity_cert().and_then(ParsedCertificate::try_from);
    match (leaf, ServerName::try_from(host)) {
        (Ok(leaf), Ok(name)) => rustls::client::verify_server_name(&leaf, &name).is_ok(),
        _ => false,
    }
}

#[derive(Debug)]
struct Resolver {
    custom: Arc<CustomCertificate>,
    cluster: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello
            .server_name()
            .filter(|_| !is_own_client(&hello))
            .map(str::to_owned);
        let (cluster, custom) = (self.cluster.resolve(hello)?, self.custom.current());
        // An ordinary client that trusts the cluster CA can only be using a name in the node's own certificate.
        let wants_custom = name.is_some_and(|name| covers(&custom, &name) && !covers(&cluster, &name));
        Some(if wants_custom { custom } else { cluster })
    }
}

/// Recognises a node or the CLI, which expect the cluster CA under whatever name they dial.
fn is_own_client(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|names| names.eq([&b"http/1.1"[..]]))
        && hello
            .cipher_suites()
            .iter()
            .map(|suite| u16::from(*suite))
            .eq(OWN_SUITES)
        && hello.named_groups() == Some(&OWN_GROUPS[..])
}

#[cfg(test)]
mod tests;
