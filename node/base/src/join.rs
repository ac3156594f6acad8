//! Join tokens, and the request and response with which a machine joins a cluster.
//!
//! This module does no IO. The joining machine sends the secret only after `holdfast_net::tls` has checked the server's
//! CA against the token's fingerprint. The state machine then rejects `AdmitNode` if the token is unknown, expired,
//! used or revoked, or if the secret is wrong.
//!
//! A token is `hf1.<role>.<fingerprint>.<token id>.<secret and checksum>`, in lowercase hexadecimal that needs no shell
//! quoting. The checksum covers everything before it, so typos are detected offline.

use std::fmt;
use std::str::FromStr;

use holdfast_proto::command::Command;
use holdfast_proto::id::{Digest, Name, NodeId, TokenId, ZoneId};
use holdfast_proto::node::{NodeAddress, NodeRole, NodeSpec};
use holdfast_proto::time::Timestamp;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::env::Entropy;
use crate::identity::ca::{CaError, ClusterCa, NodeKey, fingerprint};
use crate::identity::certificate::{CertificateError, node_id_of};
use crate::identity::secret::{Secret, constant_time_eq};
use crate::identity::{Identity, IdentityError};

const PREFIX: &str = "hf1";
const CHECKSUM_BYTES: usize = 4;
/// A token has about 165 characters. Much longer input is rejected without being echoed.
const TOKEN_BYTES_MAX: usize = 256;

/// The reason that a join token is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Characters are missing, added or changed.
    #[error("join token is mistyped or truncated; copy the whole line that `holdfast token create` printed")]
    Mistyped,
    /// The prefix is missing.
    #[error("not a join token (expected prefix `hf1.`); create one with `holdfast token create`")]
    NotAToken,
    /// The server belongs to a different cluster.
    #[error(
        "join token does not match the cluster at {address}; run `holdfast token create` there, or join through a node \
         of the token's cluster"
    )]
    Foreign {
        /// The server's address.
        address: String,
    },
}

/// A join token with its secret, which only [`JoinToken::reveal`] prints.
#[derive(Debug, Clone)]
pub struct JoinToken {
    /// The role that it admits.
    pub role: NodeRole,
    /// Fingerprint of the cluster CA.
    pub authority: [u8; 32],
    /// The public token ID.
    pub id: TokenId,
    secret: Secret<[u8; 32]>,
}

impl JoinToken {
    /// Generates a random token for the cluster with this CA fingerprint.
    pub fn generate(role: NodeRole, authority: [u8; 32], entropy: &dyn Entropy) -> Self {
        let mut secret = [0; 32];
        entropy.fill(&mut secret);
        Self {
            role,
            authority,
            id: TokenId(entropy.random_u64()),
            secret: Secret::new(secret),
        }
    }

    /// The digest that the log stores in place of the secret.
    pub fn digest(&self) -> Digest {
        digest(self.secret.expose())
    }

    /// The full token text, including the secret.
    pub fn reveal(&self) -> String {
        let body = self.body();
        format!("{body}{}", hex::encode(checksum(&body)))
    }

    /// Whether a server's CA certificate matches the token's fingerprint.
    pub fn matches_ca(&self, ca: &CertificateDer<'_>) -> Result<bool, CertificateError> {
        Ok(constant_time_eq(&self.authority, &fingerprint(ca)?))
    }

    fn body(&self) -> String {
        format!(
            "{PREFIX}.{}.{}.{:016x}.{}",
            role_word(self.role),
            hex::encode(self.authority),
            self.id.0,
            hex::encode(self.secret.expose())
        )
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if !text.starts_with("hf1.") {
            return Err(TokenError::NotAToken);
        }
        if text.len() > TOKEN_BYTES_MAX || !text.is_ascii() || text.len() < 2 * CHECKSUM_BYTES {
            return Err(TokenError::Mistyped);
        }
        let (body, suffix) = text.split_at(text.len() - 2 * CHECKSUM_BYTES);
        if !constant_time_eq(suffix.as_bytes(), hex::encode(checksum(body)).as_bytes()) {
            return Err(TokenError::Mistyped);
        }
        let parts: Vec<&str> = body.split('.').collect();
        let [_, role, ca, id, secret] = parts[..] else {
            return Err(TokenError::Mistyped);
        };
        Ok(Self {
            role: parse_role(role).ok_or(TokenError::Mistyped)?,
            authority: bytes(ca)?,
            id: TokenId(u64::from_str_radix(id, 16).map_err(|_| TokenError::Mistyped)?),
            secret: Secret::new(bytes(secret)?),
        })
    }
}

