//! Keeps a run's directory at least as new on its disk as the newest checkpoint, so that it can win after a power loss.
//!
//! A marker beside the directory names the shards up to which it is synced. Without a current marker, a restart uses the
//! checkpoint. The marker ends with the record that the next commit will leave, since the record itself is saved only
//! after the commit.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::id::Digest;
use tokio::sync::oneshot;

use super::Member;
use crate::context::Context;
use crate::lock;
use crate::names;
use crate::platform::flusher::Flusher;
use crate::platform::flusher::journal::{self, Flush};
use crate::platform::{Kind, SYNCED_SINGLY_MAX};
use crate::record::{BYTES_MAX, Record, read_part};
use crate::scan::{Age, Listing, Saved};

const MARKER_FILE: &str = "checkpoints.synced";
/// Two roots, the rank and the number of ranks.
const MARKER_BYTES: u64 = 72;
/// A commit waits for its files' sync, so that the marker is never behind. A disk that takes longer must not keep a
/// replicated checkpoint from counting.
const AWAITED_MS_MAX: u64 = 30_000;

impl Member {
    /// Ends the marker. One rank's directory cannot stand for a gang that has shrunk to that node.
    fn place(&self) -> Vec<u8> {
        [self.rank, self.nodes.len() as u32].map(u32::to_le_bytes).concat()
    }

    fn marker(&self, newest: Digest, next: Digest) -> Vec<u8> {
        [&newest.0[..], &next.0, &self.place()].concat()
    }

    /// Marks a directory that starts empty, and so needs no sync to win from the job's first write on. Blocks.
    pub(crate) fn mark_empty(&self) -> io::Result<()> {
        let marker = self.marker(self.newest_root(), self.newest_root());
        self.context.disk.replace(&self.run.join(MARKER_FILE), &marker)
    }

    /// Whether the disk has everything of this rank's directory that the newest checkpoint has. Blocks.
    pub(crate) fn is_synced(&self) -> bool {
        let (disk, newest) = (&self.context.disk, self.newest_root());
        let is_current = |marker: Vec<u8>| {
            let (roots, place) = marker.as_chunks();
            roots.contains(&newest.0) && place == self.place()
        };
        let marker = disk.open_beneath(&self.run, MARKER_FILE);
        marker.is_ok_and(|marker| is_current(read_part(&*marker, 0, MARKER_BYTES)))
            // Disk pressure may have evicted it.
            && disk.list(&self.run.join(CHECKPOINTS_DIR)).is_ok()
    }

    /// Loads the run's record, with a commit that a crash has kept from it. Otherwise that checkpoint's files would
    /// seem new, and what the job had not yet deleted of them would pass for a whole save. Blocks.
    pub(super) fn load_record(&self) -> Record {
        let (disk, mut record) = (&*self.context.disk, Record::load(&*self.context.disk, &self.run));
        let marker = disk.open_beneath(&self.run, MARKER_FILE);
        let marker = marker.map_or_else(|_| Vec::new(), |marker| read_part(&*marker, 0, BYTES_MAX));
        if let Some((head, text)) = marker.split_at_checked(MARKER_BYTES as usize)
            && head.as_chunks().0.get(1) == Some(&self.newest_root().0)
            && let Ok(next) = serde_json::from_slice::<Record>(text)
            && next.committed != record.committed
        {
            (record.committed, record.finished) = (next.committed, next.finished);
            (record.tails, record.open) = (next.tails, next.open);
            // On a full disk it stays stale, and this run has it in memory.
            let _ = record.save(disk, &self.run);
        }
        record
    }

    /// Identifies this rank's shard in the newest checkpoint, or the lack of one.
    fn newest_root(&self) -> Digest {
        let state = self.context.state();
        let newest = state.checkpoints_of(self.lease).and_then(|set| set.list.last());
        let shard = newest.and_then(|newest| newest.shards.iter().find(|shard| shard.rank == self.rank));
        shard.map(|shard| shard.root.digest).unwrap_or_default()
    }

    /// Keeps the next attempt from recovering this directory, because it would not know which files were open. Blocks.
    pub(crate) fn close(&self) {
        // The run may have no marker.
        let _ = self.context.disk.remove(&self.run.join(MARKER_FILE));
    }

