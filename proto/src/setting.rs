//! Small replicated values that are set as a whole: secrets, catalog images, a lease's progress and self-service tokens.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::array::ArraySpec;
use crate::billing::account::Cause;
use crate::check::CheckResult;
use crate::customer::CustomerAction;
use crate::fleet::FleetAction;
use crate::gang_report::{GangAttempt, Report};
use crate::gate::GateAction;
use crate::id::{Epoch, LeaseId, Name, NodeId, TenantId, TokenId};
use crate::image::Variant;
use crate::json_archive::{self, archive_as_json};
use crate::link::Template;
use crate::node_lease::NodeLeaseAction;
use crate::tenant::AccessToken;
use crate::time::Span;
use crate::topology::Topology;
use crate::volume::shared::RootAction;
use crate::volume::{VolumeAction, VolumeName};
pub use crate::workload::{SECRET_NAME_BYTES_MAX, is_variable_name};

/// Largest secret. It must fit in one environment variable, which Linux limits to 128 KiB.
pub const SECRET_BYTES_MAX: usize = 32 << 10;
/// Maximum secrets per tenant; every node keeps them in memory.
pub const SECRETS_MAX: usize = 100;
/// Maximum lifetime of a token that a person gets by signing in or creates while signed in. An expired token is
/// retained for the same period, so that the audit log can name its holder.
pub const PERSONAL_TOKEN_LIFE_MAX: Span = Span::seconds(90 * 86_400);

/// An encrypted secret.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// Identifies the key that encrypted it.
    pub key: String,
    /// Nonce and ciphertext, in Base64. Empty in the event that removes the secret.
    pub data: String,
}

/// Prefix of a progress report that says a node is retrying. The error follows it.
#[doc(hidden)]
pub const RETRYING: &str = "Retrying: ";

/// A change to one value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// Sets or removes a tenant's secret.
    Secret {
        /// The owner.
        tenant: TenantId,
        /// Its name.
        name: String,
        /// The value; `None` removes it.
        sealed: Option<Sealed>,
    },
    /// Replaces a catalog image.
    Image {
        /// Its name.
        name: Name,
        /// The variants, best first. An empty list removes the image.
        variants: Vec<Variant>,
    },
    /// A rank reports on the lease's image, inputs or outputs.
    Progress {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// Such as `Pulling pytorch: 1.2 of 3.4 GiB`.
        text: String,
    },
    /// A voter has verified a person's identity and issues a token for the session.
    SignIn {
        /// The token.
        token: AccessToken,
        /// The name that the identity provider gave.
        person: String,
    },
    /// A tenant's token creates another with no more rights than it has.
    OwnToken(AccessToken),
    /// The caller revokes a token that it manages; revoking its own ends a session.
    RevokeOwn(TokenId),
    /// A command about fleet health.
    Fleet(FleetAction),
    /// The leader holds a tenant's new leases back, or lets them start again.
    Hold {
        /// The tenant.
        tenant: TenantId,
        /// The reasons. An empty list lifts the hold.
        causes: Vec<Cause>,
    },
    /// A voter has reached the registry of a waiting lease's image, so the lease may start on nodes that lack the image.
    RegistryReached(LeaseId),
    /// A node reports the sizes of all its cached downloads, by source ID.
    Downloads(NodeId, BTreeMap<String, u64>),
    /// A node reports new results of its active checks.
    Checks(NodeId, Vec<CheckResult>),
    /// A command about a volume, workspace or saved image.
    Volume(VolumeName, Box<VolumeAction>),
    /// Sets or removes an operator's template.
    Template(Name, Option<Box<Template>>),
    /// Adds or removes a tenant's SSH key, given as [`crate::ssh::SshKey::line`].
    SshKey(TenantId, Name, Option<String>),
    /// A self-service command.
    Customer(Box<CustomerAction>),
    /// A command about a gated lease or an array.
    Gate(GateAction),
    /// A command about node leases.
    NodeLease(NodeLeaseAction),
    /// The leader passes on the reports of a gang's ranks. Each is decided on its own, and a rejected one is skipped.
    Reports(GangAttempt, Vec<(NodeId, Report)>),
    /// The first step in removing a voter: it is cordoned, and the leader takes its vote away.
    Demote {
        /// The voter.
        node: NodeId,
        /// Whether its removal may lose the last replica of stored data.
        accept_data_loss: bool,
    },
    /// The leader records each rank's standby node, which it moves to if this placement fails over.
    Standby(LeaseId, Epoch, Vec<NodeId>),
    /// Replaces the levels of the network.
    Topology(Box<Topology>),
    /// A command about a shared root.
    SharedRoot(Name, Box<RootAction>),
    /// Sets or removes the GPU models of a partition alias.
    Partition(Name, Option<Vec<Name>>),
    /// The owner cancels the tasks of an array that have these indexes and have not ended.
    ReleaseTasks(LeaseId, Box<ArraySpec>),
}

archive_as_json!(Setting, json_archive::exact);
