//! A simulated GPU: a simple thermal model, monotonic counters and injected faults.
//!
//! Fields that the real model lacks return `NotSupported`, so code that assumes them fails in simulation too.

use holdfast_proto::device::Device;

use crate::catalog::{Fabric, GpuModel};
use crate::script::Action;
use crate::{DeviceFault, Reading, ReadingError, Sample};

/// Inlet air, °C.
const AMBIENT_C: i64 = 27;
/// Rise over the inlet at idle, and at full load, °C.
const IDLE_RISE_C: i64 = 6;
const LOAD_RISE_C: i64 = 41;
/// Time constant of heating and cooling.
const THERMAL_MS: i64 = 20_000;
/// Percentage of memory that a simulated workload uses.
const WORKLOAD_MEMORY_PERCENT: u32 = 60;
/// NVML's "hardware thermal slowdown".
const THROTTLE_THERMAL: u64 = 0x40;
/// The driver's code for "fallen off the bus".
const XID_LOST: u32 = 79;

#[derive(Debug, Default)]
struct InjectedFaults {
    forced_c: Option<i32>,
    throttle: u64,
    leak_mib: u32,
    lost: bool,
    hung: bool,
    idle: bool,
    stalled: bool,
    remap_pending: bool,
    remap_failed: bool,
}

#[derive(Debug)]
pub(super) struct SimGpu {
    pub(super) identity: Device,
    model: &'static GpuModel,
    busy: bool,
    /// The time of the last update.
    at_ms: Option<u64>,
    /// Core temperature, thousandths of °C.
    millidegrees: i64,
    energy_uj: u64,
    ecc_single: u64,
    ecc_double: u64,
    pcie_replays: u64,
    nvlink_errors: u64,
    faults: InjectedFaults,
}

