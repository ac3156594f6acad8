//! A host's simulated disk: a [`MemoryDisk`] that records every write and fsync in the trace.
//!
//! Adds fault injection, counters, and a notification when power fails during a call. The memory disk alone decides
//! which unsynced writes survive a crash, using its own seed.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use holdfast_storage::disk::memory::{Faults, Image, MemoryDisk};
use holdfast_storage::disk::{Disk, DiskFile, DiskLock, Open};
use tokio::sync::mpsc::UnboundedSender;

use crate::random::Stream;
use crate::runtime::{self, Host};
use crate::trace::{Kind, digest};

/// One host's disk; clones share it.
#[derive(Debug, Clone)]
pub struct SimulatedDisk {
    shared: Arc<Shared>,
    memory: MemoryDisk,
}

#[derive(Debug)]
struct Shared {
    host: Host,
    skip_syncs: AtomicBool,
    defers_syncs: AtomicBool,
    /// Fsync is a no-op under this directory.
    skip_syncs_under: OnceLock<PathBuf>,
    /// A power loss is scheduled for an upcoming call.
    armed: AtomicBool,
    /// The power loss waits for the first fsync after `calls_left` writes.
    at_sync: AtomicBool,
    calls_left: AtomicU64,
    /// Power failed during a call and has not been restored.
    off: AtomicBool,
    /// I/O errors are being injected.
    fails: AtomicBool,
    /// I/O errors were enabled at some point since the process started.
    failed: AtomicBool,
    /// A snapshot was silently corrupted.
    snapshot_corrupt: AtomicBool,
    /// The next Raft log write goes to the wrong offset.
    misdirect_next: AtomicBool,
    power_lost: UnboundedSender<Host>,
    writes: AtomicU64,
    syncs: AtomicU64,
    sync_us_max: AtomicU64,
    /// Writes to each file since its last sync.
    unsynced: Mutex<BTreeMap<PathBuf, u64>>,
    /// Writes dropped by a failed fsync.
    dropped: AtomicU64,
}

/// Bytes by which a misdirected write is displaced.
const MISDIRECT_OFFSET: u64 = 64 << 10;

/// Minimum and maximum fsync latency of a healthy disk.
const SYNC_US: (u64, u64) = (100, 600);

impl SimulatedDisk {
    /// Creates an empty disk. `power_lost` is notified when power fails during a call.
    pub fn new(host: Host, power_lost: UnboundedSender<Host>) -> Self {
        let seed = runtime::stream("disk", &[host.0]).next();
        let shared = Shared {
            host,
            skip_syncs: AtomicBool::new(false),
            defers_syncs: AtomicBool::new(false),
            skip_syncs_under: OnceLock::new(),
            armed: AtomicBool::new(false),
            at_sync: AtomicBool::new(false),
            calls_left: AtomicU64::new(0),
            off: AtomicBool::new(false),
            fails: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            snapshot_corrupt: AtomicBool::new(false),
            misdirect_next: AtomicBool::new(false),
            power_lost,
            writes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            sync_us_max: AtomicU64::new(SYNC_US.1),
            unsynced: Mutex::default(),
            dropped: AtomicU64::new(0),
        };
        Self {
            shared: Arc::new(shared),
            memory: MemoryDisk::new(seed),
        }
    }

    /// Injects a bug: every fsync succeeds without doing anything.
    pub fn skip_syncs(&self) {
        self.shared.skip_syncs.store(true, SeqCst);
    }

    /// Like [`Self::skip_syncs`], but only under one directory.
    pub fn skip_syncs_under(&self, dir: &Path) {
        self.shared.skip_syncs_under.get_or_init(|| dir.to_owned());
    }

    /// Returns a copy of the data under a directory that is guaranteed to survive a power loss.
    pub fn durable_below(&self, dir: &Path) -> MemoryDisk {
        self.memory.durable_below(dir)
    }

    /// Schedules a power loss after `calls` more mutating calls or, with `at_sync`, during the first fsync after them.
    pub fn arm_power_loss(&self, calls: u64, at_sync: bool) {
        self.shared.armed.store(true, SeqCst);
        self.shared.at_sync.store(at_sync, SeqCst);
        let power_off_after = (!at_sync).then_some(calls);
        self.memory.set_faults(Faults {
            power_off_after,
            ..Faults::default()
        });
        self.shared.calls_left.store(calls, SeqCst);
    }

