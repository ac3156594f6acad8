//! Requests and responses for webhooks.

use holdfast_proto::id::{Cursor, Name, TokenId};
use holdfast_proto::subscription::EventFilter;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::subscription::SubscriptionOrder;

/// A request to create a webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookOrder {
    /// The URL to post events to.
    pub url: String,
    /// Its name, filter and starting point.
    pub subscription: SubscriptionOrder,
}

/// A webhook's secret after creation or rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookMade {
    /// Log index of its entry.
    pub index: u64,
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// The signing secret (`whsec_…`), shown only once.
    pub secret: String,
}

/// A webhook's new secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookRotated {
    /// The webhook and its secret.
    #[serde(flatten)]
    pub made: WebhookMade,
    /// How long the replaced secret keeps signing.
    #[serde(default)]
    pub overlap_ms: u64,
}

/// A webhook and its delivery progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookView {
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// The owning tenant; absent for a cluster-wide webhook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub owner: Option<Name>,
    /// The URL that events are posted to.
    pub url: String,
    /// The event filter, as for a subscription.
    #[schema(value_type = Object)]
    pub filter: EventFilter,
    /// `delivering`, `retrying` (the last attempt failed), `token-ended` (its creator's token is no longer valid),
    /// `secret-lost` (it predates a cluster restore) or `gone` (the receiver responded with 410). `POST …/rotate` fixes
    /// `token-ended` and `secret-lost`; `POST …/retry` resumes after `gone`.
    pub status: String,
    /// The last acknowledged position. Delivery resumes after it.
    #[schema(value_type = String)]
    pub acknowledged: Cursor,
    /// Lag in log entries, including those without matching events.
    pub behind: u64,
    /// The token that created it.
    #[schema(value_type = String)]
    pub token: TokenId,
    /// When it was created.
    pub created_ms: u64,
    /// The event being retried, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<UndeliveredView>,
    /// Events whose delivery was abandoned. `POST …/retry` attempts them once more.
    pub dead_letters: Vec<UndeliveredView>,
}

/// An event whose delivery failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UndeliveredView {
    /// The event.
    #[schema(value_type = String)]
    pub event: Cursor,
    /// Number of attempts.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub reason: String,
    /// Time of the last attempt.
    pub at_ms: u64,
    /// Time of the next attempt; absent if it is due now, and for a dead letter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
}

/// A list of webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookList {
    /// Webhooks, ordered by owner and name.
    pub webhooks: Vec<WebhookView>,
}
