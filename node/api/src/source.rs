//! Implements the API's [`CommittedState`] backend on a [`CommittedSource`] and the lease [`Index`], and keeps the index up
//! to date.
//!
//! Disk reads run on the blocking pool. The index may lag or be corrupt, so lease history falls back to scanning the
//! event log.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::{Cursor, LeaseId, TenantId};
use holdfast_storage::event_log::{EventsError, RawEvent};
use holdfast_storage::index::{EndedLease, Index, IndexError};
use holdfast_storage::machine::state::State;
use holdfast_storage::source::CommittedSource;

use crate::backend::{CommittedState, HistoryError};

/// Page size when scanning events that are not indexed yet.
const SCAN_EVENTS: usize = 1_024;
/// Delay that batches index updates. It must be short enough that a busy log's new events are still in memory, because
/// reading them from disk costs more than indexing them.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying a failed index update.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A replica's committed state and event log, with its lease index.
pub struct IndexedSource {
    source: Arc<dyn CommittedSource>,
    index: Arc<Index>,
}

impl IndexedSource {
    /// Spawns a task that indexes new events until the replica stops.
    pub fn start(source: Arc<dyn CommittedSource>, index: Index) -> Arc<Self> {
        let indexed = Arc::new(Self {
            source,
            index: Arc::new(index),
        });
        tokio::spawn(run_indexer(indexed.source.clone(), indexed.index.clone()));
        indexed
    }
}

async fn run_indexer(source: Arc<dyn CommittedSource>, index: Arc<Index>) {
    let mut applied = source.applied();
    loop {
        let indexer = index.clone();
        match tokio::task::spawn_blocking(move || indexer.catch_up()).await {
            Ok(Ok(caught_up)) if caught_up.full => continue,
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::warn!(error = %error, "cannot update the index of ended leases; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            Err(_) => return,
        }
        if applied.changed().await.is_none() {
            let sync = index.clone();
            let _ = tokio::task::spawn_blocking(move || sync.sync()).await;
            return;
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

impl CommittedState for IndexedSource {
    fn state(&self) -> Arc<State> {
        self.source.state()
    }

    fn advanced(&self, index: u64) -> BoxFuture<'_, ()> {
        let mut applied = self.source.applied();
        Box::pin(async move {
            if applied.reached(index.saturating_add(1)).await.is_none() {
                std::future::pending::<()>().await;
            }
        })
    }

    fn events(&self, after: Cursor, limit: usize) -> BoxFuture<'_, Result<Vec<Arc<EventRecord>>, HistoryError>> {
        if let Some(recent) = self.source.recent_events(after, limit) {
            return Box::pin(std::future::ready(Ok(recent)));
        }
        let source = self.source.clone();
        run_blocking(move || read(source.as_ref(), after, limit))
    }

    fn raw_events(&self, after: Cursor, bytes: usize) -> BoxFuture<'_, Result<Option<Vec<RawEvent>>, HistoryError>> {
        let source = self.source.clone();
        run_blocking(move || source.raw_events(after, bytes).map_err(events_error))
    }

    fn floor(&self) -> Cursor {
        self.source.events_floor()
    }

    fn telemetry_floor(&self) -> Cursor {
        self.source.telemetry_floor()
    }

    fn grown(&self, after: Cursor) -> BoxFuture<'_, ()> {
        let (source, mut applied) = (self.source.clone(), self.source.applied());
        Box::pin(async move {
            while source.state().cluster.cursor <= after {
                if applied.changed().await.is_none() {
                    std::future::pending::<()>().await;
                }
            }
        })
    }

    fn lease_events(
        &self,
        lease: LeaseId,
        after: Cursor,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Arc<EventRecord>>, HistoryError>> {
        let (source, index) = (self.source.clone(), self.index.clone());
        run_blocking(move || {
            history(
                &index,
                |at, count| read(source.as_ref(), at, count),
                lease,
                after,
                limit,
            )
        })
    }

    fn ended(
        &self,
        tenant: Option<TenantId>,
        before: Option<Cursor>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<EndedLease>, HistoryError>> {
        let index = self.index.clone();
        run_blocking(move || index.ended(tenant.as_ref(), before, limit).map_err(index_error))
    }

    fn ended_lease(&self, lease: LeaseId) -> BoxFuture<'_, Result<Option<EndedLease>, HistoryError>> {
        let index = self.index.clone();
        run_blocking(move || index.ended_lease(lease).map_err(index_error))
    }
}

/// Returns a lease's events after a cursor.
fn history(
    index: &Index,
    read: impl Fn(Cursor, usize) -> Result<Vec<Arc<EventRecord>>, HistoryError>,
    lease: LeaseId,
    after: Cursor,
    limit: usize,
) -> Result<Vec<Arc<EventRecord>>, HistoryError> {
    let created = Cursor {
        index: lease.index.saturating_sub(1),
        sub: u32::MAX,
    };
    let indexed = index
        .position()
        .and_then(|(at, _)| Ok((at, index.events_of(lease, after, limit)?)));
    let (mut at, positions) = indexed.unwrap_or_default();
    at = at.max(after).max(created);
    let mut found = Vec::with_capacity(positions.len());
    for position in positions {
        found.extend(read(before(position), 1)?);
    }
    // Scan the events that are not indexed yet.
    while found.len() < limit {
        let page = read(at, SCAN_EVENTS)?;
        let Some(last) = page.last() else { break };
        at = last.cursor;
        found.extend(page.into_iter().filter(|record| record.event.lease() == Some(lease)));
    }
    if found.is_empty()
        && index
            .events_of(lease, Cursor::default(), 1)
            .is_ok_and(|all| all.is_empty())
    {
        // Its keys may have been pruned. This fails if the log no longer reaches back that far.
        read(after.max(created), 1)?;
    }
    found.truncate(limit);
    Ok(found)
}

fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HistoryError> + Send + 'static,
) -> BoxFuture<'static, Result<T, HistoryError>> {
    Box::pin(async move {
        let done = tokio::task::spawn_blocking(work).await;
        done.unwrap_or_else(|error| {
            Err(HistoryError::Failed {
                reason: error.to_string(),
            })
        })
    })
}

