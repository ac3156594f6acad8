//! Replicated state of durable subscriptions and webhooks.

use holdfast_proto::id::{Cursor, Digest, TokenId};
use holdfast_proto::subscription::EventFilter;
use holdfast_proto::time::Timestamp;

/// A durable subscription and its consumer's position.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct SubscriptionState {
    /// The events that it selects.
    pub filter: EventFilter,
    /// When it was created.
    pub created: Timestamp,
    /// The consumer has processed all events up to and including this one.
    pub acknowledged: Cursor,
    /// Time of the last acknowledgement; initially the creation time.
    pub acknowledged_at: Timestamp,
}

/// A subscription's webhook endpoint and failed deliveries.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct WebhookState {
    /// The URL that events are posted to.
    pub url: String,
    /// Salt for deriving the signing secret from the cluster key.
    pub salt: Digest,
    /// Digest of the signing secret.
    pub secret: Digest,
    /// The token that created the webhook. Deliveries stop when it is no longer valid.
    pub token: TokenId,
    /// The next event, if its delivery has failed and is being retried.
    pub failing: Option<FailedDelivery>,
    /// The dead-letter queue: events whose delivery was abandoned, in order.
    pub letters: Vec<FailedDelivery>,
}

/// An event that could not be delivered to a webhook.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct FailedDelivery {
    /// The event.
    pub event: Cursor,
    /// Number of delivery attempts.
    pub attempts: u32,
    /// Human-readable error of the last attempt.
    pub reason: String,
    /// Time of the last attempt.
    pub at: Timestamp,
    /// An immediate retry was requested.
    pub due: bool,
}

released_names!(machine::subscribed);
