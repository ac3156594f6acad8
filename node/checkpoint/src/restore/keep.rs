//! Reuses the large files of a lease's previous run on this node, so that a surviving rank need not rewrite them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use holdfast_executor::assignment::RunKey;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{CLAIM_FILE, EXIT_FILE};
use holdfast_proto::id::LeaseId;

use crate::context::Context;
use crate::fetch::READ_CONCURRENCY;
use crate::placeholder::{Description, Placeholder};
use crate::platform::{at_entry, describe, open_beneath};
use crate::store::verified::Content;
use crate::store::{PACK_BYTES, Store, batches, chunk_of, total};
use crate::tree::{self, CHUNK_BYTES_MAX, Extent, chunks_of};

/// The last launched run of a lease on this node, if all its processes have ended. Blocks.
pub(super) fn last_run(context: &Context, lease: LeaseId) -> Option<PathBuf> {
    let runs = context.disk.list(&context.runs).ok()?.into_iter().filter_map(|name| {
        let key: RunKey = name.strip_prefix("lease-")?.parse().ok()?;
        Some((key, context.runs.join(name))).filter(|(_, run)| key.lease == lease && run.join(CLAIM_FILE).exists())
    });
    runs.max()
        .map(|(_, run)| run)
        .filter(|run| run.join(EXIT_FILE).exists())
}

/// Returns the change stamp of a file in `run`, if its content matches the checkpoint exactly.
pub(crate) async fn verify(context: &Context, store: &Store, run: &Path, wanted: &tree::File) -> Option<u64> {
    let (directory, path) = (run.join(CHECKPOINTS_DIR), wanted.path.clone());
    let open = move || open_beneath(&directory, &path).and_then(|file| Ok((file.metadata()?, Arc::new(file))));
    let (found, file) = context.runtime.blocking(open).await.ok()?;
    // A second link makes it a placeholder, or a file that something else can write.
    if !found.is_file() || found.nlink() != 1 || found.len() != total(&wanted.chunks) {
        return None;
    }
    let check = |extents: Vec<Extent>| {
        let file = file.clone();
        context.runtime.blocking(move || {
            let mut buffer = vec![0; CHUNK_BYTES_MAX as usize];
            extents.iter().all(|Extent { offset, chunk }| {
                let data = &mut buffer[..chunk.bytes as usize];
                file.read_exact_at(data, *offset).is_ok() && chunk_of(data) == *chunk
            })
        })
    };
    // A capture has hashed the same ranges.
    let mut parts = batches(tree::extents(wanted.chunks.clone()), PACK_BYTES, |extent| {
        extent.chunk.bytes
    });
    let now_ms = context.clock.wall_ms();
    parts.retain(|extents| {
        let content = Content::range(extents[0].offset, &chunks_of(extents));
        !store.verified.has(&found, content, now_ms)
    });
    let is_intact = stream::iter(parts)
        .map(check)
        .buffer_unordered(READ_CONCURRENCY)
        .all(std::future::ready);
    is_intact.await.then(|| describe(String::new(), &found).stamp)
}

/// Moves a verified file to `target`. It leaves a placeholder, because `cp` reads the old run until the new one is launched.
pub(super) fn take(
    run: &Path,
    stamp: u64,
    target: &Path,
    description: &Description,
    wanted: &tree::File,
) -> io::Result<()> {
    at_entry(&run.join(CHECKPOINTS_DIR), &wanted.path, |path| {
        let found = path.symlink_metadata()?;
        if describe(String::new(), &found).stamp != stamp {
            return Err(io::Error::other("it has changed"));
        }
        fs::rename(path, target)?;
        // Its owner and mode are set through this path, so it must not have become a symlink in between.
        if !target
            .symlink_metadata()
            .is_ok_and(|moved| moved.is_file() && moved.ino() == found.ino())
        {
            return Err(io::Error::other("it was replaced"));
        }
        let file = File::create_new(path)?;
        Placeholder::create(run, &file, description, &wanted.chunks)?;
        fchown(&file, Some(found.uid()), Some(found.gid()))?;
        file.set_permissions(fs::Permissions::from_mode(found.mode() & 0o777))?;
        file.set_modified(found.modified()?)
    })
}
