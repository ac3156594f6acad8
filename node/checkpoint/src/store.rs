//! One tenant's content-addressed chunks on this node. Tenants share nothing, so deduplication reveals no other tenant's data.
//!
//! Chunks live in [`pack`] files, and the index is rebuilt from their tables at start. All calls block.

pub(crate) mod claim;
pub(crate) mod direct;
mod file;
pub(crate) mod pack;
pub(crate) mod source;
pub(crate) mod verified;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::{Disk, Open};
use holdfast_transfer::manifest::digest_of;

pub(crate) use self::file::StoredFile;
use self::pack::PackWriter;
use self::verified::{Content, Verified};
use crate::error::{Error, Result};
use crate::{lock, reflink};

/// Data in one pack. An interrupted transfer resumes after its last full packs.
pub(crate) const PACK_BYTES: u64 = 32 << 20;
/// Packs written at once, so that hashing and the network overlap with fsync.
pub(crate) const PACK_CONCURRENCY: usize = 4;

pub(crate) fn chunk_of(data: &[u8]) -> Chunk {
    Chunk {
        digest: digest_of(data),
        bytes: data.len() as u32,
    }
}

pub(crate) fn total(chunks: &[Chunk]) -> u64 {
    chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum()
}

/// Checks that `data` is exactly these chunks, in order.
pub(crate) fn verify(chunks: &[Chunk], mut data: &[u8]) -> Result<()> {
    for (at, chunk) in chunks.iter().enumerate() {
        let length = if at + 1 == chunks.len() {
            data.len()
        } else {
            chunk.bytes as usize
        };
        if data.split_off(..length).map(chunk_of) != Some(*chunk) {
            return Err(Error::Corrupt(chunk.digest));
        }
    }
    Ok(())
}

/// Splits a sequence into batches of at most `limit` bytes. Tiny items count as 1 KiB, which bounds a batch's length.
pub(crate) fn batches<T>(items: impl IntoIterator<Item = T>, limit: u64, bytes: impl Fn(&T) -> u32) -> Vec<Vec<T>> {
    let (mut all, mut filled) = (Vec::<Vec<T>>::new(), 0);
    for item in items {
        let size = u64::from(bytes(&item).max(1 << 10));
        filled += size;
        match all.last_mut() {
            Some(last) if filled <= limit => last.push(item),
            _ => {
                all.push(vec![item]);
                filled = size;
            }
        }
    }
    all
}

/// Chunks that an operation in progress relies on.
pub(crate) type Pin = Arc<Mutex<BTreeSet<Digest>>>;

#[derive(Default)]
struct Index {
    /// Pack and offset.
    chunks: BTreeMap<Chunk, (u32, u32)>,
    /// Data bytes in each pack.
    packs: BTreeMap<u32, u64>,
    /// The size of all chunks.
    bytes: u64,
    last_pack: u32,
    pins: Vec<Pin>,
    /// Something may have become garbage or gone missing since the last collection began.
    dirty: bool,
}

impl Index {
    fn recount(&mut self) {
        self.bytes = self.chunks.keys().map(|chunk| u64::from(chunk.bytes)).sum();
    }

    fn add(&mut self, pack: u32, chunks: &[Chunk]) {
        let mut offset = 0;
        for chunk in chunks {
            if self.chunks.insert(*chunk, (pack, offset)).is_none() {
                self.bytes += u64::from(chunk.bytes);
            }
            offset += chunk.bytes;
        }
        self.packs.insert(pack, offset.into());
        self.last_pack = self.last_pack.max(pack);
    }
}

pub(crate) struct Store {
    disk: Arc<dyn Disk>,
    pub(crate) directory: PathBuf,
    index: Mutex<Index>,
    sources: Mutex<Vec<Weak<source::Source>>>,
    direct: Mutex<Vec<Weak<direct::Direct>>>,
    pub(crate) verified: Verified,
}

fn pack_id(name: &str) -> Option<u32> {
    name.strip_suffix(".pack")?.parse().ok()
}