/// The role's name in tokens and in the CLI.
pub fn role_word(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Replica => "replica",
        NodeRole::Worker => "worker",
        NodeRole::Witness => "witness",
    }
}

fn parse_role(word: &str) -> Option<NodeRole> {
    [NodeRole::Replica, NodeRole::Worker, NodeRole::Witness]
        .into_iter()
        .find(|role| role_word(*role) == word)
}

fn bytes(text: &str) -> Result<[u8; 32], TokenError> {
    let mut out = [0; 32];
    hex::decode_to_slice(text, &mut out).map_err(|_| TokenError::Mistyped)?;
    Ok(out)
}

fn checksum(body: &str) -> [u8; CHECKSUM_BYTES] {
    let mut out = [0; CHECKSUM_BYTES];
    out.copy_from_slice(&blake3::hash(body.as_bytes()).as_bytes()[..CHECKSUM_BYTES]);
    out
}

fn digest(secret: &[u8]) -> Digest {
    Digest(*blake3::hash(secret).as_bytes())
}

/// Header of a join request whose sender echoes [`probe`] on its UDP ports.
#[doc(hidden)]
pub const PROBE_HEADER: &str = "holdfast-probe";

/// The datagram with which a cluster node checks that it can reach a joining one.
#[doc(hidden)]
pub fn probe(node: NodeId) -> String {
    format!("holdfast probe {node}")
}

/// The body of `POST /v1/join`. Send it only after verifying the server's CA.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The token ID.
    pub token: TokenId,
    /// The token's secret, hexadecimal.
    pub secret: String,
    /// The machine's public key (SubjectPublicKeyInfo, DER), hexadecimal.
    pub public_key: String,
    /// The requested node name.
    pub label: Name,
    /// Its failure domain.
    pub zone: ZoneId,
    /// The role that the token admits.
    pub role: NodeRole,
    /// Its advertised address.
    pub address: NodeAddress,
}

impl fmt::Debug for JoinRequest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "JoinRequest {{ token: {}, label: {}, zone: {}, secret: [secret] }}",
            self.token, self.label, self.zone
        )
    }
}

/// A malformed join request, which is rejected before it is proposed.
#[derive(Debug, thiserror::Error)]
pub enum JoinRequestError {
    /// The secret is malformed.
    #[error("the secret is not 64 hexadecimal digits")]
    Secret,
    /// The public key is malformed.
    #[error("the public key is not hexadecimal")]
    PublicKey,
}

impl JoinRequest {
    /// Builds the request for the machine that holds `key`.
    pub fn new(token: &JoinToken, key: &NodeKey, label: Name, zone: ZoneId, address: NodeAddress) -> Self {
        Self {
            token: token.id,
            secret: hex::encode(token.secret.expose()),
            public_key: hex::encode(key.spki()),
            label,
            zone,
            role: token.role,
            address,
        }
    }

    /// Builds the `AdmitNode` command. The state machine validates the token when it applies the command.
    pub fn command(&self) -> Result<Command, JoinRequestError> {
        let mut secret = [0; 32];
        hex::decode_to_slice(&self.secret, &mut secret).map_err(|_| JoinRequestError::Secret)?;
        let spki = self.spki()?;
        let spec = NodeSpec {
            node: node_id_of(&spki),
            label: self.label.clone(),
            zone: self.zone.clone(),
            role: self.role,
            address: self.address.clone(),
            key: Digest(*blake3::hash(&spki).as_bytes()),
        };
        Ok(Command::AdmitNode {
            token: self.token,
            secret: digest(&secret),
            spec,
        })
    }

    /// The machine's public key.
    pub fn spki(&self) -> Result<Vec<u8>, JoinRequestError> {
        hex::decode(&self.public_key).map_err(|_| JoinRequestError::PublicKey)
    }
}

