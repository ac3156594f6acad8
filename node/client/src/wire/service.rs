//! Requests and responses for services.

use std::collections::BTreeMap;

use holdfast_proto::id::{LeaseId, Name, TokenId};
use holdfast_proto::service::{HealthCheck, RequestCounts, ServiceOptions, ServiceSettings};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::lease::LeaseOrder;

/// The duration that the CLI gives each instance's lease, which is renewed at half of it: one day.
pub const TERM_MS_DEFAULT: u64 = 86_400_000;

/// A new service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceOrder {
    /// Unique within the tenant, which `instance` names.
    pub name: Name,
    /// Each instance's lease. It is renewed at half its duration, and gets the kind `service` and the service's name.
    pub instance: LeaseOrder,
    /// When an instance counts as healthy.
    #[serde(default)]
    pub health: HealthCheck,
    /// Scaling and limits.
    #[serde(default)]
    pub settings: ServiceSettings,
}

/// A change to a service. Each part that is present replaces the old one whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceUpdate {
    /// Starts a rolling update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<LeaseOrder>,
    /// Starts a rolling update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// Applies at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ServiceSettings>,
}

/// The revision to return to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackOrder {
    /// By default the last one that served before the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
}

/// A new API key without limits. [`KeyRequest`] has them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyOrder {
    /// Its purpose.
    #[serde(default)]
    pub note: String,
}

/// A new API key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = KeyOrder)]
#[non_exhaustive]
pub struct KeyRequest {
    /// Its purpose.
    #[serde(default)]
    pub note: String,
    /// Its lifetime (default: until it is revoked).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life_ms: Option<u64>,
    /// Its request rate through all gateways together (default: no limit).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_minute: Option<u32>,
    /// The prompt tokens and generated tokens that it may use in all (default: no limit).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens_max: Option<u64>,
}

/// An API key, shown only this once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeyCreated {
    /// Its public part.
    pub id: TokenId,
    /// The bearer token for the gateway.
    pub key: String,
}

/// Services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceList {
    /// By tenant and name.
    pub services: Vec<ServiceView>,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceView {
    /// Its name.
    pub name: Name,
    /// The owner.
    pub tenant: Name,
    /// The project of its leases.
    pub project: Option<Name>,
    /// `starting`, `ready`, `updating`, `idle` (no instances), `halted` (an update failed and the revision before serves),
    /// `failed`, `stopped` (at its cap or end time) or `deleting`.
    pub status: String,
    /// The problem that blocks it, if any.
    pub problem: Option<String>,
    /// Its base URL; absent while no node has a gateway.
    pub url: Option<String>,
    /// Its URL at one gateway of each zone.
    pub urls: Vec<String>,
    /// The URL of its own host name; absent if the operator has set no link domain.
    #[serde(default)]
    pub host_url: Option<String>,
    /// When it was created.
    pub created_ms: u64,
    /// Scaling and limits.
    pub settings: ServiceSettings,
    /// Its further options.
    #[serde(default)]
    pub options: ServiceOptions,
    /// While the serving revision is on probation, the one that takes over if it keeps failing.
    #[serde(default)]
    pub fallback_revision: Option<u32>,
    /// The most recently requested revision.
    pub revision: u32,
    /// The last revision that was rolled out completely.
    pub stable_revision: Option<u32>,
    /// The revisions that a rollback can name.
    pub revisions: Vec<u32>,
    /// The lease of `revision`. Only the tenant and operators see the values of its environment.
    pub instance: LeaseOrder,
    /// Whether `instance` requests its own network.
    #[serde(default)]
    pub own_network: bool,
    /// Whether its instances use a commitment of the tenant that has room.
    #[serde(default)]
    pub uses_commitments: bool,
    /// The snapshot that `instance` reads at each path; `/` stands for a saved image.
    #[serde(default)]
    pub snapshots: BTreeMap<String, u64>,
    /// The health check of `revision`.
    pub health: HealthCheck,
    /// Desired number of instances.
    pub desired: u32,
    /// Number of instances receiving requests.
    pub ready: u32,
    /// Its instances, oldest first.
    pub instances: Vec<InstanceView>,
    /// The last changes of `desired`, oldest first.
    pub decisions: Vec<DecisionView>,
    /// Its API keys.
    pub keys: Vec<KeyView>,
    /// All its requests.
    pub usage: RequestCounts,
    /// The last hour, oldest first; empty in a list.
    pub minutes: Vec<MinuteView>,
    /// The currency of its cost.
    pub currency: String,
    /// The cost of its GPU time so far, before tax.
    pub cost_micros: u64,
    /// Its current hourly rate.
    pub micros_per_hour: u64,
    /// The rate of its current instances once the notice of a new tariff has passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_rate: Option<super::pricing::NextRate>,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// All members of its tenant may use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub shared: bool,
}

/// One instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceView {
    /// Its lease.
    pub lease: LeaseId,
    /// Its revision.
    pub revision: u32,
    /// `queued`, `starting`, `ready`, `unhealthy`, `unreachable`, `draining` or `stopping`.
    pub status: String,
    /// Why it waits or fails its health check.
    pub problem: Option<String>,
    /// The node that serves its requests.
    pub node: Option<Name>,
    /// That node's zone.
    pub zone: Option<Name>,
    /// Its `$PORT`.
    pub port: u16,
}

/// One change of a service's size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DecisionView {
    /// When.
    pub at_ms: u64,
    /// The new number of instances.
    pub instances: u32,
    /// Why.
    pub reason: String,
}

/// An API key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeyView {
    /// Its public part.
    pub id: TokenId,
    /// Its purpose.
    pub note: String,
    /// When it was created.
    pub created_ms: u64,
    /// Its requests.
    pub usage: RequestCounts,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Its limits, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<holdfast_proto::service::KeyLimits>,
}

/// The requests whose rollups were committed in one minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MinuteView {
    /// Its start.
    pub at_ms: u64,
    /// The requests.
    pub usage: RequestCounts,
    /// An upper bound of their median time to the first byte.
    pub p50_ms: Option<u64>,
    /// The same for the 99th percentile.
    pub p99_ms: Option<u64>,
}
