//! An in-memory disk with fault injection, for crash tests and the simulator.
//!
//! Writes go to a simulated page cache, which readers see. [`MemoryDisk::crash`] simulates a power loss: each unsynced
//! write is randomly kept, torn at a sector boundary or lost, and each unsynced directory change is kept or lost.
//! [`Faults`] injects I/O errors.
//!
//! The same seed and call sequence always give the same result. [`MemoryDisk::trace`] hashes the calls so that two runs
//! can be compared.

mod namespace;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use self::namespace::Namespace;
use super::{Disk, DiskFile, DiskLock, Open};

/// The atomic write unit, in bytes. Writes tear at multiples of it.
const SECTOR: usize = 512;

/// Faults to inject. Counts refer to mutating calls (writes, syncs and directory changes) since the faults were set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Faults {
    /// Cuts power after this many mutating calls. Every call then fails until [`MemoryDisk::crash`].
    pub power_off_after: Option<u64>,
    /// Fails the nth mutating call with an I/O error. A failed sync discards its writes.
    pub fail_call: Option<u64>,
    /// Fails every file sync and discards its writes, like a failing drive.
    pub fail_syncs: bool,
    /// Limit on the total size of all files. Exceeding it fails with `ENOSPC`.
    pub capacity_bytes: Option<u64>,
}

/// A disk in memory; clones share it.
#[derive(Debug, Clone)]
pub struct MemoryDisk {
    shared: Arc<Mutex<Shared>>,
}

/// A copy of a disk's durable files, from [`MemoryDisk::image`].
#[derive(Debug, Clone)]
pub struct Image {
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl Image {
    /// Returns a copy in which the paths that match `chosen` come from `other`.
    #[must_use]
    pub fn with(&self, other: &Self, chosen: impl Fn(&Path) -> bool) -> Self {
        let ours = self.files.iter().filter(|(path, _)| !chosen(path));
        let theirs = other.files.iter().filter(|(path, _)| chosen(path));
        let copy = |(path, bytes): (&PathBuf, &Vec<u8>)| (path.clone(), bytes.clone());
        Self {
            files: ours.chain(theirs).map(copy).collect(),
        }
    }
}

#[derive(Debug)]
struct Shared {
    namespace: Namespace,
    locks: BTreeSet<PathBuf>,
    faults: Faults,
    /// Mutating calls since the faults were set.
    calls: u64,
    syncs: u64,
    random: u64,
    trace: u64,
    /// Incremented by each crash, which invalidates existing handles and locks.
    generation: u64,
}

type Inode = Arc<Mutex<Content>>;

#[derive(Debug, Default)]
struct Content {
    cached: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
}

#[derive(Debug)]
struct MemoryFile {
    shared: Arc<Mutex<Shared>>,
    path: PathBuf,
    content: Inode,
    writable: bool,
    generation: u64,
}

#[derive(Debug)]
struct MemoryLock {
    shared: Arc<Mutex<Shared>>,
    path: PathBuf,
    generation: u64,
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        let mut shared = lock(&self.shared);
        if shared.generation == self.generation {
            shared.locks.remove(&self.path);
        }
    }
}

