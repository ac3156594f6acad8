//! Tenant quotas and limits, roles, principals and tokens.

// rkyv's derive gives the fields of archived struct variants no documentation of their own.
#![allow(missing_docs)]

use crate::device::ModelName;
use crate::id::{Digest, NodeId, ProjectId, TenantId, TokenId};
use crate::node::NodeRole;
use crate::time::Timestamp;
use crate::{condition, preemption};

/// A tenant's device quota.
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
pub struct Quota {
    /// Maximum devices across all live leases. Unlimited is `null` in JSON, and `u32::MAX` in Rust.
    #[serde(with = "unbounded")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<u32>))]
    pub devices_max: u32,
}

/// Serializes `u32::MAX` (unlimited) as `null`, so that clients need not know the sentinel.
mod unbounded {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
    pub(super) fn serialize<S: Serializer>(bound: &u32, serializer: S) -> Result<S::Ok, S::Error> {
        Some(*bound).filter(|bound| *bound != u32::MAX).serialize(serializer)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<u32, D::Error> {
        Ok(Option::deserialize(deserializer)?.unwrap_or(u32::MAX))
    }
}

/// A limit on a tenant's live leases, beyond its device quota. Append-only: each variant is boxed, so that adding one
/// does not change the layout of the others.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "limit", rename_all = "kebab-case")]
pub enum Limit {
    /// Limits the devices of one model.
    Model(Box<ModelLimit>),
    /// Limits the total hourly cost.
    Spend(Box<SpendLimit>),
    /// Limits each lease's priority. Requires cluster version [`preemption::LEVEL`].
    Priority(Box<PriorityLimit>),
}

/// A per-model device quota.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ModelLimit {
    /// The model.
    pub model: ModelName,
    /// Maximum devices. Unlimited is `null` in JSON, and `u32::MAX` in Rust.
    #[serde(with = "unbounded")]
    #[cfg_attr(feature = "schema", schema(value_type = Option<u32>))]
    pub devices_max: u32,
}

/// A limit on the hourly cost of a tenant's live leases, as if all were running.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct SpendLimit {
    /// Micro-units per hour; `None` for unlimited.
    pub micros_per_hour_max: Option<u64>,
}

/// The highest priority that a tenant may request.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct PriorityLimit {
    /// The priority; `None` for any.
    pub priority_max: Option<u8>,
}

impl Limit {
    /// Returns the cluster version that this limit requires.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Model(_) | Self::Spend(_) => condition::LEVEL,
            Self::Priority(_) => preemption::LEVEL,
        }
    }

    /// Whether both limit the same quantity, so that setting one replaces the other.
    #[must_use]
    pub fn has_same_target(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Model(one), Self::Model(other)) => one.model == other.model,
            (Self::Spend(_), Self::Spend(_)) | (Self::Priority(_), Self::Priority(_)) => true,
            (Self::Model(_) | Self::Spend(_) | Self::Priority(_), _) => false,
        }
    }

    /// Whether the limit is finite.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        match self {
            Self::Model(limit) => limit.devices_max != u32::MAX,
            Self::Spend(limit) => limit.micros_per_hour_max.is_some(),
            Self::Priority(limit) => limit.priority_max.is_some(),
        }
    }
}

/// The permissions of an access token.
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
pub enum Role {
    /// Full access.
    Operator,
    /// Manages and reads one tenant's resources.
    Tenant,
    /// Reads the event stream of one tenant or of all.
    Subscriber,
    /// Read-only access to one tenant or to all.
    ReadOnly,
    /// `/metrics` and nothing else; from cluster version [`crate::version::FLEETS`].
    Metrics,
    /// Like `tenant`, for one user's own resources and what colleagues share; from [`crate::version::SELF_SERVICE`].
    Member,
}

/// The authenticated issuer of a command.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Principal {
    /// A person or program with a bearer token.
    Bearer {
        /// The token.
        token: TokenId,
        /// Its role.
        role: Role,
        /// The tenant it is bound to, if any.
        tenant: Option<TenantId>,
    },
    /// A node, authenticated by its certificate.
    Node(NodeId),
}

/// A stored access token. The secret itself is never stored.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct AccessToken {
    /// Public part.
    pub token: TokenId,
    /// BLAKE3 digest of the secret, 256 random bits.
    pub secret: Digest,
    /// Its permissions.
    pub role: Role,
    /// The tenant it is bound to, if any.
    pub tenant: Option<TenantId>,
    /// The project its leases belong to, if any.
    pub project: Option<ProjectId>,
    /// A description of its purpose.
    pub note: String,
    /// Its expiry, if any.
    pub expires: Option<Timestamp>,
}

/// A stored join token. It admits one node, unless it has the field `uses`.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct JoinToken {
    /// Public part.
    pub token: TokenId,
    /// BLAKE3 digest of the secret.
    pub secret: Digest,
    /// The role that it admits.
    pub role: NodeRole,
    /// Its expiry.
    pub expires: Timestamp,
}

released_names!(tenant);
