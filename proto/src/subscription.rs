//! Durable subscriptions: named, replicated positions in the event stream.
//!
//! A subscription belongs to a tenant, or to the cluster if its creator can see all tenants. Delivery is at least once:
//! events after the acknowledged position are redelivered until acknowledged. The position never moves backwards.

use crate::id::{Cursor, LeaseId, Name, NodeId, TenantId};
use crate::topic::Topic;

/// The cluster version that introduced subscriptions.
pub const LEVEL: u32 = crate::version::SUBSCRIPTIONS;

/// Maximum subscriptions per tenant, and maximum cluster-wide subscriptions.
pub const SUBSCRIPTIONS_MAX: usize = 64;

/// Maximum event types per filter.
pub const TYPES_MAX: usize = 64;

/// Selects events. All criteria must match; an empty or unset one matches everything.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct EventFilter {
    /// Only these topics, sorted.
    pub topics: Vec<Topic>,
    /// Only these types, sorted by name.
    pub types: Vec<Name>,
    /// Only about this lease.
    pub lease: Option<LeaseId>,
    /// Only about this tenant.
    pub tenant: Option<TenantId>,
    /// Only about this node.
    pub node: Option<NodeId>,
}

/// Identifies a subscription. Names are unique per tenant.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct SubscriptionKey {
    /// The owning tenant; `None` for a cluster-wide subscription.
    pub tenant: Option<TenantId>,
    /// Its name.
    pub subscription: Name,
}

/// The definition of a subscription.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Subscription {
    /// Its tenant and name.
    #[serde(flatten)]
    pub key: SubscriptionKey,
    /// The events to deliver.
    pub filter: EventFilter,
    /// The initial position. Delivery starts strictly after it.
    pub after: Cursor,
}
