//! Exports a checkpoint for downloads and mirrors: lists its files, and streams them as a tar archive without staging
//! it on disk. Also finds the files of a run that are unchanged since their restore.
//!
//! A `Row` is the metadata of one file, directory or symlink, such as its mode and link target.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::checkpoint::ShardedCheckpoint;
use holdfast_proto::id::{Digest, LeaseId, TenantId};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout::{Batch, Layout};
use crate::metadata::Row;
use crate::native;
use crate::record::{Origin, Record};
use crate::store::pack::encode_table;
use crate::store::{chunk_of, total};
use crate::tree::{CHUNK_BYTES_MAX, File, is_hole};

const BLOCK_BYTES: u64 = 512;
/// Buffers queued for a slow client.
const QUEUE: usize = 8;

type Sender = mpsc::Sender<Result<Bytes>>;

/// A file, directory or symlink of a checkpoint. Mirrors store these as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Entry {
    /// Directory paths end in `/`.
    pub path: String,
    /// Permission bits.
    pub mode: u32,
    /// A file's size.
    pub bytes: u64,
    /// A file's modification time, in nanoseconds since 1970.
    pub modified_ns: u64,
    /// The hash of a file's list of chunks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
    /// A symlink's target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
}

/// The union of a checkpoint's shards, before any file has been read.
pub struct Contents {
    fetcher: Fetcher,
    checkpoint: ShardedCheckpoint,
    layout: Layout,
}

impl Engine {
    /// Lists the files that `rank` would restore. If `run` is given, absolute symlinks into the original run directory
    /// are rewritten to point into `run`.
    pub fn contents(
        &self,
        lease: LeaseId,
        tenant: TenantId,
        checkpoint: ShardedCheckpoint,
        rank: u32,
        run: Option<PathBuf>,
    ) -> BoxFuture<'_, Result<Contents>> {
        Box::pin(async move {
            let fetcher = Fetcher::new(&self.context, lease, &tenant, "download").await?;
            let layout = Layout::read(&fetcher, &checkpoint, rank, run.as_deref()).await?;
            Ok(Contents {
                fetcher,
                checkpoint,
                layout,
            })
        })
    }

    /// Returns the inodes of a run's entries that are unchanged since the restore. Each maps to the rank whose shard
    /// supplied it to all ranks, or to `None` if the entry is this rank's own. Blocks.
    #[must_use]
    pub fn restored_copies(&self, run: &Path) -> BTreeMap<u64, Option<u32>> {
        let (platform, directory) = (&self.context.platform, run.join(CHECKPOINTS_DIR));
        // A `stamp` is a file's fingerprint, which changes whenever its content may have. `access` returns an entry's
        // mode and owner, and its inode number.
        let unchanged = |(path, (stamp, origin)): (String, (u64, Origin))| {
            let (_, inode) = platform.access(&directory, &path)?;
            let shard = if let Origin::Shared(rank) = origin {
                Some(rank)
            } else {
                None
            };
            (platform.stat(&directory, &path).ok()?.stamp == stamp).then_some((inode, shard))
        };
        Record::load(&*self.context.disk, run)
            .restored
            .into_iter()
            .filter_map(unchanged)
            .collect()
    }
}

impl Contents {
    /// Leaves out the files of training steps that a later saved step supersedes.
    pub fn omit_older_steps(&mut self) {
        self.layout.omit_superseded(|_, _| false);
    }

    /// Returns the paths whose contents differ between ranks.
    #[must_use]
    pub fn differing(&self) -> Vec<String> {
        let Layout {
            files,
            rows,
            differing_links,
            ..
        } = &self.layout;
        let files = files
            .iter()
            .filter(|merged| merged.differs)
            .map(|merged| &merged.file.path);
        files
            .chain(differing_links.iter().filter(|path| rows.contains_key(*path)))
            .cloned()
            .collect()
    }

