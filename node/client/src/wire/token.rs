//! Tokens and tenants as operators order and see them.

use std::collections::BTreeMap;
use std::fmt;

use holdfast_proto::id::{Name, NodeId, TokenId};
use holdfast_proto::node::NodeRole;
use holdfast_proto::tenant::Role;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// An order for a token.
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
    /// Speaks for a person or a program.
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
        /// What it is for, for people.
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

/// A token that was made. Its text is shown this once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenMade {
    /// Public part.
    #[schema(value_type = String)]
    pub id: TokenId,
    /// The whole token, with its secret.
    pub token: String,
    /// When it stops working.
    pub expires_ms: Option<u64>,
    /// What to type on the machine that joins.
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
    /// What it allows.
    pub role: String,
    /// The tenant that it is bound to.
    #[schema(value_type = Option<String>)]
    pub tenant: Option<Name>,
    /// The project that its leases belong to.
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// What it is for.
    pub note: String,
    /// When it was made.
    pub created_ms: u64,
    /// When it stops working.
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
    /// The user whose it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A list of tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// Tokens, newest first.
    pub tokens: Vec<TokenView>,
}

/// What a tenant may hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantOrder {
    /// Most devices in all its live leases together; `null` for any number. When it is left out, what the tenant may hold
    /// stays as it is, and a new tenant gets the tariff's quota for new tenants.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "said")]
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

/// Tells a `null` from what was left out.
fn said<'a, T: Deserialize<'a>, D: Deserializer<'a>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

/// Bounds of a tenant beyond its number of devices. What is not named stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsOrder {
    /// Most devices of each named model; `null` for any number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, Option<u32>>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_by_model")]
    pub models: BTreeMap<Name, Option<u32>>,
    /// Most that its leases may cost together, micro-units for one hour; `null` for any amount.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "said")]
    #[schema(value_type = Option<u64>)]
    pub micros_per_hour_max: Option<Option<u64>>,
    /// Greatest priority that a lease may be requested with; `null` for any.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "said")]
    #[schema(value_type = Option<u8>)]
    pub priority_max: Option<Option<u8>>,
}

/// A bound on devices of one model, and how many the tenant has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ModelLimitView {
    /// The model.
    #[schema(value_type = String)]
    pub model: Name,
    /// Most devices of it.
    pub devices_max: u32,
    /// Devices of it in live leases, waiting ones too when they accept no other model.
    pub devices_held: u32,
}

/// A tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TenantView {
    /// Its name.
    #[schema(value_type = String)]
    pub tenant: Name,
    /// Most devices in all its live leases together; `null` for any number.
    pub devices_max: Option<u32>,
    /// Devices of its live leases, waiting ones too.
    pub devices_held: u32,
    /// Devices that its leases have now.
    #[serde(default)]
    pub devices: u32,
    /// Its workloads run without a sandbox.
    #[serde(default = "before_sandboxes")]
    pub trusted: bool,
    /// Bounds on single models.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelLimitView>,
    /// Most that its leases may cost together, micro-units for one hour; absent for any amount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub micros_per_hour_max: Option<u64>,
    /// Greatest priority that each may be requested with; absent for any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority_max: Option<u8>,
    /// What they come to: those that wait count with the least that they can cost.
    #[serde(default)]
    pub micros_per_hour: u64,
    /// Its storage quota in bytes; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_bytes_max: Option<u64>,
    /// Whether it may lease fractional GPUs; absent from older nodes, where it may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fractions: Option<bool>,
}

/// A list of tenants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TenantList {
    /// Tenants, ordered by name.
    pub tenants: Vec<TenantView>,
}
