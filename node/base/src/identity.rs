//! A node's TLS identity: its key, its certificate and the cluster CA, stored under `<data>/identity/`.
//!
//! The key is generated with the data directory, and the node ID is its hash. A node with a wiped disk is therefore a
//! new node, even if it reuses its label.

pub mod ca;
pub mod certificate;
pub mod data_dir;
mod resolver;
pub mod secret;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_proto::id::{ClusterId, Digest, Incarnation, NodeId};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::ResolvesServerCert;

use self::ca::{CaError, ClusterCa, NODE_VALIDITY, NodeKey, fingerprint};
use self::certificate::{CertificateError, Subject, node_id_of, spki_of};
use self::data_dir::{DataDir, DataDirError, NodeFile, write_durably};
use self::resolver::CertResolver;
use self::secret::Secret;
use crate::env::Entropy;

/// An error in creating or loading an identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The data directory is unusable.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// A key or certificate could not be created or parsed.
    #[error(transparent)]
    Authority(#[from] CaError),
    /// A certificate is not a valid node certificate.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// rustls rejected the private key.
    #[error("cannot use the node's private key")]
    Key(#[source] rustls::Error),
    /// A file could not be read.
    #[error("cannot read {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// A file could not be written.
    #[error("cannot write {path:?}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// A file is not PEM.
    #[error("{path:?} is not a PEM certificate")]
    Pem {
        /// The file.
        path: PathBuf,
    },
    /// The node's initial state could not be written.
    #[error("cannot write the cluster state to {path:?}")]
    Prepare {
        /// The directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The key, the certificate and `node.toml` are inconsistent.
    #[error("node identity in {path:?} is corrupt: {what}")]
    Mismatch {
        /// The file or directory.
        path: PathBuf,
        /// Which parts differ.
        what: &'static str,
    },
}

/// The key and certificate chain with which a node authenticates.
#[derive(Debug)]
pub struct Identity {
    /// The node.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterId,
    resolver: Arc<CertResolver>,
    ca: CertificateDer<'static>,
    key: Secret<Vec<u8>>,
}

impl Identity {
    /// Builds an identity, checking that the certificate matches the key.
    pub fn assemble(
        key: &NodeKey,
        certificate: CertificateDer<'static>,
        ca: CertificateDer<'static>,
    ) -> Result<Self, IdentityError> {
        let subject = Subject::read(&certificate)?;
        if subject.node != key.node_id() {
            return Err(IdentityError::Mismatch {
                path: PathBuf::from("node.crt"),
                what: "certificate does not match the key",
            });
        }
        let key = key.to_pkcs8();
        let resolver = CertResolver::new(vec![certificate, ca.clone()], &private_key(&key));
        Ok(Self {
            node: subject.node,
            cluster: subject.cluster,
            resolver: Arc::new(resolver.map_err(IdentityError::Key)?),
            ca,
            key,
        })
    }

    /// Bootstraps a cluster: creates a CA and the first node's identity.
    pub fn bootstrap(
        dir: &DataDir,
        label: &str,
        hosts: &[String],
        wall_ms: u64,
        entropy: &dyn Entropy,
    ) -> Result<(Self, NodeFile), IdentityError> {
        let mut cluster = ClusterId::default();
        entropy.fill(&mut cluster.0);
        Self::bootstrap_as(dir, cluster, label, hosts, wall_ms, |_| Ok(()))
    }

    /// Like [`Self::bootstrap`], with a given cluster ID. `prepare` writes the node's initial state before `node.toml`
    /// commits the identity.
    pub fn bootstrap_as(
        dir: &DataDir,
        cluster: ClusterId,
        label: &str,
        hosts: &[String],
        wall_ms: u64,
        prepare: impl FnOnce(NodeId) -> Result<(), IdentityError>,
    ) -> Result<(Self, NodeFile), IdentityError> {
        let ca = ClusterCa::generate(cluster, wall_ms)?;
        let key = NodeKey::generate()?;
        let certificate = ca.issue(&key.spki(), cluster, hosts, wall_ms)?;
        write_ca_key(dir, &ca.key_pem())?;
        prepare(key.node_id())?;
        Self::persist(dir, label, &key, certificate, ca.certificate().clone())
    }

    /// Stores an admitted node's identity. `node.toml` is written last and is the commit point.
    pub fn persist(
        dir: &DataDir,
        label: &str,
        key: &NodeKey,
        certificate: CertificateDer<'static>,
        ca: CertificateDer<'static>,
    ) -> Result<(Self, NodeFile), IdentityError> {
        let identity = Self::assemble(key, certificate, ca)?;
        write(dir, "node.key", key.to_pem().expose(), 0o600)?;
        write(dir, CERTIFICATE_FILE, &pem(&identity.certificate()), 0o644)?;
        write(dir, "ca.crt", &pem(&identity.ca), 0o644)?;
        let node = NodeFile {
            cluster: identity.cluster,
            node: identity.node,
            label: label.to_owned(),
            established: false,
        };
        dir.write_node_file(&node)?;
        Ok((identity, node))
    }

    /// Loads the identity of an existing node.
    pub fn load(dir: &DataDir, node: &NodeFile) -> Result<Self, IdentityError> {
        let key = NodeKey::from_pem(&Secret::new(read(dir, "node.key")?))?;
        let identity = Self::assemble(
            &key,
            read_certificate(dir, CERTIFICATE_FILE)?,
            read_certificate(dir, "ca.crt")?,
        )?;
        if (identity.node, identity.cluster) != (node.node, node.cluster) {
            return Err(IdentityError::Mismatch {
                path: dir.root().to_owned(),
                what: "node.toml does not match node.crt",
            });
        }
        Ok(identity)
    }

    /// Loads the CA from the identity directory, or returns `None` if this node lacks the CA key.
    pub fn load_ca(&self, dir: &Path) -> Result<Option<ClusterCa>, IdentityError> {
        let path = dir.join("ca.key");
        match std::fs::read_to_string(&path) {
            Ok(key) => Ok(Some(ClusterCa::load(self.ca.clone(), &Secret::new(key))?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(IdentityError::Read { path, source }),
        }
    }

    /// Whether the certificate must be replaced: it is not yet valid, or half of its lifetime has passed.
    pub fn is_renewal_due(&self, wall_ms: u64) -> Result<bool, IdentityError> {
        self.is_renewal_due_at(wall_ms, wall_ms)
    }

    /// Like [`Self::is_renewal_due`], when cluster time may disagree with the wall clock. The earlier of them decides its age.
    pub fn is_renewal_due_at(&self, wall_ms: u64, cluster_ms: u64) -> Result<bool, IdentityError> {
        let (valid, year_ms) = (self.validity_ms()?, NODE_VALIDITY.as_secs() * 1_000);
        let is_old = valid.end.saturating_sub(wall_ms.min(cluster_ms)) < year_ms / 2;
        // It was issued to cover a clock skew that has been corrected since.
        let is_overlong = valid.end.saturating_sub(wall_ms.max(cluster_ms)) > year_ms + year_ms / 2;
        Ok(!valid.contains(&wall_ms) || is_old || is_overlong)
    }

    /// When the certificate is valid, in Unix milliseconds.
    pub fn validity_ms(&self) -> Result<std::ops::Range<u64>, IdentityError> {
        let subject = Subject::read(&self.certificate())?;
        let ms = |seconds: i64| seconds.max(0).unsigned_abs().saturating_mul(1_000);
        Ok(ms(subject.not_before_s)..ms(subject.not_after_s))
    }

    /// The certificate's remaining lifetime in percent, or 0 if it has expired.
    pub fn certificate_left(&self, wall_ms: u64) -> Result<i64, IdentityError> {
        let subject = Subject::read(&self.certificate())?;
        let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
        let (left, all) = (subject.not_after_s - now_s, subject.not_after_s - subject.not_before_s);
        Ok((100 * left / all.max(1)).clamp(0, 100))
    }

    /// Stores a renewed certificate for the same key in the identity directory, and uses it for new handshakes.
    pub fn renew(&self, dir: &Path, certificate: CertificateDer<'static>) -> Result<(), IdentityError> {
        let subject = Subject::read(&certificate)?;
        let path = dir.join(CERTIFICATE_FILE);
        if (subject.node, subject.cluster) != (self.node, self.cluster) {
            let what = "the new certificate belongs to another node";
            return Err(IdentityError::Mismatch { path, what });
        }
        write_durably(&path, pem(&certificate).as_bytes(), 0o644)
            .map_err(|source| IdentityError::Write { path, source })?;
        self.resolver.renew(vec![certificate, self.ca.clone()]);
        Ok(())
    }

    /// The node's certificate, followed by the CA's.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.resolver.chain()
    }

    /// A resolver that gives a TLS server the current chain at each handshake.
    pub fn cert_resolver(&self) -> Arc<dyn ResolvesServerCert> {
        self.resolver.clone()
    }

    /// The node's public key (SubjectPublicKeyInfo, DER).
    pub fn public_key(&self) -> Result<Vec<u8>, IdentityError> {
        Ok(spki_of(&self.certificate())?)
    }

    fn certificate(&self) -> CertificateDer<'static> {
        self.chain().swap_remove(0)
    }

    /// The CA certificate.
    pub fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    /// The private key, for a TLS configuration.
    pub fn private_key(&self) -> PrivateKeyDer<'static> {
        private_key(&self.key)
    }

    /// Digest of the node's public key, whose first eight bytes are the node id.
    pub fn key_digest(&self) -> Result<Digest, IdentityError> {
        let spki = self.public_key()?;
        debug_assert_eq!(node_id_of(&spki), self.node);
        Ok(Digest(*blake3::hash(&spki).as_bytes()))
    }

    /// The CA fingerprint that join tokens carry.
    pub fn ca_fingerprint(&self) -> Result<[u8; 32], IdentityError> {
        Ok(fingerprint(&self.ca)?)
    }

    /// A key for `purpose` that only this node can derive, the same at each start.
    pub fn derive_key(&self, purpose: &str) -> Secret<[u8; 32]> {
        Secret::new(blake3::derive_key(&format!("holdfast 1 {purpose}"), self.key.expose()))
    }
}

const CERTIFICATE_FILE: &str = "node.crt";

fn private_key(key: &Secret<Vec<u8>>) -> PrivateKeyDer<'static> {
    PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.expose().clone()))
}

