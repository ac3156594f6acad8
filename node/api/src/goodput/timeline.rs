//! Divides the time that one lease held GPUs into phases. Stalls and lost work are detected afterwards, so past
//! segments can be relabelled. Performs no IO.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use holdfast_client::wire::goodput::Goodput;
use holdfast_proto::billing::ledger::{DEVICE_TIME, REPORTED_TIME};
use holdfast_proto::checkpoint::KEPT;
use holdfast_proto::condition;
use holdfast_proto::event::Event;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Digest, Epoch, NodeId};
use holdfast_proto::lease::{LeaseKind, LeaseStatus};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::placement::{Allocation, Exit};
use holdfast_proto::tariff::ChargeLine;
use holdfast_storage::machine::state::Lease;

/// Relabelling only ever moves time to a later variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Productive,
    Recomputation,
    Stall,
    Failover,
    Startup,
}

/// A period in one phase, which lasts until the next segment begins.
#[derive(Clone)]
struct Segment {
    from_ms: u64,
    phase: Phase,
    held: Arc<[Allocation]>,
}

#[derive(Clone, Default)]
pub(crate) struct Timeline {
    segments: Vec<Segment>,
    is_job: bool,
    /// The lease's fraction of each GPU, in thousandths.
    milli: Option<u16>,
    epoch: Epoch,
    held: Arc<[Allocation]>,
    /// Ranks of the placement that have released their GPUs.
    released: usize,
    /// The checkpoints that a restart may resume from, oldest first, and when each was taken.
    checkpoint_times: Vec<((u64, Digest), u64)>,
    has_run: bool,
    attempt: Attempt,
}

#[derive(Clone, Default)]
struct Attempt {
    is_running: bool,
    is_stalled: bool,
    /// One of the attempt's nodes is unreachable or has crashed.
    has_fault: bool,
    frozen_ms: BTreeMap<NodeId, u64>,
    /// Periods in which the workload ran while metering was paused, such as daemon restarts.
    reported: Vec<Range<u64>>,
}

impl Timeline {
    /// Starts a timeline from the state of a lease whose events up to log index `floor` have expired.
    pub(crate) fn resume(lease: &Lease, milli: u16, floor: u64) -> Self {
        let mut timeline = Self {
            is_job: lease.requested.kind == LeaseKind::Job,
            milli: Some(milli),
            ..Self::default()
        };
        timeline.has_run = lease.epoch > Epoch(1);
        if let Some(placement) = lease
            .placement
            .as_ref()
            .filter(|placement| placement.token.index <= floor)
        {
            let members = placement.members.iter().filter(|member| !member.released);
            (timeline.epoch, timeline.held) = (
                placement.epoch,
                members.map(|member| member.allocation.clone()).collect(),
            );
            timeline.has_run = lease.expires.is_some();
            timeline.attempt.is_running = matches!(lease.status, LeaseStatus::Active | LeaseStatus::Frozen);
            timeline.enter(0);
        }
        timeline
    }

