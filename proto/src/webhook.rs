//! Webhooks: durable subscriptions whose events the cluster itself posts to a receiver.
//!
//! How far delivery has come is the subscription's position. What stands here is where events go, what they are signed
//! with, and what became of those that the receiver did not take. The rules: the log holds the digest of a signing
//! secret and never the secret, and a cluster takes webhooks only at [`LEVEL`], when every replica knows them.

use crate::id::{Cursor, Digest, TokenId};
use crate::subscription::{Subscription, SubscriptionKey};
use crate::time::{Span, Timestamp};

/// Level of the machine's rules from which on there are webhooks.
pub const LEVEL: u32 = crate::version::RESERVATIONS;

/// Longest URL of a receiver, in bytes.
pub const URL_BYTES_MAX: usize = 2048;

/// Most dead letters of one webhook. With so many no event is given up any more: delivery waits at it.
pub const LETTERS_MAX: usize = 100;

/// Longest time for which a replaced secret keeps signing.
pub const OVERLAP_MAX: Span = Span::seconds(30 * 86_400);

/// Most replaced secrets that sign at once; each adds a signature to every request.
pub const RETIRED_SECRETS_MAX: usize = 4;

/// A replaced signing secret, which keeps signing until its receiver has had time to switch.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RetiredSecret {
    /// What it is derived with, beside the cluster's key.
    pub salt: Digest,
    /// Digest of the secret.
    pub secret: Digest,
    /// When it stops signing.
    pub until: Timestamp,
}

/// An order for a webhook.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct CreateWebhook {
    /// Which events, and from where on.
    pub subscription: Subscription,
    /// Where they are posted to.
    pub url: String,
    /// What the signing secret is derived with, beside the cluster's key; alone it tells nothing.
    pub salt: Digest,
    /// Digest of the signing secret.
    pub secret: Digest,
}

/// Another signing secret for a webhook.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct RotateWebhook {
    /// The webhook.
    pub key: SubscriptionKey,
    /// What the secret is derived with, beside the cluster's key.
    pub salt: Digest,
    /// Digest of the secret.
    pub secret: Digest,
}

/// A webhook as it was made.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Webhook {
    /// The subscription that it delivers.
    #[serde(flatten)]
    pub key: SubscriptionKey,
    /// Where its events are posted to.
    pub url: String,
    /// What the signing secret is derived with, beside the cluster's key.
    pub salt: Digest,
    /// Digest of the signing secret.
    pub secret: Digest,
    /// The token that made it: it delivers for as long as this token works.
    pub token: TokenId,
}

/// What became of a delivery, as the node that delivers says.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Delivery {
    /// All events up to a position were taken, or are not for the receiver.
    Through(Cursor),
    /// The next event was not taken; it is tried again.
    Failed(Box<Undelivered>),
    /// The event is tried no more: it becomes a dead letter, and what follows it is next.
    GivenUp(Box<Undelivered>),
    /// A dead letter was taken after all.
    Recovered(Cursor),
}

/// An event that a receiver did not take.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Undelivered {
    /// The event.
    pub event: Cursor,
    /// How often it was tried.
    pub attempts: u32,
    /// What the last try came to, for a person.
    pub reason: String,
}
