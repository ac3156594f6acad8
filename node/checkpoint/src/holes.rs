//! Holes in a checkpoint's files. They are listed as chunks of zeros, which are stored and sent once, and never written.

use std::collections::BTreeMap;

use holdfast_proto::checkpoint::Chunk;

use crate::bundle::Writer;
use crate::capture::chunk_bytes;
use crate::error::Result;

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