/// The response to a successful join.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The new node's certificate, as hex-encoded DER.
    pub certificate: String,
    /// The CA certificate, as hex-encoded DER.
    pub authority: String,
    /// Seed nodes to contact first.
    pub nodes: Vec<Peer>,
}

/// A node and its address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The node.
    pub node: NodeId,
    /// Its address.
    pub address: NodeAddress,
}

/// The reason that a join response failed verification.
#[derive(Debug, thiserror::Error)]
pub enum JoinResponseError {
    /// Not hexadecimal.
    #[error("cannot parse the join response")]
    Unreadable,
    /// The CA does not match the token's fingerprint.
    #[error("cluster CA does not match the join token; check the address")]
    AnotherAuthority,
    /// The certificate does not match this machine's key.
    #[error("certificate in the join response is not for this machine")]
    Identity(#[source] Box<IdentityError>),
    /// The certificate cannot be read.
    #[error("certificate in the join response is not a node certificate")]
    Certificate(#[from] CertificateError),
    /// The certificate is not valid by this machine's clock.
    #[error(
        "the new certificate is valid from {} to {}, but the local clock shows {}; set the clock, then join again",
        date(*not_before_s), date(*not_after_s), date(*now_s)
    )]
    ClockSkew {
        /// Valid from.
        not_before_s: i64,
        /// Valid until.
        not_after_s: i64,
        /// This machine's time.
        now_s: i64,
    },
}

impl JoinResponse {
    /// Signs a certificate for the admitted machine.
    pub fn sign(
        request: &JoinRequest,
        identity: &Identity,
        ca: &ClusterCa,
        nodes: Vec<Peer>,
        wall_ms: u64,
    ) -> Result<Self, CaError> {
        let spki = hex::decode(&request.public_key).unwrap_or_default();
        let certificate = ca.issue(
            &spki,
            identity.cluster,
            std::slice::from_ref(&request.address.host),
            wall_ms,
        )?;
        Ok(Self {
            certificate: hex::encode(&certificate),
            authority: hex::encode(ca.certificate()),
            nodes,
        })
    }

    /// Verifies the response, and returns the node certificate and the CA certificate.
    pub fn verify(
        &self,
        token: &JoinToken,
        key: &NodeKey,
        wall_ms: u64,
    ) -> Result<(CertificateDer<'static>, CertificateDer<'static>), JoinResponseError> {
        let read = |text: &str| {
            hex::decode(text)
                .map(CertificateDer::from)
                .map_err(|_| JoinResponseError::Unreadable)
        };
        let (certificate, ca) = (read(&self.certificate)?, read(&self.authority)?);
        if !token.matches_ca(&ca)? {
            return Err(JoinResponseError::AnotherAuthority);
        }
        Identity::assemble(key, certificate.clone(), ca.clone())
            .map_err(|error| JoinResponseError::Identity(Box::new(error)))?;

        let subject = crate::identity::certificate::Subject::read(&certificate)?;
        let now_s = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
        if now_s < subject.not_before_s || now_s > subject.not_after_s {
            let (not_before_s, not_after_s) = (subject.not_before_s, subject.not_after_s);
            return Err(JoinResponseError::ClockSkew {
                not_before_s,
                not_after_s,
                now_s,
            });
        }
        Ok((certificate, ca))
    }
}

/// Converts Unix seconds to a timestamp for display.
fn date(seconds: i64) -> Timestamp {
    Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000))
}

