//! GPU readings and time series.

use holdfast_proto::id::DeviceId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The latest reading of one GPU. A figure that the GPU does not report is null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuReading {
    /// Its UUID.
    pub gpu: DeviceId,
    /// When it was measured, in cluster time.
    pub at_ms: u64,
    /// Share of the time in which a kernel ran, in thousandths.
    pub utilisation_permille: Option<i64>,
    /// Core temperature in °C.
    pub temperature_c: Option<i64>,
    /// Power draw in milliwatts.
    pub power_mw: Option<i64>,
    /// Memory in use, in MiB.
    pub memory_used_mib: Option<i64>,
}

/// The response of `/v1/telemetry`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuReadings {
    /// One for each GPU that has a recent reading.
    pub readings: Vec<GpuReading>,
}

/// The history of one GPU. Each array has one mean for each of `times_ms`, or null where nothing was measured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuSeries {
    /// Its UUID.
    pub gpu: DeviceId,
    /// Its node and its position there, such as `gpu1 #0`.
    pub label: String,
    /// Share of the time in which a kernel ran, in thousandths.
    pub utilisation_permille: Vec<Option<i64>>,
    /// Core temperature in °C.
    pub temperature_c: Vec<Option<i64>>,
    /// Power draw in milliwatts.
    pub power_mw: Vec<Option<i64>>,
    /// Memory in use, in MiB.
    pub memory_used_mib: Vec<Option<i64>>,
}

/// Time series on a common time axis.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SeriesSet {
    /// Length of each interval.
    pub step_ms: u64,
    /// Start of each interval, oldest first.
    pub times_ms: Vec<u64>,
    /// At most 8 GPUs.
    pub series: Vec<GpuSeries>,
    /// How many GPUs there are, including those left out.
    pub total: u32,
    /// The node has not read all of this period from its event log yet; repeat the request for more.
    #[serde(default)]
    pub partial: bool,
}