impl SimGpu {
    pub(super) fn new(identity: Device, model: &'static GpuModel) -> Self {
        Self {
            identity,
            model,
            busy: false,
            at_ms: None,
            millidegrees: (AMBIENT_C + IDLE_RISE_C) * 1000,
            energy_uj: 0,
            ecc_single: 0,
            ecc_double: 0,
            pcie_replays: 0,
            nvlink_errors: 0,
            faults: InjectedFaults::default(),
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.faults.lost
    }

    pub(super) fn set_busy(&mut self, now_ms: u64, busy: bool) {
        self.advance(now_ms);
        self.busy = busy;
    }

    /// Applies an action and returns the Xid that it raises, if any.
    pub(super) fn act(&mut self, now_ms: u64, action: Action) -> Option<u32> {
        self.advance(now_ms);
        match action {
            Action::Temperature(celsius) => self.faults.forced_c = Some(celsius),
            Action::Cool => self.faults.forced_c = None,
            Action::EccSingle(count) => self.ecc_single += u64::from(count),
            Action::EccDouble(count) => self.ecc_double += u64::from(count),
            Action::Xid(code) => return Some(code),
            Action::RemapPending => self.faults.remap_pending = true,
            Action::RemapFailed => self.faults.remap_failed = true,
            Action::PcieReplays(count) => self.pcie_replays += u64::from(count),
            Action::NvlinkErrors(count) => self.nvlink_errors += u64::from(count),
            Action::STALL => self.faults.stalled = true,
            Action::Throttle(mask) => self.faults.throttle = mask,
            Action::Leak(mib) => self.faults.leak_mib = mib,
            Action::Lose => {
                self.faults.lost = true;
                return Some(XID_LOST);
            }
            Action::Idle => self.faults.idle = true,
            Action::Hang => self.faults.hung = true,
            Action::Mend => self.faults = InjectedFaults::default(),
        }
        None
    }

    pub(super) fn sample(&mut self, now_ms: u64) -> Result<Sample, DeviceFault> {
        self.advance(now_ms);
        if self.faults.lost {
            return Err(DeviceFault::Lost);
        }
        if self.faults.hung {
            return Err(DeviceFault::TimedOut);
        }
        let temperature = self.temperature_c();
        let throttle = self.faults.throttle | if self.is_too_hot() { THROTTLE_THERMAL } else { 0 };
        let used_mib = self.memory_used_mib();
        let (kernel_percent, memory_percent) = match (self.is_busy(), self.faults.stalled) {
            (false, _) => (0, 0),
            (true, true) => (100, 0),
            (true, false) => (94 + self.jitter(now_ms, 6), 48 + self.jitter(now_ms, 20)),
        };
        Ok(Sample {
            temperature_c: Ok(temperature),
            memory_temperature_c: if_supported(self.model.memory_sensor, temperature + 7),
            power_mw: Ok(self.power_mw()),
            energy_mj: Ok(self.energy_uj / 1000),
            utilisation_percent: Ok(kernel_percent),
            memory_utilisation_percent: Ok(memory_percent),
            memory_used_mib: Ok(used_mib),
            memory_free_mib: Ok(self.model.memory_mib - used_mib),
            sm_clock_mhz: Ok(self.sm_clock_mhz(throttle)),
            memory_clock_mhz: Ok(self.model.memory_clock_mhz),
            throttle_reasons: Ok(throttle),
            ecc_single_bit: if_supported(self.model.ecc, self.ecc_single),
            ecc_double_bit: if_supported(self.model.ecc, self.ecc_double),
            remapped_correctable: if_supported(self.remaps_rows(), u32::from(self.faults.remap_pending)),
            remapped_uncorrectable: if_supported(self.remaps_rows(), u32::from(self.faults.remap_failed)),
            remap_pending: if_supported(self.remaps_rows(), self.faults.remap_pending),
            remap_failed: if_supported(self.remaps_rows(), self.faults.remap_failed),
            pcie_replays: Ok(self.pcie_replays),
            nvlink_crc_errors: if_supported(self.model.fabric == Fabric::NvLink, self.nvlink_errors),
            coolant_decic: Err(ReadingError::NotSupported),
            optical_rx_centidbm: Err(ReadingError::NotSupported),
        })
    }

    /// Advances temperature and energy to `now_ms`. One Euler step is accurate enough, because billing does not use
    /// them.
    fn advance(&mut self, now_ms: u64) {
        let before_ms = self.at_ms.replace(now_ms).unwrap_or(now_ms);
        let elapsed_ms = now_ms.saturating_sub(before_ms);
        self.energy_uj += u64::from(self.power_mw()) * elapsed_ms;
        // A step longer than the time constant would overshoot the target.
        let elapsed_ms = i64::try_from(elapsed_ms).unwrap_or(i64::MAX).min(THERMAL_MS);
        let rise_c = if self.is_busy() { LOAD_RISE_C } else { IDLE_RISE_C };
        let target = (AMBIENT_C + rise_c) * 1000;
        self.millidegrees += (target - self.millidegrees) * elapsed_ms / THERMAL_MS;
    }

    fn temperature_c(&self) -> i32 {
        let modelled = i32::try_from(self.millidegrees / 1000).unwrap_or(i32::MAX);
        self.faults.forced_c.unwrap_or(modelled)
    }

    fn is_too_hot(&self) -> bool {
        self.temperature_c() >= self.model.slowdown_c
    }

    fn power_mw(&self) -> u32 {
        if self.faults.lost {
            return 0;
        }
        let span = self.model.power_limit_mw - self.model.power_idle_mw;
        let percent = if self.faults.stalled { 12 } else { 88 };
        self.model.power_idle_mw + if self.is_busy() { span / 100 * percent } else { 0 }
    }

    pub(super) fn leaked_mib(&self) -> u32 {
        self.faults.leak_mib
    }

    fn memory_used_mib(&self) -> u32 {
        let workload = if self.is_busy() {
            self.model.memory_mib / 100 * WORKLOAD_MEMORY_PERCENT
        } else {
            0
        };
        workload.saturating_add(self.faults.leak_mib).min(self.model.memory_mib)
    }

    fn sm_clock_mhz(&self, throttle: u64) -> u32 {
        match (self.is_busy(), throttle) {
            (false, _) => 210.min(self.model.sm_clock_mhz),
            (true, 0) => self.model.sm_clock_mhz,
            (true, _) => self.model.sm_clock_mhz / 2,
        }
    }

    /// Row remapping requires ECC and compute capability 8.0.
    fn remaps_rows(&self) -> bool {
        self.model.ecc && self.model.compute_capability >= 80
    }

    fn is_busy(&self) -> bool {
        self.busy && !self.faults.idle
    }

    /// Returns deterministic noise below `bound` that varies by second and by GPU.
    fn jitter(&self, now_ms: u64, bound: u32) -> u32 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.identity.id.0);
        hasher.update(&(now_ms / 1000).to_be_bytes());
        u32::from(hasher.finalize().as_bytes()[0]) % bound
    }
}

fn if_supported<T>(supported: bool, value: T) -> Reading<T> {
    if supported {
        Ok(value)
    } else {
        Err(ReadingError::NotSupported)
    }
}
