//! Reads a fill's data, writes it into the placeholders, and makes it durable.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, LazyLock, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use holdfast_base::error::chain;
use holdfast_base::share::{Party, Pool};
use holdfast_executor::supervisor::placeholders::table::Stage;
use holdfast_proto::lease::LeaseStatus;
use holdfast_storage::machine::State;
use rustix::fs::{self, OFlags, SeekFrom, Timespec, Timestamps, UTIME_OMIT};

use super::queue::Piece;
use super::{FILLS, Fill, STRIPES};
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::listing::{Stat, Time};
use crate::lock;

/// Reads in flight. While processes wait for files, the others get few, because the link serves reads in order.
const READS_MAX: usize = 16;
const BACKGROUND_READS: usize = 12;
const BACKGROUND_READS_BESIDE_REQUESTS: usize = 2;
/// A process that has waited for a file is likely to need another within this time.
const REQUEST_GAP_MS: u64 = 100;
/// The reads that no process waits for, of running workloads' directories and of the others.
static BACKGROUND: LazyLock<[Pool; 2]> = LazyLock::new(|| {
    let (unit, tenant_max) = ("reads of restored files", BACKGROUND_READS as u64);
    [Pool::new(unit, 2 * tenant_max, tenant_max), Pool::new(unit, 4, 1)]
});
const RETRY_MS: u64 = 1_000;
const TURN_POLL: Duration = Duration::from_millis(2);
/// Bounds what is fetched again after a power cut.
const SYNC_EVERY_MS: u64 = 60_000;

/// Each task holds a clone of its kind's, so the driver can count them.
#[derive(Default)]
struct Tasks {
    reads: Arc<()>,
    release: Arc<()>,
    sync: Arc<()>,
}

fn running(kind: &Arc<()>) -> usize {
    Arc::strong_count(kind) - 1
}

/// Runs until every file is released, or the directory is discarded.
pub(super) async fn run(fill: Arc<Fill>) {
    let (context, origin) = (&fill.context, &fill.origin);
    let fetcher = loop {
        let opened = async {
            fill.io(Fill::restore_times).await?;
            Fetcher::new(context, origin.lease, &origin.tenant, "restore").await
        };
        match opened.await {
            Ok(fetcher) => break Some(Arc::new(fetcher)),
            Err(_) if fill.is_discarded() => break None,
            Err(error) => fill.fail(&error).await,
        }
    };
    if let Some(fetcher) = fetcher {
        drive(&fill, &fetcher).await;
    }
    lock(&FILLS).retain(|other| !Arc::ptr_eq(other, &fill));
}

async fn drive(fill: &Arc<Fill>, fetcher: &Arc<Fetcher>) {
    let (context, tasks) = (&fill.context, Tasks::default());
    let mut sync_ms = context.clock.boot_ms() + SYNC_EVERY_MS;
    while !fill.is_discarded() {
        let now_ms = context.clock.boot_ms();
        let (left_bytes, total_bytes) = dispatch(fill, fetcher, &tasks, now_ms);
        fetcher
            .report(|transfer| (transfer.done_bytes, transfer.total_bytes) = (total_bytes - left_bytes, total_bytes));
        if left_bytes == 0 && running(&tasks.reads) == 0 {
            drop(fetcher.finish(Ok(())));
            sync_ms = 0;
        }
        if now_ms >= sync_ms && running(&tasks.sync) == 0 {
            sync_ms = now_ms + SYNC_EVERY_MS;
            fill.spawn(&tasks.sync, |fill| async move { fill.io(Fill::sync).await });
        }
        context.runtime.timeout(REQUEST_GAP_MS, fill.wake.notified()).await;
    }
}

/// Starts the reads and the release that are due. Returns the bytes that are left, and all bytes.
fn dispatch(fill: &Arc<Fill>, fetcher: &Arc<Fetcher>, tasks: &Tasks, now_ms: u64) -> (u64, u64) {
    // A start that is still being prepared may need the link for its image.
    let is_preparing = |state: &State| {
        let lease = state.leases.get(&fill.origin.lease);
        lease.is_some_and(|lease| lease.status == LeaseStatus::Placed)
    };
    let is_urgent = fill.is_in_use() && !is_preparing(&fill.context.state());
    let (pool, party) = (
        &BACKGROUND[usize::from(!is_urgent)],
        Party::Tenant(fill.origin.tenant.clone()),
    );
    let status = &mut *lock(&fill.status);
    let background = match status.requested_ms.is_some_and(|at_ms| now_ms < at_ms + REQUEST_GAP_MS) {
        true => BACKGROUND_READS_BESIDE_REQUESTS,
        false => BACKGROUND_READS,
    };
    while running(&tasks.reads) < READS_MAX {
        let share = (running(&tasks.reads) < background)
            .then(|| pool.take(&party).ok())
            .flatten();
        let (pieces, fetcher) = (status.queue.take(share.is_none()), fetcher.clone());
        if pieces.is_empty() {
            break;
        }
        fill.spawn(&tasks.reads, |fill| async move {
            let _held = share;
            fill.fetch(&fetcher, pieces).await
        });
    }
    if running(&tasks.release) == 0 {
        let is_written = |at: &u32| status.stages[*at as usize] > Stage::Empty;
        let written = Vec::from_iter(status.to_release.extract_if(.., is_written));
        if !written.is_empty() {
            let release = move |fill: &Fill| fill.release(&written);
            fill.spawn(&tasks.release, |fill| async move { fill.io(release).await });
        }
    }
    status.queue.bytes()
}

