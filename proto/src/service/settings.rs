//! A service's settings, apart from its lease template.

use serde::{Deserialize, Serialize};

/// A service's scaling and limits. Changing them restarts no instance.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceSettings {
    /// Fewest instances; with 0, an idle service costs nothing.
    pub instances_min: u32,
    /// Maximum instances. A rolling update briefly adds a quarter, and at least one.
    pub instances_max: u32,
    /// Concurrent requests per instance above which the autoscaler adds instances.
    pub target_concurrency: u32,
    /// Concurrent requests per instance above which requests get 429.
    pub concurrency_max: u32,
    /// How long the load must stay lower before an instance is removed.
    pub scale_down_after_ms: u64,
    /// Times at which the minimum is higher.
    pub schedules: Vec<Schedule>,
    /// Requests that may wait at each gateway while no instance is ready.
    pub queue_max: u32,
    /// How long they wait.
    pub queue_timeout_ms: u64,
    /// How long open requests may delay an instance's stop.
    pub drain_timeout_ms: u64,
    /// A value of `model` that selects this service, besides its name.
    pub model: Option<String>,
    /// The service stops when its instances have cost this much in total.
    pub cap_micros: Option<u64>,
    /// The service stops at this time.
    pub until_ms: Option<u64>,
}

impl Default for ServiceSettings {
    fn default() -> Self {
        Self {
            instances_min: 1,
            instances_max: 1,
            target_concurrency: 8,
            concurrency_max: 256,
            scale_down_after_ms: 600_000,
            schedules: Vec::new(),
            queue_max: 256,
            queue_timeout_ms: 300_000,
            drain_timeout_ms: 600_000,
            model: None,
            cap_micros: None,
            until_ms: None,
        }
    }
}

/// A weekly period with a higher minimum of instances.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// The days on which it begins, as bits from Monday (1) to Sunday (64).
    pub days: u8,
    /// Its start, in minutes after midnight.
    pub from_minute: u16,
    /// Its end; on the next day unless it is after the start.
    pub until_minute: u16,
    /// An IANA time zone, such as `Europe/Berlin`.
    pub time_zone: String,
    /// The minimum.
    pub instances: u32,
}

/// When an instance counts as healthy.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthCheck {
    /// A path whose `GET` must return a status below 400. Without it, the port must accept a connection.
    pub path: Option<String>,
    /// How long an instance may run before its first success.
    pub start_timeout_ms: u64,
}

impl Default for HealthCheck {
    fn default() -> Self {
        Self {
            path: None,
            start_timeout_ms: 600_000,
        }
    }
}
