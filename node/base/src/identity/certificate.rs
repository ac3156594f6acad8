//! Formats and parses the names in node certificates.
//!
//! One DNS name holds both the node ID and the cluster ID, so ordinary hostname verification ties a connection to one
//! node of one cluster. A certificate whose public key does not hash to its node ID is rejected, regardless of its
//! signer.

use holdfast_proto::id::{ClusterId, NodeId};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Top-level domain of node and cluster names. It does not exist in public DNS.
const SUFFIX: &str = "holdfast";

/// The reason that a certificate is not a valid node certificate.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CertificateError {
    /// Not a DER-encoded X.509 certificate.
    #[error("cannot parse the certificate")]
    Unreadable,
    /// No name of the form `<node>.<cluster>.holdfast`.
    #[error("certificate contains no node ID")]
    NamesNoNode,
    /// The key belongs to another node id.
    #[error("certificate is for node {named}, but its key belongs to node {key}")]
    KeyMismatch {
        /// The node id in the name.
        named: String,
        /// The node id that the key hashes to.
        key: String,
    },
}

/// The identity that a certificate states, once its key has been checked against it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The node.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Start of validity, in Unix seconds.
    pub not_before_s: i64,
    /// End of validity, in Unix seconds.
    pub not_after_s: i64,
}

impl Subject {
    /// Parses the subject of `certificate`. Does not check the signature, which is left to the TLS verifier.
    pub fn read(certificate: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::Unreadable)?;
        let (node, cluster) = dns_names(&parsed)
            .into_iter()
            .find_map(|name| parse_node_name(&name))
            .ok_or(CertificateError::NamesNoNode)?;

        let key = node_id_of(parsed.public_key().raw);
        if key != node {
            return Err(CertificateError::KeyMismatch {
                named: hex_id(node),
                key: hex_id(key),
            });
        }
        let validity = parsed.validity();
        Ok(Self {
            node,
            cluster,
            not_before_s: validity.not_before.timestamp(),
            not_after_s: validity.not_after.timestamp(),
        })
    }
}

/// The node id that belongs to a public key: the first eight bytes, big endian, of the BLAKE3 hash of its SubjectPublicKeyInfo.
pub fn node_id_of(spki_der: &[u8]) -> NodeId {
    let hash = blake3::hash(spki_der);
    let mut first = [0; 8];
    first.copy_from_slice(&hash.as_bytes()[..8]);
    NodeId(u64::from_be_bytes(first))
}

/// The public key (SubjectPublicKeyInfo, DER) inside a certificate.
pub fn spki_of(certificate: &CertificateDer<'_>) -> Result<Vec<u8>, CertificateError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::Unreadable)?;
    Ok(parsed.public_key().raw.to_vec())
}

/// When any X.509 certificate expires, in Unix seconds.
#[doc(hidden)]
pub fn not_after_s(certificate: &CertificateDer<'_>) -> Option<i64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(parsed.validity().not_after.timestamp())
}

/// Parses the cluster ID from a CA certificate's common name.
pub fn cluster_of_ca(certificate: &CertificateDer<'_>) -> Result<ClusterId, CertificateError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::Unreadable)?;
    let mut names = parsed
        .subject()
        .iter_common_name()
        .filter_map(|name| name.as_str().ok());
    let cluster = names.find_map(|name| name.strip_prefix("Holdfast cluster ")?.parse().ok());
    cluster.ok_or(CertificateError::NamesNoNode)
}

/// The DNS name under which a node is verified by its peers.
pub fn node_name(node: NodeId, cluster: ClusterId) -> String {
    format!("{}.{cluster}.{SUFFIX}", hex_id(node))
}

/// The DNS name shared by all node certificates, for HTTP API clients that accept any node.
pub fn cluster_name(cluster: ClusterId) -> String {
    format!("any.{cluster}.{SUFFIX}")
}

/// A node id as sixteen hexadecimal digits.
pub fn hex_id(node: NodeId) -> String {
    format!("{:016x}", node.0)
}

fn parse_node_name(name: &str) -> Option<(NodeId, ClusterId)> {
    let mut labels = name.split('.');
    let (node, cluster, suffix) = (labels.next()?, labels.next()?, labels.next()?);
    if suffix != SUFFIX || labels.next().is_some() || node.len() != 16 {
        return None;
    }
    let node = u64::from_str_radix(node, 16).ok()?;
    Some((NodeId(node), cluster.parse().ok()?))
}

fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let mut names = Vec::new();
    for extension in certificate.extensions() {
        if let ParsedExtension::SubjectAlternativeName(alternative) = extension.parsed_extension() {
            for name in &alternative.general_names {
                if let GeneralName::DNSName(dns) = name {
                    names.push((*dns).to_owned());
                }
            }
        }
    }
    names
}

released_names!(identity::certificate);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_round_trips() {
        let cluster = ClusterId([0xab; 16]);
        let name = node_name(NodeId(7), cluster);
        assert_eq!(name, format!("0000000000000007.{}.holdfast", "ab".repeat(16)));
        assert_eq!(parse_node_name(&name), Some((NodeId(7), cluster)));
    }

    #[test]
    fn malformed_node_names_are_rejected() {
        for name in [
            "",
            "localhost",
            "any.00.holdfast",
            "7.abababababababababababababababab.holdfast",
            &format!("x.{}", node_name(NodeId(7), ClusterId([1; 16]))),
        ] {
            assert_eq!(parse_node_name(name), None, "{name}");
        }
    }

    #[test]
    fn malformed_certificate_is_rejected() {
        assert_eq!(
            Subject::read(&CertificateDer::from(vec![1, 2, 3])),
            Err(CertificateError::Unreadable)
        );
    }
}