    /// Injects a bug: fsync returns at once, but takes effect only at the file's next write. Reads cannot detect this.
    pub fn defer_syncs(&self) {
        self.shared.defers_syncs.store(true, SeqCst);
    }

    /// Cancels a scheduled power loss that has not happened yet.
    pub fn disarm(&self) {
        if self.shared.armed.swap(false, SeqCst) {
            self.memory.set_faults(Faults::default());
        }
    }

    /// Returns whether power failed during a call and has not been restored.
    pub fn is_off(&self) -> bool {
        self.shared.off.load(SeqCst)
    }

    /// Resets [`Self::has_failed`] for a new process.
    pub fn on_process_start(&self) {
        self.shared.failed.store(self.shared.fails.load(SeqCst), SeqCst);
    }

    /// Returns whether I/O errors were enabled since the process started, in which case it is allowed to stop.
    pub fn has_failed(&self) -> bool {
        self.shared.failed.load(SeqCst)
    }

    /// Turns the power off and on; returns how many unsynced writes were lost or torn.
    pub fn lose_power(&self) -> usize {
        self.shared.armed.store(false, SeqCst);
        self.shared.off.store(false, SeqCst);
        self.shared.unsynced().clear();
        let dropped = usize::try_from(self.shared.dropped.swap(0, SeqCst)).unwrap_or(usize::MAX);
        let lost = self.memory.crash().saturating_add(dropped);
        runtime::note(self.shared.host, Kind::Lose, [lost as u64, self.memory.trace(), 0]);
        lost
    }

    /// Returns a copy of the durable contents.
    pub fn image(&self) -> Image {
        self.memory.image()
    }

    /// Restores an image. The host must be down.
    pub fn restore(&self, image: &Image) {
        self.memory.restore_image(image);
        runtime::note(self.shared.host, Kind::Lose, [0, self.memory.trace(), 1]);
    }

    /// Erases the disk. The host must be down.
    pub fn wipe(&self) {
        self.restore(&MemoryDisk::new(0).image());
    }

    /// Returns the bytes in use.
    pub fn used(&self) -> u64 {
        self.memory.used()
    }

    /// Injects I/O errors from now on. They persist across restarts.
    pub fn set_faults(&self, faults: Faults) {
        let fails = faults != Faults::default();
        self.shared.fails.store(fails, SeqCst);
        self.shared.failed.fetch_or(fails, SeqCst);
        self.memory.set_faults(faults);
    }

    /// Undoes [`Self::set_faults`].
    pub fn clear_faults(&self) {
        if self.shared.fails.load(SeqCst) {
            self.set_faults(Faults::default());
        }
    }

    /// Silently zeroes the newest snapshot if there is an older one to fall back to. Returns whether it did.
    pub fn damage_newest_snapshot(&self) -> bool {
        let dir = Path::new("/snapshots");
        let mut names = self.memory.list(dir).unwrap_or_default();
        names.retain(|name| name.ends_with(".snap"));
        let [.., _, newest] = &names[..] else { return false };
        self.memory.corrupt(&dir.join(newest), 0, |bytes| bytes.fill(0));
        self.shared.snapshot_corrupt.store(true, SeqCst);
        true
    }

    /// Makes the next Raft log write go to the wrong offset and report success.
    pub fn misdirect_next_write(&self) {
        self.shared.misdirect_next.store(true, SeqCst);
    }

    /// Returns whether a misdirected write is still pending.
    pub fn will_misdirect(&self) -> bool {
        self.shared.misdirect_next.load(SeqCst)
    }

    /// Returns whether a snapshot was corrupted and the replica has not yet recovered.
    pub fn has_corrupt_snapshot(&self) -> bool {
        self.shared.snapshot_corrupt.load(SeqCst)
    }

    /// Records that the replica has started. Returns whether it had a corrupt snapshot.
    pub fn mark_recovered(&self) -> bool {
        self.shared.snapshot_corrupt.swap(false, SeqCst)
    }