/// Ignores poisoning: the disk outlives a panic, as a real disk outlives a crashed process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MemoryDisk {
    /// Creates an empty disk. `seed` determines which writes survive crashes.
    pub fn new(seed: u64) -> Self {
        let shared = Shared {
            namespace: Namespace::default(),
            locks: BTreeSet::new(),
            faults: Faults::default(),
            calls: 0,
            syncs: 0,
            random: seed,
            // The FNV-1a offset basis.
            trace: 0xcbf2_9ce4_8422_2325,
            generation: 0,
        };
        Self {
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Replaces the injected faults and resets the call counter.
    pub fn set_faults(&self, faults: Faults) {
        let mut shared = lock(&self.shared);
        shared.faults = faults;
        shared.calls = 0;
    }

    /// Returns the total size of all files in bytes.
    pub fn used(&self) -> u64 {
        lock(&self.shared).used()
    }

    /// Returns the number of mutating calls since the faults were last set.
    pub fn calls(&self) -> u64 {
        lock(&self.shared).calls
    }

    /// Returns the number of successful file syncs.
    pub fn syncs(&self) -> u64 {
        lock(&self.shared).syncs
    }

    /// Returns a hash of all mutating calls so far.
    pub fn trace(&self) -> u64 {
        lock(&self.shared).trace
    }

    /// Simulates a power cycle, keeping a random subset of the unsynced writes and directory changes.
    ///
    /// Clears faults and invalidates all handles and locks. Returns the number of lost or torn writes.
    pub fn crash(&self) -> usize {
        let mut shared = lock(&self.shared);
        shared.generation += 1;
        shared.faults = Faults::default();
        shared.locks.clear();
        let mut namespace = std::mem::take(&mut shared.namespace);
        namespace.crash(|below| shared.random_below(below));
        // Hard links share an inode. The first visit drains its unsynced writes, so they count once.
        let lost = namespace
            .current
            .values()
            .map(|content| shared.lose_unsynced(&mut lock(content)))
            .sum();
        shared.namespace = namespace;
        lost
    }

    /// Silently modifies a file from `offset` onward, to simulate bit rot.
    pub fn corrupt(&self, path: &Path, offset: u64, change: impl FnOnce(&mut [u8])) {
        let content = lock(&self.shared).namespace.current.get(path).cloned();
        if let Some(content) = content {
            let mut content = lock(&content);
            let offset = offset as usize;
            change(&mut content.cached[offset..]);
            content.durable = content.cached.clone();
        }
    }

    /// Silently truncates a file.
    pub fn truncate(&self, path: &Path, size: u64) {
        let content = lock(&self.shared).namespace.current.get(path).cloned();
        if let Some(content) = content {
            let mut content = lock(&content);
            content.cached.truncate(size as usize);
            content.durable = content.cached.clone();
        }
    }

    /// Copies all durable data, like a VM disk snapshot.
    pub fn image(&self) -> Image {
        self.image_of(|_| true)
    }

    fn image_of(&self, chosen: impl Fn(&Path) -> bool) -> Image {
        let shared = lock(&self.shared);
        let copy = |(path, content): (&PathBuf, &Inode)| (path.clone(), lock(content).durable.clone());
        Image {
            files: shared
                .namespace
                .durable
                .iter()
                .filter(|(path, _)| chosen(path))
                .map(copy)
                .collect(),
        }
    }

    /// Returns a new disk with only the data under a directory that is guaranteed to survive a power loss.
    #[must_use]
    pub fn durable_below(&self, dir: &Path) -> Self {
        let disk = Self::new(0);
        disk.restore_image(&self.image_of(|path| path.starts_with(dir)));
        disk
    }

    /// Simulates a power cycle during which the disk's contents are replaced by `image`.
    pub fn restore_image(&self, image: &Image) {
        let mut shared = lock(&self.shared);
        shared.generation += 1;
        shared.faults = Faults::default();
        shared.locks.clear();
        let copy = |(path, bytes): (&PathBuf, &Vec<u8>)| {
            let content = Content {
                cached: bytes.clone(),
                durable: bytes.clone(),
                unsynced: Vec::new(),
            };
            (path.clone(), Arc::new(Mutex::new(content)))
        };
        shared.namespace.restore(image.files.iter().map(copy).collect());
    }

    /// Returns a file's contents, including unsynced writes.
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let content = lock(&self.shared).namespace.current.get(path).cloned()?;
        let bytes = lock(&content).cached.clone();
        Some(bytes)
    }
}

impl Shared {
    /// Returns a pseudorandom number less than `below`, using splitmix64.
    fn random_below(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % below.max(1)
    }

    /// Folds a call into the FNV-1a hash in `trace`.
    fn trace_call(&mut self, call: &str, path: &Path, offset: u64, bytes: &[u8]) {
        let mut hash = self.trace;
        let mut fold = |bytes: &[u8]| {
            for byte in bytes {
                hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            }
        };
        fold(call.as_bytes());
        fold(path.as_os_str().as_encoded_bytes());
        fold(&offset.to_le_bytes());
        fold(&crc32c::crc32c(bytes).to_le_bytes());
        self.trace = hash;
    }

    /// Traces and counts a mutating call, and fails it if a fault is due.
    fn begin_call(&mut self, call: &str, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.trace_call(call, path, offset, bytes);
        self.calls += 1;
        self.check_power()?;
        if self.faults.fail_call == Some(self.calls) {
            return Err(io::Error::other(format!(
                "injected fault in {call} of {}",
                path.display()
            )));
        }
        Ok(())
    }

