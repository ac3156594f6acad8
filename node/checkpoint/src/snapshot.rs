//! The snapshots of volumes: complete directory trees, kept in the same stores as checkpoints. This is a stored format.
//!
//! A snapshot is a shard whose files `rows/N` are segments of the list of [`Row`]s, in rkyv, and whose file `data` has each
//! distinct chunk of those rows. So replication, repair and collection treat it like a checkpoint.

#[doc(hidden)]
pub mod capture;
#[doc(hidden)]
pub mod early;
#[doc(hidden)]
pub mod fill;

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use holdfast_base::share::Share;
use holdfast_base::tree::cost::Cost;
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::frame;
use holdfast_proto::id::{LeaseId, NodeId};

use self::fill::{Fill, Origin, Placeholder};
use crate::bundle::{Writer, read_with_retries};
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::listing::path::compare;
pub use crate::listing::path::components;
pub use crate::listing::{DEPTH_MAX, ROW_BYTES_MAX, ROWS_MAX};
use crate::rdma::READ_BYTES;
use crate::store::{Pin, batches, chunk_of, total};
use crate::tree::{self, CHUNK_BYTES_MAX, File};

const _: () = assert!(
    DEPTH_MAX + 2 <= holdfast_base::tree::DEPTH_MAX,
    "a download adds its own directory"
);
pub(crate) const ROWS: &str = "rows/";
const DATA: &str = "data";
/// These bound the memory for encoding a segment. Chance reaches the first once in ten million segments.
const SEGMENT_ROWS_MAX: u64 = 4_096;
const SEGMENT_TEXT_BYTES_MAX: u64 = 16 << 20;

/// One entry of a tree. In a list, paths ascend by component, so a directory precedes its contents.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Row {
    /// Relative, and in any encoding.
    pub path: Vec<u8>,
    /// Its type and content.
    pub content: Content,
    /// Permission, set-ID and sticky bits.
    pub mode: u32,
    /// Its owner, as the workload sees it.
    pub uid: u32,
    /// Its group, as the workload sees it.
    pub gid: u32,
    /// Modification time: seconds since 1970, and nanoseconds.
    pub modified: (i64, u32),
    /// Extended attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A [`Row`]'s file type and content.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Content {
    /// A regular file's size, and its chunks with their offsets. The rest is holes.
    File(u64, Vec<(u64, Chunk)>),
    /// A directory.
    Directory,
    /// A symlink's target.
    Symlink(Vec<u8>),
    /// Another name for the earlier row with this path.
    HardLink(Vec<u8>),
    /// A named pipe.
    Fifo,
    /// The image's entry at this path is deleted.
    Whiteout,
}

impl Row {
    /// Creates a root-owned entry without a timestamp or attributes.
    pub fn new(path: impl Into<Vec<u8>>, content: Content, mode: u32) -> Self {
        Self {
            path: path.into(),
            content,
            mode,
            uid: 0,
            gid: 0,
            modified: (0, 0),
            attributes: Vec::new(),
        }
    }

    /// The chunks of a regular file, with their offsets.
    pub fn extents(&self) -> &[(u64, Chunk)] {
        match &self.content {
            Content::File(_, extents) => extents,
            _ => &[],
        }
    }

    /// Adds it to a tree's cost, with this much of its data.
    #[doc(hidden)]
    pub fn count(&self, cost: &mut Cost, data_bytes: u64) {
        let attributes = self.attributes.iter().map(|(name, value)| name.len() + value.len());
        let target_bytes = match &self.content {
            Content::Symlink(target) | Content::HardLink(target) => target.len(),
            _ => 0,
        };
        let text_bytes = self.path.len() + target_bytes + attributes.sum::<usize>();
        cost.add(text_bytes, data_bytes, self.extents().len());
    }
}

