//! Parses public keys and makes key pairs.

use std::ops::RangeInclusive;
use std::str::FromStr;

use holdfast_proto::ssh::KEY_BYTES_MAX;
use ssh_key::private::Ed25519Keypair;
use ssh_key::{Algorithm, HashAlg, LineEnding, PrivateKey, PublicKey};

/// Shorter keys are weak, and longer ones slow to verify.
const RSA_BITS: RangeInclusive<u32> = 2_048..=8_192;

/// Why a text is not a usable public key. No message repeats the text, which may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// It is a private key.
    #[error("this is a private key; keep it secret, and use its .pub file")]
    Private,
    /// It is in the format of RFC 4716 or PEM.
    #[error("this key is not in OpenSSH's format; convert it with `ssh-keygen -i -f FILE`")]
    Format,
    /// The text is not a single public key in any recognized format.
    #[error("expected one OpenSSH public key without options, such as `ssh-ed25519 AAAA… comment`")]
    Malformed,
    /// Its type is not supported.
    #[error("the key's type must be Ed25519, ECDSA or RSA")]
    Type,
    /// It is an RSA key of this size.
    #[error("an RSA key must have 2048 to 8192 bits, not {0}")]
    Bits(u32),
    /// Its comment is too long.
    #[error("a key and its comment may have at most {KEY_BYTES_MAX} bytes")]
    Long,
}

/// A public key of a supported type.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Key {
    /// Its type and data, in canonical form.
    pub text: String,
    /// As `ssh-keygen -l` prints it.
    pub fingerprint: String,
    /// Its comment, without control characters.
    pub comment: String,
}

impl Key {
    /// Returns the line of its `.pub` file.
    pub fn line(&self) -> String {
        format!("{} {}", self.text, self.comment).trim_end().to_owned()
    }
}

/// Whether a text has a private key in the format of OpenSSH, PEM or PuTTY.
pub fn is_private(text: &str) -> bool {
    text.contains("PRIVATE KEY") || text.contains("PuTTY-User-Key-File")
}

/// Returns a key's type and data, in canonical form.
#[doc(hidden)]
pub fn text_of(key: &PublicKey) -> String {
    PublicKey::new(key.key_data().clone(), "")
        .to_openssh()
        .unwrap_or_default()
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(line: &str) -> Result<Self, KeyError> {
        match line.trim() {
            line if is_private(line) => return Err(KeyError::Private),
            line if line.starts_with("----") => return Err(KeyError::Format),
            line if line.contains(['\n', '\r']) => return Err(KeyError::Malformed),
            _ => {}
        }
        let words: Vec<_> = line.split_whitespace().collect();
        let (key, comment) = words.split_at_checked(2).ok_or(KeyError::Malformed)?;
        let public = PublicKey::from_openssh(&key.join(" ")).map_err(|_| KeyError::Malformed)?;
        match (public.algorithm(), public.key_data().rsa().map(|rsa| rsa.key_size())) {
            (_, Some(bits)) if !RSA_BITS.contains(&bits) => return Err(KeyError::Bits(bits)),
            (Algorithm::Ed25519 | Algorithm::Ecdsa { .. } | Algorithm::Rsa { .. }, _) => {}
            _ => return Err(KeyError::Type),
        }
        let key = Self {
            text: text_of(&public),
            fingerprint: public.fingerprint(HashAlg::Sha256).to_string(),
            comment: comment.join(" ").replace(char::is_control, "\u{fffd}"),
        };
        (key.line().len() <= KEY_BYTES_MAX).then_some(key).ok_or(KeyError::Long)
    }
}

/// An Ed25519 key pair.
pub struct KeyPair(#[doc(hidden)] pub PrivateKey);

impl KeyPair {
    /// Derives a key pair from a secret seed.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(Ed25519Keypair::from_seed(seed).into())
    }

    /// Returns the public key.
    pub fn public(&self) -> String {
        text_of(self.0.public_key())
    }

    /// Returns the contents of an unencrypted private key file.
    pub fn private_file(&self) -> String {
        self.0
            .to_openssh(LineEnding::LF)
            .expect("an Ed25519 key has a fixed size")
            .to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_stored_in_canonical_form() {
        let public = KeyPair::from_seed(&[1; 32]).public();
        let key: Key = format!(" {}  ada's\tlaptop\r\n", public.replace(' ', "\t"))
            .parse()
            .unwrap();
        assert_eq!(key.line(), format!("{public} ada's laptop"));
    }

    #[test]
    fn anything_but_one_public_key_is_rejected() {
        let pair = KeyPair::from_seed(&[1; 32]);
        let public = pair.public();
        for (text, error) in [
            (pair.private_file(), KeyError::Private),
            ("---- BEGIN SSH2 PUBLIC KEY ----".to_owned(), KeyError::Format),
            (String::new(), KeyError::Malformed),
            (public[..60].to_owned(), KeyError::Malformed),
            (format!("restrict {public}"), KeyError::Malformed),
            (format!("{public}\n{public}"), KeyError::Malformed),
            (format!("{public} {}", "x".repeat(KEY_BYTES_MAX)), KeyError::Long),
        ] {
            assert_eq!(text.parse::<Key>(), Err(error));
        }
    }
}
