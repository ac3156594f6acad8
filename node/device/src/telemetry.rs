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
use holdfast_proto::telemetry::{HealthEdge, Rollup};
use holdfast_storage::machine::state::Slot;

use self::health::Watch;
use self::ring::Ring;
use self::rollup::Digest;
use crate::condition::Condition;
use crate::nvml::view::Discovered;
use crate::sensors::Ambient;
use crate::{DeviceEvent, DeviceFault, DeviceSample, Sample};

/// Time between samples.
pub const SAMPLE_PERIOD_MS: u64 = crate::nvml::protocol::REQUEST_PERIOD_MS;
/// Time that one rollup covers.
pub const ROLLUP_PERIOD_MS: u64 = 60_000;
/// A sampling round this late counts as missed. The slack avoids mistaking a busy host for a fault.
const SILENCE_MS: u64 = 3 * SAMPLE_PERIOD_MS;
/// Delay before an unapplied health transition is proposed again.
const EDGE_RETRY_MS: u64 = 5000;
/// Burst size and refill interval of the rate limit on health transitions. A flapping GPU, or a node that loses all its
/// GPUs, must not flood the log.
const EDGE_BURST: u64 = 50;
const EDGE_EVERY_MS: u64 = 100;

#[derive(Debug)]
struct Track {
    identity: Device,
    /// Details from NVML; `None` for a simulated or declared device.
    discovered: Option<Discovered>,
    ring: Ring,
    digest: Digest,
    watch: Watch,
    /// Error counts by Xid. Unknown codes share the key `None`.
    xids: BTreeMap<Option<u32>, u64>,
    last_xid: u32,
    proposed: Option<(Grade, u64)>,
}

/// A node's telemetry.
#[derive(Debug, Default)]
pub struct Telemetry {
    tracks: BTreeMap<DeviceId, Track>,
    rolled_ms: Option<u64>,
    /// When the last sampling round arrived or was counted as missed.
    observed_ms: Option<u64>,
    /// When the rate limiter's bucket will be full again.
    edges_full_ms: u64,
    /// The machine's own sensors.
    #[doc(hidden)]
    pub ambient: Ambient,
}

impl Telemetry {
    /// Adds or updates devices. Those that have disappeared are kept, so that their health is still reported.
    pub fn set_inventory(&mut self, devices: &[Device]) {
        for device in devices {
            let track = self
                .tracks
                .entry(device.id)
                .or_insert_with(|| Track::new(device.clone()));
            track.identity = device.clone();
        }
    }

    /// Records a GPU that NVML found. The driver's temperature limit replaces the catalog's.
    pub(crate) fn describe(&mut self, found: &Discovered) {
        let track = self
            .tracks
            .entry(found.device.id)
            .or_insert_with(|| Track::new(found.device.clone()));
        track.watch.slowdown_c = found.gpu.slowdown_c.unwrap_or(track.watch.slowdown_c);
        track.discovered = Some(found.clone());
    }

    /// Sets or clears a GPU's condition. `stored` is the GPU in the applied state.
    #[doc(hidden)]
    pub fn set_condition(&mut self, device: DeviceId, condition: Option<&Condition>, stored: Option<&Slot>) {
        let Some(track) = self.tracks.get_mut(&device) else {
            return;
        };
        track.watch.set_condition(condition);
        if let Some(slot) = stored {
            track.watch.inherit(slot);
        }
    }

    /// Records an Xid. The driver's recovery action, if given, overrides the Xid table.
    pub(crate) fn announce(&mut self, event: DeviceEvent, recovery: Option<u32>) {
        let Some(track) = self.tracks.get_mut(&event.device) else {
            return;
        };
        let known = xid::is_known(event.xid).then_some(event.xid);
        *track.xids.entry(known).or_default() += 1;
        track.last_xid = event.xid;
        match recovery {
            Some(action) => track.watch.announce_recovery(event.xid, action),
            None => track.watch.announce(event.xid),
        }
    }