/// The cost of rows on a disk, where repeated data takes space each time.
#[doc(hidden)]
pub fn cost_of(rows: &[Row]) -> Cost {
    let mut cost = Cost::default();
    for row in rows {
        row.count(
            &mut cost,
            row.extents().iter().map(|(_, chunk)| u64::from(chunk.bytes)).sum(),
        );
    }
    cost
}

/// Finds a path in a sorted list.
pub fn find<'a>(rows: &'a [Row], path: &[u8]) -> Option<&'a Row> {
    rows.get(rows.binary_search_by(|row| compare(&row.path, path)).ok()?)
}

/// Checks that rows form a tree, in which no path leads through a symlink or out of the root. A bucket may have supplied them.
pub fn validate(rows: &[Row]) -> Result<()> {
    let mut validator = Validator::default();
    rows.iter().enumerate().try_for_each(|(at, row)| {
        let is_file =
            |original: &[u8]| find(&rows[..at], original).is_some_and(|row| matches!(row.content, Content::File(..)));
        validator.check(row, is_file)
    })
}

/// Checks rows one after another.
#[derive(Default)]
struct Validator {
    last: Vec<u8>,
    /// The lengths of the prefixes of `last` that are directories.
    directories: Vec<usize>,
    rows: usize,
}

impl Validator {
    fn check(&mut self, row: &Row, is_file: impl Fn(&[u8]) -> bool) -> Result<()> {
        let mut ends = row.path.rsplitn(2, |byte| *byte == b'/');
        let (name, parent) = (ends.next().unwrap_or_default(), ends.next());
        while self
            .directories
            .pop_if(|end| Some(&self.last[..*end]) != parent)
            .is_some()
        {}
        let is_in_order = self.directories.is_empty() == parent.is_none()
            && self.directories.len() < DEPTH_MAX
            && (self.rows == 0 || compare(&self.last, &row.path).is_lt());
        let is_content_valid = match &row.content {
            Content::File(bytes, extents) => {
                let end = extents.iter().try_fold(0, |end, (offset, chunk)| {
                    offset
                        .checked_add(chunk.bytes.into())
                        .filter(|_| *offset >= end && (1..=CHUNK_BYTES_MAX).contains(&chunk.bytes))
                });
                end.is_some_and(|end| end <= *bytes)
            }
            Content::HardLink(original) => is_file(original),
            _ => true,
        };
        if !is_in_order
            || !is_content_valid
            || matches!(name, b"" | b"." | b"..")
            || name.contains(&0)
            || self.rows >= ROWS_MAX
        {
            return Err(Error::Tree(format!(
                "entry {:.200} is malformed or misplaced",
                row.path.escape_ascii().to_string()
            )));
        }
        self.directories
            .extend((row.content == Content::Directory).then_some(row.path.len()));
        self.last.clone_from(&row.path);
        self.rows += 1;
        Ok(())
    }
}

fn ends_segment(row: &Row) -> bool {
    chunk_of(&row.path).digest.0[0] == 0
}

fn encode_segment(segment: Vec<Row>) -> Result<Vec<u8>> {
    let encoded = rkyv::to_bytes::<rkyv::rancor::Error>(&segment);
    Ok(encoded.map_err(|error| Error::Tree(error.to_string()))?.into_vec())
}

/// Splits a list into segments of about 256 rows and encodes them. Boundaries depend only on paths, so a change leaves
/// most segments intact.
pub fn encode(rows: &[Row]) -> impl Iterator<Item = Result<Vec<u8>>> {
    rows.split_inclusive(ends_segment)
        .map(|segment| encode_segment(segment.to_vec()))
}

/// Decodes one segment. The whole list still needs [`validate`].
pub fn decode(segment: &[u8]) -> Result<Vec<Row>> {
    frame::decode_payload(segment).map_err(|error| Error::Tree(error.to_string()))
}

