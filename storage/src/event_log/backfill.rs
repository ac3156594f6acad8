//! Backfills events that a snapshot skipped, using copies from other replicas.
//!
//! The caller finds a missing range with [`EventLog::gap`], fetches it and passes it to [`EventLog::fill`]. After a
//! crash, backfill resumes from the last recovered event. Only whole entries are accepted, in order. A gap closes when
//! its last event arrives, or a later one if the last was expired telemetry.

use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_proto::time::Timestamp;

use super::{EventLog, EventsError, JOINED, OpenError, RawEvent, extent_dir};
use crate::disk::Open;
use crate::journal::WriteError;

/// A range of events missing between two extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The last event before the gap.
    pub after: Cursor,
    /// The last missing event, according to the snapshot that caused the gap.
    pub upto: Cursor,
}

/// An error backfilling a gap.
#[derive(Debug, thiserror::Error)]
pub enum FillError {
    /// An event is out of sequence or outside the gap.
    #[error("{found} cannot follow {after} where events up to {upto} are missing")]
    Contradicts {
        /// The offending event.
        found: Cursor,
        /// The event before it.
        after: Cursor,
        /// The last missing event.
        upto: Cursor,
    },
    /// The events could not be written.
    #[error("store backfilled events")]
    Write(#[from] WriteError),
}

impl EventLog {
    /// Returns the newest open gap, whose events have the fewest copies.
    pub fn gap(&self) -> Option<Gap> {
        let extents = self.extents();
        let pairs = extents.windows(2).rev();
        let mut open = pairs.filter(|pair| !pair[1].is_gap_permanent && !pair[1].follows(&pair[0]));
        open.next().map(|pair| Gap {
            after: pair[0].extent.last(),
            upto: pair[1].base,
        })
    }

    /// Returns about `bytes` of undecoded events after a cursor, for backfilling another replica. Stops at an entry
    /// boundary, and returns nothing at the end of the log.
    ///
    /// # Errors
    /// As [`EventLog::after`].
    pub fn copy_after(&self, mut after: Cursor, bytes: usize) -> Result<Vec<RawEvent>, EventsError> {
        loop {
            let (current, next) = self.locate(after);
            let events = current.extent.copy_after(after, bytes)?;
            match next {
                Some(next) if events.is_empty() => after = self.advance(&current, &next, after)?,
                _ => return Ok(events),
            }
        }
    }

    /// Stores events from the start of a gap. They must be in order and form whole entries. Events past the gap are
    /// ignored.
    ///
    /// # Errors
    /// [`FillError::Contradicts`] if the events do not fit the gap, in which case none are stored.
    pub fn fill(&self, gap: Gap, mut events: Vec<EventRecord>) -> Result<(), FillError> {
        // Below the telemetry floor, the gap's last event may have expired. A later event then shows that no more will
        // come.
        let beyond = events.iter().position(|event| event.cursor.index > gap.upto.index);
        let beyond = beyond.filter(|_| gap.upto < self.telemetry_floor());
        events.truncate(beyond.unwrap_or(events.len()));
        let entries = group_by_entry(gap, events)?;
        let extent = {
            let extents = self.extents();
            let successor = extents.iter().find(|slot| slot.base == gap.upto);
            let at = extents.partition_point(|slot| slot.base < gap.upto);
            match (successor, at.checked_sub(1)) {
                (Some(_), Some(before)) => extents[before].extent.clone(),
                // Retention has deleted the extent.
                _ => return Ok(()),
            }
        };
        extent.fill(&entries)?;
        if extent.last() >= gap.upto {
            extent.sync()?;
        } else if beyond.is_some() {
            extent.sync()?;
            self.join(gap.upto)?;
        }
        Ok(())
    }

    /// Durably closes the gap before an extent when only expired telemetry is missing.
    fn join(&self, base: Cursor) -> Result<(), WriteError> {
        let (disk, dir) = (&self.shared.disk, extent_dir(&self.shared.dir, base));
        let file = dir.join(JOINED);
        let created = disk.open(&file, Open::Create).and_then(|_| disk.sync_dir(&dir));
        created.map_err(|source| WriteError::Sync { file, source })?;
        for slot in self.extents_mut().iter_mut() {
            slot.is_joined |= slot.base == base;
        }
        Ok(())
    }

    /// Marks a gap's events up to `through` as unavailable on all replicas. Readers then get
    /// [`EventsError::Compacted`].
    pub fn abandon_gap(&self, gap: Gap, through: Cursor) -> Result<(), OpenError> {
        let created = match through < gap.upto {
            true => Some(self.create_extent(through, Timestamp(0))?),
            false => None,
        };
        let mut extents = self.extents_mut();
        let at = extents.partition_point(|slot| slot.base < gap.upto);
        match (created, extents.get_mut(at)) {
            (Some(mut created), _) => {
                created.is_gap_permanent = true;
                extents.insert(at, created);
            }
            (None, Some(slot)) => slot.is_gap_permanent = true,
            (None, None) => {}
        }
        Ok(())
    }
}

/// Groups events by Raft entry, and checks that they are in sequence and within the gap.
fn group_by_entry(gap: Gap, events: Vec<EventRecord>) -> Result<Vec<Vec<EventRecord>>, FillError> {
    let Gap { mut after, upto } = gap;
    let mut entries: Vec<Vec<EventRecord>> = Vec::new();
    for event in events {
        let found = event.cursor;
        if after == upto && found.index > upto.index {
            break;
        }
        let continues_entry =
            found.index == after.index && found.sub.checked_sub(1) == Some(after.sub) && !entries.is_empty();
        let starts_entry = found.index > after.index && found.sub == 0;
        if !(continues_entry || starts_entry) || found > upto {
            return Err(FillError::Contradicts { found, after, upto });
        }
        match entries.last_mut().filter(|_| continues_entry) {
            Some(entry) => entry.push(event),
            None => entries.push(vec![event]),
        }
        after = found;
    }
    Ok(entries)
}

released_names!(event_log::backfill);
