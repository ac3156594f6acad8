//! Sign-in tickets and the session cookies they are exchanged for. No node stores either.
//!
//! A ticket is `TOKEN_ID.ISSUED.SIGNATURE`, signed for one host by the cluster CA. A worker has the whole state but not that key,
//! so it can check tickets and cannot make them. A cookie is its ticket and a MAC under the token's digest, so an old ticket in a
//! browser's history or a proxy's log does not give the cookie.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_base::identity::ca;
use holdfast_base::identity::secret::constant_time_eq;
use holdfast_proto::id::{Digest, TokenId};
pub use holdfast_proxy::link::TICKET_PATH as PATH;
use rustls::pki_types::CertificateDer;

/// Ticket lifetime: long enough to copy a link from a terminal.
pub const LIFE_MS: u64 = 5 * 60_000;
pub(super) const COOKIE_LIFE_MS: u64 = 7 * 86_400_000;

fn signed_text(label: &str, claim: &str) -> String {
    format!("link {label} {claim}")
}

/// Returns a ticket, if `sign` has the CA's key.
pub fn issue(label: &str, token: TokenId, now_ms: u64, sign: impl FnOnce(&str) -> Option<Vec<u8>>) -> Option<String> {
    let claim = format!("{token}.{now_ms}");
    let signature = URL_SAFE_NO_PAD.encode(sign(&signed_text(label, &claim))?);
    Some(format!("{claim}.{signature}"))
}

/// Returns the token of a genuine ticket that was issued after `since_ms`.
fn verify(ca_cert: &CertificateDer<'_>, label: &str, ticket: &str, since_ms: u64) -> Option<TokenId> {
    let (claim, signature) = ticket.rsplit_once('.')?;
    let ((token, issued_ms), signature) = (claim.split_once('.')?, URL_SAFE_NO_PAD.decode(signature).ok()?);
    let is_valid =
        issued_ms.parse::<u64>().ok()? > since_ms && ca::verify(ca_cert, &signed_text(label, claim), &signature);
    token.parse().ok().filter(|_| is_valid)
}

fn append_mac(ticket: &str, key: Digest) -> String {
    format!("{ticket}.{}", blake3::keyed_hash(&key.0, ticket.as_bytes()))
}

/// Returns the cookie for a ticket. `key` returns the digest of a valid token.
pub(super) fn redeem(
    ca_cert: &CertificateDer<'_>,
    label: &str,
    ticket: &str,
    now_ms: u64,
    key: impl FnOnce(TokenId) -> Option<Digest>,
) -> Option<String> {
    let token = verify(ca_cert, label, ticket, now_ms.saturating_sub(LIFE_MS))?;
    Some(append_mac(ticket, key(token)?))
}

/// Verifies a cookie and returns its token ID.
pub(super) fn holder(
    ca_cert: &CertificateDer<'_>,
    label: &str,
    cookie: &str,
    now_ms: u64,
    key: impl FnOnce(TokenId) -> Option<Digest>,
) -> Option<TokenId> {
    let (ticket, _) = cookie.rsplit_once('.')?;
    let token = verify(ca_cert, label, ticket, now_ms.saturating_sub(COOKIE_LIFE_MS))?;
    constant_time_eq(append_mac(ticket, key(token)?).as_bytes(), cookie.as_bytes()).then_some(token)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tickets_and_cookies_hold_for_one_host_cluster_and_time() {
        const NOW: u64 = 1_800_000_000_000;
        let new_ca = || ca::ClusterCa::generate("1".repeat(32).parse().unwrap(), NOW).unwrap();
        let (own, other, token) = (new_ca(), new_ca(), TokenId(7));
        let (ca, key) = (own.certificate(), |_| Some(Digest([1; 32])));
        let ticket = issue("a", token, NOW, |text| own.sign(text).ok()).unwrap();
        let cookie = redeem(ca, "a", &ticket, NOW + LIFE_MS - 1, key).unwrap();
        assert_eq!(redeem(ca, "a", &ticket, NOW + LIFE_MS, key), None);
        assert_eq!(redeem(ca, "b", &ticket, NOW, key), None);
        assert_eq!(redeem(other.certificate(), "a", &ticket, NOW, key), None);
        assert_eq!(holder(ca, "a", &cookie, NOW + LIFE_MS, key), Some(token));
        assert_eq!(holder(ca, "a", &cookie, NOW + COOKIE_LIFE_MS, key), None);
        assert_eq!(holder(ca, "b", &cookie, NOW, key), None);
        assert_eq!(holder(ca, "a", &cookie, NOW, |_| None), None);
        assert_eq!(holder(ca, "a", &append_mac(&ticket, Digest::default()), NOW, key), None);
    }
}
