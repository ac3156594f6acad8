//! Webhooks as people and programs order and see them.

use holdfast_proto::id::{Cursor, Name, TokenId};
use holdfast_proto::subscription::EventFilter;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::subscription::SubscriptionOrder;

/// An order for a webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookOrder {
    /// Where events are posted to.
    pub url: String,
    /// Its name, which events, and from where on.
    pub subscription: SubscriptionOrder,
}

/// A webhook that was made, or was given another secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookMade {
    /// Log index of its entry.
    pub index: u64,
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// What its events are signed with (`whsec_…`). It is not shown again.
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

/// A webhook, and how far its receiver is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookView {
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// The tenant that it belongs to; absent when it is the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub owner: Option<Name>,
    /// Where its events are posted to.
    pub url: String,
    /// What it is about, as of a subscription.
    #[schema(value_type = Object)]
    pub filter: EventFilter,
    /// `delivering`, `retrying` (the next event was not taken yet), `token-ended` (the token that made it works no more) or `secret-lost` (it
    /// was made before the cluster was restored). `POST …/rotate` mends both. `gone`: the receiver answered 410, and delivery waits for
    /// `POST …/retry`.
    pub status: String,
    /// The receiver is done with all events up to this one.
    #[schema(value_type = String)]
    pub acknowledged: Cursor,
    /// Entries of the log since then, whether they have events for it or not.
    pub behind: u64,
    /// The token that made it.
    #[schema(value_type = String)]
    pub token: TokenId,
    /// When it was made.
    pub created_ms: u64,
    /// The next event, when it was tried in vain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<UndeliveredView>,
    /// Dead letters: events that were given up. `POST …/retry` tries them once more.
    pub dead_letters: Vec<UndeliveredView>,
}

/// An event that a receiver did not take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UndeliveredView {
    /// The event.
    #[schema(value_type = String)]
    pub event: Cursor,
    /// How often it was tried.
    pub attempts: u32,
    /// What the last try came to.
    pub reason: String,
    /// When that was.
    pub at_ms: u64,
    /// When it is tried again; absent when that is now, and for a dead letter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
}

/// A list of webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookList {
    /// Webhooks, ordered by owner and name.
    pub webhooks: Vec<WebhookView>,
}