    pub(crate) fn add(&mut self, at_ms: u64, event: &Event) {
        match event {
            Event::LeaseRequested(requested) => self.is_job = requested.kind == LeaseKind::Job,
            Event::LeaseConditioned { conditions, .. } => self.milli = Some(condition::milli(conditions)),
            Event::PlacementCommitted {
                epoch,
                allocations,
                restore,
                ..
            } => {
                (self.epoch, self.held, self.released) = (*epoch, allocations.as_slice().into(), 0);
                self.attempt = Attempt::default();
                let restored = restore
                    .as_ref()
                    .map(|checkpoint| (checkpoint.step, checkpoint.manifest));
                // Discard checkpoints newer than the restored one.
                while self
                    .checkpoint_times
                    .pop_if(|(save, _)| Some(*save) != restored)
                    .is_some()
                {}
            }
            Event::StartAccepted { .. } => {
                self.attempt = Attempt::default();
                // A restarted job repeats the work done since its last checkpoint.
                if self.is_job {
                    self.relabel(
                        self.checkpoint_times.last().map_or(0, |(_, taken_ms)| *taken_ms),
                        at_ms,
                        Phase::Recomputation,
                    );
                }
            }
            Event::LeaseActivated { .. } => (self.has_run, self.attempt.is_running) = (true, true),
            Event::LeaseFrozen { .. } | Event::LeaseMigrating { .. } => self.attempt.has_fault = true,
            // The machine rebooted or the processes disappeared.
            Event::AllocationExited {
                epoch,
                exit: Exit::Vanished,
                ..
            } if *epoch == self.epoch => self.attempt.has_fault = true,
            Event::LeaseThawed { .. } => self.attempt.has_fault = false,
            Event::AttemptEnded { .. } => self.attempt.is_running = false,
            Event::AllocationEnded { epoch, .. } if *epoch == self.epoch => {
                self.released += 1;
                if self.released >= self.held.len() {
                    self.held = Arc::default();
                }
            }
            Event::LeaseEnded { .. } => self.held = Arc::default(),
            // A line's `meter` is the kind of time that it bills.
            Event::LeaseCharged(line) if self.attempt.has_fault && line.meter.as_str() == DEVICE_TIME => {
                self.backdate(line, at_ms)
            }
            Event::LeaseCharged(line) if line.epoch == self.epoch && line.meter.as_str() == REPORTED_TIME => {
                self.attempt.reported.push(line.from.0..line.until.0);
            }
            Event::CheckpointCommitted { checkpoint, .. } => {
                self.checkpoint_times
                    .drain(..self.checkpoint_times.len().saturating_sub(KEPT));
                self.checkpoint_times
                    .push(((checkpoint.step, checkpoint.manifest), at_ms));
            }
            Event::FieldsSet(set) => self.apply_fields(&set.fields, at_ms),
            _ => return,
        }
        self.enter(at_ms);
    }

    fn apply_fields(&mut self, fields: &Fields, at_ms: u64) {
        if let Some(set) = fields.checkpoints.as_ref().filter(|set| set.committed > 0) {
            self.checkpoint_times = set
                .list
                .iter()
                .map(|save| ((save.step, save.manifest), save.taken.0))
                .collect();
        }
        if let Some(stall) = &fields.stall {
            self.attempt.is_stalled = stall.since.is_some();
            self.relabel(stall.since.map_or(at_ms, |since| since.0), at_ms, Phase::Stall);
        }
        // Ranks report after each thaw. Nothing else shows a freeze while the cluster had no quorum.
        if let Some(report) = fields.rank_report.as_ref().filter(|report| report.epoch == self.epoch)
            && let Some(time) = report.time
        {
            let known_ms = self.attempt.frozen_ms.insert(report.node, time.frozen.0).unwrap_or(0);
            self.relabel(
                at_ms.saturating_sub(time.frozen.0.saturating_sub(known_ms)),
                at_ms,
                Phase::Failover,
            );
        }
    }

    /// Backdates a fault, which is detected late (after a power loss, possibly by hours). The fault is taken to begin
    /// where the run time reaches the interval's billed time.
    fn backdate(&mut self, line: &ChargeLine, at_ms: u64) {
        let reported = self.attempt.reported.iter().filter(|span| span.start >= line.from.0);
        let reported_ms: u64 = reported.map(|span| span.end.saturating_sub(span.start)).sum();
        let unbilled_ms = line.unpaid.0.saturating_sub(reported_ms);
        let mut left_ms = line.until.since(line.from).0.saturating_sub(unbilled_ms);
        let mut running_spans = self
            .spans(line.from.0..at_ms)
            .filter(|(_, phase, _)| *phase < Phase::Failover);
        let fault_ms = running_spans.find_map(|(span, ..)| {
            let end_ms = span.start + left_ms;
            left_ms = end_ms.saturating_sub(span.end);
            (left_ms == 0).then_some(end_ms)
        });
        drop(running_spans);
        self.relabel(fault_ms.unwrap_or(at_ms), at_ms, Phase::Failover);
    }