    /// Sets the maximum fsync latency. `None` restores the default.
    pub fn set_sync_us_max(&self, sync_us_max: Option<u64>) {
        self.shared
            .sync_us_max
            .store(sync_us_max.unwrap_or(SYNC_US.1).max(SYNC_US.0), SeqCst);
    }

    /// Samples the latency of the next fsync, during which a power loss can still drop its writes.
    pub fn sync_time(&self, rng: &mut Stream) -> Duration {
        Duration::from_micros(rng.between(SYNC_US.0, self.shared.sync_us_max.load(SeqCst)))
    }

    /// Writes and syncs so far.
    pub fn counts(&self) -> (u64, u64) {
        (self.shared.writes.load(SeqCst), self.shared.syncs.load(SeqCst))
    }
}

impl Shared {
    fn unsynced(&self) -> MutexGuard<'_, BTreeMap<PathBuf, u64>> {
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn skips_sync(&self, path: &Path) -> bool {
        self.skip_syncs.load(SeqCst) || self.skip_syncs_under.get().is_some_and(|dir| path.starts_with(dir))
    }

    /// Traces a call, and notifies `power_lost` if it failed because of a scheduled power loss.
    fn traced<T>(&self, kind: Kind, path: &Path, second: u64, third: u64, result: io::Result<T>) -> io::Result<T> {
        runtime::note(
            self.host,
            kind,
            [digest(path.as_os_str().as_encoded_bytes()), second, third],
        );
        if result.is_err() && self.armed.swap(false, SeqCst) {
            self.off.store(true, SeqCst);
            // The receiver is gone once the simulation has ended.
            let _ = self.power_lost.send(self.host);
        }
        result
    }
}

