//! The contents of events about services.

use serde::{Deserialize, Serialize};

use super::{
    ApiKey, Instance, Revision, Rollup, ServiceName, ServiceOptions, ServiceSettings, ServiceStatus, is_default,
};
use crate::id::{LeaseId, ProjectId, TokenId};
use crate::json_archive::archive_as_json;

/// A service was created, or got new settings or a new revision.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceConfigured {
    /// The service.
    pub service: ServiceName,
    /// The project of its leases.
    pub project: Option<ProjectId>,
    /// All its settings.
    pub settings: ServiceSettings,
    /// The new revision.
    pub revision: Option<Revision>,
    /// Old revisions that are no longer kept.
    pub dropped: Vec<u32>,
    /// All its further options.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: ServiceOptions,
}

/// A rollout began, ended or was halted, or a failure was counted.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatusChanged {
    /// The service.
    pub service: ServiceName,
    /// Its whole status.
    pub status: ServiceStatus,
    /// A description of the change.
    pub reason: String,
}

/// The number of instances that should run has changed.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceScaled {
    /// The service.
    pub service: ServiceName,
    /// The number before.
    pub from: u32,
    /// The number now.
    pub to: u32,
    /// The reason for the change.
    pub reason: String,
}

/// An instance was launched, changed its health, began to drain, or has ended.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceChanged {
    /// The service.
    pub service: ServiceName,
    /// The instance's lease.
    pub lease: LeaseId,
    /// Its whole record; absent once it has ended.
    pub instance: Option<Instance>,
    /// A description of the change.
    pub reason: String,
}

/// An API key was created or revoked.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceKeyChanged {
    /// The service.
    pub service: ServiceName,
    /// The key's public part.
    pub id: TokenId,
    /// The key; absent once it is revoked.
    pub key: Option<ApiKey>,
}

/// One gateway's request counts over a few seconds.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMetered {
    /// The service.
    pub service: ServiceName,
    /// The requests.
    pub rollup: Rollup,
}

/// A service was deleted.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDeleted {
    /// The service.
    pub service: ServiceName,
}

archive_as_json!(ServiceConfigured, serde_json::from_str);
archive_as_json!(ServiceStatusChanged, serde_json::from_str);
archive_as_json!(ServiceScaled, serde_json::from_str);
archive_as_json!(InstanceChanged, serde_json::from_str);
archive_as_json!(ServiceKeyChanged, serde_json::from_str);
archive_as_json!(ServiceMetered, serde_json::from_str);
archive_as_json!(ServiceDeleted, serde_json::from_str);
