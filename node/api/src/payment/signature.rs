//! Verifies the HMAC-SHA256 signatures of Stripe and of Standard Webhooks over a raw body.

use axum::http::{HeaderMap, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_base::identity::secret::{Secret, constant_time_eq};
use ring::hmac;

use super::unavailable;
use crate::problem::Failure;

pub(super) const SECRET_PREFIX: &str = "whsec_";
/// Allowed timestamp skew: the default in both schemes' libraries. Each retry has a new signature.
const TOLERANCE_S: u64 = 300;
/// The shortest key that Standard Webhooks allows.
const KEY_BYTES_MIN: usize = 24;

pub(super) fn stripe(headers: &HeaderMap, body: &[u8], secrets: &[Secret<String>], now_ms: u64) -> Result<(), Failure> {
    let items = header(headers, "stripe-signature")?.split(',').map(str::trim);
    let time = items
        .clone()
        .find_map(|item| item.strip_prefix("t="))
        .unwrap_or_default();
    let is_signed = secrets.iter().any(|secret| {
        let tag = sign(secret.expose().as_bytes(), time, body);
        let hex = tag
            .as_ref()
            .iter()
            .fold("v1=".to_owned(), |text, byte| text + &format!("{byte:02x}"));
        items
            .clone()
            .any(|item| constant_time_eq(item.as_bytes(), hex.as_bytes()))
    });
    check(is_signed, time, now_ms)
}

pub(super) fn standard(
    headers: &HeaderMap,
    body: &[u8],
    secrets: &[Secret<String>],
    now_ms: u64,
) -> Result<(), Failure> {
    let (id, time) = (header(headers, "webhook-id")?, header(headers, "webhook-timestamp")?);
    let (items, mut is_signed) = (header(headers, "webhook-signature")?.split(' '), false);
    for secret in secrets {
        let key = STANDARD
            .decode(secret.expose().trim_start_matches(SECRET_PREFIX))
            .unwrap_or_default();
        if key.len() < KEY_BYTES_MIN {
            let cause =
                format!("a provider's secret must be {SECRET_PREFIX} and at least {KEY_BYTES_MIN} bytes in base64");
            return Err(unavailable(&cause));
        }
        let expected = format!("v1,{}", STANDARD.encode(sign(&key, &format!("{id}.{time}"), body)));
        is_signed |= items
            .clone()
            .any(|item| constant_time_eq(item.as_bytes(), expected.as_bytes()));
    }
    check(is_signed, time, now_ms)
}

fn sign(key: &[u8], prefix: &str, body: &[u8]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    context.update(prefix.as_bytes());
    context.update(b".");
    context.update(body);
    context.sign()
}

fn check(is_signed: bool, time: &str, now_ms: u64) -> Result<(), Failure> {
    match time.parse::<u64>() {
        _ if !is_signed => Err(invalid(
            "the signature does not match; check the secret, and send the body unchanged",
        )),
        Ok(seconds) if seconds.abs_diff(now_ms / 1_000) <= TOLERANCE_S => Ok(()),
        _ => Err(invalid(&format!(
            "the signature's timestamp must be within {TOLERANCE_S} seconds of this node's clock"
        ))),
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Failure> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.ok_or_else(|| invalid(&format!("the `{name}` header is missing")))
}

fn invalid(detail: &str) -> Failure {
    Failure::new(StatusCode::BAD_REQUEST, "signature-invalid", detail)
}
