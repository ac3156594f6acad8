//! Webhooks: durable subscriptions whose events the cluster posts to a URL.
//!
//! The subscription's position tracks delivery progress. This module adds the URL, signing secrets and dead letters.
//! The log stores only the digest of a signing secret, never the secret.

use crate::id::{Cursor, Digest, TokenId};
use crate::subscription::{Subscription, SubscriptionKey};
use crate::time::{Span, Timestamp};

/// The cluster version that introduced webhooks.
pub const LEVEL: u32 = crate::version::RESERVATIONS;

/// Longest URL of a receiver, in bytes.
pub const URL_BYTES_MAX: usize = 2048;

/// Maximum dead letters per webhook. At the limit, delivery blocks on a failing event instead of skipping it.
pub const DEAD_LETTERS_MAX: usize = 100;

/// Longest time for which a replaced secret keeps signing.
pub const OVERLAP_MAX: Span = Span::seconds(30 * 86_400);

/// Maximum retired secrets in use; each adds a signature to every request.
pub const RETIRED_SECRETS_MAX: usize = 4;

/// A replaced signing secret, which keeps signing until its receiver has had time to switch.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RetiredSecret {
    /// The salt with which the secret is derived from the cluster's key.
    pub salt: Digest,
    /// Digest of the secret.
    pub secret: Digest,
    /// When it stops signing.
    pub until: Timestamp,
}

/// A request to create a webhook.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct CreateWebhook {
    /// The event filter and initial position.
    pub subscription: Subscription,
    /// The receiver's URL.
    pub url: String,
    /// The salt with which the signing secret is derived from the cluster's key. Not itself secret.
    pub salt: Digest,
    /// Digest of the signing secret.
    pub secret: Digest,
}

/// A request to replace a webhook's signing secret.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct RotateWebhook {
    /// The webhook.
    pub key: SubscriptionKey,
    /// The salt with which the new secret is derived from the cluster's key.
    pub salt: Digest,
    /// Digest of the secret.
    pub secret: Digest,
}

/// The definition of a webhook.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Webhook {
    /// The subscription that it delivers.
    #[serde(flatten)]
    pub key: SubscriptionKey,
    /// The receiver's URL.
    pub url: String,
    /// The salt with which the signing secret is derived from the cluster's key.
    pub salt: Digest,
    /// Digest of the signing secret.
    pub secret: Digest,
    /// The token that created or last rotated it. Delivery stops when this token expires or is revoked.
    pub token: TokenId,
}

/// A delivery result, as reported by the delivering node.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Delivery {
    /// All events up to this position were delivered or filtered out.
    Through(Cursor),
    /// The next event failed and will be retried.
    Failed(Box<Undelivered>),
    /// The event becomes a dead letter, and delivery continues with the next.
    GivenUp(Box<Undelivered>),
    /// A dead letter was delivered.
    Recovered(Cursor),
}

/// An event whose delivery failed.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Undelivered {
    /// The event.
    pub event: Cursor,
    /// The number of attempts.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub reason: String,
}

released_names!(webhook);