/// Returns about how much memory [`decode`] would take, which can be several times the size of the segment.
pub fn decoded_bytes(segment: &[u8]) -> Result<u64> {
    let mut aligned = rkyv::util::AlignedVec::<16>::new();
    aligned.extend_from_slice(segment);
    let rows = rkyv::access::<rkyv::Archived<Vec<Row>>, rkyv::rancor::Error>(&aligned);
    let rows = rows.map_err(|error| Error::Tree(error.to_string()))?.iter();
    let headers = rows.map(|row| size_of::<Row>() + row.attributes.len() * size_of::<(Vec<u8>, Vec<u8>)>());
    Ok((segment.len() + headers.sum::<usize>()) as u64)
}

/// Groups items, each with a chunk of this size, so that a group is one [`Snapshot::read`].
pub fn read_batches<T>(items: impl IntoIterator<Item = T>, bytes: impl Fn(&T) -> u32) -> Vec<Vec<T>> {
    batches(items, READ_BYTES, bytes)
}

/// A snapshot in the local store, pinned until this value is dropped.
pub struct Written {
    /// Its root and its [`Cost`]. Equal chunks count once.
    pub shard: Shard,
    pub(crate) chunks: BTreeSet<Chunk>,
    /// The chunks of its list.
    pub(crate) rows: Vec<Chunk>,
    /// The nodes that have the chunks which the local store lacks, if it lacks any.
    pub(crate) lenders: Option<Vec<NodeId>>,
    _pin: Pin,
}

impl Writer {
    /// Stores a list whose chunks this writer has added or kept, or that the store has.
    pub fn finish_snapshot(self, rows: &[Row]) -> Result<Written> {
        validate(rows)?;
        self.finish_captured(rows.iter().cloned())
    }

    /// As [`Self::finish_snapshot`], for rows whose hard links are known to be valid. It holds one segment at a time.
    #[doc(hidden)]
    pub fn finish_captured(mut self, rows: impl Iterator<Item = Row>) -> Result<Written> {
        let file = |path: String, chunks| File {
            path,
            modified_ns: 0,
            chunks,
        };
        let (mut files, mut chunks, mut data) = (Vec::new(), BTreeSet::new(), Vec::new());
        let (mut rows, mut validator, mut cost) = (rows.peekable(), Validator::default(), Cost::default());
        let (mut segment, mut stored) = (Vec::new(), Cost::default());
        while let Some(row) = rows.next() {
            validator.check(&row, |_| true)?;
            let (before, own) = (data.len(), row.extents().iter().map(|(_, chunk)| *chunk));
            data.extend(own.filter(|chunk| chunks.insert(*chunk)));
            row.count(&mut cost, total(&data[before..]));
            // Names can be chosen so that none ends a segment.
            let is_full = cost.entries - stored.entries >= SEGMENT_ROWS_MAX
                || cost.text_bytes - stored.text_bytes >= SEGMENT_TEXT_BYTES_MAX;
            if ends_segment(segment.push_mut(row)) || is_full || rows.peek().is_none() {
                let encoded = encode_segment(std::mem::take(&mut segment))?;
                files.push(file(format!("{ROWS}{}", files.len()), self.add(&encoded[..])?));
                stored = cost;
            }
        }
        drop(rows);
        row_bytes(&files)?;
        let (bytes, rows) = (
            cost.bytes(),
            Vec::from_iter(files.iter().flat_map(|file| file.chunks.clone())),
        );
        files.push(file(DATA.to_owned(), data));
        let root = tree::encode(&files, |chunk, data| self.put(chunk, data))?;
        self.flush()?;
        if let Some(missing) = chunks.iter().find(|chunk| !self.keep(**chunk)) {
            return Err(Error::Missing(missing.digest));
        }
        let shard = Shard {
            rank: 0,
            root,
            bytes,
            holders: vec![self.context.node],
        };
        let is_local = self.borrowed.is_empty() || chunks.iter().all(|chunk| self.store.pin_present(&self.pin, *chunk));
        Ok(Written {
            lenders: (!is_local).then_some(self.lenders),
            shard,
            chunks,
            rows,
            _pin: self.pin,
        })
    }
}