    /// Starts a segment if the phase or the GPUs have changed.
    fn enter(&mut self, from_ms: u64) {
        let phase = match &self.attempt {
            _ if !self.has_run => Phase::Startup,
            attempt if !attempt.is_running || attempt.has_fault => Phase::Failover,
            attempt if attempt.is_stalled => Phase::Stall,
            _ => Phase::Productive,
        };
        // Drop segments that a rewind of cluster time has left in the future.
        while self.segments.pop_if(|last| last.from_ms > from_ms).is_some() {}
        if self
            .segments
            .last()
            .is_none_or(|last| last.phase != phase || last.held != self.held)
        {
            self.segments.push(Segment {
                from_ms,
                phase,
                held: self.held.clone(),
            });
        }
    }

    /// Moves the time since `from_ms` to `phase`, except for segments that are in a later variant already.
    fn relabel(&mut self, from_ms: u64, now_ms: u64, phase: Phase) {
        if from_ms >= now_ms {
            return;
        }
        let first = self.segments.partition_point(|segment| segment.from_ms < from_ms);
        if let Some(split) = self.segments[..first]
            .last()
            .filter(|segment| segment.phase < phase)
            .cloned()
        {
            self.segments.insert(first, Segment { from_ms, ..split });
        }
        self.segments[first..]
            .iter_mut()
            .for_each(|segment| segment.phase = segment.phase.max(phase));
    }

    /// Returns the phases within a period, and what was held in each.
    pub(crate) fn spans(&self, period: Range<u64>) -> impl Iterator<Item = (Range<u64>, Phase, &[Allocation])> {
        let ends = self.segments.iter().skip(1).map(|next| next.from_ms).chain([u64::MAX]);
        self.segments.iter().zip(ends).filter_map(move |(segment, end_ms)| {
            let span = segment.from_ms.max(period.start)..end_ms.min(period.end);
            (!span.is_empty()).then_some((span, segment.phase, &*segment.held))
        })
    }

    /// Returns how much of each GPU the lease has.
    pub(crate) fn share(&self) -> f64 {
        f64::from(self.milli.unwrap_or(DEVICE_MILLI)) / f64::from(DEVICE_MILLI)
    }

    pub(super) fn goodput(&self, now_ms: u64) -> Option<Goodput> {
        summarize(|wanted| {
            let spans = self.spans(0..now_ms).filter(|(_, phase, _)| *phase == wanted);
            let gpus = |held: &[Allocation]| held.iter().map(|rank| rank.devices.len()).sum::<usize>() as f64;
            spans
                .map(|(span, _, held)| (span.end - span.start) as f64 * gpus(held) * self.share())
                .sum()
        })
    }
}

/// Returns `None` if no time was held.
pub(crate) fn summarize(gpu_ms: impl Fn(Phase) -> f64) -> Option<Goodput> {
    let (mut goodput, of) = (Goodput::default(), |phase| gpu_ms(phase).round() as u64);
    goodput.productive_gpu_ms = of(Phase::Productive);
    goodput.startup_gpu_ms = of(Phase::Startup);
    goodput.failover_gpu_ms = of(Phase::Failover);
    goodput.recomputation_gpu_ms = of(Phase::Recomputation);
    goodput.stall_gpu_ms = of(Phase::Stall);
    goodput.held_gpu_ms = goodput.parts().iter().map(|(_, ms)| ms).sum();
    let share = (u128::from(goodput.productive_gpu_ms) * 1_000_000).checked_div(goodput.held_gpu_ms.into())?;
    goodput.share_ppm = u32::try_from(share).ok()?;
    Some(goodput)
}

#[cfg(test)]
mod tests;