    /// Lists the files, and then the directories and symlinks.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        let Layout { files, rows, .. } = &self.layout;
        let files = files.iter().map(|merged| &merged.file).map(|file| Entry {
            path: file.path.clone(),
            mode: mode_of(rows.get(&file.path).map(|(_, row)| row)),
            bytes: total(&file.chunks),
            modified_ns: file.modified_ns,
            digest: Some(chunk_of(&encode_table(&file.chunks)).digest),
            link: None,
        });
        let others = rows.values().filter(|(_, row)| !row.is_file()).map(|(_, row)| Entry {
            path: row.path.clone(),
            mode: mode_of(Some(row)),
            link: row.link.clone(),
            ..Entry::default()
        });
        files.chain(others).collect()
    }

    /// Streams the wanted paths as a tar archive.
    pub fn into_archive(self, is_wanted: impl Fn(&str) -> bool) -> BoxStream<'static, Result<Bytes>> {
        let Self {
            fetcher,
            checkpoint,
            mut layout,
        } = self;
        layout.files.retain(|merged| is_wanted(&merged.file.path));
        layout.rows.retain(|path, _| is_wanted(path));
        let batches = layout.batches(&fetcher, &checkpoint);
        let (sender, mut receiver) = mpsc::channel(QUEUE);
        fetcher.context.runtime.clone().spawn(async move {
            if let Err(error) = fetcher.finish(send(&fetcher, layout, batches, &sender).await) {
                // The client may be gone.
                let _ = sender.send(Err(error)).await;
            }
        });
        stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
    }
}

fn mode_of(row: Option<&Row>) -> u32 {
    row.and_then(|row| row.access)
        .map_or(0o644, |access| access.mode & 0o777)
}

fn header(file: &File, row: Option<&Row>) -> io::Result<Bytes> {
    let (mut builder, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
    header.set_size(total(&file.chunks));
    let mode = mode_of(row);
    header.set_mode(mode);
    header.set_mtime(file.modified_ns / 1_000_000_000);
    // The builder adds the extension for long names. The data follows separately.
    if let Some(target) = row.and_then(|row| row.link.as_ref()) {
        header.set_entry_type(tar::EntryType::Symlink);
        builder.append_link(&mut header, native::path(&file.path), native::path(target))?;
    } else {
        if file.path.ends_with('/') {
            header.set_entry_type(tar::EntryType::Directory);
            // Give the owner full access. The default mode, 0o644, would make a directory impossible to enter.
            header.set_mode(mode | 0o700);
        }
        builder.append_data(&mut header, native::path(&file.path), io::empty())?;
    }
    Ok(std::mem::take(builder.get_mut()).into())
}

async fn send(fetcher: &Fetcher, layout: Layout, batches: Vec<Batch>, sender: &Sender) -> Result<()> {
    let put = |bytes: Bytes| async move { sender.send(Ok(bytes)).await.map_err(|_| Error::Disconnected) };
    let zeros = |count: u64| Bytes::from(vec![0; count as usize]);
    // Fetch sequentially: a read in flight behind a stalled client would hold a slot that replication needs.
    let mut reads = stream::iter(batches).then(|batch| batch.fetch(fetcher)).boxed();
    let (mut data, hole) = (Bytes::new(), zeros(CHUNK_BYTES_MAX.into()));
    let modified_ns = layout
        .files
        .iter()
        .map(|merged| merged.file.modified_ns)
        .max()
        .unwrap_or(0);
    let mut files: Vec<_> = layout.files.into_iter().map(|merged| merged.file).collect();
    // Symlinks come after the files, so that nothing is unpacked through one.
    for (_, row) in layout.rows.values().filter(|(_, row)| !row.is_file()) {
        files.push(File {
            path: row.path.clone(),
            modified_ns,
            chunks: Vec::new(),
        });
    }
    for file in files {
        let row = layout.rows.get(&file.path).map(|(_, row)| row);
        put(header(&file, row).map_err(Error::at(file.path.as_ref()))?).await?;
        for chunk in &file.chunks {
            if is_hole(chunk) {
                put(hole.slice(..chunk.bytes as usize)).await?;
                continue;
            }
            // Batches hold whole chunks in this same order, so `data` either starts with this chunk or is empty.
            if data.len() < chunk.bytes as usize {
                (_, data) = reads.try_next().await?.ok_or(Error::Missing(chunk.digest))?;
            }
            put(data.split_to(chunk.bytes as usize)).await?;
        }
        // Tar pads each file to a whole block, and ends with two empty blocks.
        put(zeros(total(&file.chunks).wrapping_neg() % BLOCK_BYTES)).await?;
    }
    put(zeros(2 * BLOCK_BYTES)).await
}
