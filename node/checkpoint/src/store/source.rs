//! The workload's own file as a source of the chunks that were just captured from it. A reflink shares blocks but not the page
//! cache, so sending from the pack would read the disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use holdfast_proto::checkpoint::Chunk;

use super::{Store, total};
use crate::lock;

pub(crate) struct Source {
    pub(crate) file: Arc<File>,
    /// Its ctime before it was hashed. Unlike the modification time, no program can set that back.
    ctime: (i64, i64),
    pub(crate) offsets: BTreeMap<Chunk, u64>,
}

fn ctime(file: &File) -> Option<(i64, i64)> {
    file.metadata().ok().map(|found| (found.ctime(), found.ctime_nsec()))
}

impl Source {
    pub(crate) fn new(file: Arc<File>) -> Option<Self> {
        Some(Self {
            ctime: ctime(&file)?,
            file,
            offsets: BTreeMap::new(),
        })
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        ctime(&self.file) == Some(self.ctime)
    }

    fn read(&self, chunks: &[Chunk]) -> Option<Vec<u8>> {
        let offsets: Vec<_> = chunks
            .iter()
            .map(|chunk| self.offsets.get(chunk))
            .collect::<Option<_>>()?;
        let mut data = vec![0; total(chunks) as usize];
        let mut rest = &mut data[..];
        for (chunk, offset) in chunks.iter().zip(offsets) {
            self.file
                .read_exact_at(rest.split_off_mut(..chunk.bytes as usize)?, *offset)
                .ok()?;
        }
        self.is_unchanged().then_some(data)
    }
}

impl Store {
    /// Registers a source to send chunks from, until the caller drops it.
    pub(crate) fn offer(&self, source: &Arc<Source>) {
        let mut sources = lock(&self.sources);
        sources.retain(|source| source.strong_count() > 0);
        sources.push(Arc::downgrade(source));
    }

    /// As [`Self::read`], for another node, which verifies the data.
    pub(crate) fn read_to_send(&self, chunks: &[Chunk]) -> crate::error::Result<Vec<u8>> {
        let sources = lock(&self.sources).clone();
        let cached = sources.iter().find_map(|source| source.upgrade()?.read(chunks));
        cached.map_or_else(|| self.read(chunks), Ok).or_else(|error| {
            let parts: Option<Vec<Vec<u8>>> = chunks.iter().map(|chunk| self.read_direct(*chunk)).collect();
            parts.map(|parts| parts.concat()).ok_or(error)
        })
    }
}
