//! Requests and responses about a tenant's members and what they share.

use holdfast_proto::customer::member::MembershipStatus;
use holdfast_proto::id::TenantId;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// What a user may do in a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// Uses their own resources, and what colleagues share.
    Member,
    /// Administers the tenant, and uses all its resources.
    #[serde(alias = "tenant", alias = "administrator")]
    Admin,
}

/// A user of a tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TenantMember {
    /// The name that the identity provider gives, or that an administrator chose.
    pub user: String,
    /// Their role.
    pub role: MemberRole,
    /// `active` once they have signed in or have a valid token.
    pub status: MembershipStatus,
    /// Their role comes from a group at the identity provider.
    pub mapped: bool,
    /// Their latest single sign-on.
    pub signed_in_ms: Option<u64>,
    /// GPUs in their leases, including pending leases.
    pub devices: u32,
    /// Their limit on `devices`.
    pub devices_max: Option<u32>,
    /// What they have spent this month.
    pub spent_micros: i64,
    /// Their monthly budget.
    pub budget_micros: Option<u64>,
}

/// A tenant's users, including removed ones. A member sees only their own entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberList {
    /// The tenant.
    #[schema(value_type = String)]
    pub tenant: TenantId,
    /// The currency of the amounts.
    pub currency: String,
    /// Its workloads run without a sandbox, so its members are not isolated from each other.
    pub trusted: bool,
    /// Where invited people sign in. Without it, members need a token.
    pub sign_in_url: Option<String>,
    /// The users, by name.
    pub members: Vec<TenantMember>,
}

/// Adds or changes a user. Omitted fields keep their values, and `null` removes a limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MemberOrder {
    /// `member` for a new user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// The most GPUs in their leases, including pending leases.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub devices_max: Option<Option<u32>>,
    /// The most that they may spend in a month.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub budget_micros: Option<Option<u64>>,
}

/// Distinguishes `null` from an omitted field.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// Requests a token for a member. The response is a `TokenMade`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MemberTokenOrder {
    /// Its lifetime (default: the longest that the issuing token allows).
    pub life_ms: Option<u64>,
}

/// What can be shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ShareKind {
    /// A lease, with its logs, files and checkpoints.
    Lease,
    /// A workspace and its leases.
    Workspace,
    /// A volume.
    Volume,
    /// A saved image.
    Image,
    /// A service and its instances.
    Service,
    /// A secret.
    Secret,
}

/// Shares a resource with all members of its tenant, or makes it private.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareOrder {
    /// Its kind.
    pub kind: ShareKind,
    /// Its name, or a lease's ID. An administrator names a member's secret `NAME/USER`.
    pub name: String,
    /// Whether all members may use it.
    pub shared: bool,
}

/// Something that a user owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MemberResource)]
#[non_exhaustive]
pub struct Holding {
    /// Its kind.
    pub kind: ShareKind,
    /// Its name, or a lease's ID.
    pub name: String,
    /// Its leases that have not ended.
    pub leases: u32,
    /// The GPUs that they hold.
    pub devices: u32,
    /// The size of its snapshots, checkpoints and outputs.
    pub bytes: u64,
}

impl Holding {
    /// Creates one that holds nothing.
    #[must_use]
    pub fn new(kind: ShareKind, name: String) -> Self {
        Self {
            kind,
            name,
            leases: 0,
            devices: 0,
            bytes: 0,
        }
    }
}

/// What a user owns and costs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MemberResources)]
#[non_exhaustive]
pub struct HoldingList {
    /// The user.
    pub user: String,
    /// Their resources.
    pub resources: Vec<Holding>,
    /// The currency of the amounts.
    pub currency: String,
    /// What they have spent this month.
    pub spent_micros: i64,
    /// The price of storage.
    pub storage_micros_per_gb_month: u64,
}

/// Names a resource that gets a new owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TransferOrder {
    /// Its kind; not `secret`.
    pub kind: ShareKind,
    /// Its name, or a lease's ID.
    pub name: String,
}

impl TransferOrder {
    /// Creates the request.
    #[must_use]
    pub fn new(kind: ShareKind, name: String) -> Self {
        Self { kind, name }
    }
}
