//! Webhook signatures, following the Standard Webhooks specification so that its libraries can verify them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_base::identity::secret::Secret;
use holdfast_proto::id::{ClusterId, Cursor, Digest};
use ring::hmac;

/// Prefix of an encoded secret.
const PREFIX: &str = "whsec_";

/// A webhook's HMAC key.
#[derive(Debug, Clone)]
pub struct SigningSecret(Secret<[u8; 32]>);

impl SigningSecret {
    /// Wraps a key.
    pub fn new(secret: Secret<[u8; 32]>) -> Self {
        Self(secret)
    }

    /// Encodes the secret for the receiver. Use it only for the one response that returns a new secret.
    pub fn reveal(&self) -> Secret<String> {
        Secret::new(format!("{PREFIX}{}", STANDARD.encode(self.0.expose())))
    }

    /// Returns the digest that the log stores in place of the secret.
    pub fn digest(&self) -> Digest {
        Digest(*blake3::hash(self.0.expose()).as_bytes())
    }

    /// The value of the `webhook-signature` header.
    pub fn sign(&self, id: &str, at_s: u64, body: &[u8]) -> String {
        signature(self.0.expose(), id, at_s, body)
    }
}

fn signature(key: &[u8], id: &str, at_s: u64, body: &[u8]) -> String {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    context.update(format!("{id}.{at_s}.").as_bytes());
    context.update(body);
    format!("v1,{}", STANDARD.encode(context.sign()))
}

/// Returns the `webhook-id` header, which is stable across retries and leaders. It contains no `.`, the separator in
/// the signed payload.
pub fn message_id(cluster: Option<ClusterId>, event: Cursor) -> String {
    let cluster = cluster.map(|id| id.to_string()).unwrap_or_default();
    format!("evt_{cluster}_{}_{}", event.index, event.sub)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn signature_matches_the_specification() {
        // The test vector of the specification's reference libraries.
        let key = STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let body = br#"{"test": 2432232314}"#;
        assert_eq!(
            signature(&key, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, body),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
    }

    #[test]
    fn only_reveal_exposes_the_secret() {
        let secret = SigningSecret::new(Secret::new([0x5a; 32]));
        let text = secret.reveal().expose().clone();
        assert!(text.starts_with(PREFIX) && STANDARD.decode(&text[PREFIX.len()..]).unwrap() == [0x5a; 32]);
        assert!(!format!("{secret:?}").contains("90"));
    }
}
