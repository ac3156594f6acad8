//! Services: a template for leases, how many instances of it run, and who may call them.
//!
//! Everything here is stored as JSON: append members only, and skip them while unset.

mod action;
mod event;
mod probation;
mod settings;
mod traffic;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::action::{Finding, ServiceAction};
pub use self::event::{
    InstanceChanged, ServiceConfigured, ServiceDeleted, ServiceKeyChanged, ServiceMetered, ServiceScaled,
    ServiceStatusChanged,
};
pub use self::probation::Probation;
pub use self::settings::{HealthCheck, Schedule, ServiceSettings};
pub use self::traffic::{
    KeyUsage, LATENCY_BOUNDS_MS, Minute, RequestCounts, Rollup, Traffic, latency_bucket, latency_quantile,
};
use crate::condition::Condition;
use crate::displacement::OutrankedCause;
use crate::fields::Fields;
use crate::id::{Digest, Fence, LeaseId, Name, ProjectId, ReservationId, TenantId, TokenId, ZoneId};
use crate::json_archive::{self, archive_as_json};
use crate::lease::CreateLease;
pub use crate::service_options::KeyLimits;
pub use crate::service_options::{Access, ORIGINS_MAX, ScalingSignal, ServiceOptions};
use crate::time::{Span, Timestamp};

/// Maximum services per tenant; every node keeps them in memory.
pub const SERVICES_MAX: usize = 100;
/// Maximum instances per service.
pub const INSTANCES_MAX: u32 = 1_000;
/// Maximum API keys per service.
pub const KEYS_MAX: usize = 100;
/// Maximum schedules per service.
pub const SCHEDULES_MAX: usize = 16;
/// Revisions that are kept for rollbacks, besides those in use.
pub const REVISIONS_KEPT: usize = 5;
/// Maximum concurrent requests per instance, and maximum queued requests per gateway.
pub const CONCURRENCY_MAX: u32 = 10_000;
/// Upper bound on a service's timeouts and delays.
pub const TIMEOUT_MAX: Span = Span::seconds(86_400);
/// Shortest lease of an instance; it is renewed at half its duration.
pub const TERM_MIN: Span = Span::seconds(10);
/// The variable with the port on which an instance must listen.
pub const PORT_VARIABLE: &str = "PORT";

/// Identifies a service.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServiceName {
    /// The owner.
    pub tenant: TenantId,
    /// Unique within the tenant.
    pub name: Name,
}

impl fmt::Display for ServiceName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.tenant, self.name)
    }
}

/// The lease template of a service's instances.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceTemplate {
    /// Its lease.
    #[cfg_attr(feature = "schema", schema(value_type = Object))]
    pub lease: CreateLease,
    /// The lease's conditions.
    pub conditions: Vec<Condition>,
    /// The lease's optional fields.
    pub fields: Fields,
    /// When it counts as healthy.
    pub health: HealthCheck,
}

impl InstanceTemplate {
    /// Returns the tenant's own value for [`PORT_VARIABLE`], if it has set one.
    #[must_use]
    pub fn fixed_port(&self) -> Option<&str> {
        let environment = &self.lease.workload.environment;
        environment
            .iter()
            .rfind(|(name, _)| name == PORT_VARIABLE)
            .map(|(_, value)| value.as_str())
    }
}

/// One version of a service's template.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// From 1.
    pub number: u32,
    /// The log index of its creation. Its uploads are stored under a lease ID derived from that index, which no real
    /// lease uses.
    pub index: u64,
    /// When it was created.
    pub created: Timestamp,
    /// The template of its instances.
    pub template: InstanceTemplate,
}

/// A service's rollout state and failures.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// The latest requested revision.
    pub revision: u32,
    /// The last revision that was rolled out completely.
    pub stable: Option<u32>,
    /// The requested revision has failed too often; the stable one serves, if there is one.
    pub halted: bool,
    /// Its cost cap or end time was reached.
    pub stopped: bool,
    /// It is removed once its instances have drained.
    pub deleting: bool,
    /// Instances that failed, and launches that were rejected, since the last recovery.
    pub failures: u32,
    /// The last launch was rejected, for example for lack of quota or funds.
    pub blocked: bool,
    /// No instance is launched before this.
    pub retry_at: Timestamp,
    /// The last failure.
    pub problem: Option<String>,
    /// The revisions that were rolled out, and were neither halted nor rolled back, in ascending order.
    #[serde(default, skip_serializing_if = "is_default")]
    pub served: Vec<u32>,
    /// The revisions up to this one are not on probation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven: Option<u32>,
    /// The probation of the revision that serves.
    #[serde(default, skip_serializing_if = "is_default")]
    pub probation: Probation,
}

