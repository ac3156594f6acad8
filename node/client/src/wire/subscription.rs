//! Requests and responses for durable event subscriptions.

use holdfast_proto::id::{Cursor, Name};
use holdfast_proto::subscription::EventFilter;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request to create a subscription. An omitted filter matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionOrder {
    /// Its name, unique within the tenant.
    pub name: Name,
    /// The starting point: `now` (the default), `start` (the oldest retained event), or a cursor to start after.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Comma-separated topics to match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Comma-separated event types to match, such as `lease-ended`.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Match only events about this lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// Match only events about this tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Match only events about this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A subscription and its consumer's progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SubscriptionView {
    /// Its name.
    pub name: Name,
    /// The owning tenant; absent for a cluster-wide subscription.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Name>,
    /// The filter: `topics`, `types`, `lease`, `tenant` and `node`. An empty list matches everything.
    #[schema(value_type = Object)]
    pub filter: EventFilter,
    /// The last acknowledged position. Delivery resumes after it.
    pub acknowledged: Cursor,
    /// Lag in log entries, including those without matching events.
    pub behind: u64,
    /// When it was created.
    pub created_ms: u64,
    /// Time of the last acknowledgement.
    pub acknowledged_ms: u64,
}

/// A list of subscriptions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SubscriptionList {
    /// Subscriptions, ordered by owner and name.
    pub subscriptions: Vec<SubscriptionView>,
}

/// A request to acknowledge events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Acknowledgement {
    /// Acknowledges all events up to and including this one.
    pub through: Cursor,
}
