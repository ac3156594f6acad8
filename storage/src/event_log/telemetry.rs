//! Expires telemetry before other events, by compacting old segments. The remaining events keep their cursors.
//!
//! The telemetry floor is the cursor up to which telemetry may be missing. It is persisted before anything below it is
//! deleted, and is sent along with backfilled events.

use std::io;
use std::sync::PoisonError;

use holdfast_proto::id::Cursor;

use super::{EventLog, Retention, parse_cursor};
use crate::disk::Open;

/// Name prefix of the empty file that records the floor.
const FLOOR: &str = "telemetry-after-";

pub(super) fn find_floor(names: &[String]) -> Cursor {
    let floors = names.iter().filter_map(|name| parse_cursor(name, FLOOR));
    floors.max().unwrap_or_default()
}

#[doc(hidden)]
impl EventLog {
    /// Returns the cursor up to which telemetry may have been deleted. Check it after reading events, because it can
    /// advance at any time.
    ///
    /// No event has this exact cursor, so a reader positioned below it has not yet been notified of the loss.
    pub fn telemetry_floor(&self) -> Cursor {
        *self
            .shared
            .telemetry_floor
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Durably raises the floor.
    pub fn raise_telemetry_floor(&self, floor: Cursor) -> io::Result<()> {
        if floor <= self.telemetry_floor() {
            return Ok(());
        }
        let (disk, dir) = (&self.shared.disk, &self.shared.dir);
        let name = format!("{FLOOR}{}-{}", floor.index, floor.sub);
        disk.open(&dir.join(name), Open::Create)?.sync_data()?;
        disk.sync_dir(dir)?;
        for name in disk.list(dir)? {
            if parse_cursor(&name, FLOOR).is_some_and(|older| older < floor) {
                // A leftover file is harmless: the highest floor wins.
                let _ = disk.remove(&dir.join(name));
            }
        }
        let mut current = self
            .shared
            .telemetry_floor
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *current = floor.max(*current);
        Ok(())
    }

    /// Deletes the telemetry of the oldest segment that has any, if it is beyond `retention` or the log is close to
    /// `log_bytes_max`. Returns whether it did. Older builds would not report the loss, so none may open this log again.
    pub fn expire_telemetry(&self, retention: Retention, log_bytes_max: u64) -> io::Result<bool> {
        let _expiring = self.shared.expiring.lock().unwrap_or_else(PoisonError::into_inner);
        let extents = self.extents().clone();
        let mut candidates = extents.iter().map(|slot| &slot.extent);
        let bytes: u64 = candidates.clone().map(|extent| extent.uncompacted_bytes()).sum();
        let Some((extent, compaction)) = candidates.find_map(|extent| Some((extent, extent.next_compaction()?))) else {
            return Ok(false);
        };
        // Compact early above 90 % of the limit. The newest quarter keeps its telemetry, or a log that is full of other
        // events would have none at all.
        let is_nearly_full = self.disk_bytes() > log_bytes_max - log_bytes_max / 10 && bytes > log_bytes_max / 4;
        let is_due = is_nearly_full || bytes > retention.bytes_max || compaction.summary.last_term < retention.since.0;
        if is_due {
            let dropped = extent.drop_telemetry(&compaction, |floor| self.raise_telemetry_floor(floor));
            dropped.inspect_err(|_| compaction.abandon())?;
        }
        Ok(is_due)
    }
}
