//! Writes the union of a checkpoint's shards into a run's directory, before its workload starts.
//!
//! - A *shard* is one rank's part of a checkpoint; its *holders* are the nodes that store a replica.
//! - A *row* is the metadata of one file, directory or link in a shard, such as its mode and owner.
//! - A *superseded* row belongs to an older training step, and may be omitted if disk space is short.
//! - A *shortcut* avoids writing a large file: it is fetched on first open, or reused from this node's previous run.
//!
//! Nothing is fsynced or renamed: a run starts only if the daemon that restored it reports success.

mod defer;
pub(crate) mod keep;
pub(crate) mod prefetch;
mod recover;
mod shortcuts;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::checkpoint::ShardedCheckpoint;
use holdfast_proto::id::{Fence, LeaseId};
use holdfast_storage::disk::Open;
use holdfast_storage::machine::State;

use self::shortcuts::Shortcuts;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::extract::extract;
use crate::fetch::Fetcher;
use crate::layout::Layout;
use crate::native;
use crate::placeholder::fill;
use crate::record::{Origin, Record};
use crate::store::{Store, total};
use crate::tree::{MergedFile, is_hole};

/// Attempts, a second apart: long enough for holders to repair a corrupt shard or declare it lost.
const RESTORE_ATTEMPTS_MAX: u32 = 15;

/// Restores the lease's newest checkpoint. The state machine keeps that checkpoint fixed until all ranks have started.
pub(crate) async fn restore(context: &Arc<Context>, lease: LeaseId, fence: Fence, run: &Path) -> Result<()> {
    // This node's rank and the number of ranks. `None` once the lease ends, or its placement is replaced or abandoned
    // (`given_up`).
    let rank = |state: &State| {
        let placement = state
            .leases
            .get(&lease)
            .filter(|lease| lease.end_reason().is_none())?
            .placement
            .as_ref()?;
        let member = placement
            .member(context.node)
            .filter(|_| placement.token == fence.token && !placement.given_up)?;
        Some((member.allocation.rank, placement.members.len() as u32))
    };
    let try_once = || async {
        let Some(set) = context.state().checkpoints_of(lease).cloned() else {
            return Ok(());
        };
        let Some(checkpoint) = set.list.last() else {
            return Ok(());
        };
        let rank = rank(&context.state()).ok_or(Error::Fenced)?;
        let fetcher = Fetcher::new(context, lease, &set.tenant, "restore").await?;
        fetcher.finish(write(&fetcher, checkpoint, rank, run).await)
    };
    let with_retries = async {
        crate::attach::wait(context).await;
        Box::pin(recover::recover(context, lease, fence)).await;
        for _ in 1..RESTORE_ATTEMPTS_MAX {
            match try_once().await {
                // Transient: a replica may be repaired or come back. `Alone` means that no other node can supply one.
                Err(Error::Missing(_) | Error::Corrupt(_) | Error::Peer(..) | Error::Alone) => {
                    context.runtime.sleep(1_000).await
                }
                result => return result,
            }
        }
        try_once().await
    };
    context
        .run_while(|state| rank(state).is_some(), with_retries)
        .await
        .unwrap_or(Err(Error::Fenced))
}

/// Writes one rank's view of `checkpoint` into `run`: the directory tree, then file data, then metadata.
pub(crate) async fn write(
    fetcher: &Fetcher,
    checkpoint: &ShardedCheckpoint,
    (rank, ranks): (u32, u32),
    run: &Path,
) -> Result<()> {
    let context = &fetcher.context;
    let mut layout = Layout::read(fetcher, checkpoint, rank, Some(run)).await?;
    let mut shortcuts = Box::pin(Shortcuts::find(fetcher, checkpoint, &layout, (rank, ranks), run)).await;
    let has_free_space = |bytes| {
        let (store, directory) = (fetcher.store.clone(), run.to_owned());
        context.blocking(move |context| context.check_free_space(&store, &directory, bytes).is_ok())
    };
    let has_superseded = layout.rows.values().any(|(_, row)| row.superseded);
    // Leave half of the free space for future steps. At least one rank keeps each older shard, and saves it again.
    if has_superseded && !has_free_space(2 * shortcuts.space_needed(&layout, &fetcher.store)).await {
        layout.omit_superseded(|shard, row| shard % ranks == rank || !row.is_file());
    }
    let files = layout.files.len();
    if !has_free_space(shortcuts.space_needed(&layout, &fetcher.store)).await {
        layout.omit_superseded(|_, _| false);
    }
    let omitted_superseded = layout.files.len() < files;
    let mut batches = layout.batches(fetcher, checkpoint);
    let target = Arc::new((run.join(CHECKPOINTS_DIR), layout));
    let (shared, store, directory, owned) = (target.clone(), fetcher.store.clone(), run.to_owned(), context.clone());
    let created = context.blocking(move |context| {
        create(
            context,
            &store,
            &shared.0,
            &shared.1,
            shortcuts.space_needed(&shared.1, &store),
        )?;
        if context.platform.is_native() {
            shortcuts
                .apply(&shared.1, &directory)
                .and_then(|()| fill::watch(&owned, &directory))
                .map_err(Error::at(&directory))?;
        }
        Ok::<_, Error>(shortcuts)
    });
    let shortcuts = created.await?;
    batches.retain_mut(|batch| {
        batch.parts.retain(|part| !shortcuts.covers(&target.1.files[part.file]));
        !batch.parts.is_empty()
    });
    fetcher.report(|transfer| transfer.total_bytes = shortcuts.bytes_to_write(&target.1));
    let paths = target
        .1
        .files
        .iter()
        .map(|merged| target.0.join(native::path(&merged.file.path)));
    extract(fetcher, paths.collect(), batches).await?;
    let (run, owner) = (run.to_owned(), context.state().sandbox_uid(&fetcher.tenant));
    context
        .blocking(move |context| {
            set_metadata(context, &target.0, &target.1, owner)?;
            let was_in_use = |path: &str| target.1.rows.get(path).is_some_and(|(_, row)| row.was_in_use());
            record(
                context,
                &run,
                origins(&target.1, rank, ranks),
                was_in_use,
                omitted_superseded,
            )
        })
        .await
}

