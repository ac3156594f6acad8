//! Caches the event log's rollups by the hour, in 16 bytes each.
//!
//! An hour is read from the log when a request first needs it, and the current one is extended incrementally. With 1,000
//! GPUs an hour takes 1 MB.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, DeviceId};
use holdfast_proto::telemetry::Rollup;

use crate::backend::{CommittedState, HistoryError};
use crate::event::scan;
use crate::peer::GpuMetrics;

const HOUR_MS: u64 = 3_600_000;
/// Cache capacity in hours: the last day, plus room for leases that ended earlier.
const HOURS_MAX: usize = 40;
/// The tag of `rollup-reported`.
const ROLLUP: u16 = 36;
/// Power is stored in tenths of a watt.
const POWER_UNIT_MW: i64 = 100;

/// Mean GPU metrics over a period of cluster time.
pub(super) type Measured = (Range<u64>, GpuMetrics);

/// A compact rollup. The maximum of a field's type encodes a missing value.
#[derive(Debug, Clone, Copy)]
struct Point {
    /// End of the period, from the start of the hour.
    end_ms: u32,
    span_s: u16,
    utilization: u16,
    temperature: i16,
    power: u16,
    memory: u32,
}

impl Point {
    fn new(end_ms: u32, rollup: &Rollup) -> Self {
        let power = rollup.power_mw.map(|range| i64::from(range.mean) / POWER_UNIT_MW);
        let temperature = rollup.temperature_c.and_then(|range| range.mean.try_into().ok());
        Self {
            end_ms,
            span_s: rollup.span.0.div_ceil(1_000).try_into().unwrap_or(u16::MAX),
            utilization: rollup.utilisation_permille.unwrap_or(u16::MAX),
            temperature: temperature.unwrap_or(i16::MAX),
            power: power.and_then(|power| power.try_into().ok()).unwrap_or(u16::MAX),
            memory: rollup.memory_used_mib.unwrap_or(u32::MAX),
        }
    }

    fn measured(self, hour: u64) -> Measured {
        let end = hour * HOUR_MS + u64::from(self.end_ms);
        let metrics = [
            (self.utilization != u16::MAX).then_some(self.utilization.into()),
            (self.temperature != i16::MAX).then_some(self.temperature.into()),
            (self.power != u16::MAX).then_some(i64::from(self.power) * POWER_UNIT_MW),
            (self.memory != u32::MAX).then_some(self.memory.into()),
        ];
        (end.saturating_sub(u64::from(self.span_s) * 1_000)..end, metrics)
    }
}

#[derive(Debug, Default)]
struct Hour {
    /// The start of the retained log at the last read. If the log now starts earlier, a gap was backfilled and the hour
    /// must be reread.
    floor: Cursor,
    /// Every rollup of the hour up to here is in `points`.
    read: Option<Cursor>,
    is_complete: bool,
    points: BTreeMap<DeviceId, Vec<Point>>,
}

impl Hour {
    /// Continues reading to the end of the hour or of the log. If cancelled, it keeps its progress.
    async fn catch_up(&mut self, log: &dyn CommittedState, hour: u64) -> Result<(), HistoryError> {
        let (start, floor) = (hour * HOUR_MS, log.floor());
        if floor < self.floor {
            *self = Self::default();
        }
        self.floor = floor;
        while !self.is_complete {
            let after = match self.read {
                Some(read) => read.max(floor),
                None => *self.read.insert(scan::seek(log, start).await?),
            };
            let Some(batch) = scan::batch(log, after, |tag| tag == ROLLUP).await? else {
                return Ok(());
            };
            for record in &batch.wanted {
                let offset = record.at.0.checked_sub(start).filter(|offset| *offset < HOUR_MS);
                let offset = offset.and_then(|offset| u32::try_from(offset).ok());
                if let (Event::RollupReported { rollups, .. }, Some(offset)) = (&record.event, offset) {
                    for rollup in rollups.iter().filter(|rollup| rollup.samples > 0) {
                        let points = self.points.entry(rollup.device).or_default();
                        points.push(Point::new(offset, rollup));
                    }
                }
            }
            self.read = Some(batch.last.cursor);
            self.is_complete = batch.last.at.0 >= start + HOUR_MS;
        }
        Ok(())
    }
}

/// An LRU cache of hours, with the most recently used at the back.
#[derive(Debug, Default)]
pub(crate) struct Rollups(Mutex<VecDeque<(u64, Arc<tokio::sync::Mutex<Hour>>)>>);

/// The rollups of some GPUs, in no particular order.
#[derive(Debug, Default)]
pub(super) struct RollupSet {
    pub(super) by_gpu: BTreeMap<DeviceId, Vec<Measured>>,
    /// Time ran out before the oldest hours were read.
    pub(super) is_partial: bool,
}

impl Rollups {
    /// Returns the rollups that entered the log in the hours that `period` touches.
    pub(super) async fn find(
        &self,
        log: &dyn CommittedState,
        gpus: &[DeviceId],
        period: Range<u64>,
        time_limit: Duration,
    ) -> Result<RollupSet, HistoryError> {
        let mut found = RollupSet::default();
        let reading = async {
            for hour in (period.start / HOUR_MS..=period.end / HOUR_MS).rev() {
                let cached = self.hour(hour);
                let mut cached = cached.lock().await;
                cached.catch_up(log, hour).await?;
                for (gpu, points) in gpus.iter().filter_map(|gpu| cached.points.get_key_value(gpu)) {
                    let measured = points.iter().map(|point| point.measured(hour));
                    found.by_gpu.entry(*gpu).or_default().extend(measured);
                }
            }
            Ok(())
        };
        match tokio::time::timeout(time_limit, reading).await {
            Ok(Ok(())) => {}
            // Retention or a snapshot moved the floor meanwhile; the next request starts from the new one.
            Err(_) | Ok(Err(HistoryError::Compacted { .. } | HistoryError::Reset { .. })) => found.is_partial = true,
            Ok(Err(error)) => return Err(error),
        }
        Ok(found)
    }

    fn hour(&self, hour: u64) -> Arc<tokio::sync::Mutex<Hour>> {
        let mut hours = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = hours.iter().position(|(cached, _)| *cached == hour);
        let (_, cached) = at.and_then(|at| hours.remove(at)).unwrap_or_default();
        if hours.len() == HOURS_MAX {
            hours.pop_front();
        }
        hours.push_back((hour, cached.clone()));
        cached
    }
}
