//! Filling gaps: the events that a snapshot stepped over, as they come from other replicas.
//!
//! Whoever fetches them asks [`EventLog::gap`], and brings what it got to [`EventLog::fill`]. What was written before
//! a crash is there after it, so the gap is then smaller. The one rule: nothing comes in that is not the next whole entry,
//! and a gap is closed only by the very event that it was known to end with, or by a later one if that was expired telemetry.

use holdfast_proto::event::EventRecord;
use holdfast_proto::id::Cursor;
use holdfast_proto::time::Timestamp;

use super::{EventLog, EventsError, JOINED, OpenError, RawEvent, chapter_dir};
use crate::disk::Open;
use crate::journal::WriteError;

/// Events that this replica lacks between others that it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The last event before them.
    pub after: Cursor,
    /// The last one of them, as the state says that stepped over them.
    pub upto: Cursor,
}

/// Why events do not fill a gap.
#[derive(Debug, thiserror::Error)]
pub enum FillError {
    /// They are not the ones that are missing.
    #[error("{found} cannot follow {after} where events up to {upto} are missing")]
    Contradicts {
        /// The event that has no place.
        found: Cursor,
        /// The event before it.
        after: Cursor,
        /// The last one that is missing.
        upto: Cursor,
    },
    /// They could not be written.
    #[error("store backfilled events")]
    Write(#[from] WriteError),
}

impl EventLog {
    /// Returns the newest gap: its events are on the fewest disks.
    pub fn gap(&self) -> Option<Gap> {
        let chapters = self.chapters();
        let pairs = chapters.windows(2).rev();
        let mut open = pairs.filter(|pair| !pair[1].is_torn && !pair[1].follows(&pair[0]));
        open.next().map(|pair| Gap {
            after: pair[0].chapter.last(),
            upto: pair[1].base,
        })
    }

    /// Returns about `bytes` of the events after a cursor for another replica, as they lie on disk and always whole entries; none where
    /// the log ends.
    ///
    /// # Errors
    /// As [`EventLog::after`].
    pub fn copy_after(&self, mut after: Cursor, bytes: usize) -> Result<Vec<RawEvent>, EventsError> {
        loop {
            let (here, next) = self.at(after);
            let events = here.chapter.copy_after(after, bytes)?;
            match next {
                Some(next) if events.is_empty() => after = self.step(&here, &next, after)?,
                _ => return Ok(events),
            }
        }
    }

    /// Takes in events that follow a gap's beginning, in order, of whole entries. Those behind its end are passed over.
    ///
    /// # Errors
    /// [`FillError::Contradicts`] when they cannot be the missing ones; nothing is kept of them then.
    pub fn fill(&self, gap: Gap, mut events: Vec<EventRecord>) -> Result<(), FillError> {
        let beyond = events.iter().position(|event| event.cursor.index > gap.upto.index);
        let beyond = beyond.filter(|_| gap.upto < self.telemetry_floor());
        events.truncate(beyond.unwrap_or(events.len()));
        let entries = entries(gap, events)?;
        let chapter = {
            let chapters = self.chapters();
            let ends = chapters.iter().find(|bound| bound.base == gap.upto);
            let at = chapters.partition_point(|bound| bound.base < gap.upto);
            match (ends, at.checked_sub(1)) {
                (Some(_), Some(before)) => chapters[before].chapter.clone(),
                // Retention wants nothing of it any more.
                _ => return Ok(()),
            }
        };
        chapter.fill(&entries)?;
        if chapter.last() >= gap.upto {
            chapter.sync()?;
        } else if beyond.is_some() {
            chapter.sync()?;
            self.join(gap.upto)?;
        }
        Ok(())
    }

    /// Closes the gap before a chapter, although its last events are missing.
    fn join(&self, base: Cursor) -> Result<(), WriteError> {
        let (disk, dir) = (&self.book.disk, chapter_dir(&self.book.dir, base));
        let file = dir.join(JOINED);
        let created = disk.open(&file, Open::Create).and_then(|_| disk.sync_dir(&dir));
        created.map_err(|source| WriteError::Sync { file, source })?;
        for bound in self.chapters_mut().iter_mut() {
            bound.is_joined |= bound.base == base;
        }
        Ok(())
    }

    /// No replica has the events after the gap's beginning up to `through` any more: readers are told so from now on.
    pub fn give_up(&self, gap: Gap, through: Cursor) -> Result<(), OpenError> {
        let begun = match through < gap.upto {
            true => Some(self.begin_chapter(through, Timestamp(0))?),
            false => None,
        };
        let mut chapters = self.chapters_mut();
        let at = chapters.partition_point(|bound| bound.base < gap.upto);
        match (begun, chapters.get_mut(at)) {
            (Some(mut begun), _) => {
                begun.is_torn = true;
                chapters.insert(at, begun);
            }
            (None, Some(bound)) => bound.is_torn = true,
            (None, None) => {}
        }
        Ok(())
    }
}

/// Sorts a gap's events by their entries, and proves that they can be the ones.
fn entries(gap: Gap, events: Vec<EventRecord>) -> Result<Vec<Vec<EventRecord>>, FillError> {
    let Gap { mut after, upto } = gap;
    let mut entries: Vec<Vec<EventRecord>> = Vec::new();
    for event in events {
        let found = event.cursor;
        if after == upto && found.index > upto.index {
            break;
        }
        let goes_on = found.index == after.index && found.sub.checked_sub(1) == Some(after.sub) && !entries.is_empty();
        let begins = found.index > after.index && found.sub == 0;
        if !(goes_on || begins) || found > upto {
            return Err(FillError::Contradicts { found, after, upto });
        }
        match entries.last_mut().filter(|_| goes_on) {
            Some(entry) => entry.push(event),
            None => entries.push(vec![event]),
        }
        after = found;
    }
    Ok(entries)
}
