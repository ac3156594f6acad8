//! Keeps placeholders readable as old checkpoints are dropped.
//!
//! A rank's own older steps are kept in the local store, which holds its shard anyway. A copy of another rank's file
//! switches to the newest version, as on a shared file system, once no retained checkpoint has the restored version.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_base::error::chain;
use holdfast_executor::supervisor::record::{CLAIM_FILE, EXIT_FILE};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::TenantId;

use super::fill::{self, DAEMON_TIMEOUT_MS};
use super::{Description, Placeholder};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::platform::unless_deleted;
use crate::store::total;

/// A file in one shard.
struct Version {
    rank: u32,
    root: Chunk,
    chunks: Vec<Chunk>,
}

/// A lease's newest checkpoint.
pub(super) struct Newest {
    id: u64,
    is_partial: bool,
    /// By path.
    files: BTreeMap<String, Vec<Version>>,
}

impl Newest {
    pub(super) async fn read(context: &Arc<Context>, Description { lease, tenant, .. }: &Description) -> Result<Self> {
        let state = context.caught_up().ok_or(Error::Alone)?;
        let newest = state
            .checkpoints_of(*lease)
            .and_then(|set| set.list.last())
            .ok_or(Error::Expired)?;
        let (fetcher, mut files) = (
            Fetcher::new(context, *lease, tenant, "restore").await?.unlisted(),
            BTreeMap::<_, Vec<_>>::new(),
        );
        for shard in &newest.shards {
            for file in fetcher.tree(shard).await?.0 {
                files.entry(file.path).or_default().push(Version {
                    rank: shard.rank,
                    root: shard.root,
                    chunks: file.chunks,
                });
            }
        }
        Ok(Self {
            id: newest.id,
            is_partial: newest.contents.as_ref().is_some_and(|contents| contents.partial),
            files,
        })
    }
}

impl Placeholder {
    /// Points the placeholder at the newest checkpoint, or removes it if the file has been deleted. The caller holds
    /// the placeholder's lock.
    pub(super) async fn follow(&self, context: &Context, newest: &Newest) -> Result<(Description, Vec<Chunk>)> {
        let (old, chunks) = self
            .io(context, |this| Ok((this.description()?, this.chunks()?)))
            .await?;
        let path = old.path.clone();
        let is_copy = !old.own && self.io(context, move |this| Ok(this.is_at(&path))).await?;
        let versions = newest.files.get(&old.path).into_iter().flatten();
        let version = match versions.min_by_key(|version| (version.chunks != chunks, version.rank != old.rank)) {
            Some(same) if same.chunks == chunks => same,
            // The restored checkpoint is lost, and files of an earlier one must not be mixed with it.
            _ if newest.id <= old.checkpoint => return Err(Error::Missing(old.root.digest)),
            Some(later) if is_copy => later,
            // The owning rank may still have the file. Removing this copy would look like a deletion by the job.
            None if is_copy && newest.is_partial => return Err(Error::Expired),
            _ => return self.io(context, Self::remove).await.and(Err(Error::Expired)),
        };
        let description = Description {
            checkpoint: newest.id,
            rank: version.rank,
            root: version.root,
            ..old
        };
        let new = version.chunks.clone();
        self.io(context, move |this| {
            if new != chunks {
                this.end_writing(total(&new))?;
            }
            this.describe(&description, &new).map(|()| (description, new))
        })
        .await
    }

    /// Returns its description, and whether the workload has moved or linked it. `None` if the workload has deleted it.
    fn inspect(&self) -> io::Result<Option<(Description, bool)>> {
        let Some(links) = unless_deleted(self.paths.link.metadata())?.map(|found| found.nlink()) else {
            return Ok(None);
        };
        // Only the daemon's hard link remains. Keep the description, because a process that opened the file before the
        // deletion may still be blocked.
        if links == 1 {
            return Ok(None);
        }
        let description = self.description()?;
        let is_moved = links > 2 || !self.is_at(&description.path);
        Ok(Some((description, is_moved)))
    }

    async fn reconcile(&self, context: &Arc<Context>, is_live: bool, newest: &mut Option<Newest>) -> Result<()> {
        let Ok(lock) = context.fills.lock_of(&self.paths.link).try_lock_owned() else {
            return Ok(());
        };
        let Some((description, is_moved)) = self.io(context, Self::inspect).await? else {
            return Ok(());
        };
        if is_moved {
            drop(lock);
            // Fill now: the file may have left the run directory, and opens are not intercepted after the run ends.
            self.fill(context, 0).await?;
        } else if is_live && description.own {
            drop(lock);
            let store = context.store(&description.tenant).await?;
            if !store.has(&self.io(context, Self::chunks).await?) {
                self.store(context, &store.pin()).await?;
            }
        } else if is_live && description.holders(context).is_none() {
            let newest = match newest {
                Some(newest) => newest,
                none => none.insert(Newest::read(context, &description).await?),
            };
            self.follow(context, newest).await?;
        }
        Ok(())
    }
}

/// The runs on this node. Blocks.
fn runs(context: &Context) -> impl Iterator<Item = PathBuf> {
    let names = if context.platform.is_native() {
        context.disk.list(&context.runs).unwrap_or_default()
    } else {
        Vec::new()
    };
    names.into_iter().map(|name| context.runs.join(name))
}

/// Starts a round for each run that has none in progress, so that one run's transfers delay no other. Blocks.
pub(crate) fn reconcile_all(context: &Arc<Context>) {
    // Skip runs that have not been launched, because their restore may still be in progress.
    for run in runs(context).filter(|run| run.join(CLAIM_FILE).exists() && fill::watch(context, run).is_ok()) {
        let (is_live, placeholders) = (
            !run.join(EXIT_FILE).exists(),
            Placeholder::all(&run).unwrap_or_default(),
        );
        if placeholders.is_empty() || !crate::lock(&context.fills.tended).insert(run.clone()) {
            continue;
        }
        let context = context.clone();
        context.runtime.clone().spawn(async move {
            let mut newest = None;
            for placeholder in placeholders {
                if let Err(error) = placeholder.reconcile(&context, is_live, &mut newest).await {
                    tracing::debug!(error = chain(&error), "cannot maintain a placeholder");
                }
            }
            crate::lock(&context.fills.tended).remove(&run);
        });
    }
}

/// Fills the placeholders that an exited workload moved or linked, before its exit is reported.
pub(crate) async fn fill_moved(context: &Arc<Context>, run: &Path) -> Result<()> {
    let directory = run.to_owned();
    let all = context.runtime.blocking(move || Placeholder::all(&directory)).await;
    for placeholder in all.map_err(Error::at(run))? {
        if let Ok(Some((_, true))) = placeholder.io(context, Placeholder::inspect).await {
            placeholder.fill(context, DAEMON_TIMEOUT_MS).await?;
        }
    }
    Ok(())
}

/// The chunks that a tenant's runs rely on, whether or not a checkpoint still has them. Blocks.
pub(crate) fn retained(context: &Context, tenant: &TenantId) -> io::Result<BTreeSet<Chunk>> {
    let mut chunks = BTreeSet::new();
    for run in runs(context).filter(|run| run.is_dir()) {
        for placeholder in Placeholder::all(&run)? {
            // A power loss may have emptied the description.
            if matches!(placeholder.inspect(), Ok(Some((found, _))) if found.own && found.tenant == *tenant) {
                chunks.extend(unless_deleted(placeholder.chunks())?.into_iter().flatten());
            }
        }
    }
    Ok(chunks)
}
