//! Streams a checkpoint as a tar archive, without staging it on disk.

use std::io;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::checkpoint::ShardedCheckpoint;
use tokio::sync::mpsc;

use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::restore::{Batch, layout};
use crate::store::total;
use crate::tree::{File, Merged};

const BLOCK_BYTES: u64 = 512;
/// Pieces that wait for a slow client.
const QUEUE: usize = 8;

type Sender = mpsc::Sender<Result<Bytes>>;

pub(crate) async fn archive(
    fetcher: Fetcher,
    checkpoint: &ShardedCheckpoint,
    rank: u32,
) -> Result<BoxStream<'static, Result<Bytes>>> {
    let (files, batches) = layout(&fetcher, checkpoint, rank).await?;
    let (sender, mut receiver) = mpsc::channel(QUEUE);
    fetcher.context.runtime.clone().spawn(async move {
        if let Err(error) = fetcher.finish(send(&fetcher, files, batches, &sender).await) {
            // The client may be gone.
            let _ = sender.send(Err(error)).await;
        }
    });
    Ok(stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
}

fn header(file: &File) -> io::Result<Bytes> {
    let (mut builder, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
    header.set_size(total(&file.chunks));
    header.set_mode(0o644);
    header.set_mtime(file.modified_ns / 1_000_000_000);
    // The builder adds the extension for long names. The data follows separately.
    builder.append_data(&mut header, &file.path, io::empty())?;
    Ok(std::mem::take(builder.get_mut()).into())
}

async fn send(fetcher: &Fetcher, files: Vec<Merged>, batches: Vec<Batch>, sender: &Sender) -> Result<()> {
    let put = |bytes: Bytes| async move { sender.send(Ok(bytes)).await.map_err(|_| Error::Disconnected) };
    let zeros = |count: u64| Bytes::from(vec![0; count as usize]);
    // One at a time: a read that waited for a stalled client would keep its slot from replication.
    let mut reads = stream::iter(batches).then(|batch| batch.fetch(fetcher)).boxed();
    let mut data = Bytes::new();
    for Merged { file, .. } in files {
        put(header(&file).map_err(Error::at(file.path.as_ref()))?).await?;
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