fn read(source: &dyn CommittedSource, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, HistoryError> {
    source.events(after, limit).map_err(events_error)
}

fn events_error(error: EventsError) -> HistoryError {
    match error {
        EventsError::Compacted { gone } => HistoryError::Compacted { through: gone },
        EventsError::Reset { gone } => HistoryError::Reset { through: gone },
        error => HistoryError::Failed {
            reason: holdfast_base::error::chain(&error),
        },
    }
}

fn index_error(error: IndexError) -> HistoryError {
    HistoryError::Failed {
        reason: holdfast_base::error::chain(&error),
    }
}

/// Returns the cursor immediately before `position`.
pub(crate) fn before(position: Cursor) -> Cursor {
    match position.sub.checked_sub(1) {
        Some(sub) => Cursor {
            index: position.index,
            sub,
        },
        None => Cursor {
            index: position.index.saturating_sub(1),
            sub: u32::MAX,
        },
    }
}

released_names!(source);

#[cfg(test)]
mod tests {
    use holdfast_proto::event::Event;
    use holdfast_proto::id::NodeId;
    use holdfast_proto::time::Timestamp;
    use holdfast_storage::disk::memory::MemoryDisk;
    use holdfast_storage::event_log::{EventLog, Options};

    use super::*;

    #[test]
    fn before_returns_a_smaller_cursor() {
        for position in [
            Cursor { index: 5, sub: 3 },
            Cursor { index: 5, sub: 0 },
            Cursor { index: 1, sub: 0 },
        ] {
            assert!(before(position) < position);
        }
    }

    #[test]
    fn unindexed_lease_created_below_the_floor_is_compacted() {
        let options = Options {
            segment_bytes: 4096,
            recent_max: 8,
        };
        let log = EventLog::open(Arc::new(MemoryDisk::new(1)), std::path::Path::new("/events"), options)
            .unwrap()
            .0;
        let through = Cursor { index: 9, sub: 0 };
        let record = EventRecord {
            cursor: through,
            at: Timestamp(1),
            request: None,
            event: Event::NodeRemoved { node: NodeId(1) },
        };
        log.append(vec![record]).unwrap();
        log.write().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let index = Index::new(&directory.path().join("index"), log);
        assert_eq!(index.catch_up().unwrap().at, through);
        let read = |after: Cursor, _: usize| match after < through {
            true => Err(HistoryError::Compacted { through }),
            false => Ok(Vec::new()),
        };
        let is_compacted = |lease, after| history(&index, read, LeaseId::from_index(lease), after, 10).is_err();
        assert!(is_compacted(9, Cursor::default()));
        assert!(!is_compacted(9, through));
        assert!(!is_compacted(10, Cursor::default()));
    }
}
