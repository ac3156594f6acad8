//! A node's GPU telemetry.
//!
//! Samples arrive once a second and stay in a local ring buffer; `/metrics` exports the newest. Only one-minute rollups
//! and health transitions ([`HealthEdge`]) are proposed to the log. Missing data is never filled in: an unresponsive
//! GPU has a rollup with no samples, and an unsupported field is absent, not zero.
//!
//! [`Telemetry`] is sans-IO: it takes samples and the time, and returns the reports that are due. [`task`] feeds it.

pub mod dcgm;
pub mod health;
mod ring;
mod rollup;
pub mod task;
pub mod xid;

use std::collections::BTreeMap;

use holdfast_proto::device::{Device, Grade};
use holdfast_proto::id::DeviceId;
use holdfast_proto::telemetry::{DRIVER_FAULT, HealthEdge, Rollup};
use holdfast_storage::machine::state::Slot;

use self::health::HealthTracker;
use self::ring::Ring;
use self::rollup::RollupBuilder;
use crate::condition::Condition;
use crate::history::{INCIDENTS_MAX, Incident};
use crate::nvml::view::DiscoveredGpu;
use crate::sensors::Ambient;
use crate::{DeviceEvent, DeviceFault, DeviceSample, Sample};

/// Time between samples.
pub const SAMPLE_PERIOD_MS: u64 = crate::nvml::protocol::REQUEST_PERIOD_MS;
/// Time that one rollup covers.
pub const ROLLUP_PERIOD_MS: u64 = 60_000;
/// A sampling round this late counts as missed. The slack avoids mistaking a busy host for a fault.
const SAMPLE_TIMEOUT_MS: u64 = 3 * SAMPLE_PERIOD_MS;
/// Delay before an unapplied health transition is proposed again.
const TRANSITION_RETRY_MS: u64 = 5000;
/// Burst size and refill interval of the rate limit on health transitions. A flapping GPU, or a node that loses all its
/// GPUs, must not flood the log.
const TRANSITION_BURST: u64 = 50;
const TRANSITION_INTERVAL_MS: u64 = 100;

#[derive(Debug)]
struct GpuTelemetry {
    identity: Device,
    /// Details from NVML; `None` for a simulated or declared device.
    discovered: Option<DiscoveredGpu>,
    ring: Ring,
    rollup: RollupBuilder,
    health: HealthTracker,
    /// Error counts by Xid. Unknown codes share the key `None`.
    xids: BTreeMap<Option<u32>, u64>,
    last_xid: u32,
    /// The health state (`Grade`) last proposed to the log, and when.
    proposed: Option<(Grade, u64)>,
    was_hung: bool,
    /// Those that its history has yet to take.
    incidents: Vec<Incident>,
}

/// A node's telemetry.
#[derive(Debug, Default)]
pub struct Telemetry {
    gpus: BTreeMap<DeviceId, GpuTelemetry>,
    rollup_start_ms: Option<u64>,
    /// When the last sampling round arrived or was counted as missed.
    observed_ms: Option<u64>,
    /// When the rate limiter's bucket will be full again.
    bucket_full_ms: u64,
    /// The machine's own sensors.
    #[doc(hidden)]
    pub ambient: Ambient,
}

impl Telemetry {
    /// Adds or updates devices. Those that have disappeared are kept, so that their health is still reported.
    pub fn set_inventory(&mut self, devices: &[Device]) {
        for device in devices {
            let gpu = self
                .gpus
                .entry(device.id)
                .or_insert_with(|| GpuTelemetry::new(device.clone()));
            gpu.identity = device.clone();
        }
    }

    /// Records a GPU that NVML found. The driver's temperature limit replaces the catalog's.
    pub(crate) fn describe(&mut self, found: &DiscoveredGpu) {
        let gpu = self
            .gpus
            .entry(found.device.id)
            .or_insert_with(|| GpuTelemetry::new(found.device.clone()));
        gpu.health.slowdown_c = found.gpu.slowdown_c.unwrap_or(gpu.health.slowdown_c);
        gpu.discovered = Some(found.clone());
    }