/// Generates a random ID for this start of the daemon.
pub fn random_incarnation(entropy: &dyn Entropy) -> Incarnation {
    Incarnation(entropy.random_u64())
}

/// Stores the CA's signing key on a voter.
pub fn write_ca_key(dir: &DataDir, key: &Secret<String>) -> Result<(), IdentityError> {
    write(dir, "ca.key", key.expose(), 0o600)
}

/// A certificate in PEM form.
pub fn pem(certificate: &CertificateDer<'_>) -> String {
    const LINE: usize = 64;
    let text = base64(certificate);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(LINE) {
        out.extend(line.iter().map(|byte| char::from(*byte)));
        out.push('\n');
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out
}

/// SHA-256, from the TLS stack, so that fingerprints agree with other tools'.
pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let hash = rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256
        .tls13()
        .expect("the suite is a TLS 1.3 suite by its name")
        .common
        .hash_provider
        .hash(bytes);
    let mut out = [0; 32];
    out.copy_from_slice(hash.as_ref());
    out
}

fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for group in bytes.chunks(3) {
        let word = group.iter().fold(0_u32, |word, byte| (word << 8) | u32::from(*byte)) << (8 * (3 - group.len()));
        for index in 0..4 {
            let six = (word >> (18 - 6 * index)) & 63;
            out.push(if index <= group.len() {
                char::from(ALPHABET[six as usize])
            } else {
                '='
            });
        }
    }
    out
}