/// Starts from an empty directory, so that no path leads through a symlink.
fn create(context: &Context, store: &Store, directory: &Path, layout: &Layout, bytes: u64) -> Result<()> {
    let disk = &context.disk;
    let emptied = disk.create_dir(directory).and_then(|()| disk.remove_all(directory));
    emptied
        .and_then(|()| disk.create_dir(directory))
        .map_err(Error::at(directory))?;
    context.check_free_space(store, directory, bytes)?;
    for (_, row) in layout.rows.values().filter(|(_, row)| !row.is_file()) {
        disk.create_dir(&row.directory(directory))
            .map_err(Error::at(row.path.as_ref()))?;
    }
    for merged in &layout.files {
        let path = directory.join(native::path(&merged.file.path));
        disk.create_dir(path.parent().unwrap_or(directory))
            .and_then(|()| disk.open(&path, Open::Create))
            .and_then(
                |file| match file.native().filter(|_| merged.file.chunks.last().is_some_and(is_hole)) {
                    Some(file) => file.set_len(total(&merged.file.chunks)),
                    None => Ok(()),
                },
            )
            .map_err(Error::at(&path))?;
    }
    Ok(())
}

/// Restores modification times, owners, links, modes and extended attributes.
fn set_metadata(context: &Context, directory: &Path, layout: &Layout, sandbox: Option<u32>) -> Result<()> {
    let platform = &context.platform;
    for MergedFile { file, .. } in &layout.files {
        let path = directory.join(native::path(&file.path));
        platform
            .set_modified(&path, file.modified_ns)
            .map_err(Error::at(&path))?;
        if let Some(uid) = layout
            .owner
            .or(sandbox)
            .filter(|_| rustix::process::geteuid().is_root())
        {
            platform.set_owner(&path, uid).map_err(Error::at(&path))?;
        }
    }
    for (original, name) in layout.hard_links() {
        let path = directory.join(native::path(name));
        std::fs::remove_file(&path)
            .and_then(|()| std::fs::hard_link(directory.join(native::path(original)), &path))
            .map_err(Error::at(&path))?;
    }
    // Children first, because a directory may be read-only.
    for (_, row) in layout.rows.values().rev() {
        row.apply(directory).map_err(Error::at(row.path.as_ref()))?;
    }
    // Record the owner on the root: a container that runs as a different user takes ownership of the whole tree.
    let owner = layout.owner.filter(|_| rustix::process::geteuid().is_root());
    owner
        .map_or(Ok(()), |uid| platform.set_owner(directory, uid))
        .map_err(Error::at(directory))
}

/// Classifies each restored path as specific to rank `own` or shared by all ranks.
fn origins(layout: &Layout, own: u32, ranks: u32) -> BTreeMap<String, Origin> {
    let rows = layout.rows.iter().map(|(path, (rank, _))| (path, *rank, false));
    let files = layout
        .files
        .iter()
        .map(|merged| (&merged.file.path, merged.rank, merged.differs));
    let origin = |(path, rank, differs): (&String, u32, bool)| {
        // Other ranks may lack an older step without having deleted it.
        let is_superseded = layout.rows.get(path).is_some_and(|(_, row)| row.superseded);
        let is_own = (differs && rank == own) || (is_superseded && rank % ranks == own);
        (path.clone(), if is_own { Origin::Own } else { Origin::Shared(rank) })
    };
    rows.chain(files).map(origin).collect()
}

/// Records the files that a run starts with. Those from no shard (uploads and inputs) are the same on every rank.
pub(crate) fn record(
    context: &Context,
    run: &Path,
    mut origins: BTreeMap<String, Origin>,
    was_in_use: impl Fn(&str) -> bool,
    omitted_superseded: bool,
) -> Result<()> {
    let (mut record, directory) = (Record::default(), run.join(CHECKPOINTS_DIR));
    record.lacks_older = omitted_superseded;
    // The scans report a directory that cannot be listed.
    for stat in context.platform.list(&directory).unwrap_or_default() {
        let origin = origins.remove(&stat.path).unwrap_or(Origin::Shared(0));
        if was_in_use(&stat.path) {
            record.open.insert(stat.path.clone());
        } else if stat.kind == crate::platform::Kind::File {
            record.finished.insert(stat.path.clone(), stat.bytes);
        }
        record.restored.insert(stat.path, (stat.stamp, origin));
    }
    match record.restored.is_empty() {
        true => Ok(()),
        false => record.save(&*context.disk, run),
    }
}
