//! The union of a checkpoint's shards as one rank gets it, and the requests that fetch its data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::checkpoint::{Chunk, KEPT, Shard, ShardedCheckpoint};
use holdfast_proto::id::NodeId;

use crate::error::{Error, Result};
use crate::fetch::{Fetcher, READ_CONCURRENCY};
use crate::metadata::{self, Metadata, Row};
use crate::names::{INCOMPLETE, is_within};
use crate::rdma::READ_BYTES;
use crate::store::{batches, total};
use crate::tree::{self, File, MergedFile, is_hole};

/// A chunk and where it belongs.
#[derive(Clone)]
pub(crate) struct Part {
    pub(crate) file: usize,
    pub(crate) offset: u64,
    pub(crate) chunk: Chunk,
}

/// One request's worth of a checkpoint.
pub(crate) struct Batch {
    pub(crate) holders: Vec<NodeId>,
    pub(crate) parts: Vec<Part>,
}

impl Batch {
    pub(crate) async fn fetch(self, fetcher: &Fetcher) -> Result<(Vec<Part>, bytes::Bytes)> {
        let data = fetcher
            .data(&self.holders, self.parts.iter().map(|part| part.chunk).collect())
            .await?;
        Ok((self.parts, data))
    }
}

pub(crate) struct Layout {
    pub(crate) files: Vec<MergedFile>,
    /// Metadata by path, with the rank of the shard that supplies it. Shards from earlier releases have no metadata.
    pub(crate) rows: BTreeMap<String, (u32, Row)>,
    pub(crate) owner: Option<u32>,
    /// Paths at which one shard has a symlink, and another has a different symlink or a file.
    pub(crate) differing_links: BTreeSet<String>,
}

async fn read_shard(fetcher: &Fetcher, shard: Shard) -> Result<(u32, Vec<File>, Metadata)> {
    let (mut files, ..) = fetcher.tree(&shard).await?;
    let metadata = read_metadata(fetcher, &shard, &files).await?;
    files.pop_if(|file| file.path == metadata::PATH);
    Ok((shard.rank, files, metadata))
}

async fn read_metadata(fetcher: &Fetcher, shard: &Shard, files: &[File]) -> Result<Metadata> {
    let Some(stored) = files.last().filter(|file| file.path == metadata::PATH) else {
        return Ok(Metadata::default());
    };
    if total(&stored.chunks) > tree::LIST_BYTES_MAX {
        return Err(Error::Tree("its metadata is larger than 1 GiB".to_owned()));
    }
    let mut data = Vec::new();
    for batch in batches(stored.chunks.clone(), READ_BYTES, |chunk| chunk.bytes) {
        data.extend_from_slice(&fetcher.read(&shard.holders, batch).await?);
    }
    Metadata::decode(&data)
}

fn differing_links<'a>(shards: impl Iterator<Item = &'a Metadata>) -> BTreeSet<String> {
    let mut first = BTreeMap::new();
    let rows = shards.flat_map(|metadata| &metadata.rows);
    rows.filter(|row| *first.entry(&row.path).or_insert(&row.link) != &row.link)
        .map(|row| row.path.clone())
        .collect()
}

/// Moves these directories to [`INCOMPLETE`], where each replaces an earlier try at the same save.
fn set_aside(directories: &[String], files: &mut Vec<File>, metadata: &mut Metadata) {
    let relocate = |path: &mut String| {
        let is_replaced = path
            .strip_prefix(INCOMPLETE)
            .is_some_and(|rest| is_within(rest, directories))
            || directories
                .iter()
                .any(|directory| format!("{INCOMPLETE}{directory}").starts_with(&format!("{path}/")));
        if is_within(path, directories) {
            path.insert_str(0, INCOMPLETE);
        }
        !is_replaced
    };
    files.retain_mut(|file| relocate(&mut file.path));
    metadata.rows.retain_mut(|row| relocate(&mut row.path));
    // The directories above a save get its owner and mode, so that the job can delete it.
    let mut parents = Vec::new();
    for row in &metadata.rows {
        if directories
            .iter()
            .any(|directory| row.path.strip_prefix(INCOMPLETE) == Some(directory))
        {
            let paths = row
                .path
                .rmatch_indices('/')
                .skip(1)
                .map(|(end, _)| row.path[..=end].to_owned());
            parents.extend(paths.map(|path| Row { path, ..row.clone() }));
        }
    }
    metadata.rows.extend(parents);
}

