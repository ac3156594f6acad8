//! Streams a checkpoint as a tar archive, without staging it on disk.

use std::io;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::checkpoint::ShardedCheckpoint;
use tokio::sync::mpsc;

use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::layout::{Batch, Layout};
use crate::metadata::Row;
use crate::store::total;
use crate::tree::File;

const BLOCK_BYTES: u64 = 512;
/// Pieces that wait for a slow client.
const QUEUE: usize = 8;

type Sender = mpsc::Sender<Result<Bytes>>;

pub(crate) async fn archive(
    fetcher: Fetcher,
    checkpoint: &ShardedCheckpoint,
    rank: u32,
    all_steps: bool,
) -> Result<BoxStream<'static, Result<Bytes>>> {
    let mut layout = Layout::read(&fetcher, checkpoint, rank, None).await?;
    layout.omit_superseded(|_, _| all_steps);
    let batches = layout.batches(&fetcher, checkpoint);
    let (sender, mut receiver) = mpsc::channel(QUEUE);
    fetcher.context.runtime.clone().spawn(async move {
        if let Err(error) = fetcher.finish(send(&fetcher, layout, batches, &sender).await) {
            // The client may be gone.
            let _ = sender.send(Err(error)).await;
        }
    });
    Ok(stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
}

fn header(file: &File, row: Option<&Row>) -> io::Result<Bytes> {
    let (mut builder, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
    header.set_size(total(&file.chunks));
    let mode = row
        .and_then(|row| row.access)
        .map_or(0o644, |access| access.mode & 0o777);
    header.set_mode(mode);
    header.set_mtime(file.modified_ns / 1_000_000_000);
    // The builder adds the extension for long names. The data follows separately.
    if let Some(target) = row.and_then(|row| row.link.as_ref()) {
        header.set_entry_type(tar::EntryType::Symlink);
        builder.append_link(&mut header, &file.path, target)?;
    } else {
        if file.path.ends_with('/') {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_mode(mode | 0o700);
        }
        builder.append_data(&mut header, &file.path, io::empty())?;
    }
    Ok(std::mem::take(builder.get_mut()).into())
}

async fn send(fetcher: &Fetcher, layout: Layout, batches: Vec<Batch>, sender: &Sender) -> Result<()> {
    let put = |bytes: Bytes| async move { sender.send(Ok(bytes)).await.map_err(|_| Error::Disconnected) };
    let zeros = |count: u64| Bytes::from(vec![0; count as usize]);
    // One at a time: a read that waited for a stalled client would keep its slot from replication.
    let mut reads = stream::iter(batches).then(|batch| batch.fetch(fetcher)).boxed();
    let mut data = Bytes::new();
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
            if data.len() < chunk.bytes as usize {
                (_, data) = reads.try_next().await?.ok_or(Error::Missing(chunk.digest))?;
            }
            put(data.split_to(chunk.bytes as usize)).await?;
        }
        put(zeros(total(&file.chunks).wrapping_neg() % BLOCK_BYTES)).await?;
    }
    put(zeros(2 * BLOCK_BYTES)).await
}
