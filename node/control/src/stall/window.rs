//! How long one rank has shown no progress. It is measured on the boot clock, which a step of cluster time does not move. Pure.

use std::collections::BTreeMap;

use holdfast_device::Sample;
use holdfast_proto::id::DeviceId;
use holdfast_proto::time::{Span, Timestamp};

/// A longer time without a reading may hide progress.
pub(super) const GAP_MS: u64 = 5_000;
/// Utilization, in percent, of a GPU that waits for its host, and of one whose kernel spins on a peer.
const IDLE_MAX: u32 = 2;
const SPINNING_MIN: u32 = 95;
/// A spinning kernel moves next to no data, unlike a memory-bound one at the same power.
const MEMORY_PERCENT_MAX: u32 = 10;
/// In percent of the power limit. Bug reports of stuck collectives show about 20.
const LOW_POWER_MAX: u32 = 50;
const FLAT_POWER_RANGE: u32 = 5;

/// The evidence in a reading. When readings differ, the greatest variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    NoProgress,
    Unknown,
    Progress,
}

#[derive(Clone, Copy)]
pub(super) struct Gpu {
    pub id: DeviceId,
    pub limit_mw: u32,
    pub is_fraction: bool,
}

pub(super) struct Window {
    started_ms: u64,
    /// The newest sample that was read of each GPU.
    read_ms: BTreeMap<DeviceId, u64>,
    /// Each GPU's lowest and highest power since the start.
    power_mw: BTreeMap<DeviceId, (u32, u32)>,
    /// The window has lasted for the timeout.
    is_full: bool,
    /// The start of the period without progress, as the node reports it.
    pub quiet_since: Option<Timestamp>,
}

impl Window {
    /// `stalled` is the start of a stall that an earlier daemon found.
    pub(super) fn new(now_ms: u64, stalled: Option<Timestamp>) -> Self {
        Self {
            started_ms: now_ms,
            read_ms: BTreeMap::new(),
            power_mw: BTreeMap::new(),
            is_full: false,
            quiet_since: stalled,
        }
    }

    /// Reads those of a GPU's samples that are new.
    pub(super) fn read<'a>(
        &mut self,
        gpu: Gpu,
        samples: impl Iterator<Item = (u64, &'a Sample)>,
        now_ms: u64,
    ) -> Evidence {
        let after_ms = self.read_ms.get(&gpu.id).copied().unwrap_or(self.started_ms);
        let gap = |from_ms: u64, until_ms| {
            if from_ms + GAP_MS < until_ms {
                Evidence::Unknown
            } else {
                Evidence::NoProgress
            }
        };
        let (mut evidence, mut last_ms) = (Evidence::NoProgress, after_ms);
        for (at_ms, sample) in samples.filter(|(at_ms, _)| *at_ms > after_ms) {
            evidence = evidence.max(gap(last_ms, at_ms)).max(self.sample(gpu, sample));
            last_ms = at_ms;
        }
        self.read_ms.insert(gpu.id, last_ms);
        evidence.max(gap(last_ms, now_ms))
    }

    fn sample(&mut self, gpu: Gpu, sample: &Sample) -> Evidence {
        let (&Ok(percent), &Ok(power_mw)) = (&sample.utilisation_percent, &sample.power_mw) else {
            return Evidence::Unknown;
        };
        let moves_data = sample
            .memory_utilisation_percent
            .as_ref()
            .is_ok_and(|percent| *percent > MEMORY_PERCENT_MAX);
        // A fraction of a GPU draws little power even at full speed.
        let spins = percent >= SPINNING_MIN && !moves_data && !gpu.is_fraction;
        if power_mw > gpu.limit_mw / 100 * LOW_POWER_MAX || (percent > IDLE_MAX && !spins) {
            return Evidence::Progress;
        }
        let (lowest, highest) = self.power_mw.entry(gpu.id).or_insert((power_mw, power_mw));
        (*lowest, *highest) = (power_mw.min(*lowest), power_mw.max(*highest));
        // Power also drifts with temperature, so a change does not prove progress.
        match *highest - *lowest > gpu.limit_mw / 100 * FLAT_POWER_RANGE {
            true => Evidence::Unknown,
            false => Evidence::NoProgress,
        }
    }

    /// `Unknown` also restarts the window, but only progress ends a stall, so that it is announced once.
    pub(super) fn observe(&mut self, evidence: Evidence, now_ms: u64, is_stalled: bool) {
        if evidence != Evidence::NoProgress {
            (self.started_ms, self.is_full) = (now_ms, false);
            self.power_mw.clear();
        }
        self.quiet_since
            .take_if(|_| evidence == Evidence::Progress || !(is_stalled || self.is_full));
    }

    pub(super) fn is_due(&self, now_ms: u64, timeout: Span) -> bool {
        !self.is_full && now_ms >= self.started_ms + timeout.0
    }

    /// Sets `quiet_since` once the timeout has passed. `active` is when its lease last started or thawed.
    pub(super) fn evaluate(&mut self, (now, now_ms): (Timestamp, u64), timeout: Span, active: Timestamp) {
        if self.is_due(now_ms, timeout) {
            self.is_full = true;
            self.quiet_since = Some(Timestamp(now.0.saturating_sub(now_ms - self.started_ms)).max(active));
        }
    }
}

#[cfg(test)]
mod tests;