/// Returns the free space to reserve for a shard, given each file's size and whether it is superseded. Older steps are
/// freed only when no retained checkpoint includes them, so `KEPT` more steps must fit.
pub(crate) fn headroom(sizes: impl Iterator<Item = (u64, bool)> + Clone) -> u64 {
    let newest: u64 = sizes
        .clone()
        .filter(|(_, superseded)| !superseded)
        .map(|(bytes, _)| bytes)
        .sum();
    newest * KEPT as u64 * u64::from(sizes.into_iter().any(|(_, superseded)| superseded))
}

/// The [`headroom`] of a stored shard.
pub(crate) async fn headroom_of(fetcher: &Fetcher, shard: &Shard, files: &[File]) -> Result<u64> {
    let metadata = read_metadata(fetcher, shard, files).await?;
    let older: BTreeSet<_> = metadata
        .rows
        .iter()
        .filter(|row| row.superseded)
        .map(|row| &row.path)
        .collect();
    Ok(headroom(
        files
            .iter()
            .map(|file| (total(&file.chunks), older.contains(&file.path))),
    ))
}

impl Layout {
    /// Reads the layout for rank `own`. `run` is the run directory to restore into, or `None` for a download.
    pub(crate) async fn read(
        fetcher: &Fetcher,
        checkpoint: &ShardedCheckpoint,
        own: u32,
        run: Option<&Path>,
    ) -> Result<Self> {
        let shards = stream::iter(checkpoint.shards.clone()).map(|shard| read_shard(fetcher, shard));
        let mut shards: Vec<_> = shards.buffered(READ_CONCURRENCY).try_collect().await?;
        for (_, files, metadata) in &mut shards {
            set_aside(checkpoint.incomplete(), files, metadata);
        }
        let (mut lists, mut rows, mut owner) = (Vec::new(), BTreeMap::new(), None);
        let differing_links = differing_links(shards.iter().map(|(_, _, metadata)| metadata));
        for (rank, files, mut metadata) in shards {
            run.into_iter().for_each(|run| metadata.move_to(run));
            for row in metadata.rows {
                if rank == own || !rows.contains_key(&row.path) {
                    rows.insert(row.path.clone(), (rank, row));
                }
            }
            owner = owner.or(metadata.owner);
            lists.push((rank, files));
        }
        let mut files = tree::union(lists, own);
        // One rank may have a symlink where another has a file.
        files.retain(|merged| rows.get(&merged.file.path).is_none_or(|(_, row)| row.is_file()));
        Ok(Self {
            files,
            rows,
            owner,
            differing_links,
        })
    }

    /// Removes the entries of older steps, except those that `should_keep` selects.
    pub(crate) fn omit_superseded(&mut self, should_keep: impl Fn(u32, &Row) -> bool) {
        let is_kept = |(rank, row): &(u32, Row)| !row.superseded || should_keep(*rank, row);
        self.files
            .retain(|merged| self.rows.get(&merged.file.path).is_none_or(is_kept));
        self.rows.retain(|_, row| is_kept(row));
    }

    /// Returns `(original, link)` for each additional hard link to a file.
    pub(crate) fn hard_links(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut first = BTreeMap::new();
        self.files.iter().filter_map(move |MergedFile { file, .. }| {
            let (rank, row) = self.rows.get(&file.path)?;
            let original = *first
                .entry((rank, row.hard_link?, &file.chunks))
                .or_insert(file.path.as_str());
            (original != file.path).then_some((original, file.path.as_str()))
        })
    }

    /// Returns the data as batches in file order, without holes.
    pub(crate) fn batches(&self, fetcher: &Fetcher, checkpoint: &ShardedCheckpoint) -> Vec<Batch> {
        let mut all = Vec::new();
        for shard in &checkpoint.shards {
            let mut parts = Vec::new();
            for (file, merged) in self
                .files
                .iter()
                .enumerate()
                .filter(|(_, merged)| merged.rank == shard.rank)
            {
                let mut offset = 0;
                for &chunk in &merged.file.chunks {
                    parts.extend((!is_hole(&chunk)).then_some(Part { file, offset, chunk }));
                    offset += u64::from(chunk.bytes);
                }
            }
            all.extend(
                batches(parts, READ_BYTES, |part| part.chunk.bytes)
                    .into_iter()
                    .map(|parts| Batch {
                        holders: shard.holders.clone(),
                        parts,
                    }),
            );
        }
        let parts = all.iter().flat_map(|batch: &Batch| &batch.parts);
        let bytes = parts.map(|part| u64::from(part.chunk.bytes)).sum();
        fetcher.report(|transfer| transfer.total_bytes = bytes);
        all
    }
}