pub(crate) fn row_bytes(segments: &[File]) -> Result<u64> {
    Some(segments.iter().map(|file| total(&file.chunks)).sum())
        .filter(|bytes| *bytes <= ROW_BYTES_MAX)
        .ok_or_else(|| Error::Tree(format!("more than {} MiB of names and attributes", ROW_BYTES_MAX >> 20)))
}

/// A snapshot that is being read from its holders.
pub struct Snapshot {
    pub(crate) fetcher: Fetcher,
    /// Its root, size and holders.
    pub shard: Shard,
    /// Its entries, validated.
    pub rows: Vec<Row>,
    pub(crate) memory: Share,
}

impl Snapshot {
    /// Returns the verified data of one of [`read_batches`], back to back.
    pub async fn read(&self, chunks: Vec<Chunk>) -> Result<Bytes> {
        read_with_retries(&self.fetcher, &self.shard.holders, chunks).await
    }

    /// Counts its list towards the memory for copies, before a client may hold it.
    #[doc(hidden)]
    pub fn admit_copy(&mut self) -> std::io::Result<()> {
        Ok(self.memory.move_to(&holdfast_base::share::COPY_MEMORY)?)
    }

    /// Begins to fill the placeholders that a restore of this snapshot of `volume` has created. Blocks.
    #[doc(hidden)]
    pub fn fill(
        &self,
        volume: LeaseId,
        directory: &Path,
        placeholders: Vec<Placeholder>,
        memory: Share,
    ) -> std::io::Result<()> {
        let origin = Origin {
            tenant: self.fetcher.tenant.clone(),
            volume,
            lease: self.fetcher.lease(),
            root: self.shard.root,
        };
        self.fetcher.unlist();
        Fill::create(&self.fetcher.context, directory, origin, placeholders, memory)
    }

    /// Marks the transfer as complete. Otherwise it is listed as cancelled.
    pub fn finish(&self) {
        drop(self.fetcher.finish(Ok(())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `directory/`, `symlink>target`, `link=original` and plain file names.
    fn rows(list: &str) -> Vec<Row> {
        let row = |word: &str| match (word.strip_suffix('/'), word.split_once('>'), word.split_once('=')) {
            (Some(path), ..) => Row::new(path, Content::Directory, 0o755),
            (_, Some((path, target)), _) => Row::new(path, Content::Symlink(target.into()), 0o777),
            (.., Some((path, original))) => Row::new(path, Content::HardLink(original.into()), 0o644),
            _ => Row::new(word, Content::File(9, vec![(4, chunk_of(b"data"))]), 0o4755),
        };
        list.split(' ').map(row).collect()
    }

    #[test]
    fn only_a_tree_is_valid() {
        validate(&rows("a/ a/b/ a/b/c a/b-c a/d=a/b/c a.b>/etc")).unwrap();
        for list in [
            "a/b",
            "/a",
            "../",
            "a/ a/../",
            "a>/etc a/passwd",
            "a>/etc a/",
            "b a",
            "a=/etc/shadow",
            "a>x b=a",
            "a\0",
        ] {
            assert!(validate(&rows(list)).is_err(), "{list}");
        }
    }

    #[test]
    fn the_stored_format_does_not_change() {
        let mut list = rows("a/ a/b a/c=a/b a/d>b");
        list.extend([Row::new("e", Content::Fifo, 0o600), Row::new("f", Content::Whiteout, 0)]);
        (list[1].uid, list[1].gid, list[1].modified) = (1, 2, (-3, 4));
        list[1].attributes.push(("user.a".into(), "b".into()));
        let segment = encode(&list).next().unwrap().unwrap();
        assert_eq!(decode(&segment).unwrap(), list);
        assert_eq!(
            chunk_of(&segment).digest.to_string(),
            "deeeaec269d54c435e3785304f259f0754cc44ed4eb9940d9a0eaa32590d05fc"
        );
    }
}