    /// Sets or clears a GPU's condition. `stored` is the GPU in the applied state.
    #[doc(hidden)]
    pub fn set_condition(&mut self, device: DeviceId, condition: Option<&Condition>, stored: Option<&Slot>) {
        let Some(gpu) = self.gpus.get_mut(&device) else {
            return;
        };
        gpu.health.set_condition(condition);
        if let Some(slot) = stored {
            gpu.health.inherit(slot);
        }
    }

    /// Records an Xid. The driver's recovery action, if given, overrides the Xid table.
    pub(crate) fn record_xid(&mut self, event: DeviceEvent, recovery: Option<u32>) {
        let Some(gpu) = self.gpus.get_mut(&event.device) else {
            return;
        };
        let known = xid::is_known(event.xid).then_some(event.xid);
        *gpu.xids.entry(known).or_default() += 1;
        gpu.last_xid = event.xid;
        match recovery {
            Some(action) => gpu.health.record_recovery(event.xid, action),
            None => gpu.health.record_xid(event.xid),
        }
    }

    /// Records one round of samples and the Xids since the previous round.
    pub fn observe(&mut self, now_ms: u64, samples: Vec<DeviceSample>, events: &[DeviceEvent]) {
        self.rollup_start_ms.get_or_insert(now_ms);
        self.observed_ms = Some(now_ms);
        for event in events {
            self.record_xid(*event, None);
        }
        for DeviceSample { device, sample } in samples {
            let Some(gpu) = self.gpus.get_mut(&device) else {
                continue;
            };
            gpu.health.observe(now_ms, &sample);
            if let Ok(mut sample) = sample {
                let Ambient {
                    coolant_c, optical_dbm, ..
                } = self.ambient;
                sample.coolant_decic =
                    coolant_c.map_or(sample.coolant_decic, |celsius| Ok((celsius * 10.0).round() as i32));
                sample.optical_rx_centidbm =
                    optical_dbm.map_or(sample.optical_rx_centidbm, |dbm| Ok((dbm * 100.0).round() as i32));
                gpu.rollup.add(&sample);
                gpu.ring.push(now_ms, sample);
            }
        }
    }

    /// Records a timeout for every GPU if a sampling round is overdue, which means that the probe is stuck in the
    /// driver.
    pub fn check_sample_timeout(&mut self, now_ms: u64) {
        let newest_ms = self.observed_ms.get_or_insert(now_ms);
        if now_ms.saturating_sub(*newest_ms) < SAMPLE_TIMEOUT_MS {
            return;
        }
        // After the first timeout, count another one every sample period.
        *newest_ms = now_ms - SAMPLE_TIMEOUT_MS + SAMPLE_PERIOD_MS;
        for gpu in self.gpus.values_mut() {
            gpu.health.observe(now_ms, &Err(DeviceFault::TimedOut));
        }
    }

    /// Returns a rollup for every GPU, including unresponsive ones, once the rollup period has elapsed.
    pub fn due_rollups(&mut self, now_ms: u64) -> Option<Vec<Rollup>> {
        let began_ms = self.rollup_start_ms?;
        let elapsed_ms = now_ms.saturating_sub(began_ms);
        if elapsed_ms < ROLLUP_PERIOD_MS || self.gpus.is_empty() {
            return None;
        }
        self.rollup_start_ms = Some(now_ms);
        Some(
            self.gpus
                .iter_mut()
                .map(|(id, gpu)| gpu.rollup.close(*id, elapsed_ms))
                .collect(),
        )
    }

    /// Returns the health transitions to propose. `applied` looks up a GPU's grade in the applied state; GPUs that are
    /// not registered yet are skipped.
    pub fn due_edges(&mut self, now_ms: u64, applied: impl Fn(DeviceId) -> Option<Grade>) -> Vec<HealthEdge> {
        self.note_hangs();
        let mut transitions = Vec::new();
        for (id, gpu) in &mut self.gpus {
            let Some(applied) = applied(*id) else { continue };
            let Some(transition) = gpu.health.wanted_edge(now_ms, *id, applied) else {
                gpu.proposed = None;
                continue;
            };
            let in_flight = |(grade, at_ms)| grade == transition.grade && now_ms < at_ms + TRANSITION_RETRY_MS;
            if gpu.proposed.is_some_and(in_flight) || !take_token(&mut self.bucket_full_ms, now_ms) {
                continue;
            }
            let before = gpu.proposed.replace((transition.grade, now_ms));
            if transition.grade > applied && before.is_none_or(|(grade, _)| grade != transition.grade) {
                gpu.note_fault(transition.clone());
            }
            transitions.push(transition);
        }
        transitions
    }

