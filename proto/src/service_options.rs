//! The options of a service that the frozen `ServiceSettings` lacks.

use serde::{Deserialize, Serialize};

use crate::time::Span;
use crate::time::Timestamp;

/// Maximum origins that one service lists; gateways search them for each request from a browser.
pub const ORIGINS_MAX: usize = 32;
const PROBATION_DEFAULT: Span = Span::seconds(600);

/// The metric that drives a service's autoscaler.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ScalingSignal {
    /// Open requests, divided by `target_concurrency`.
    Concurrency,
    /// The load that one instance has served within the latency goal.
    Latency,
}

/// A service's access policy.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ServiceAccess))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Access {
    /// Callers with an API key or an access token.
    #[default]
    Private,
    /// Also browsers that the tenant has signed in.
    SignedIn,
    /// Anyone.
    Public,
}

/// Additional service options. Changing them restarts no instance.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// By default `private`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<Access>,
    /// The origins whose pages may call it; any if this is unset or has `*`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origins: Option<Vec<String>>,
    /// By default `concurrency`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_on: Option<ScalingSignal>,
    /// The time to the first byte that scaling on latency aims for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_goal_ms: Option<u64>,
    /// How long a new revision must serve requests before it is trusted; by default 10 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probation_ms: Option<u64>,
}

impl ServiceOptions {
    /// Fills the unset options from `older`.
    #[must_use]
    pub fn or(self, older: &Self) -> Self {
        Self {
            access: self.access.or(older.access),
            origins: self.origins.or_else(|| older.origins.clone()),
            scale_on: self.scale_on.or(older.scale_on),
            latency_goal_ms: self.latency_goal_ms.or(older.latency_goal_ms),
            probation_ms: self.probation_ms.or(older.probation_ms),
        }
    }

    /// Returns the length of a probation.
    #[must_use]
    pub fn probation(&self) -> Span {
        self.probation_ms.map_or(PROBATION_DEFAULT, Span)
    }
}

/// The limits of an API key. Each is unset for no limit.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyLimits {
    /// When it stops working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// Its request rate through all gateways together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_minute: Option<u32>,
    /// The prompt tokens and generated tokens that it may use in all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens_max: Option<u64>,
}
