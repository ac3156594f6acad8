//! A pack file: chunks back to back, their table, its row count as a little-endian u32, and `HFP1`.
//!
//! Many chunks share one fsync. A pack gets its final name only once it is durable, and never changes afterwards.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::{DiskFile, Open};

use super::Store;
use crate::error::{Error, Result};
use crate::lock;

const MAGIC: &[u8; 4] = b"HFP1";
const ROW_BYTES: usize = 36;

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

/// Writes one pack. Dropping it unsealed discards the data.
pub(crate) struct PackWriter {
    store: Arc<Store>,
    id: u32,
    file: Option<Arc<dyn DiskFile>>,
    chunks: Vec<Chunk>,
    bytes: u64,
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
        }
    }

    fn path(&self) -> PathBuf {
        self.store.pack_path(self.id).with_extension("tmp")
    }

    /// Appends verified chunks, whose data is concatenated.
    pub(crate) fn append(&mut self, chunks: &[Chunk], data: &[u8]) -> Result<()> {
        assert_eq!(super::total(chunks), data.len() as u64);
        let path = self.path();
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(self.store.disk.open(&path, Open::Create).map_err(Error::at(&path))?),
        };
        file.write_at(data, self.bytes).map_err(Error::at(&path))?;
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
        file.write_at(&trailer, self.bytes)
            .and_then(|()| file.sync_data())
            .and_then(|()| disk.rename(&self.path(), &path))
            .and_then(|()| disk.sync_dir(&self.store.directory))
            .map_err(Error::at(&path))?;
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