fn set_modified(file: &File, (tv_sec, nanoseconds): Time) -> io::Result<()> {
    let (tv_nsec, last_access) = (
        nanoseconds.into(),
        Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
    );
    let last_modification = Timespec { tv_sec, tv_nsec };
    Ok(fs::futimens(
        file,
        &Timestamps {
            last_access,
            last_modification,
        },
    )?)
}

impl Fill {
    fn spawn<F>(self: &Arc<Self>, kind: &Arc<()>, task: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (this, counted, task) = (self.clone(), kind.clone(), task(self.clone()).boxed());
        self.context.runtime.spawn(async move {
            if let Err(error) = task.await {
                this.fail(&error).await;
            }
            drop(counted);
            this.wake.notify_one();
        });
    }

    async fn io<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = self.clone();
        let done = self.context.runtime.blocking(move || work(&this)).await;
        done.map_err(Error::at(&self.directory))
    }

    /// Records an error, and waits before the next attempt.
    async fn fail(&self, error: &Error) {
        {
            let (error, failure) = (chain(error), &mut lock(&self.status).failure);
            if failure.is_none() {
                tracing::warn!(lease = %self.origin.lease, error, "cannot fetch restored files");
            }
            let since_ms = failure
                .as_ref()
                .map_or(self.context.clock.boot_ms(), |(since_ms, _)| *since_ms);
            *failure = Some((since_ms, error));
        }
        self.context.runtime.sleep(RETRY_MS).await;
    }

    async fn fetch(self: &Arc<Self>, fetcher: &Fetcher, pieces: Vec<Piece>) -> Result<()> {
        let taken = pieces.clone();
        let fetched = async {
            let pieces = self.io(move |fill| fill.without_deleted(pieces)).await?;
            let chunk = |(file, extent): &Piece| self.placeholders[*file as usize].content.extents[*extent as usize].1;
            let chunks = Vec::from_iter(pieces.iter().map(chunk));
            if chunks.is_empty() {
                return Ok(());
            }
            let state = self.context.state();
            let mut holders = Vec::from_iter(self.sources(&state).into_iter().flat_map(|shard| shard.holders.clone()));
            drop(state);
            holders.sort_unstable();
            holders.dedup();
            let data = fetcher.read(&holders, chunks).await?;
            self.io(move |fill| fill.write(&pieces, &data)).await?;
            lock(&self.status).failure = None;
            Ok(())
        };
        let result = fetched.await;
        if result.is_err() {
            let queue = &mut lock(&self.status).queue;
            taken.into_iter().for_each(|piece| queue.retry(piece));
        }
        result
    }

    /// Opens a placeholder, or ends its fill if it has been deleted.
    fn open_file(&self, position: u32, flags: OFlags) -> io::Result<Option<File>> {
        let mut file = self.handle(position).open(&self.root, flags)?;
        // A process may still be opening a deleted file, but no snapshot keeps its data.
        let has_failed = lock(&self.status).failure.is_some();
        file.take_if(|file| has_failed && fs::fstat(file).is_ok_and(|stat| stat.st_nlink == 0));
        if file.is_none() {
            self.advance(position, Stage::Deleted)?;
            lock(&self.status).queue.skip(position);
        }
        Ok(file)
    }

    fn without_deleted(&self, pieces: Vec<Piece>) -> io::Result<Vec<Piece>> {
        let mut kept = Vec::with_capacity(pieces.len());
        for pieces in pieces.chunk_by(|a, b| a.0 == b.0) {
            if self.open_file(pieces[0].0, OFlags::PATH)?.is_some() {
                kept.extend(pieces);
            }
        }
        Ok(kept)
    }

    /// Waits until a file may be written.
    fn await_turn(&self, position: u32) -> impl Sized {
        loop {
            let shared = self.writing.read().unwrap_or_else(PoisonError::into_inner);
            let own = lock(&self.stripes[position as usize % STRIPES]);
            if !lock(&self.status)
                .reader
                .may_look_at(position, self.context.clock.boot_ms())
            {
                return (shared, own);
            }
            drop((shared, own));
            std::thread::sleep(TURN_POLL);
        }
    }

    fn write(&self, pieces: &[Piece], mut data: &[u8]) -> io::Result<()> {
        let mut written_files = Vec::new();
        for pieces in pieces.chunk_by(|a, b| a.0 == b.0) {
            let position = pieces[0].0;
            let content = &self.placeholders[position as usize].content;
            let parts = Vec::from_iter(pieces.iter().map(|(_, extent)| {
                let (offset, chunk) = content.extents[*extent as usize];
                (offset, data.split_off(..chunk.bytes as usize).unwrap_or_default())
            }));
            let _turn = self.await_turn(position);
            let Some(file) = self.open_file(position, OFlags::WRONLY)? else {
                continue;
            };
            let before = Stat::from(fs::fstat(&file)?);
            let room = |offset| content.bytes_in(&before).saturating_sub(offset) as usize;
            let write = |(offset, part): (u64, &[u8])| file.write_all_at(&part[..part.len().min(room(offset))], offset);
            let written = parts.into_iter().try_for_each(write);
            set_modified(&file, before.stamp.modified).and(written)?;
            let after = Stat::from(fs::fstat(&file)?);
            let stamp = (content.bytes_in(&after) == content.bytes).then_some(after.stamp);
            written_files.push((position, pieces, stamp));
        }
        let (mut status, _alone);
        status = lock(&self.status);
        // A process that waits for one file looks at its neighbours next, whose times are wrong during their writes.
        let ends_wait = |(position, pieces, _): &(u32, &[Piece], _)| {
            status.reader.is_waiting_for(*position) && status.queue.is_completed_by(pieces)
        };
        if written_files.iter().any(ends_wait) {
            drop(status);
            _alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
            status = lock(&self.status);
        }
        for (position, pieces, stamp) in written_files {
            if status.queue.is_completed_by(pieces) {
                status.stamps[position as usize] = stamp;
                self.advance_in(&mut status, position, Stage::Written)?;
            }
            pieces.iter().for_each(|piece| status.queue.finish(*piece));
        }
        Ok(())
    }

    /// Gives the files whose write a restart has interrupted their time back.
    pub(super) fn restore_times(&self) -> io::Result<()> {
        let _alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        if self.has_times.get().is_some() {
            return Ok(());
        }
        for (position, placeholder) in (0..).zip(&self.placeholders) {
            if self.stage(position) == Stage::Empty
                && let Some(file) = self.open_file(position, OFlags::RDONLY)?
                && let stamp = Stat::from(fs::fstat(&file)?).stamp
                // A write sets both times alike. The workload's own `utimensat` does not, and `truncate` changes the size.
                && (stamp.modified, stamp.bytes) == (stamp.changed, placeholder.content.bytes)
                && fs::seek(&file, SeekFrom::Data(0)).is_ok()
            {
                set_modified(&file, placeholder.content.modified)?;
            }
        }
        self.has_times.get_or_init(|| ());
        Ok(())
    }

    /// Lets the workload change some written files.
    fn release(&self, positions: &[u32]) -> io::Result<()> {
        for &position in positions.iter().filter(|at| self.stage(**at) == Stage::Written) {
            (self.open_file(position, OFlags::RDONLY)?).map_or(Ok(()), |file| file.sync_all())?;
        }
        self.record_synced(positions)
    }

    /// Releases all written files, and removes the fill's records if none is left.
    fn sync(&self) -> io::Result<()> {
        let stages = lock(&self.status).stages.clone();
        let written = (0..)
            .zip(&stages)
            .filter(|(_, stage)| matches!(stage, Stage::Written | Stage::Synced));
        let written = Vec::from_iter(written.map(|(position, _)| position));
        let is_complete = !stages.contains(&Stage::Empty);
        if is_complete || !written.is_empty() {
            fs::syncfs(&self.root)?;
            self.record_synced(&written)?;
        }
        if !is_complete {
            return Ok(());
        }
        // The kernel reports an IO error as a stale handle.
        for (position, _) in (0..).zip(&stages).filter(|(_, stage)| **stage == Stage::Deleted) {
            let found = self.handle(position).open(&self.root, OFlags::PATH)?;
            if found.map(fs::fstat).transpose()?.is_some_and(|stat| stat.st_nlink > 0) {
                return Err(io::Error::other(
                    "a file could not be opened for its data; reboot the node",
                ));
            }
        }
        self.remove()
    }

    fn record_synced(&self, positions: &[u32]) -> io::Result<()> {
        let advance = |stage| positions.iter().try_for_each(|at| self.advance(*at, stage));
        advance(Stage::Synced)?;
        self.stages_file.sync_data()?;
        advance(Stage::Released)
    }
}
