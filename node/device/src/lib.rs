//! GPU discovery, telemetry and health.
//!
//! [`nvml`] reads real GPUs in a child process that `monitor` supervises. [`sim`] and [`declared`] implement [`DeviceProbe`]
//! for simulated and configured devices. All feed [`telemetry`], which derives health, rollups and metrics.
//!
//! Every field of every GPU succeeds or fails separately, so one fault hides no other reading. GPUs are identified by UUID,
//! because indices change when one falls off the bus.

#[macro_use]
mod compat;

pub mod catalog;
#[doc(hidden)]
pub mod condition;
#[doc(hidden)]
pub mod cuda;
pub mod declared;
#[doc(hidden)]
pub mod fabric;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod monitor;
pub mod nvml;
#[doc(hidden)]
pub mod risk;
pub mod script;
#[doc(hidden)]
pub mod selection;
#[doc(hidden)]
pub mod sensors;
pub mod sim;
#[doc(hidden)]
pub mod sysfs;
pub mod telemetry;

use holdfast_proto::device::Device;
use holdfast_proto::id::DeviceId;
use serde::{Deserialize, Serialize};

/// The result of reading one field.
pub type Reading<T> = Result<T, ReadingError>;

/// Why a field could not be read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReadingError {
    /// The GPU does not support this field. This is permanent and not a fault.
    #[error("not supported by this GPU")]
    NotSupported,
    /// This read failed; the next may succeed.
    #[error("read failed: {0}")]
    Failed(String),
}

/// A failure to sample a GPU at all, which counts against its health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DeviceFault {
    /// The driver reports the GPU as lost.
    #[error("GPU has fallen off the bus")]
    Lost,
    /// The driver call timed out. Other GPUs are still sampled.
    #[error("driver call timed out")]
    TimedOut,
    /// Any other driver error.
    #[error("driver error: {0}")]
    Driver(String),
}

/// One GPU's readings at one instant. Counters are totals since the driver was loaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Core temperature, °C.
    pub temperature_c: Reading<i32>,
    /// Memory temperature, °C.
    pub memory_temperature_c: Reading<i32>,
    /// Power drawn, milliwatts.
    pub power_mw: Reading<u32>,
    /// Energy used, millijoules; a counter.
    pub energy_mj: Reading<u64>,
    /// Share of the last period in which a kernel ran, percent.
    pub utilisation_percent: Reading<u32>,
    /// Share of the last period in which memory was read or written, percent.
    pub memory_utilisation_percent: Reading<u32>,
    /// Memory in use, MiB.
    pub memory_used_mib: Reading<u32>,
    /// Memory not in use, MiB.
    pub memory_free_mib: Reading<u32>,
    /// SM clock, MHz.
    pub sm_clock_mhz: Reading<u32>,
    /// Memory clock, MHz.
    pub memory_clock_mhz: Reading<u32>,
    /// NVML's bit mask of clock throttle reasons.
    pub throttle_reasons: Reading<u64>,
    /// Single-bit errors that ECC corrected; a counter.
    pub ecc_single_bit: Reading<u64>,
    /// Double-bit errors that ECC found; a counter.
    pub ecc_double_bit: Reading<u64>,
    /// Memory rows remapped after correctable errors; a counter.
    pub remapped_correctable: Reading<u32>,
    /// Memory rows remapped after uncorrectable errors; a counter.
    pub remapped_uncorrectable: Reading<u32>,
    /// A row remap is pending until the next reset.
    pub remap_pending: Reading<bool>,
    /// A remap failed.
    pub remap_failed: Reading<bool>,
    /// PCIe replays; a counter.
    pub pcie_replays: Reading<u64>,
    /// NVLink CRC errors over all links; a counter.
    pub nvlink_crc_errors: Reading<u64>,
    /// Coolant inlet temperature, tenths of °C.
    pub coolant_decic: Reading<i32>,
    /// Received optical power of the worst lane, hundredths of dBm.
    pub optical_rx_centidbm: Reading<i32>,
}

/// The result of sampling one GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceSample {
    /// The GPU.
    pub device: DeviceId,
    /// Its readings.
    pub sample: Result<Sample, DeviceFault>,
}

/// An Xid error reported by the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceEvent {
    /// The GPU.
    pub device: DeviceId,
    /// The Xid code.
    pub xid: u32,
}

/// A source of a node's device inventory and telemetry. `now_ms` is the node's boot clock.
///
/// Calls block while the driver hangs, so make them from a dedicated thread, never an async task.
pub trait DeviceProbe: Send + 'static {
    /// Returns the devices currently present, ordered by id.
    fn inventory(&mut self, now_ms: u64) -> Vec<Device>;

    /// Samples every GPU that has ever been in the inventory.
    fn sample(&mut self, now_ms: u64) -> Vec<DeviceSample>;

    /// Returns the Xid errors since the last call, oldest first.
    fn events(&mut self, now_ms: u64) -> Vec<DeviceEvent>;
}

released_names!(crate);