    /// Syncs the files that the run already has, and from then on each one as it is closed. Blocks.
    pub(super) fn begin_syncing(self: &Arc<Self>) {
        let recorded: HashSet<_> = self.with_scanner(|scanner| {
            let restored = scanner.record.restored.values().map(|(stamp, _)| stamp);
            restored.chain(scanner.record.committed.values()).copied().collect()
        });
        self.sync(recorded.is_empty().then(Vec::new), None);
        if self.context.platform.is_native() {
            match Flusher::new(&self.run, recorded).and_then(Flusher::spawn) {
                Ok(handle) => _ = self.flusher.set(handle),
                Err(error) => tracing::warn!(lease = %self.lease, %error, "cannot sync files as they are closed"),
            }
        }
    }

    /// Shows the flusher where the job is writing.
    pub(super) fn flush_changed(&self, listing: &Listing) {
        let changed = listing
            .entries
            .iter()
            .filter(|entry| entry.stat.kind == Kind::File && entry.saved != Saved::Current && entry.age < Age::Settled);
        let directories = changed.map(|entry| names::split(&entry.stat.path).0.to_owned());
        // If it is busy, a later scan repeats this.
        let _ = self
            .flusher
            .get()
            .map(|flusher| flusher.changed.try_send(directories.collect()));
    }

    /// The steps that this rank of a gang may have deleted lately. Blocks.
    pub(crate) fn deleted_steps(&self) -> Vec<String> {
        let flusher = self.flusher.get().filter(|_| self.nodes.len() > 1);
        flusher.map_or_else(Vec::new, |flusher| flusher.deleted(self.end().is_some()))
    }

    /// Syncs what the last capture has changed.
    pub(super) async fn sync_capture(self: &Arc<Self>) {
        let this = self.clone();
        let start = move || {
            let (_, stamps, carried, root) = lock(&this.stamps).clone()?;
            let mut next = this.with_scanner(|scanner| scanner.record_after(stamps.clone(), &carried));
            next.restored.clear();
            let mut changed: Vec<_> = this.with_scanner(|scanner| {
                // The first sync of a run covers its restored files.
                let Record {
                    committed, restored, ..
                } = &scanner.record;
                let synced = |path: &str| committed.get(path).or(restored.get(path).map(|(stamp, _)| stamp));
                let is_changed = |(path, stamp): &(String, u64)| synced(path) != Some(stamp);
                stamps.into_iter().filter(is_changed).map(|(path, _)| path).collect()
            });
            // Many files are synced with their whole file system, which waits for other tenants' data too.
            if changed.len() > SYNCED_SINGLY_MAX && this.context.platform.is_native() {
                let (platform, root) = (&this.context.platform, this.run.join(CHECKPOINTS_DIR));
                let found = Vec::from_iter(changed.iter().filter_map(|path| platform.stat(&root, path).ok()));
                let verdicts = journal::verdicts(&this.run, found.iter());
                let unsynced = found
                    .into_iter()
                    .filter(|stat| verdicts.get(&stat.stamp) < Some(&Flush::Closed));
                changed = unsynced.map(|stat| stat.path).collect();
            }
            Some(this.sync(Some(changed), Some((root, serde_json::to_vec(&next).ok()?))))
        };
        if let Some(done) = self.context.runtime.blocking(start).await {
            self.context.runtime.timeout(AWAITED_MS_MAX, done).await;
        }
    }

    /// In the background, syncs these files, or else all. Then marks the directory as synced up to the newest checkpoint,
    /// and to the shard that is about to follow it, which comes with its record.
    pub(super) fn sync(
        self: &Arc<Self>,
        paths: Option<Vec<String>>,
        next: Option<(Digest, Vec<u8>)>,
    ) -> oneshot::Receiver<()> {
        let (this, (sender, done)) = (self.clone(), oneshot::channel());
        let newest = self.newest_root();
        self.context.runtime.spawn(async move {
            // In order, because each covers only the changes since the one before.
            let mut is_intact = this.syncing.lock().await;
            let (run, paths) = (this.run.clone(), paths.filter(|_| *is_intact));
            let (next, record) = next.unwrap_or((newest, Vec::new()));
            let marker = [this.marker(newest, next), record].concat();
            let sync = move |context: &Context| {
                context.platform.sync(&run, paths.as_deref())?;
                context.disk.replace(&run.join(MARKER_FILE), &marker)
            };
            *is_intact = this.context.blocking(sync).await.is_ok();
            drop(sender);
        });
        done
    }
}