impl Disk for SimulatedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let opened = self.memory.open(path, how);
        let file = if matches!(how, Open::Create | Open::Ensure) {
            self.shared.traced(Kind::Write, path, u64::MAX, 0, opened)?
        } else {
            opened?
        };
        Ok(Arc::new(SimulatedFile {
            shared: self.shared.clone(),
            memory: self.memory.clone(),
            sync_deferred: AtomicBool::new(false),
            path: path.to_owned(),
            file,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.memory.list(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let linked = self.memory.link(from, to);
        let name = digest(to.as_os_str().as_encoded_bytes());
        self.shared.traced(Kind::Write, from, u64::MAX, name, linked)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let renamed = self.memory.rename(from, to);
        let name = digest(to.as_os_str().as_encoded_bytes());
        self.shared.traced(Kind::Write, from, u64::MAX, name, renamed)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let removed = self.memory.remove(path);
        self.shared.traced(Kind::Write, path, u64::MAX, 1, removed)
    }

    fn remove_all(&self, path: &Path) -> io::Result<()> {
        let removed = self.memory.remove_all(path);
        self.shared.traced(Kind::Write, path, u64::MAX, 2, removed)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let synced = if self.shared.skips_sync(path) {
            Ok(())
        } else {
            self.memory.sync_dir(path)
        };
        self.shared.traced(Kind::Sync, path, u64::MAX, 0, synced)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.memory.lock(path)
    }
}

#[derive(Debug)]
struct SimulatedFile {
    shared: Arc<Shared>,
    memory: MemoryDisk,
    /// The last fsync reported success but was deferred.
    sync_deferred: AtomicBool,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for SimulatedFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.shared.writes.fetch_add(1, SeqCst);
        if self.shared.defers_syncs.load(SeqCst) && self.sync_deferred.swap(false, SeqCst) {
            self.file.sync_data()?;
        }
        let calls_left = self.shared.calls_left.load(SeqCst);
        self.shared.calls_left.store(calls_left.saturating_sub(1), SeqCst);
        *self.shared.unsynced().entry(self.path.clone()).or_default() += 1;
        let misdirected = self.path.starts_with("/raft") && self.shared.misdirect_next.swap(false, SeqCst);
        let offset = if misdirected { offset + MISDIRECT_OFFSET } else { offset };
        let written = self.file.write_at(bytes, offset);
        self.shared
            .traced(Kind::Write, &self.path, offset, digest(bytes), written)
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        let allocated = self.file.preallocate(size);
        self.shared.traced(Kind::Write, &self.path, size, 0, allocated)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.shared.syncs.fetch_add(1, SeqCst);
        let unsynced_writes = self.shared.unsynced().remove(&self.path).unwrap_or(0);
        let armed_for_sync = self.shared.armed.load(SeqCst) && self.shared.at_sync.load(SeqCst);
        if armed_for_sync && unsynced_writes > 0 && self.shared.calls_left.load(SeqCst) == 0 {
            self.memory.set_faults(Faults {
                power_off_after: Some(0),
                ..Faults::default()
            });
        } else if self.shared.defers_syncs.load(SeqCst) {
            self.sync_deferred.store(true, SeqCst);
            return self.shared.traced(Kind::Sync, &self.path, unsynced_writes, 0, Ok(()));
        }
        let synced = if self.shared.skips_sync(&self.path) {
            Ok(())
        } else {
            self.file.sync_data()
        };
        if synced.is_err() {
            self.shared.dropped.fetch_add(unsynced_writes, SeqCst);
        }
        self.shared.traced(Kind::Sync, &self.path, unsynced_writes, 0, synced)
    }
}

released_names!(disk);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::sync::mpsc;

    use super::*;
    use crate::runtime::Simulated;

    const FILE: &str = "/raft/log";

    fn in_simulation(body: impl FnOnce(SimulatedDisk, mpsc::UnboundedReceiver<Host>)) {
        Simulated::seeded(3).simulate(async {
            let (sender, receiver) = mpsc::unbounded_channel();
            body(SimulatedDisk::new(Host(1), sender), receiver);
        });
    }

    fn synced_file(disk: &SimulatedDisk) -> Arc<dyn DiskFile> {
        disk.create_dir(Path::new("/raft")).unwrap();
        let file = disk.open(Path::new(FILE), Open::Create).unwrap();
        file.write_at(b"first", 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/raft")).unwrap();
        file
    }

    fn content(disk: &SimulatedDisk) -> Vec<u8> {
        let file = disk.open(Path::new(FILE), Open::Read).unwrap();
        let mut bytes = vec![0; file.size().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    }

    #[test]
    fn synced_bytes_survive_power_loss() {
        in_simulation(|disk, _| {
            synced_file(&disk);
            assert_eq!(disk.lose_power(), 0);
            assert_eq!(content(&disk), b"first");
            assert_eq!(disk.counts(), (1, 1));
        });
    }

    #[test]
    fn skipped_fsync_loses_writes() {
        in_simulation(|disk, _| {
            let file = synced_file(&disk);
            disk.skip_syncs();
            for _ in 0..20 {
                file.write_at(b"other", 0).unwrap();
                file.sync_data().unwrap();
            }
            assert!(disk.lose_power() > 0);
        });
    }

    #[test]
    fn deferred_fsync_loses_only_the_last_writes() {
        in_simulation(|disk, _| {
            let file = synced_file(&disk);
            disk.defer_syncs();
            for bytes in [b"other", b"third"] {
                file.write_at(bytes, 0).unwrap();
                file.sync_data().unwrap();
            }
            let lost = disk.lose_power();
            assert_eq!(content(&disk), if lost == 0 { b"third" } else { b"other" });
        });
    }

    #[test]
    fn power_loss_during_fsync_always_loses_a_write() {
        in_simulation(|disk, mut power_losses| {
            let file = synced_file(&disk);
            disk.arm_power_loss(1, true);
            file.sync_data().unwrap();
            file.write_at(b"last", 0).unwrap();
            assert!(file.sync_data().is_err());
            assert_eq!(power_losses.try_recv(), Ok(Host(1)));
            assert_eq!(disk.lose_power(), 1);
        });
    }

    #[test]
    fn power_loss_during_a_call_notifies_once() {
        in_simulation(|disk, mut power_losses| {
            let file = synced_file(&disk);
            disk.arm_power_loss(1, false);
            file.write_at(b"last", 0).unwrap();
            assert!(power_losses.try_recv().is_err());
            assert!(file.sync_data().is_err());
            assert!(file.sync_data().is_err());
            assert_eq!(power_losses.try_recv(), Ok(Host(1)));
            assert!(power_losses.try_recv().is_err());
            assert_eq!(disk.lose_power(), 1, "the unsynced write is lost");
            assert!(file.sync_data().is_err(), "handles opened before the crash are invalid");
            assert_eq!(content(&disk).len(), 5);
        });
    }
}