released_names!(join);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::ClusterId;

    use super::*;
    use crate::env::OsEntropy;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn token(ca: &ClusterCa) -> JoinToken {
        JoinToken::generate(NodeRole::Replica, fingerprint(ca.certificate()).unwrap(), &OsEntropy)
    }

    fn new_ca() -> ClusterCa {
        ClusterCa::generate(ClusterId([1; 16]), NOW_MS).unwrap()
    }

    fn address() -> NodeAddress {
        NodeAddress {
            host: "10.0.0.2".into(),
            main_port: 7_400,
            lease_port: 7_401,
            bulk_port: 7_402,
        }
    }

    #[test]
    fn token_round_trips() {
        let original = token(&new_ca());
        let read: JoinToken = original.reveal().parse().unwrap();
        assert_eq!(
            (read.role, read.authority, read.id, read.digest()),
            (original.role, original.authority, original.id, original.digest())
        );
    }

    #[test]
    fn changed_or_truncated_token_is_mistyped() {
        let text = token(&new_ca()).reveal();
        for index in 4..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[index] = if changed[index] == b'0' { b'1' } else { b'0' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(
                changed.parse::<JoinToken>().unwrap_err(),
                TokenError::Mistyped,
                "character {index}"
            );
            assert_eq!(
                text[..index].parse::<JoinToken>().unwrap_err(),
                TokenError::Mistyped,
                "cut at {index}"
            );
        }
    }

    #[test]
    fn malformed_tokens_are_rejected_without_panicking() {
        for text in ["", "hf1", "K10abc", "hf2.x", "\u{1f600}", &"x".repeat(10_000)] {
            assert_eq!(text.parse::<JoinToken>().unwrap_err(), TokenError::NotAToken);
        }
        for text in [
            "hf1.",
            "hf1.\u{1f600}\u{1f600}",
            "hf1.a.b.c.d",
            &format!("hf1.{}", "0".repeat(10_000)),
        ] {
            assert_eq!(text.parse::<JoinToken>().unwrap_err(), TokenError::Mistyped);
        }
    }

    #[test]
    fn debug_hides_the_secret() {
        let original = token(&new_ca());
        let secret = hex::encode(original.secret.expose());
        let key = NodeKey::generate().unwrap();
        let request = JoinRequest::new(&original, &key, "a".parse().unwrap(), "z".parse().unwrap(), address());
        assert!(!format!("{original:?} {request:?}").contains(&secret));
    }

    #[test]
    fn token_matches_only_its_own_ca() {
        let (ours, other) = (new_ca(), new_ca());
        assert!(token(&ours).matches_ca(ours.certificate()).unwrap());
        assert!(!token(&ours).matches_ca(other.certificate()).unwrap());
    }

    #[test]
    fn token_errors_suggest_a_command() {
        for error in [
            TokenError::Mistyped,
            TokenError::NotAToken,
            TokenError::Foreign { address: "h:1".into() },
        ] {
            assert!(error.to_string().contains("holdfast token create"), "{error}");
        }
    }

    fn joined() -> (JoinToken, NodeKey, JoinRequest, JoinResponse) {
        let (ca, key, own) = (new_ca(), NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let cluster = ClusterId([1; 16]);
        let own_certificate = ca.issue(&own.spki(), cluster, &[], NOW_MS).unwrap();
        let identity = Identity::assemble(&own, own_certificate, ca.certificate().clone()).unwrap();
        let token = token(&ca);
        let request = JoinRequest::new(&token, &key, "gpu-2".parse().unwrap(), "b".parse().unwrap(), address());
        let response = JoinResponse::sign(&request, &identity, &ca, Vec::new(), NOW_MS).unwrap();
        (token, key, request, response)
    }

    /// In other systems, a re-added member has taken its removed ID from a lagging peer. Here the ID derives from its
    /// key.
    #[test]
    fn admitted_node_gets_an_id_and_certificate_from_its_key() {
        let (token, key, request, response) = joined();
        let Command::AdmitNode {
            token: token_id,
            secret,
            spec,
        } = request.command().unwrap()
        else {
            panic!("expected AdmitNode")
        };
        assert_eq!((token_id, secret, spec.node), (token.id, token.digest(), key.node_id()));
        response.verify(&token, &key, NOW_MS).unwrap();
    }

    #[test]
    fn response_for_another_machine_is_rejected() {
        let (token, _, _, response) = joined();
        assert!(matches!(
            response.verify(&token, &NodeKey::generate().unwrap(), NOW_MS),
            Err(JoinResponseError::Identity(_))
        ));
    }

    /// In other systems, a join has hung without explanation because a slow clock made the certificate not yet valid.
    #[test]
    fn small_clock_skew_is_tolerated_and_large_skew_is_reported() {
        let (token, key, _, response) = joined();
        response.verify(&token, &key, NOW_MS - 600_000).unwrap();
        let error = response
            .verify(&token, &key, NOW_MS - 7_200_000)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("from 2027-01-15T07:00:00Z") && error.contains("shows 2027-01-15T06:00:00Z"),
            "{error}"
        );
    }
}