    /// Records one round of samples and the Xids since the previous round.
    pub fn observe(&mut self, now_ms: u64, samples: Vec<DeviceSample>, events: &[DeviceEvent]) {
        self.rolled_ms.get_or_insert(now_ms);
        self.observed_ms = Some(now_ms);
        for event in events {
            self.announce(*event, None);
        }
        for DeviceSample { device, sample } in samples {
            let Some(track) = self.tracks.get_mut(&device) else {
                continue;
            };
            track.watch.observe(now_ms, &sample);
            if let Ok(mut sample) = sample {
                let Ambient {
                    coolant_c, optical_dbm, ..
                } = self.ambient;
                sample.coolant_decic =
                    coolant_c.map_or(sample.coolant_decic, |celsius| Ok((celsius * 10.0).round() as i32));
                sample.optical_rx_centidbm =
                    optical_dbm.map_or(sample.optical_rx_centidbm, |dbm| Ok((dbm * 100.0).round() as i32));
                track.digest.add(&sample);
                track.ring.push(now_ms, sample);
            }
        }
    }

    /// Records a timeout for every GPU if a sampling round is overdue, which means that the probe is stuck in the
    /// driver.
    pub fn note_silence(&mut self, now_ms: u64) {
        let newest_ms = self.observed_ms.get_or_insert(now_ms);
        if now_ms.saturating_sub(*newest_ms) < SILENCE_MS {
            return;
        }
        // After the first timeout, count another one every sample period.
        *newest_ms = now_ms - SILENCE_MS + SAMPLE_PERIOD_MS;
        for track in self.tracks.values_mut() {
            track.watch.observe(now_ms, &Err(DeviceFault::TimedOut));
        }
    }

    /// Returns a rollup for every GPU, including unresponsive ones, once the rollup period has elapsed.
    pub fn due_rollups(&mut self, now_ms: u64) -> Option<Vec<Rollup>> {
        let began_ms = self.rolled_ms?;
        let elapsed_ms = now_ms.saturating_sub(began_ms);
        if elapsed_ms < ROLLUP_PERIOD_MS || self.tracks.is_empty() {
            return None;
        }
        self.rolled_ms = Some(now_ms);
        Some(
            self.tracks
                .iter_mut()
                .map(|(id, track)| track.digest.close(*id, elapsed_ms))
                .collect(),
        )
    }

    /// Returns the health transitions to propose. `applied` looks up a GPU's grade in the applied state; GPUs that are
    /// not registered yet are skipped.
    pub fn due_edges(&mut self, now_ms: u64, applied: impl Fn(DeviceId) -> Option<Grade>) -> Vec<HealthEdge> {
        let mut edges = Vec::new();
        for (id, track) in &mut self.tracks {
            let Some(applied) = applied(*id) else { continue };
            let Some(edge) = track.watch.wanted_edge(now_ms, *id, applied) else {
                track.proposed = None;
                continue;
            };
            let waits = |(grade, at_ms)| grade == edge.grade && now_ms < at_ms + EDGE_RETRY_MS;
            if track.proposed.is_some_and(waits) || !allow(&mut self.edges_full_ms, now_ms) {
                continue;
            }
            track.proposed = Some((edge.grade, now_ms));
            edges.push(edge);
        }
        edges
    }

    /// Returns a GPU's buffered samples with their boot-clock times, oldest first.
    pub fn recent(&self, device: DeviceId) -> impl Iterator<Item = (u64, &Sample)> {
        self.tracks.get(&device).into_iter().flat_map(|track| track.ring.iter())
    }

    /// Returns a GPU's newest sample, if any.
    pub fn newest(&self, device: DeviceId) -> Option<(u64, &Sample)> {
        self.tracks.get(&device)?.ring.newest()
    }

    /// Returns a GPU's locally computed grade and the reason. The log may not reflect it yet.
    pub fn grade(&self, device: DeviceId) -> Option<(Grade, String)> {
        self.tracks.get(&device).map(|track| track.watch.verdict())
    }
}

impl Track {
    fn new(identity: Device) -> Self {
        let watch = Watch::new(&identity);
        Self {
            identity,
            discovered: None,
            ring: Ring::default(),
            digest: Digest::default(),
            watch,
            xids: BTreeMap::new(),
            last_xid: 0,
            proposed: None,
        }
    }
}

/// Takes a token from the bucket, if one is available. The only state is the time at which it is full again (GCRA).
fn allow(full_ms: &mut u64, now_ms: u64) -> bool {
    let from_ms = (*full_ms).max(now_ms);
    if from_ms - now_ms > (EDGE_BURST - 1) * EDGE_EVERY_MS {
        return false;
    }
    *full_ms = from_ms + EDGE_EVERY_MS;
    true
}

#[cfg(test)]
mod tests;
