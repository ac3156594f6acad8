//! Secondary indexes over the event log, stored in sled: events by lease, and ended leases.
//!
//! The node updates the index in the background. It holds only data that can be rebuilt, because sled 0.34 does not
//! fsync its file (this module does), can fail to open after a crash, panics on corruption and never shrinks. A store
//! that fails, panics, is ahead of the event log or is bloated is moved aside and rebuilt.
//!
//! sled bypasses [`crate::disk`], so the simulator does not cover the index.

mod fold;

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use holdfast_proto::id::{Cursor, LeaseId, TenantId};

use crate::event_log::{EventLog, EventsError};

pub use fold::EndedLease;
use fold::Fold;

/// Memory for sled's page cache.
const CACHE_BYTES: u64 = 16 << 20;

/// A store is rebuilt on open if it exceeds three times its live data by this much.
const SLACK_BYTES: u64 = 64 << 20;

/// Maximum events indexed per catch-up.
const BATCH_EVENTS: usize = 4 << 10;

/// Buffered updates are written before each read, or after this many events. After a crash they are indexed again.
const UNWRITTEN_MAX: usize = 64 << 10;

/// An error reading or updating the index.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The store's files could not be moved or opened.
    #[error("open the index in {}", dir.display())]
    Files {
        /// The index directory.
        dir: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The store is corrupt or not open. The next catch-up rebuilds or opens it.
    #[error("the index is corrupt and will be rebuilt from the event log: {reason}")]
    Damaged {
        /// Description of the failure.
        reason: String,
    },
    /// The event log could not be read.
    #[error("read events for the index")]
    Events(#[from] EventsError),
}

/// The result of one [`Index::catch_up`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexProgress {
    /// Number of events indexed.
    pub events: usize,
    /// Whether the batch was full, so that more events may be waiting.
    pub full: bool,
    /// Cursor of the last indexed event.
    pub at: Cursor,
    /// Whether the store was recreated from scratch.
    pub rebuilt: bool,
}

/// A replica's event index.
#[derive(Debug)]
pub struct Index {
    dir: PathBuf,
    events: EventLog,
    slot: Mutex<Slot>,
}

#[derive(Debug)]
enum Slot {
    Closed,
    Open(Box<Store>),
    /// The store has failed. The next catch-up rebuilds it, even if it could be reopened.
    Damaged,
}

#[derive(Debug)]
struct Store {
    db: sled::Db,
    /// sled's data file, opened separately to fsync it.
    file: File,
    fold: Fold,
    /// The event log's expiry cursor at the last pruning.
    pruned: Cursor,
}

impl Index {
    /// Creates a handle. The first [`Index::catch_up`] opens or creates the store in `dir`.
    pub fn new(dir: &Path, events: EventLog) -> Self {
        Self {
            dir: dir.to_owned(),
            events,
            slot: Mutex::new(Slot::Closed),
        }
    }

    /// Indexes up to one batch of new events, first opening or rebuilding the store if necessary.
    pub fn catch_up(&self) -> Result<IndexProgress, IndexError> {
        let mut slot = self.lock();
        let mut rebuilt = false;
        // Any early return leaves `Damaged` in place, so the next call rebuilds the store.
        let store = match std::mem::replace(&mut *slot, Slot::Damaged) {
            Slot::Open(store) => *store,
            Slot::Closed => self.open_or_rebuild(&mut rebuilt)?,
            Slot::Damaged => self.rebuild(&mut rebuilt)?,
        };
        let (store, progress) = self.fold(store, rebuilt)?;
        *slot = Slot::Open(Box::new(store));
        Ok(progress)
    }

    /// Makes the index durable, which avoids reindexing after a crash.
    pub fn sync(&self) -> Result<(), IndexError> {
        self.with(|store| {
            store.db.flush()?;
            store.file.sync_data().map_err(sled::Error::Io)
        })
    }

    /// Returns the leases that ended before `before` (all, when `None`), newest first.
    pub fn ended(
        &self,
        tenant: Option<&TenantId>,
        before: Option<Cursor>,
        limit: usize,
    ) -> Result<Vec<EndedLease>, IndexError> {
        self.with(|store| fold::ended(&store.db, tenant, before, limit))
    }

    /// Returns one ended lease.
    pub fn ended_lease(&self, lease: LeaseId) -> Result<Option<EndedLease>, IndexError> {
        self.with(|store| fold::ended_lease(&store.db, lease))
    }

    /// Returns the cursors of a lease's events after `after`, oldest first.
    pub fn events_of(&self, lease: LeaseId, after: Cursor, limit: usize) -> Result<Vec<Cursor>, IndexError> {
        self.with(|store| fold::events_of(&store.db, lease, after, limit))
    }

    /// Returns the last indexed cursor, and the last cursor that was skipped because its event was missing.
    pub fn position(&self) -> Result<(Cursor, Option<Cursor>), IndexError> {
        self.with(|store| Ok((store.fold.position.at, store.fold.position.missing_upto)))
    }

