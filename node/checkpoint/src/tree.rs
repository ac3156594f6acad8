//! A shard as a hash tree. The root chunk is `HFT1` and a table of the chunks of the file list; the list, in rkyv, names each
//! file's chunks. This is a stored format.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock};

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::frame;
use holdfast_proto::id::TenantId;
use holdfast_storage::disk::Disk;
use rkyv::util::AlignedVec;

use crate::error::{Error, Result};
pub(crate) use crate::extent::{Extent, chunks_of, extents};
use crate::store::pack::{decode_table, encode_table};
use crate::store::{Store, chunk_of, total};

const MAGIC: &[u8] = b"HFT1";
/// Small chunks deduplicate better. Large files use the maximum chunk size, to keep the index small.
pub(crate) const CHUNK_BYTES: u32 = 256 << 10;
pub(crate) const CHUNK_BYTES_MAX: u32 = 1 << 20;
/// Enough for the largest shard in the smallest chunks.
pub(crate) const LIST_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(crate) struct File {
    pub(crate) path: String,
    /// Restored, because scripts often resume from the newest file.
    pub(crate) modified_ns: u64,
    pub(crate) chunks: Vec<Chunk>,
}

/// Passes each chunk of a file list to `put`, and returns the root.
pub(crate) fn encode(files: &Vec<File>, mut put: impl FnMut(Chunk, &[u8]) -> Result<()>) -> Result<Chunk> {
    let list = rkyv::to_bytes::<rkyv::rancor::Error>(files).map_err(|error| Error::Tree(error.to_string()))?;
    let mut add = |data: &[u8]| {
        let chunk = chunk_of(data);
        put(chunk, data).map(|()| chunk)
    };
    let parts: Vec<_> = list
        .chunks(CHUNK_BYTES_MAX as usize)
        .map(&mut add)
        .collect::<Result<_>>()?;
    add(&[MAGIC, &encode_table(&parts)].concat())
}

fn are_bounded(chunks: &[Chunk]) -> bool {
    chunks.iter().all(|chunk| chunk.bytes <= CHUNK_BYTES_MAX)
}

pub(crate) fn decode_root(root: &[u8]) -> Result<Vec<Chunk>> {
    let parts = root.strip_prefix(MAGIC).map(decode_table);
    let parts = parts.filter(|parts| are_bounded(parts) && total(parts) <= LIST_BYTES_MAX);
    parts.ok_or_else(|| Error::Tree("unknown format, or larger than 1 GiB".to_owned()))
}

pub(crate) fn check_path(path: &str) -> Result<()> {
    match path.contains('\0') || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
        true => Err(Error::Tree(format!("{path:?} is not a plain relative path"))),
        false => Ok(()),
    }
}

pub(crate) fn decode_list(list: &[u8]) -> Result<Vec<File>> {
    let mut aligned: AlignedVec = AlignedVec::with_capacity(list.len());
    aligned.extend_from_slice(list);
    let files = frame::view::<Vec<File>>(&aligned).and_then(frame::own::<Vec<File>>);
    let files = files.map_err(|error| Error::Tree(error.to_string()))?;
    for File { path, chunks, .. } in &files {
        check_path(path)?;
        if !are_bounded(chunks) {
            return Err(Error::Tree(format!("{path:?} has an oversized chunk")));
        }
    }
    Ok(files)
}

/// Lists every chunk below a root in the local store, the root included.
pub(crate) fn chunks_below(store: &Store, root: Chunk) -> Result<Vec<Chunk>> {
    let mut chunks = decode_root(&store.read_verified(&[root])?)?;
    let files = decode_list(&store.read_verified(&chunks)?)?;
    chunks.extend(files.into_iter().flat_map(|file| file.chunks).chain([root]));
    Ok(chunks)
}

/// Reads a whole shard from the stores in `directory`, which no daemon may be using.
///
/// # Errors
/// When any of it is missing or corrupt.
pub fn verify_shard(disk: Arc<dyn Disk>, directory: &Path, tenant: &TenantId, root: Chunk) -> Result<()> {
    let store = Store::open(disk, directory.join(tenant.as_str()))?;
    chunks_below(&store, root)?
        .into_iter()
        .try_for_each(|chunk| store.read_verified(&[chunk]).map(drop))
}

/// A file of the union of all shards.
pub(crate) struct MergedFile {
    pub(crate) file: File,
    /// The shard that supplies it.
    pub(crate) rank: u32,
    /// Another shard has different content at this path.
    pub(crate) differs: bool,
}

/// Merges shards, given in rank order. Where paths collide, `own` gets its own file, or else the lowest rank's.
pub(crate) fn union(shards: Vec<(u32, Vec<File>)>, own: u32) -> Vec<MergedFile> {
    let mut merged: BTreeMap<String, MergedFile> = BTreeMap::new();
    for (rank, files) in shards {
        for file in files {
            match merged.get_mut(&file.path) {
                Some(first) if first.file.chunks == file.chunks => {}
                Some(first) if rank == own => {
                    *first = MergedFile {
                        file,
                        rank,
                        differs: true,
                    }
                }
                Some(first) => first.differs = true,
                None => drop(merged.insert(
                    file.path.clone(),
                    MergedFile {
                        file,
                        rank,
                        differs: false,
                    },
                )),
            }
        }
    }
    let mut merged: Vec<_> = merged.into_values().collect();
    // Each shard's files together, so that requests can be batched.
    merged.sort_by_key(|merged| merged.rank);
    merged
}

/// Whether this is a full chunk of zeros.
pub(crate) fn is_hole(chunk: &Chunk) -> bool {
    static HOLES: LazyLock<[Chunk; 2]> =
        LazyLock::new(|| [CHUNK_BYTES, CHUNK_BYTES_MAX].map(|bytes| chunk_of(&vec![0; bytes as usize])));
    HOLES.contains(chunk)
}

/// The size of a file without its holes, including those that fill only part of a chunk.
pub(crate) fn data_bytes(chunks: &[Chunk]) -> u64 {
    /// File systems make holes of whole blocks.
    const BLOCK_BYTES: usize = 4096;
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
