//! The cluster CA, created once by `init`, and the node keys that it certifies.
//!
//! The CA needs only a node's public key to issue its certificate, so the private key never leaves the node.

use std::net::IpAddr;
use std::time::Duration;

use holdfast_proto::id::{ClusterId, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, SerialNumber, SubjectPublicKeyInfo,
};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::certificate::{cluster_name, node_id_of, node_name, spki_of};
use super::secret::Secret;
use super::sha256;
use crate::env::{Entropy, OsEntropy};

/// Not rcgen's default: nodes of every release verify the CA's statements as P-256.
const ALGORITHM: &rcgen::SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
/// Certificates are backdated so that a peer with a slow clock accepts them.
const BACKDATE: Duration = Duration::from_secs(3_600);
pub(super) const NODE_VALIDITY: Duration = Duration::from_secs(365 * 86_400);
const CA_VALIDITY: Duration = Duration::from_secs(20 * 365 * 86_400);

/// Domain separator for signed statements. No certificate starts with it, so neither signature can pass for the other.
const STATEMENT: &str = "holdfast statement\0";

/// An error in creating or parsing a key or certificate.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// No key pair could be generated.
    #[error("cannot generate a key")]
    Generate(#[source] rcgen::Error),
    /// The text is not a PEM private key.
    #[error("cannot read the private key")]
    ReadKey(#[source] rcgen::Error),
    /// The CA certificate is corrupt.
    #[error("cannot read the cluster CA certificate")]
    ReadAuthority(#[source] rcgen::Error),
    /// The public key is malformed or of an unsupported type.
    #[error("cannot read the public key to be signed")]
    ReadPublicKey(#[source] rcgen::Error),
    /// A host name is not a valid subject alternative name.
    #[error("host name {host:?} is not valid in a certificate")]
    HostName {
        /// The name.
        host: String,
    },
    /// Signing failed.
    #[error("cannot sign a certificate")]
    Sign(#[source] rcgen::Error),
}

/// A node's key pair (ECDSA P-256).
pub struct NodeKey {
    pair: KeyPair,
}

impl NodeKey {
    /// Generates a key, and thus a new node ID.
    pub fn generate() -> Result<Self, CaError> {
        Ok(Self {
            pair: KeyPair::generate_for(ALGORITHM).map_err(CaError::Generate)?,
        })
    }

    /// Reads a key from its PEM form.
    pub fn from_pem(pem: &Secret<String>) -> Result<Self, CaError> {
        Ok(Self {
            pair: KeyPair::from_pem(pem.expose()).map_err(CaError::ReadKey)?,
        })
    }

    /// The private key as PEM, only for storing in the data directory.
    pub fn to_pem(&self) -> Secret<String> {
        Secret::new(self.pair.serialize_pem())
    }

    /// The PKCS #8 form, for the TLS stack only.
    pub fn to_pkcs8(&self) -> Secret<Vec<u8>> {
        Secret::new(self.pair.serialize_der())
    }

    /// The public key (SubjectPublicKeyInfo, DER).
    pub fn spki(&self) -> Vec<u8> {
        rcgen::PublicKeyData::subject_public_key_info(&self.pair)
    }

    /// The node ID derived from this key.
    pub fn node_id(&self) -> NodeId {
        node_id_of(&self.spki())
    }
}

/// A cluster's CA certificate and signing key, which voters hold.
pub struct ClusterCa {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl ClusterCa {
    /// Generates a self-signed CA for `cluster`.
    pub fn generate(cluster: ClusterId, wall_ms: u64) -> Result<Self, CaError> {
        let key = KeyPair::generate_for(ALGORITHM).map_err(CaError::Generate)?;
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("Holdfast cluster {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(random_serial());
        set_validity(&mut params, wall_ms, CA_VALIDITY);
        let certificate = params.self_signed(&key).map_err(CaError::Sign)?.der().clone();
        Ok(Self {
            certificate,
            issuer: Issuer::new(params, key),
        })
    }

    /// Loads a CA from its certificate and key.
    pub fn load(certificate: CertificateDer<'static>, key: &Secret<String>) -> Result<Self, CaError> {
        let key = KeyPair::from_pem(key.expose()).map_err(CaError::ReadKey)?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(CaError::ReadAuthority)?;
        Ok(Self { certificate, issuer })
    }

    /// The CA certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The signing key as PEM, only for storing in a voter's data directory.
    pub fn key_pem(&self) -> Secret<String> {
        Secret::new(self.issuer.key().serialize_pem())
    }

    /// Derives a secret from the CA key and `salt`. Every holder of the key derives the same secret, which reveals
    /// nothing about the key. `purpose` is the KDF context and must be unique to each use.
    pub fn derive(&self, purpose: &'static str, salt: &[u8]) -> Secret<[u8; 32]> {
        let mut hasher = blake3::Hasher::new_derive_key(purpose);
        hasher.update(self.issuer.key().serialized_der()).update(salt);
        Secret::new(*hasher.finalize().as_bytes())
    }

    /// Signs a statement, which every node can [`verify`] and no worker can forge.
    #[doc(hidden)]
    pub fn sign(&self, statement: &str) -> Result<Vec<u8>, CaError> {
        let message = [STATEMENT, statement].concat();
        rcgen::SigningKey::sign(self.issuer.key(), message.as_bytes()).map_err(CaError::Sign)
    }

    /// Issues a certificate for the node with public key `spki`. Its subject alternative names are the node name, the
    /// cluster name, the loopback addresses and `hosts`, so that ordinary HTTPS clients that trust the CA can connect.
    pub fn issue(
        &self,
        spki: &[u8],
        cluster: ClusterId,
        hosts: &[String],
        wall_ms: u64,
    ) -> Result<CertificateDer<'static>, CaError> {
        self.issue_spanning(spki, cluster, hosts, [wall_ms; 2])
    }

    /// Like [`Self::issue`], for two clocks that may disagree: the certificate is valid whichever is right.
    pub fn issue_spanning(
        &self,
        spki: &[u8],
        cluster: ClusterId,
        hosts: &[String],
        [one_ms, other_ms]: [u64; 2],
    ) -> Result<CertificateDer<'static>, CaError> {
        let public = SubjectPublicKeyInfo::from_der(spki).map_err(CaError::ReadPublicKey)?;
        let node = node_id_of(spki);
        let own_name = node_name(node, cluster);

        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, own_name.clone());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let fixed = [
            own_name,
            cluster_name(cluster),
            "localhost".into(),
            "127.0.0.1".into(),
            "::1".into(),
        ];
        for host in fixed.iter().chain(hosts) {
            let name = alternative_name(host)?;
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }
        params.serial_number = Some(random_serial());
        let skew = Duration::from_millis(one_ms.abs_diff(other_ms));
        set_validity(&mut params, one_ms.min(other_ms), NODE_VALIDITY + skew);
        Ok(params
            .signed_by(&public, &self.issuer)
            .map_err(CaError::Sign)?
            .der()
            .clone())
    }
}

/// Whether the CA with this certificate has signed a statement.
#[doc(hidden)]
pub fn verify(ca: &CertificateDer<'_>, statement: &str, signature: &[u8]) -> bool {
    X509Certificate::from_der(ca).is_ok_and(|(_, parsed)| {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &parsed.public_key().subject_public_key.data);
        key.verify([STATEMENT, statement].concat().as_bytes(), signature)
            .is_ok()
    })
}

/// The CA fingerprint that join tokens carry: the SHA-256 of its public key, which `openssl` can reproduce.
pub fn fingerprint(ca: &CertificateDer<'_>) -> Result<[u8; 32], super::certificate::CertificateError> {
    Ok(sha256(&spki_of(ca)?))
}

fn alternative_name(host: &str) -> Result<SanType, CaError> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    let name = host
        .to_owned()
        .try_into()
        .map_err(|_| CaError::HostName { host: host.to_owned() })?;
    Ok(SanType::DnsName(name))
}

/// By default rcgen derives the serial from the key, so a renewal would repeat it, which Firefox rejects.
fn random_serial() -> SerialNumber {
    let mut bytes = [0; 16];
    OsEntropy.fill(&mut bytes);
    // Positive and without a leading zero, as DER requires.
    bytes[0] = (bytes[0] & 0x3f) | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn set_validity(params: &mut CertificateParams, wall_ms: u64, validity: Duration) {
    // The only way to an `OffsetDateTime` without naming the time crate.
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = Duration::from_millis(wall_ms);
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + now + validity;
}

released_names!(identity::ca);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::identity::certificate::Subject;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn certificate_names_its_node_and_cluster_and_is_backdated() {
        let cluster = ClusterId([5; 16]);
        let ca = ClusterCa::generate(cluster, NOW_MS).unwrap();
        let key = NodeKey::generate().unwrap();
        let subject = Subject::read(
            &ca.issue(&key.spki(), cluster, &["gpu-1.example".into()], NOW_MS)
                .unwrap(),
        )
        .unwrap();
        assert_eq!((subject.node, subject.cluster), (key.node_id(), cluster));
        assert_eq!(subject.not_before_s, 1_800_000_000 - 3_600);
    }

    #[test]
    fn reloaded_ca_keeps_its_fingerprint_and_can_sign() {
        let cluster = ClusterId([5; 16]);
        let first = ClusterCa::generate(cluster, NOW_MS).unwrap();
        let again = ClusterCa::load(first.certificate().clone(), &first.key_pem()).unwrap();
        assert_eq!(
            fingerprint(first.certificate()).unwrap(),
            fingerprint(again.certificate()).unwrap()
        );
        let derived = |of: &ClusterCa, salt| *of.derive("a test", salt).expose();
        assert_eq!(derived(&first, b"1"), derived(&again, b"1"));
        assert_ne!(derived(&first, b"1"), derived(&first, b"2"));
        let key = NodeKey::generate().unwrap();
        again.issue(&key.spki(), cluster, &[], NOW_MS).unwrap();
    }

    #[test]
    fn a_renewed_certificate_has_another_serial() {
        let (cluster, key) = (ClusterId([5; 16]), NodeKey::generate().unwrap());
        let ca = ClusterCa::generate(cluster, NOW_MS).unwrap();
        let serial = || {
            let issued = ca.issue(&key.spki(), cluster, &[], NOW_MS).unwrap();
            x509_parser::parse_x509_certificate(&issued)
                .unwrap()
                .1
                .raw_serial()
                .to_vec()
        };
        assert_ne!(serial(), serial());
    }

    #[test]
    fn malformed_public_key_is_rejected() {
        let ca = ClusterCa::generate(ClusterId([5; 16]), NOW_MS).unwrap();
        assert!(matches!(
            ca.issue(b"rubbish", ClusterId([5; 16]), &[], NOW_MS),
            Err(CaError::ReadPublicKey(_))
        ));
    }

    #[test]
    fn key_round_trips_through_pem() {
        let key = NodeKey::generate().unwrap();
        assert_eq!(NodeKey::from_pem(&key.to_pem()).unwrap().node_id(), key.node_id());
    }
}
