//! Bearer tokens for the API, written as `hfa.<id>.<secret>` in lowercase hexadecimal.
//!
//! The Raft log stores only the ID and the secret's digest, so the secret is shown once, at creation. `Debug` and
//! `Display` omit it; use [`BearerToken::reveal`] for the full text.

use std::fmt;
use std::str::FromStr;

use holdfast_proto::id::{Digest, TokenId};

use crate::env::Entropy;
use crate::identity::secret::{Secret, constant_time_eq};

const PREFIX: &str = "hfa";
/// Prefix of a service's API key, so that people and secret scanners can distinguish it from an access token.
const KEY_PREFIX: &str = "hfk";
const SECRET_BYTES: usize = 32;

/// An access token with its secret.
#[derive(Debug, Clone)]
pub struct BearerToken {
    /// The public token ID.
    pub id: TokenId,
    secret: Secret<[u8; SECRET_BYTES]>,
}

/// A malformed access token. The error omits the input, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not an access token (expected prefix `hfa.`); copy the whole token again, or create one with `holdfast token create`"
)]
pub struct BearerError;

impl BearerToken {
    /// Generates a random token.
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut secret = [0; SECRET_BYTES];
        entropy.fill(&mut secret);
        Self {
            id: TokenId(entropy.random_u64()),
            secret: Secret::new(secret),
        }
    }

    /// The digest that the log stores in place of the secret.
    pub fn digest(&self) -> Digest {
        Digest(*blake3::hash(self.secret.expose()).as_bytes())
    }

    /// Checks in constant time whether `digest` matches this token's secret.
    pub fn matches_digest(&self, digest: &Digest) -> bool {
        constant_time_eq(&self.digest().0, &digest.0)
    }

    /// Like [`Self::reveal`], but with the prefix of a service's API key.
    #[doc(hidden)]
    pub fn reveal_as_key(&self) -> Secret<String> {
        Secret::new(self.reveal().expose().replacen(PREFIX, KEY_PREFIX, 1))
    }

    /// Parses an API key or an access token.
    #[doc(hidden)]
    pub fn from_key_or_token(text: &str) -> Result<Self, BearerError> {
        match text.trim().strip_prefix(KEY_PREFIX) {
            Some(rest) => [PREFIX, rest].concat().parse(),
            None => text.parse(),
        }
    }

    /// The full token text, including the secret.
    pub fn reveal(&self) -> Secret<String> {
        Secret::new(format!(
            "{PREFIX}.{:016x}.{}",
            self.id.0,
            hex::encode(self.secret.expose())
        ))
    }
}

impl FromStr for BearerToken {
    type Err = BearerError;

    fn from_str(text: &str) -> Result<Self, BearerError> {
        let mut parts = text.trim().split('.');
        let (Some(PREFIX), Some(id), Some(secret), None) = (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(BearerError);
        };
        let mut id_bytes = [0; 8];
        hex::decode_to_slice(id, &mut id_bytes).map_err(|_| BearerError)?;
        let mut bytes = [0; SECRET_BYTES];
        hex::decode_to_slice(secret, &mut bytes).map_err(|_| BearerError)?;
        Ok(Self {
            id: TokenId(u64::from_be_bytes(id_bytes)),
            secret: Secret::new(bytes),
        })
    }
}

impl fmt::Display for BearerToken {
    /// Writes only the token ID.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(out)
    }
}

released_names!(bearer);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::env::OsEntropy;

    #[test]
    fn token_round_trips_and_matches_its_digest() {
        let token = BearerToken::generate(&OsEntropy);
        let read: BearerToken = token.reveal().expose().parse().unwrap();
        assert_eq!(read.id, token.id);
        assert!(read.matches_digest(&token.digest()));
        assert!(!BearerToken::generate(&OsEntropy).matches_digest(&token.digest()));
    }

    #[test]
    fn malformed_tokens_are_rejected_without_being_echoed() {
        let marker = "7f3a7f3a7f3a7f3a";
        for text in [
            "",
            "hfa",
            "hfa..",
            &format!("hfa.{marker}.{marker}"),
            &format!("hf1.{marker}.{}", "a".repeat(64)),
            "hfa.ä.b",
        ] {
            let error = text.parse::<BearerToken>().unwrap_err();
            assert!(!error.to_string().contains(marker));
        }
    }

    #[test]
    fn debug_and_display_hide_the_secret() {
        let token = BearerToken::generate(&OsEntropy);
        let text = token.reveal().expose().clone();
        let secret = text.rsplit('.').next().unwrap();
        assert!(!format!("{token} {token:?} {:?}", token.reveal()).contains(secret));
    }
}