    fn lock(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes buffered updates, then runs an operation on the store. An error or panic marks the store for rebuilding.
    fn with<T>(&self, operation: impl FnOnce(&Store) -> sled::Result<T>) -> Result<T, IndexError> {
        let mut slot = self.lock();
        let Slot::Open(store) = &mut *slot else {
            return Err(IndexError::Damaged {
                reason: "index is not open".into(),
            });
        };
        let result = catch_sled_failure(|| {
            store.fold.write(&store.db)?;
            operation(store)
        });
        if result.is_err() {
            *slot = Slot::Damaged;
        }
        result
    }

    fn fold(&self, mut store: Store, mut rebuilt: bool) -> Result<(Store, IndexProgress), IndexError> {
        // Skipped events may since have been backfilled.
        let is_backfilled = |missing: Cursor| self.events.floor() < missing;
        let position = store.fold.position;
        if position.at > self.events.last() || position.missing_upto.is_some_and(is_backfilled) {
            drop(store);
            store = self.rebuild(&mut rebuilt)?;
        }
        let position = &mut store.fold.position;
        let events = match self.events.after(position.at, BATCH_EVENTS) {
            Err(EventsError::Compacted { gone } | EventsError::Reset { gone }) => {
                position.at = gone;
                position.missing_upto = Some(gone);
                self.events.after(gone, BATCH_EVENTS)?
            }
            other => other?,
        };
        catch_sled_failure(|| {
            events.iter().try_for_each(|event| store.fold.apply(&store.db, event))?;
            match store.fold.buffered < UNWRITTEN_MAX {
                true => Ok(()),
                false => store.fold.write(&store.db),
            }
        })?;
        let expired = self.events.expired();
        if let Some(newest) = events.last()
            && std::mem::replace(&mut store.pruned, expired) < expired
        {
            catch_sled_failure(|| store.fold.prune(&store.db, expired, newest.at))?;
        }
        let progress = IndexProgress {
            events: events.len(),
            full: events.len() == BATCH_EVENTS,
            at: store.fold.position.at,
            rebuilt,
        };
        Ok((store, progress))
    }

    fn open_or_rebuild(&self, rebuilt: &mut bool) -> Result<Store, IndexError> {
        match self.open() {
            Ok(store) if !self.is_bloated(&store) => return Ok(store),
            Ok(store) => drop(store),
            Err(IndexError::Damaged { reason }) => {
                tracing::warn!(reason, "cannot open the index; rebuilding it from the event log");
            }
            Err(error) => return Err(error),
        }
        self.rebuild(rebuilt)
    }

    fn rebuild(&self, rebuilt: &mut bool) -> Result<Store, IndexError> {
        *rebuilt = true;
        self.move_aside()?;
        self.open()
    }

    fn is_bloated(&self, store: &Store) -> bool {
        let size = store.db.size_on_disk().unwrap_or(0);
        size > SLACK_BYTES + 3 * store.fold.position.live_bytes
    }

    fn open(&self) -> Result<Store, IndexError> {
        let failed = |source| IndexError::Files {
            dir: self.dir.clone(),
            source,
        };
        fs::create_dir_all(&self.dir).map_err(failed)?;
        let (db, position) = catch_sled_failure(|| {
            let config = sled::Config::new()
                .path(&self.dir)
                .cache_capacity(CACHE_BYTES)
                .flush_every_ms(None);
            let db = config.open()?;
            let position = fold::position(&db)?;
            Ok((db, position))
        })?;
        let file = File::open(self.dir.join("db")).map_err(failed)?;
        let fold = Fold::new(position);
        let pruned = Cursor::default();
        Ok(Store { db, file, fold, pruned })
    }

    /// Renames the store for later inspection. Only the latest such copy is kept.
    fn move_aside(&self) -> Result<(), IndexError> {
        let failed = |source| IndexError::Files {
            dir: self.dir.clone(),
            source,
        };
        let mut name = self.dir.file_name().unwrap_or_default().to_owned();
        name.push(".damaged");
        let aside = self.dir.with_file_name(name);
        let unless_missing = |result: io::Result<()>| match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
            _ => Ok(()),
        };
        unless_missing(fs::remove_dir_all(&aside))?;
        unless_missing(fs::rename(&self.dir, &aside))
    }
}

/// Converts both sled errors and sled panics to [`IndexError::Damaged`].
fn catch_sled_failure<T>(operation: impl FnOnce() -> sled::Result<T>) -> Result<T, IndexError> {
    match catch_unwind(AssertUnwindSafe(operation)) {
        Ok(result) => result.map_err(|error| IndexError::Damaged {
            reason: error.to_string(),
        }),
        Err(_) => Err(IndexError::Damaged {
            reason: "sled panicked".into(),
        }),
    }
}

released_names!(index);
