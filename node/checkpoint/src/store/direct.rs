//! Chunks that are sent without a local copy, because the disk has no room for one.
//!
//! The receiver verifies each digest, so a file that changes meanwhile fails the transfer and corrupts nothing.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use holdfast_proto::checkpoint::Chunk;

use super::Store;
use crate::lock;
use crate::platform::open_file;

#[derive(Clone)]
pub(crate) enum Location {
    /// Part of the file list or the metadata.
    Memory(Vec<u8>),
    /// An offset in a file that the capture holds open.
    Held(Arc<File>, u64),
    /// A directory, a path beneath it, and an offset.
    Path(PathBuf, String, u64),
}

pub(crate) type Direct = Mutex<BTreeMap<Chunk, Location>>;

impl Store {
    /// Returns an empty set of chunks, which other nodes can read until the caller drops it.
    pub(crate) fn offer_direct(&self) -> Arc<Direct> {
        let (direct, mut all) = (Arc::new(Direct::default()), lock(&self.direct));
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&direct));
        direct
    }

    /// Reads a chunk, unverified, from where a direct capture found it, or else from its pack.
    pub(super) fn read_direct(&self, chunk: Chunk) -> Option<Vec<u8>> {
        let all = Vec::from_iter(lock(&self.direct).iter().filter_map(std::sync::Weak::upgrade));
        let location = all.iter().find_map(|direct| lock(direct).get(&chunk).cloned());
        let mut data = vec![0; chunk.bytes as usize];
        match location {
            None => return self.read(&[chunk]).ok(),
            Some(Location::Memory(bytes)) => return Some(bytes),
            Some(Location::Held(file, offset)) => file.read_exact_at(&mut data, offset).ok()?,
            Some(Location::Path(directory, path, offset)) => {
                let file = open_file(&*self.disk, &directory, &path).ok()?;
                file.read_at(&mut data, offset).ok()?;
            }
        }
        Some(data)
    }
}