    fn check_power(&self) -> io::Result<()> {
        match self.faults.power_off_after {
            Some(limit) if self.calls > limit => Err(io::Error::other("the power is off")),
            _ => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        self.namespace
            .current
            .values()
            .map(|content| lock(content).cached.len() as u64)
            .sum()
    }

    /// Persists all, part or none of each unsynced write at random. Returns the number lost or torn.
    fn lose_unsynced(&mut self, content: &mut Content) -> usize {
        let mut lost = 0;
        for (offset, bytes) in std::mem::take(&mut content.unsynced) {
            let kept = match self.random_below(3) {
                0 => 0,
                1 => bytes.len(),
                _ => {
                    let sectors = (offset + bytes.len()).div_ceil(SECTOR) - offset / SECTOR;
                    let cut = (offset / SECTOR + self.random_below(sectors as u64 + 1) as usize) * SECTOR;
                    cut.saturating_sub(offset).min(bytes.len())
                }
            };
            lost += usize::from(kept < bytes.len());
            write_into(&mut content.durable, offset, &bytes[..kept]);
        }
        content.cached = content.durable.clone();
        lost
    }
}

fn write_into(target: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    if target.len() < offset + bytes.len() {
        target.resize(offset + bytes.len(), 0);
    }
    target[offset..offset + bytes.len()].copy_from_slice(bytes);
}

fn missing(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no such file: {}", path.display()))
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut shared = lock(&self.shared);
        shared.check_power()?;
        let existing = shared.namespace.current.get(path).cloned();
        let content = match (how, existing) {
            (Open::Create, _) | (Open::Ensure, None) => {
                shared.begin_call("create", path, 0, &[])?;
                let content = Inode::default();
                shared.namespace.current.insert(path.to_owned(), content.clone());
                content
            }
            (_, existing) => existing.ok_or_else(|| missing(path))?,
        };
        let generation = shared.generation;
        let writable = how != Open::Read;
        Ok(Arc::new(MemoryFile {
            shared: self.shared.clone(),
            path: path.to_owned(),
            content,
            writable,
            generation,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        shared.check_power()?;
        shared.namespace.dirs.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let shared = lock(&self.shared);
        shared.check_power()?;
        shared.namespace.list(path).ok_or_else(|| missing(path))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        shared.begin_call("link", from, 0, to.as_os_str().as_encoded_bytes())?;
        let content = shared
            .namespace
            .current
            .get(from)
            .cloned()
            .ok_or_else(|| missing(from))?;
        if shared.namespace.current.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        shared.namespace.current.insert(to.to_owned(), content);
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        shared.begin_call("rename", from, 0, to.as_os_str().as_encoded_bytes())?;
        if let Some(content) = shared.namespace.current.remove(from) {
            shared.namespace.current.insert(to.to_owned(), content);
            return Ok(());
        }
        if !shared.namespace.dirs.contains(from) {
            return Err(missing(from));
        }
        match shared.namespace.rename_dir(from, to) {
            true => Ok(()),
            false => Err(io::ErrorKind::DirectoryNotEmpty.into()),
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        shared.begin_call("remove", path, 0, &[])?;
        shared
            .namespace
            .current
            .remove(path)
            .map(drop)
            .ok_or_else(|| missing(path))
    }

    fn remove_all(&self, path: &Path) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        shared.begin_call("remove_all", path, 0, &[])?;
        match shared.namespace.remove_all(path) {
            true => Ok(()),
            false => Err(missing(path)),
        }
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        shared.begin_call("sync_dir", path, 0, &[])?;
        shared.namespace.sync(path);
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let mut shared = lock(&self.shared);
        shared.check_power()?;
        if !shared.locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let generation = shared.generation;
        Ok(Box::new(MemoryLock {
            shared: self.shared.clone(),
            path: path.to_owned(),
            generation,
        }))
    }
}

impl MemoryFile {
    fn check_valid(&self, shared: &Shared) -> io::Result<()> {
        if shared.generation != self.generation {
            return Err(io::Error::other("stale file handle: opened before the last crash"));
        }
        shared.check_power()
    }

    fn put(&self, shared: &Shared, bytes: Vec<u8>, offset: usize) -> io::Result<()> {
        let mut content = lock(&self.content);
        let growth = (offset + bytes.len()).saturating_sub(content.cached.len()) as u64;
        drop(content);
        if shared
            .faults
            .capacity_bytes
            .is_some_and(|capacity| shared.used() + growth > capacity)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        content = lock(&self.content);
        write_into(&mut content.cached, offset, &bytes);
        content.unsynced.push((offset, bytes));
        Ok(())
    }
}

impl DiskFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        self.check_valid(&lock(&self.shared))?;
        Ok(lock(&self.content).cached.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.check_valid(&lock(&self.shared))?;
        let content = lock(&self.content);
        let start = (offset as usize).min(content.cached.len());
        let count = buffer.len().min(content.cached.len() - start);
        buffer[..count].copy_from_slice(&content.cached[start..start + count]);
        Ok(count)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        assert!(self.writable, "write through a read-only handle");
        let mut shared = lock(&self.shared);
        self.check_valid(&shared)?;
        shared.begin_call("write", &self.path, offset, bytes)?;
        self.put(&shared, bytes.to_vec(), offset as usize)
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        self.check_valid(&shared)?;
        shared.begin_call("preallocate", &self.path, size, &[])?;
        let now = lock(&self.content).cached.len();
        self.put(&shared, vec![0; (size as usize).saturating_sub(now)], now)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        self.check_valid(&shared)?;
        let begun = shared.begin_call("sync", &self.path, 0, &[]);
        let mut content = lock(&self.content);
        // Take the writes before checking for failure: a failed fsync discards them.
        let unsynced = std::mem::take(&mut content.unsynced);
        begun?;
        if shared.faults.fail_syncs {
            return Err(io::Error::other(format!(
                "injected fault in sync of {}",
                self.path.display()
            )));
        }
        for (offset, bytes) in unsynced {
            write_into(&mut content.durable, offset, &bytes);
        }
        shared.syncs += 1;
        Ok(())
    }
}

released_names!(disk::memory);

#[cfg(test)]
mod tests {
    use super::*;

    fn written(seed: u64) -> (MemoryDisk, Arc<dyn DiskFile>) {
        let disk = MemoryDisk::new(seed);
        disk.create_dir(Path::new("/d")).unwrap();
        let file = disk.open(Path::new("/d/f"), Open::Create).unwrap();
        file.write_at(&[1; 2000], 0).unwrap();
        (disk, file)
    }

    #[test]
    fn synced_file_in_synced_directory_survives_crashes() {
        for seed in 0..50 {
            let (disk, file) = written(seed);
            file.sync_data().unwrap();
            disk.sync_dir(Path::new("/d")).unwrap();
            disk.crash();
            assert_eq!(disk.bytes(Path::new("/d/f")).unwrap(), vec![1; 2000]);
        }
    }

    #[test]
    fn unsynced_write_may_be_lost_torn_or_kept() {
        let mut sizes = BTreeSet::new();
        for seed in 0..60 {
            let (disk, _file) = written(seed);
            disk.sync_dir(Path::new("/d")).unwrap();
            disk.crash();
            sizes.insert(disk.bytes(Path::new("/d/f")).unwrap().len());
        }
        assert!(
            sizes.contains(&0) && sizes.contains(&2000) && sizes.len() > 2,
            "{sizes:?}"
        );
    }

    #[test]
    fn directory_rename_is_crash_atomic() {
        let (from, to) = (Path::new("/d/new"), Path::new("/kept/whole"));
        let files = ["a", "b", "part/c"];
        let mut outcomes = BTreeSet::new();
        for seed in 0..60 {
            let disk = MemoryDisk::new(seed);
            for dir in [&from.join("part"), Path::new("/kept")] {
                disk.create_dir(dir).unwrap();
            }
            for name in files {
                let file = disk.open(&from.join(name), Open::Create).unwrap();
                file.write_at(name.as_bytes(), 0).unwrap();
                file.sync_data().unwrap();
            }
            for dir in [from, &from.join("part")] {
                disk.sync_dir(dir).unwrap();
            }
            disk.rename(from, to).unwrap();
            let is_synced = seed % 2 == 0;
            if is_synced {
                disk.sync_dir(Path::new("/kept")).unwrap();
            }
            disk.crash();
            let at = |place: &Path| files.map(|name| disk.bytes(&place.join(name)).is_some());
            assert!([at(from), at(to)].contains(&[true; 3]) && [at(from), at(to)].contains(&[false; 3]));
            assert!(!is_synced || at(to)[0]);
            outcomes.insert(at(to)[0]);
        }
        assert_eq!(outcomes.len(), 2, "the seeds must cover both outcomes");
    }

    #[test]
    fn hard_link_survives_removal_of_the_original() {
        let (disk, file) = written(1);
        file.sync_data().unwrap();
        disk.link(Path::new("/d/f"), Path::new("/d/g")).unwrap();
        disk.link(Path::new("/d/f"), Path::new("/d/g")).unwrap_err();
        disk.remove(Path::new("/d/f")).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        disk.crash();
        assert_eq!(disk.bytes(Path::new("/d/g")).unwrap(), vec![1; 2000]);
        disk.remove_all(Path::new("/d")).unwrap();
        assert!(disk.list(Path::new("/d")).is_err() && disk.bytes(Path::new("/d/g")).is_none());
    }

    #[test]
    fn failed_sync_discards_its_writes() {
        let (disk, file) = written(1);
        disk.sync_dir(Path::new("/d")).unwrap();
        disk.set_faults(Faults {
            fail_syncs: true,
            ..Faults::default()
        });
        file.sync_data().unwrap_err();
        disk.set_faults(Faults::default());
        file.sync_data().unwrap();
        disk.crash();
        assert_eq!(disk.bytes(Path::new("/d/f")).unwrap(), Vec::<u8>::new());
    }

    #[test]
    fn crash_invalidates_open_handles() {
        let (disk, file) = written(1);
        disk.crash();
        file.write_at(&[2], 0).unwrap_err();
    }

    #[test]
    fn same_seed_and_calls_give_the_same_result() {
        let run = |seed| {
            let (disk, _file) = written(seed);
            disk.crash();
            (disk.trace(), disk.bytes(Path::new("/d/f")))
        };
        assert_eq!(run(7), run(7));
    }
}
