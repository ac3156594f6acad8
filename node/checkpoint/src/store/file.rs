//! Stored chunks, read as the file that they make up.

use std::io;
use std::sync::Arc;

use holdfast_proto::checkpoint::Chunk;
use holdfast_storage::disk::DiskFile;

use super::{Store, total};
use crate::extent;

pub(crate) struct StoredFile {
    store: Arc<Store>,
    chunks: Vec<Chunk>,
}

impl StoredFile {
    pub(crate) fn new(store: Arc<Store>, chunks: Vec<Chunk>) -> Self {
        Self { store, chunks }
    }
}

impl std::fmt::Debug for StoredFile {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} stored chunks", self.chunks.len())
    }
}

impl DiskFile for StoredFile {
    fn size(&self) -> io::Result<u64> {
        Ok(total(&self.chunks))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut extents = Vec::from_iter(extent::extents(self.chunks.clone()));
        extents.retain(|extent| {
            extent.offset + u64::from(extent.chunk.bytes) > offset && extent.offset < offset + buffer.len() as u64
        });
        let data = self
            .store
            .read(&extent::chunks_of(&extents))
            .map_err(io::Error::other)?;
        let skipped = extents.first().map_or(0, |first| offset - first.offset);
        io::Read::read(&mut &data[skipped as usize..], buffer)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn preallocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}
