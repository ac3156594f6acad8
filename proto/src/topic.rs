//! The groups into which event types fall.

/// An event category that subscribers can filter by.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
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
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// The lease lifecycle.
    Lease,
    /// Grants, starts, exits, checkpoints.
    Placement,
    /// Nodes and devices.
    Node,
    /// Rollups.
    Telemetry,
    /// Prices and charges.
    Billing,
    /// Tokens, tenants and rejected requests.
    Security,
    /// Cluster settings, subscriptions and webhooks.
    Cluster,
}

impl Topic {
    /// All topics, in the order that they are documented in.
    pub const ALL: [Self; 7] = [
        Self::Lease,
        Self::Placement,
        Self::Node,
        Self::Telemetry,
        Self::Billing,
        Self::Security,
        Self::Cluster,
    ];

    /// Returns the public name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Lease => "lease",
            Self::Placement => "placement",
            Self::Node => "node",
            Self::Telemetry => "telemetry",
            Self::Billing => "billing",
            Self::Security => "security",
            Self::Cluster => "cluster",
        }
    }
}