/// The health of one attempt of an instance, as reported by its node.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceHealth {
    /// The attempt that was checked.
    pub fence: Fence,
    /// It has passed a check.
    pub has_passed: bool,
    /// Why it fails its checks now.
    pub problem: Option<String>,
    /// When it began to pass, or to fail.
    pub since: Timestamp,
}

/// A service instance, which runs as one lease.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Its revision.
    pub revision: u32,
    /// Where it listens.
    pub port: u16,
    /// The zone that its lease prefers.
    pub zone: Option<ZoneId>,
    /// The last report of its node.
    pub health: Option<InstanceHealth>,
    /// Its lease cannot be renewed, so it is replaced.
    pub retired: bool,
    /// When it began draining and stopped receiving new requests.
    pub draining: Option<Timestamp>,
    /// Why it was stopped as unhealthy.
    pub failure: Option<String>,
    /// The recipient of its GPUs once it has drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eviction: Option<Eviction>,
}

/// A preemption that waits for an instance's open requests.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Eviction {
    /// This lease takes its spot GPUs.
    Spot(LeaseId),
    /// This reservation takes them.
    Reserved(ReservationId),
    /// A higher priority takes them.
    Outranked(OutrankedCause),
    /// A lease within its guarantee takes them.
    Reclaimed(OutrankedCause),
}

/// A key that may call one service and do nothing else.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// The digest of its secret.
    pub secret: Digest,
    /// A description of its purpose.
    pub note: String,
    /// When it was created.
    pub created: Timestamp,
}

/// A service, as the state holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The project of its leases.
    pub project: Option<ProjectId>,
    /// When it was created.
    pub created: Timestamp,
    /// Scaling and limits.
    pub settings: ServiceSettings,
    /// Oldest first. Shared, because the service is copied at every change.
    #[serde(with = "shared")]
    pub revisions: Arc<Vec<Revision>>,
    /// Its rollout and failures.
    pub status: ServiceStatus,
    /// How many instances should run.
    pub desired: u32,
    /// The last changes of `desired`, oldest first, with their reasons.
    pub decisions: Vec<(Timestamp, u32, String)>,
    /// Leases that have not ended, or whose end has not been handled.
    pub instances: BTreeMap<LeaseId, Instance>,
    /// Its API keys.
    pub keys: BTreeMap<TokenId, ApiKey>,
    /// The cost of its former instances.
    pub spent_micros: u64,
    /// Its metered requests.
    pub traffic: Traffic,
    /// Its further options.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: ServiceOptions,
    /// Instances that had GPUs and whose replacements are not launched yet, oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub vacancies: Vec<LeaseId>,
}

impl Service {
    /// Returns a revision that is still kept.
    #[must_use]
    pub fn revision(&self, number: u32) -> Option<&Revision> {
        self.revisions.iter().find(|revision| revision.number == number)
    }

    /// Returns the revision of new instances; `None` if none may run.
    #[must_use]
    pub fn serving(&self) -> Option<&Revision> {
        let status = &self.status;
        let number = if status.halted { status.stable? } else { status.revision };
        self.revision(number).filter(|_| !status.stopped && !status.deleting)
    }

    /// Returns the revision that an update builds on: the newest, or the stable one if the rollout was halted.
    #[must_use]
    pub fn current(&self) -> Option<&Revision> {
        let status = &self.status;
        self.revision(status.stable.filter(|_| status.halted).unwrap_or(status.revision))
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes the shared revision list as a plain array.
mod shared {
    use super::{Arc, Deserialize, Revision, Serialize};

    pub(super) fn serialize<S: serde::Serializer>(
        value: &Arc<Vec<Revision>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_slice().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<Vec<Revision>>, D::Error> {
        Vec::deserialize(deserializer).map(Arc::new)
    }
}

archive_as_json!(ServiceName, json_archive::exact);
archive_as_json!(Service, json_archive::exact);
