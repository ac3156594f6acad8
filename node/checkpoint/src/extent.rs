//! Chunks with their file offsets.

use holdfast_proto::checkpoint::Chunk;

/// A chunk and its file offset.
#[derive(Debug, Clone, Copy, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Extent {
    pub(crate) offset: u64,
    pub(crate) chunk: Chunk,
}

impl Extent {
    pub(crate) fn precedes(&self, next: &Self) -> bool {
        self.offset.checked_add(self.chunk.bytes.into()) == Some(next.offset)
    }
}

/// Locates the chunks of one file.
pub(crate) fn extents(chunks: impl IntoIterator<Item = Chunk>) -> impl Iterator<Item = Extent> {
    chunks.into_iter().scan(0, |end, chunk| {
        let offset = std::mem::replace(end, *end + u64::from(chunk.bytes));
        Some(Extent { offset, chunk })
    })
}

pub(crate) fn chunks_of(extents: &[Extent]) -> Vec<Chunk> {
    extents.iter().map(|extent| extent.chunk).collect()
}
