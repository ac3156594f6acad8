//! Requests and responses for tokens and tenants.

use std::collections::BTreeMap;
use std::fmt;

use holdfast_proto::id::{Name, NodeId, TokenId};
use holdfast_proto::node::NodeRole;
use holdfast_proto::tenant::Role;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// A request to create a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum TokenOrder {
    /// Admits nodes: one, unless the request has `uses`.
    Join {
        /// `replica`, `worker` or `witness`.
        #[schema(value_type = String)]
        role: NodeRole,
        /// Lifetime: by default 15 minutes and at most a day; with `uses`, by default a day and at most 90.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        life_ms: Option<u64>,
    },
    /// Authenticates a user or program.
    Access {
        /// `operator`, `tenant`, `subscriber`, `read-only` or `metrics`.
        #[schema(value_type = String)]
        role: Role,
        /// The tenant that it is bound to. A tenant's token passes on its own.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>)]
        tenant: Option<Name>,
        /// The project that its leases belong to.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>)]
        project: Option<Name>,
        /// A description of its purpose.
        #[serde(default)]
        note: String,
        /// Lifetime. By default unlimited, or the longest allowed if a tenant creates the token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        life_ms: Option<u64>,
    },
}

/// The body of `POST /v1/tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TokenRequest {
    /// The token.
    #[serde(flatten)]
    pub order: TokenOrder,
    /// Join tokens only: how many nodes it admits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
}

// By hand, because a flattened enum would also take a number as its `kind`.
impl<'de> Deserialize<'de> for TokenRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut members = serde_json::Map::deserialize(deserializer)?;
        let uses = members.remove("uses").unwrap_or_default();
        Ok(Self {
            uses: Option::deserialize(uses).map_err(D::Error::custom)?,
            order: TokenOrder::deserialize(members).map_err(D::Error::custom)?,
        })
    }
}

/// A newly created token. Its secret is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenMade {
    /// Public part.
    #[schema(value_type = String)]
    pub id: TokenId,
    /// The whole token, with its secret.
    pub token: String,
    /// When it expires.
    pub expires_ms: Option<u64>,
    /// The command to run on the joining machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join_line: Option<String>,
    /// For an access token: the line to pass to `holdfast login`. It contains the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
}

impl fmt::Debug for TokenMade {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "TokenMade {{ id: {}, token: [secret] }}", self.id)
    }
}

/// A token without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenView {
    /// Public part.
    #[schema(value_type = String)]
    pub id: TokenId,
    /// `access` or `join`.
    pub kind: String,
    /// Its role.
    pub role: String,
    /// The tenant that it is bound to.
    #[schema(value_type = Option<String>)]
    pub tenant: Option<Name>,
    /// The project that its leases belong to.
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// A description of its purpose.
    pub note: String,
    /// When it was created.
    pub created_ms: u64,
    /// When it expires.
    pub expires_ms: Option<u64>,
    /// `valid`, `expired`, `revoked` or `used`.
    pub state: String,
    /// The node that it admitted last.
    #[schema(value_type = Option<String>)]
    pub used_by: Option<NodeId>,
    /// How many more nodes a join token created with `uses` admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses_left: Option<u32>,
    /// The person who signed in for it, or created it while signed in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<String>,
    /// The tenant's token that created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub parent: Option<TokenId>,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A list of tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// Tokens, newest first.
    pub tokens: Vec<TokenView>,
}

/// A request to create or update a tenant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantOrder {
    /// Device quota across all its live leases; `null` for unlimited. If omitted, an existing tenant keeps its quota
    /// and a new one gets the tariff's default.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "nullable")]
    #[schema(value_type = Option<u32>)]
    pub devices_max: Option<Option<u32>>,
    /// Its workloads run without a sandbox. When absent this stays as it is; a new tenant other than `default` is sandboxed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted: Option<bool>,
}

/// A node that does not report trust has no sandboxes.
fn before_sandboxes() -> bool {
    true
}

/// Distinguishes an explicit `null` from an omitted field.
fn nullable<'a, T: Deserialize<'a>, D: Deserializer<'a>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

/// A request to set a tenant's limits other than its device quota. Omitted limits are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsOrder {
    /// Device quota per model; `null` for unlimited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, Option<u32>>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_by_model")]
    pub models: BTreeMap<Name, Option<u32>>,
    /// Hourly spending limit across its leases, in micro-units; `null` for unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "nullable")]
    #[schema(value_type = Option<u64>)]
    pub micros_per_hour_max: Option<Option<u64>>,
    /// Maximum lease priority; `null` for unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "nullable")]
    #[schema(value_type = Option<u8>)]
    pub priority_max: Option<Option<u8>>,
}

/// A tenant's quota and usage for one model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ModelLimitView {
    /// The model.
    #[schema(value_type = String)]
    pub model: Name,
    /// The device quota.
    pub devices_max: u32,
    /// Devices of this model in live leases, including queued leases that accept no other model.
    pub devices_held: u32,
}

/// A tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TenantView {
    /// Its name.
    #[schema(value_type = String)]
    pub tenant: Name,
    /// Device quota across all its live leases; `null` for unlimited.
    pub devices_max: Option<u32>,
    /// Devices counted against the quota, including those of queued leases.
    pub devices_held: u32,
    /// Devices currently allocated.
    #[serde(default)]
    pub devices: u32,
    /// Its workloads run without a sandbox.
    #[serde(default = "before_sandboxes")]
    pub trusted: bool,
    /// Per-model quotas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelLimitView>,
    /// Hourly spending limit across its leases, in micro-units; absent if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub micros_per_hour_max: Option<u64>,
    /// Maximum lease priority; absent if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority_max: Option<u8>,
    /// The hourly rate of its leases. Queued leases count at their lowest possible rate.
    #[serde(default)]
    pub micros_per_hour: u64,
    /// Its storage quota in bytes; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_bytes_max: Option<u64>,
    /// Whether it may lease fractional GPUs; absent from older nodes, where it may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fractions: Option<bool>,
    /// The models of which it is guaranteed or has borrowed GPUs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guarantees: Vec<GuaranteeView>,
    /// How long its leases wait for a borrower's next checkpoint; absent without a guarantee.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaim_wait_ms: Option<u64>,
}

/// A tenant's guarantee for one model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct GuaranteeView {
    /// The model.
    pub model: String,
    /// Guaranteed GPUs.
    pub devices: u32,
    /// Those that its placed and queued leases use.
    pub used: u32,
    /// GPUs that it has borrowed besides.
    pub borrowed: u32,
}

/// A list of tenants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TenantList {
    /// Tenants, ordered by name.
    pub tenants: Vec<TenantView>,
}
