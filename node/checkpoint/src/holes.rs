//! Holes in a checkpoint's files. They are listed as chunks of zeros, which are stored and sent once, and never written.

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use holdfast_proto::checkpoint::Chunk;

use crate::bundle::Writer;
use crate::capture::chunk_bytes;
use crate::error::Result;
use crate::store::chunk_of;
use crate::tree::CHUNK_BYTES_MAX;

/// File systems make holes of whole blocks.
const BLOCK_BYTES: usize = 4096;

/// Whether this is a full chunk of zeros.
pub(crate) fn is_hole(chunk: &Chunk) -> bool {
    static HOLES: LazyLock<[Chunk; 2]> =
        LazyLock::new(|| [0, u64::MAX].map(|bytes| chunk_of(&vec![0; chunk_bytes(bytes) as usize])));
    HOLES.contains(chunk)
}

/// The size of a file without its holes, including those that fill only part of a chunk.
pub(crate) fn data_bytes(chunks: &[Chunk]) -> u64 {
    static ZEROS: [OnceLock<Chunk>; CHUNK_BYTES_MAX as usize / BLOCK_BYTES + 1] = [const { OnceLock::new() }; _];
    let is_data = |chunk: &&Chunk| {
        let bytes = chunk.bytes as usize;
        let zeros = ZEROS
            .get(bytes / BLOCK_BYTES)
            .filter(|_| bytes.is_multiple_of(BLOCK_BYTES));
        zeros.is_none_or(|zeros| zeros.get_or_init(|| chunk_of(&vec![0; bytes])) != *chunk)
    };
    chunks.iter().filter(is_data).map(|chunk| u64::from(chunk.bytes)).sum()
}

/// Returns all chunks of a file of this size, given those that have data.
pub(crate) fn fill(writer: &mut Writer, bytes: u64, extents: &[(u64, Chunk)]) -> Result<Vec<Chunk>> {
    let (size, mut zeros) = (u64::from(chunk_bytes(bytes)), BTreeMap::new());
    let (mut chunks, mut offset) = (Vec::new(), 0);
    let data = extents.iter().map(|(start, chunk)| (*start, Some(*chunk)));
    for (start, chunk) in data.chain([(bytes, None)]) {
        while offset < start {
            let length = (start - offset).min(size - offset % size);
            chunks.push(match zeros.get(&length) {
                Some(chunk) => *chunk,
                None => *zeros
                    .entry(length)
                    .or_insert(writer.add_chunk(&vec![0; length as usize])?),
            });
            offset += length;
        }
        offset += chunk.map_or(0, |chunk| u64::from(chunk.bytes));
        chunks.extend(chunk);
    }
    Ok(chunks)
}
