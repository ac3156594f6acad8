//! Verifies an ID token without parsing the claims that Holdfast does not use, which providers fill as they please.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use openidconnect::core::{CoreIdToken, CoreIdTokenVerifier};
use openidconnect::{JsonWebKey, JwsSigningAlgorithm, Nonce};
use serde_json::Value;

use super::error::SignInError;

/// The claims that the verifier reads or requires.
const VERIFIED: [&str; 6] = ["iss", "aud", "sub", "exp", "iat", "nonce"];

/// A token that has not been verified yet.
pub(super) struct IdToken<'a> {
    pub(super) claims: Value,
    /// The same token with only the [`VERIFIED`] claims. `openidconnect` rejects any standard claim of an unexpected type.
    reduced: CoreIdToken,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> IdToken<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, SignInError> {
        let invalid = |error: &dyn std::error::Error| SignInError::Invalid(error.to_string());
        let [header, payload, signature] = text.split('.').collect::<Vec<_>>()[..] else {
            return Err(SignInError::Invalid("expected three parts".to_owned()));
        };
        let decode = |part| BASE64.decode(part).map_err(|error| invalid(&error));
        let claims: Value = serde_json::from_slice(&decode(payload)?).map_err(|error| invalid(&error))?;
        let verified = VERIFIED
            .into_iter()
            .filter_map(|name| Some((name, claims.get(name)?.clone())));
        let reduced = format!("{header}.{}.", BASE64.encode(Value::from_iter(verified).to_string()));
        Ok(Self {
            reduced: reduced.parse().map_err(|error| invalid(&error))?,
            signed: &text[..header.len() + 1 + payload.len()],
            signature: decode(signature)?,
            claims,
        })
    }

    /// Checks the signature, and then the issuer, audience, expiry and nonce. Returns all claims.
    pub(super) fn verify(self, verifier: &CoreIdTokenVerifier<'_>, nonce: Option<&str>) -> Result<Value, SignInError> {
        // `signing_alg` rejects `none`. A shared secret is rejected too, because the provider's keys are public.
        let algorithm = self.reduced.signing_alg().ok().filter(|one| !one.uses_shared_secret());
        let (algorithm, key) =
            (algorithm.zip(self.reduced.signing_key(verifier).ok())).ok_or(SignInError::Signature)?;
        key.verify_signature(algorithm, self.signed.as_bytes(), &self.signature)
            .map_err(|_| SignInError::Signature)?;
        // The signature, checked above, covers the original payload.
        let verifier = verifier.clone().insecure_disable_signature_check();
        match nonce {
            Some(nonce) => self.reduced.claims(&verifier, &Nonce::new(nonce.to_owned()))?,
            None => self.reduced.claims(&verifier, |_: Option<&Nonce>| Ok(()))?,
        };
        Ok(self.claims)
    }
}
