//! How a receiver knows who posts: the signature and its headers, as the Standard Webhooks specification has them.
//!
//! Whatever verifies those (there are libraries for most languages) verifies ours. The one rule: a secret leaves its type only for the one
//! answer that shows it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_base::identity::secret::Secret;
use holdfast_proto::id::{ClusterId, Cursor, Digest};
use ring::hmac;

/// What the text form of a secret begins with.
const PREFIX: &str = "whsec_";

/// What a webhook's events are signed with.
#[derive(Debug, Clone)]
pub struct SigningSecret(Secret<[u8; 32]>);

impl SigningSecret {
    /// Takes over a secret.
    pub fn new(secret: Secret<[u8; 32]>) -> Self {
        Self(secret)
    }

    /// The text that the receiver is given, once.
    pub fn reveal(&self) -> Secret<String> {
        Secret::new(format!("{PREFIX}{}", STANDARD.encode(self.0.expose())))
    }

    /// All that the log holds of it.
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

/// The value of the `webhook-id` header: the same whenever and from wherever the event is posted. It has no full stop, which the signed
/// text puts between its parts.
pub fn message_id(cluster: Option<ClusterId>, event: Cursor) -> String {
    let cluster = cluster.map(|id| id.to_string()).unwrap_or_default();
    format!("evt_{cluster}_{}_{}", event.index, event.sub)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn signatures_are_those_of_the_specification() {
        // The example that the specification's own libraries are tested with.
        let key = STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let body = br#"{"test": 2432232314}"#;
        assert_eq!(
            signature(&key, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, body),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
    }

    #[test]
    fn a_secret_is_shown_by_reveal_alone() {
        let secret = SigningSecret::new(Secret::new([0x5a; 32]));
        let text = secret.reveal().expose().clone();
        assert!(text.starts_with(PREFIX) && STANDARD.decode(&text[PREFIX.len()..]).unwrap() == [0x5a; 32]);
        assert!(!format!("{secret:?}").contains("90"));
    }
}