fn write(dir: &DataDir, name: &str, text: &str, mode: u32) -> Result<(), IdentityError> {
    let path = dir.part("identity").join(name);
    write_durably(&path, text.as_bytes(), mode).map_err(|source| IdentityError::Write { path, source })
}

fn read(dir: &DataDir, name: &str) -> Result<String, IdentityError> {
    let path = dir.part("identity").join(name);
    std::fs::read_to_string(&path).map_err(|source| IdentityError::Read { path, source })
}

fn read_certificate(dir: &DataDir, name: &str) -> Result<CertificateDer<'static>, IdentityError> {
    let text = read(dir, name)?;
    CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| IdentityError::Pem {
        path: dir.part("identity").join(name),
    })
}

released_names!(identity);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::env::OsEntropy;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn identity_survives_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::create(root.path(), None).unwrap();
        let (created, _) = Identity::bootstrap(&dir, "gpu-1", &[], NOW_MS, &OsEntropy).unwrap();
        drop(dir);

        let (dir, file) = DataDir::open(root.path()).unwrap();
        let loaded = Identity::load(&dir, &file).unwrap();
        assert_eq!(
            (loaded.node, loaded.cluster, loaded.chain()),
            (created.node, created.cluster, created.chain())
        );
        assert_eq!(loaded.key_digest().unwrap().0[..8], loaded.node.0.to_be_bytes());
        assert!(loaded.load_ca(&dir.part("identity")).unwrap().is_some());
    }

    #[test]
    fn no_private_key_can_be_read_by_others_or_printed() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::create(root.path(), None).unwrap();
        let (created, _) = Identity::bootstrap(&dir, "gpu-1", &[], NOW_MS, &OsEntropy).unwrap();
        for name in ["node.key", "ca.key"] {
            assert_eq!(
                fs::metadata(dir.part("identity").join(name)).unwrap().mode() & 0o777,
                0o600,
                "{name}"
            );
        }
        assert_eq!(fs::metadata(dir.part("identity")).unwrap().mode() & 0o777, 0o700);
        assert!(format!("{created:?}").contains("key: [secret]"));
    }

    #[test]
    fn certificate_for_another_key_is_rejected() {
        let cluster = ClusterId([1; 16]);
        let ca = ClusterCa::generate(cluster, NOW_MS).unwrap();
        let (ours, other) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let certificate = ca.issue(&other.spki(), cluster, &[], NOW_MS).unwrap();
        assert!(matches!(
            Identity::assemble(&ours, certificate, ca.certificate().clone()),
            Err(IdentityError::Mismatch { .. })
        ));
    }

    #[test]
    fn base64_agrees_with_the_standard() {
        for (bytes, text) in [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("foobar", "Zm9vYmFy"),
        ] {
            assert_eq!(base64(bytes.as_bytes()), text);
        }
    }

    #[test]
    fn sha256_agrees_with_the_standard() {
        assert_eq!(
            hex::encode(sha256(b"abc")),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }

    #[test]
    fn renewal_is_due_only_when_needed_and_covers_both_clocks() {
        let (cluster, key) = (ClusterId([1; 16]), NodeKey::generate().unwrap());
        let ca = ClusterCa::generate(cluster, NOW_MS).unwrap();
        let day = |day: i64| NOW_MS.saturating_add_signed(day * 86_400_000);
        let issued = |days: [i64; 2]| {
            let certificate = ca.issue_spanning(&key.spki(), cluster, &[], days.map(day));
            Identity::assemble(&key, certificate.unwrap(), ca.certificate().clone()).unwrap()
        };
        // In days from now: the two clocks at issue, the wall clock and the cluster time. Then whether renewal is due.
        for (issued_for, wall, time, due) in [
            ([0, 0], 180, 180, false),
            ([0, 0], 185, 185, true),
            ([0, 0], 200, 0, false),
            ([0, 0], 400, 0, true),
            ([0, 0], -30_000, 0, true),
            ([200, 200], 0, 200, true),
            ([0, 3_650], 0, 0, true),
        ] {
            let is_due = |identity: &Identity| identity.is_renewal_due_at(day(wall), day(time)).unwrap();
            assert_eq!(is_due(&issued(issued_for)), due, "{issued_for:?} at {wall} and {time}");
            let renewed = issued([wall, time]);
            assert!(!is_due(&renewed) && renewed.validity_ms().unwrap().contains(&day(time)));
        }
    }
}