impl Store {
    pub(crate) fn open(disk: Arc<dyn Disk>, directory: PathBuf) -> Result<Arc<Self>> {
        disk.create_dir(&directory).map_err(Error::at(&directory))?;
        // Fsync every level up to the data directory. The previous daemon may also have died between a rename and its
        // fsync.
        for level in directory
            .ancestors()
            .take(4)
            .filter(|level| level.file_name().is_some())
        {
            disk.sync_dir(level).map_err(Error::at(level))?;
        }
        let store = Self {
            disk,
            directory,
            index: Mutex::default(),
            sources: Mutex::default(),
            direct: Mutex::default(),
            verified: Verified::default(),
        };
        // In order, so that a repaired chunk replaces its corrupt copy in an older pack.
        for name in store.names()? {
            let path = store.directory.join(&name);
            if let Some(id) = pack_id(&name) {
                let table = store
                    .disk
                    .open(&path, Open::Read)
                    .and_then(|file| pack::read_table(&*file));
                lock(&store.index).add(id, &table.map_err(Error::at(&path))?);
            } else if name.ends_with(".tmp") {
                store.remove(&path)?;
            }
        }
        Ok(Arc::new(store))
    }

    fn names(&self) -> Result<Vec<String>> {
        // An operator may have deleted it to free space.
        let listed = self
            .disk
            .create_dir(&self.directory)
            .and_then(|()| self.disk.list(&self.directory));
        listed.map_err(Error::at(&self.directory))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::at(path)(error)),
            _ => Ok(()),
        }
    }

    fn pack_path(&self, id: u32) -> PathBuf {
        self.directory.join(format!("{id:010}.pack"))
    }

    /// The size of all chunks.
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.index).bytes
    }

    pub(crate) fn pin(&self) -> Pin {
        lock(&self.index).pins.push_mut(Pin::default()).clone()
    }

    /// Pins a chunk. True if the caller must write it: it is absent, and this operation has not pinned it before.
    pub(crate) fn needs(&self, pin: &Pin, chunk: Chunk) -> bool {
        let first = lock(pin).insert(chunk.digest);
        first && !self.has(&[chunk])
    }

    /// Pins a chunk if it is present. No sweep can come in between.
    pub(crate) fn pin_present(&self, pin: &Pin, chunk: Chunk) -> bool {
        let index = lock(&self.index);
        let is_present = index.chunks.contains_key(&chunk);
        lock(pin).extend(is_present.then_some(chunk.digest));
        is_present
    }

    pub(crate) fn has(&self, chunks: &[Chunk]) -> bool {
        let index = lock(&self.index);
        chunks.iter().all(|chunk| index.chunks.contains_key(chunk))
    }

    /// Returns the chunks concatenated and unverified.
    pub(crate) fn read(&self, chunks: &[Chunk]) -> Result<Vec<u8>> {
        let mut data = vec![0; total(chunks) as usize];
        let (mut rest, mut open) = (&mut data[..], None);
        for chunk in chunks {
            let index = lock(&self.index);
            let (pack, offset) = *index.chunks.get(chunk).ok_or(Error::Missing(chunk.digest))?;
            // Opened under the lock, before compaction can delete the pack.
            let file = match open.take() {
                Some((id, file)) if id == pack => file,
                _ => self
                    .disk
                    .open(&self.pack_path(pack), Open::Read)
                    .map_err(Error::at(&self.directory))?,
            };
            drop(index);
            let part;
            (part, rest) = rest.split_at_mut(chunk.bytes as usize);
            file.read_at(part, offset.into()).map_err(Error::at(&self.directory))?;
            open = Some((pack, file));
        }
        Ok(data)
    }

    /// Like [`Self::read`], but verifies. A corrupt chunk is forgotten, so that maintenance fetches it again.
    pub(crate) fn read_verified(&self, chunks: &[Chunk]) -> Result<Vec<u8>> {
        let data = self.read(chunks)?;
        let (mut rest, mut result) = (&data[..], Ok(()));
        for chunk in chunks {
            if rest.split_off(..chunk.bytes as usize).map(chunk_of) != Some(*chunk) {
                let mut index = lock(&self.index);
                index.bytes -= index.chunks.remove(chunk).map_or(0, |_| u64::from(chunk.bytes));
                index.dirty = true;
                result = Err(Error::Corrupt(chunk.digest));
            }
        }
        result.map(|()| data)
    }

    /// Copies chunks into a file, unverified. `None` if they have to be written in the ordinary way.
    pub(crate) fn reflink(&self, chunks: &[Chunk], to: &std::fs::File, at: u64) -> Option<()> {
        self.reflink_if(chunks, to, at, |_, _| true)
    }

    /// As [`Self::reflink`], but only from packs that need no hashing. After `None`, the range's content is undefined.
    pub(crate) fn reflink_verified(&self, chunks: &[Chunk], to: &std::fs::File, at: u64, now_ms: u64) -> Option<()> {
        self.reflink_if(chunks, to, at, |id, pack| {
            pack.metadata()
                .is_ok_and(|found| self.verified.has(&found, Content::Pack(id), now_ms))
        })
    }

    fn reflink_if(
        &self,
        chunks: &[Chunk],
        to: &std::fs::File,
        mut at: u64,
        is_usable: impl Fn(u32, &std::fs::File) -> bool,
    ) -> Option<()> {
        let locate = |chunk: &Chunk| Some((*lock(&self.index).chunks.get(chunk)?, chunk.bytes));
        let places: Vec<_> = chunks.iter().map(locate).collect::<Option<_>>()?;
        for run in places.chunk_by(|((pack, offset), bytes), (next, _)| (*pack, offset + bytes) == *next) {
            let ((id, offset), bytes) = (run[0].0, run.iter().map(|(_, bytes)| u64::from(*bytes)).sum());
            let pack = self.disk.open(&self.pack_path(id), Open::Read).ok()?;
            let pack = pack.native().filter(|pack| is_usable(id, pack))?;
            reflink::copy(pack, offset.into(), to, at, bytes).ok()?;
            // It may have been written to during the copy.
            is_usable(id, pack).then_some(())?;
            at += bytes;
        }
        Some(())
    }

    /// Starts a mark and sweep, and returns whether the store has changed since the last one.
    ///
    /// Pins are released only here, before the roots are read: an operation that ends later stays protected through the sweep.
    pub(crate) fn begin_collection(&self) -> Result<bool> {
        let mut gone: BTreeSet<u32> = lock(&self.index).packs.keys().copied().collect();
        for id in self.names()?.iter().filter_map(|name| pack_id(name)) {
            gone.remove(&id);
        }
        let mut index = lock(&self.index);
        if !gone.is_empty() {
            index.chunks.retain(|_, (pack, _)| !gone.contains(pack));
            index.recount();
        }
        let released = index.pins.extract_if(.., |pin| Arc::strong_count(pin) == 1);
        // Each save of an unchanged volume leaves an empty one.
        let released = released.filter(|pin| !lock(pin).is_empty()).count();
        Ok(std::mem::take(&mut index.dirty) || released > 0 || !gone.is_empty())
    }

    /// Makes the next collection run, even if nothing changes.
    pub(crate) fn collect_again(&self) {
        lock(&self.index).dirty = true;
    }

    /// Deletes chunks that are neither live nor pinned, and rewrites packs that are more than half garbage.
    pub(crate) fn sweep(self: &Arc<Self>, live: &BTreeSet<Chunk>) -> Result<()> {
        let mut guard = lock(&self.index);
        let Index {
            chunks, packs, pins, ..
        } = &mut *guard;
        chunks.retain(|chunk, _| live.contains(chunk) || pins.iter().any(|pin| lock(pin).contains(&chunk.digest)));
        let mut kept: BTreeMap<u32, Vec<Chunk>> = packs.keys().map(|id| (*id, Vec::new())).collect();
        for (chunk, (pack, _)) in chunks.iter() {
            kept.entry(*pack).or_default().push(*chunk);
        }
        let mut sparse: Vec<_> = kept
            .into_iter()
            .filter(|(id, chunks)| total(chunks) * 2 < packs[id].max(1))
            .collect();
        guard.recount();
        drop(guard);
        // Empty packs first: a full disk needs their space for the rewrites.
        sparse.sort_by_key(|(_, chunks)| chunks.len());
        for (id, chunks) in sparse {
            if !chunks.is_empty() {
                let mut writer = PackWriter::new(self);
                writer.append(&chunks, &self.read_verified(&chunks)?)?;
                writer.seal()?;
            }
            self.remove(&self.pack_path(id))?;
            lock(&self.index).packs.remove(&id);
        }
        Ok(())
    }
}