    /// Notes each GPU that has begun to hang. If the others fell silent with it, the driver or the host is at fault.
    fn note_hangs(&mut self) {
        let sampled_ms = |gpu: &GpuTelemetry| gpu.ring.newest().map(|(at_ms, _)| at_ms);
        let is_alone = self.gpus.values().filter_map(sampled_ms).count() == 1;
        let latest_ms = self.gpus.values().filter_map(sampled_ms).max().unwrap_or(0);
        for gpu in self.gpus.values_mut() {
            let was_hung = std::mem::replace(&mut gpu.was_hung, gpu.health.is_hung());
            let is_own = |own_ms| is_alone || latest_ms >= own_ms + 2 * SAMPLE_PERIOD_MS;
            if gpu.was_hung && !was_hung && sampled_ms(gpu).is_some_and(is_own) {
                gpu.note(Incident::Unresponsive);
            }
        }
    }

    /// Notes an incident that was observed elsewhere.
    #[doc(hidden)]
    pub fn note(&mut self, device: DeviceId, incident: Incident) {
        if let Some(gpu) = self.gpus.get_mut(&device) {
            gpu.note(incident);
        }
    }

    /// Returns a GPU's incidents since the last call.
    #[doc(hidden)]
    pub fn take_incidents(&mut self, device: DeviceId) -> Vec<Incident> {
        let gpu = self.gpus.get_mut(&device);
        gpu.map(|gpu| std::mem::take(&mut gpu.incidents)).unwrap_or_default()
    }

    /// Recalls an uncorrectable memory error from before this daemon started.
    #[doc(hidden)]
    pub fn recall_memory_error(&mut self, device: DeviceId, age_ms: u64) {
        if let Some(gpu) = self.gpus.get_mut(&device) {
            gpu.health.resume_probation(age_ms / SAMPLE_PERIOD_MS);
        }
    }

    /// Returns a GPU's buffered samples with their boot-clock times, oldest first.
    pub fn recent(&self, device: DeviceId) -> impl Iterator<Item = (u64, &Sample)> {
        self.gpus.get(&device).into_iter().flat_map(|gpu| gpu.ring.iter())
    }

    /// Returns a GPU's newest sample, if any.
    pub fn newest(&self, device: DeviceId) -> Option<(u64, &Sample)> {
        self.gpus.get(&device)?.ring.newest()
    }

    /// Returns a GPU's locally computed grade and the reason. The log may not reflect it yet.
    pub fn grade(&self, device: DeviceId) -> Option<(Grade, String)> {
        self.gpus.get(&device).map(|gpu| gpu.health.verdict())
    }
}

impl GpuTelemetry {
    fn new(identity: Device) -> Self {
        let health = HealthTracker::new(&identity);
        Self {
            identity,
            discovered: None,
            ring: Ring::default(),
            rollup: RollupBuilder::default(),
            health,
            xids: BTreeMap::new(),
            last_xid: 0,
            proposed: None,
            was_hung: false,
            incidents: Vec::new(),
        }
    }

    fn note(&mut self, incident: Incident) {
        if self.incidents.len() < INCIDENTS_MAX {
            self.incidents.push(incident);
        }
    }

    /// Notes a transition that is the GPU's own fault. Leftover processes and the host's driver are not.
    fn note_fault(&mut self, HealthEdge { grade, xid, reason, .. }: HealthEdge) {
        let is_silence = grade == Grade::Suspect && xid.is_none() && self.health.is_silent();
        if grade != Grade::Dirty && !is_silence && !reason.starts_with(DRIVER_FAULT) {
            self.note(Incident::Fault { xid, reason });
        }
    }
}

/// Takes a token from the bucket, if one is available. The only state is the time at which it is full again (GCRA).
fn take_token(full_ms: &mut u64, now_ms: u64) -> bool {
    let from_ms = (*full_ms).max(now_ms);
    if from_ms - now_ms > (TRANSITION_BURST - 1) * TRANSITION_INTERVAL_MS {
        return false;
    }
    *full_ms = from_ms + TRANSITION_INTERVAL_MS;
    true
}

released_names!(telemetry);

#[cfg(test)]
mod tests;
