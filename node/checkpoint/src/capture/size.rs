//! The sizes of a shard, of its chunks and of its holes.

use std::collections::BTreeMap;

use super::Files;
use crate::error::{Error, Result};
use crate::tree::{self, CHUNK_BYTES, CHUNK_BYTES_MAX, File};

const LARGE_BYTES: u64 = 2 << 30;
/// Bounds the memory for chunk lists, which a sparse file could otherwise make as large as it likes.
const SHARD_BYTES_MAX: u64 = 4 << 40;

/// The size of the holes in each file that has any.
pub(super) fn hole_sizes(files: &Files) -> BTreeMap<String, u64> {
    let hole_bytes = |file: &File| crate::store::total(&file.chunks) - tree::data_bytes(&file.chunks);
    let holes = files.iter().map(|(path, (_, file))| (path, hole_bytes(file)));
    holes
        .filter(|(_, bytes)| *bytes > 0)
        .map(|(path, bytes)| (path.clone(), bytes))
        .collect()
}

pub(crate) fn chunk_bytes(file_bytes: u64) -> u32 {
    if file_bytes > LARGE_BYTES {
        CHUNK_BYTES_MAX
    } else {
        CHUNK_BYTES
    }
}

pub(crate) fn check_size(sizes: impl Iterator<Item = u64>) -> Result<()> {
    match sizes.fold(0, u64::saturating_add) > SHARD_BYTES_MAX {
        true => Err(Error::Tree(format!(
            "more than {} TiB on one node",
            SHARD_BYTES_MAX >> 40
        ))),
        false => Ok(()),
    }
}
