//! A pack file: chunks back to back, their table, its row count as a little-endian u32, and `HFP1`.
//!
//! Many chunks share one fsync. A pack gets its final name only once it is durable, and never changes afterwards.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::{DiskFile, Open};

use super::Store;
use super::verified::Content;
use crate::error::{Error, Result};
use crate::extent::{Extent, chunks_of};
use crate::lock;
use crate::reflink::{self, BLOCK_BYTES, REFLINK_BYTES_MIN};

const MAGIC: &[u8; 4] = b"HFP1";
const ROW_BYTES: usize = 36;
/// More than the granularity of any file system's timestamps.
const BACKDATE: Duration = Duration::from_secs(3);

/// Each row is a digest and a little-endian u32 length.
pub(crate) fn encode_table(chunks: &[Chunk]) -> Vec<u8> {
    let mut table = Vec::with_capacity(chunks.len() * ROW_BYTES);
    for chunk in chunks {
        table.extend_from_slice(&chunk.digest.0);
        table.extend_from_slice(&chunk.bytes.to_le_bytes());
    }
    table
}

pub(crate) fn decode_table(table: &[u8]) -> Vec<Chunk> {
    let row = |&[digest @ .., a, b, c, d]: &[u8; ROW_BYTES]| Chunk {
        digest: Digest(digest),
        bytes: u32::from_le_bytes([a, b, c, d]),
    };
    table.as_chunks().0.iter().map(row).collect()
}

/// Lists a pack's chunks. A damaged pack has none.
pub(super) fn read_table(file: &dyn DiskFile) -> io::Result<Vec<Chunk>> {
    let mut footer = [0; 8];
    let end = file.size()?.saturating_sub(8);
    file.read_at(&mut footer, end)?;
    let [a, b, c, d, magic @ ..] = footer;
    let table_bytes = u32::from_le_bytes([a, b, c, d]) as usize * ROW_BYTES;
    let Some(start) = end.checked_sub(table_bytes as u64).filter(|_| magic == *MAGIC) else {
        return Ok(Vec::new());
    };
    let mut table = vec![0; table_bytes];
    file.read_at(&mut table, start)?;
    Ok(Some(decode_table(&table))
        .filter(|chunks| super::total(chunks) == start)
        .unwrap_or_default())
}

/// Sets a file's modification time back and returns it, so that even a write within the same clock tick changes it.
fn backdate(file: &std::fs::File) -> io::Result<SystemTime> {
    file.set_modified(file.metadata()?.modified()? - BACKDATE)?;
    file.metadata()?.modified()
}

/// Writes one pack. Dropping it unsealed discards the data.
pub(crate) struct PackWriter {
    store: Arc<Store>,
    id: u32,
    file: Option<Arc<dyn DiskFile>>,
    chunks: Vec<Chunk>,
    bytes: u64,
    /// All data was written from the buffers in which it was hashed.
    is_verified: bool,
}

impl PackWriter {
    pub(crate) fn new(store: &Arc<Store>) -> Self {
        let mut index = lock(&store.index);
        index.last_pack += 1;
        Self {
            store: store.clone(),
            id: index.last_pack,
            file: None,
            chunks: Vec::new(),
            bytes: 0,
            is_verified: true,
        }
    }

    fn path(&self) -> PathBuf {
        self.store.pack_path(self.id).with_extension("tmp")
    }

    fn file(&mut self) -> Result<Arc<dyn DiskFile>> {
        let path = self.path();
        Ok(match &mut self.file {
            Some(file) => file,
            none => none.insert(self.store.disk.open(&path, Open::Create).map_err(Error::at(&path))?),
        }
        .clone())
    }

    /// Adds a chunk of zeros, so that data from this offset of a file can share its blocks with that file.
    fn align(&mut self, offset: u64, bytes: u64) -> Result<()> {
        let gap = offset.wrapping_sub(self.bytes) % BLOCK_BYTES;
        if gap == 0 || bytes < REFLINK_BYTES_MIN {
            return Ok(());
        }
        let zeros = vec![0; gap as usize];
        self.append(&[super::chunk_of(&zeros)], &zeros)
    }

    /// As [`Self::append`], for file data that a restore may reflink.
    pub(crate) fn append_extents(&mut self, extents: &[Extent], mut data: &[u8]) -> Result<()> {
        for run in extents.chunk_by(Extent::precedes) {
            let chunks = chunks_of(run);
            let part;
            (part, data) = data.split_at(super::total(&chunks) as usize);
            self.align(run[0].offset, part.len() as u64)?;
            self.append(&chunks, part)?;
        }
        Ok(())
    }

    /// Appends chunks straight from their file. The caller checks that it has not changed since they were hashed.
    pub(crate) fn append_from(&mut self, extents: &[Extent], source: &std::fs::File) -> Result<()> {
        self.is_verified = false;
        for run in extents.chunk_by(Extent::precedes) {
            let (chunks, file) = (chunks_of(run), self.file()?);
            let bytes = super::total(&chunks);
            self.align(run[0].offset, bytes)?;
            file.native()
                .ok_or(io::ErrorKind::Unsupported.into())
                .and_then(|pack| reflink::copy(source, run[0].offset, pack, self.bytes, bytes))
                .map_err(Error::at(&self.path()))?;
            self.bytes += bytes;
            self.chunks.extend(chunks);
        }
        Ok(())
    }

    /// Appends verified chunks, whose data is concatenated.
    pub(crate) fn append(&mut self, chunks: &[Chunk], data: &[u8]) -> Result<()> {
        assert_eq!(super::total(chunks), data.len() as u64);
        self.file()?
            .write_at(data, self.bytes)
            .map_err(Error::at(&self.path()))?;
        self.bytes += data.len() as u64;
        self.chunks.extend_from_slice(chunks);
        Ok(())
    }

    /// Makes the chunks durable, then visible.
    pub(crate) fn seal(mut self) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let trailer = [
            &encode_table(&self.chunks)[..],
            &(self.chunks.len() as u32).to_le_bytes(),
            MAGIC,
        ]
        .concat();
        let (disk, path) = (&self.store.disk, self.store.pack_path(self.id));
        file.write_at(&trailer, self.bytes).map_err(Error::at(&path))?;
        let verified = file
            .native()
            .filter(|_| self.is_verified && self.bytes >= REFLINK_BYTES_MIN)
            .and_then(|file| Some((file, backdate(file).ok()?)));
        file.sync_data()
            .and_then(|()| disk.rename(&self.path(), &path))
            .and_then(|()| disk.sync_dir(&self.store.directory))
            .map_err(Error::at(&path))?;
        // Only now, because the rename changes the ctime.
        if let Some((file, modified)) = verified
            && let Ok(found) = file.metadata()
            && found.modified().is_ok_and(|now| now == modified)
        {
            self.store.verified.record(&found, Content::Pack(self.id));
        }
        lock(&self.store.index).add(self.id, &self.chunks);
        self.file = None;
        Ok(())
    }
}

impl Drop for PackWriter {
    fn drop(&mut self) {
        if self.file.is_some() {
            // If this fails too, the next start removes it.
            let _ = self.store.disk.remove(&self.path());
        }
    }
}
