//! Stores and sends each large file as it closes, while the rest of its checkpoint is still being written.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;

use super::Member;
use crate::capture::{Capture, Files, StoredShard};
use crate::context::Context;
use crate::error::Result;
use crate::platform::Kind;
use crate::platform::LARGE_FILE_BYTES;
use crate::scan::{Age, Entry, Listing, Saved};
use crate::stage::Stage;
use crate::store::{Pin, Store};
use crate::wire::Staging;
use crate::{listing, lock, metadata, replicate};

/// Files stored ahead of the next capture.
#[derive(Default)]
pub(super) struct Ahead {
    /// Each path is tried once, so a file that keeps changing costs one copy.
    tried: BTreeSet<String>,
    files: Files,
    pins: Vec<Pin>,
    stage: Option<Stage>,
}

impl Ahead {
    fn next<'a>(&mut self, listing: &'a Listing) -> Option<&'a Entry> {
        let large = listing
            .entries
            .iter()
            .filter(|entry| entry.stat.kind == Kind::File && entry.stat.bytes >= LARGE_FILE_BYTES);
        // Unpin if the job has deleted a stored file, so that saves that never complete cannot accumulate. Match by
        // mtime, which survives a rename.
        let present: BTreeSet<_> = large.clone().map(|entry| entry.stat.modified_ns).collect();
        if self
            .files
            .values()
            .any(|(_, file)| !present.contains(&file.modified_ns))
        {
            *self = Self {
                tried: std::mem::take(&mut self.tried),
                ..Self::default()
            };
        }
        let mut closed = large.filter(|entry| {
            entry.age >= Age::Stable && entry.saved != Saved::Current && !entry.incidental && entry.whole != Some(false)
        });
        closed.find(|entry| self.tried.insert(entry.stat.path.clone()))
    }
}

impl Member {
    pub(super) fn plan_capture(&self, store: &Arc<Store>, entries: Vec<Entry>) -> Capture {
        Capture {
            context: self.context.clone(),
            store: store.clone(),
            pin: store.pin(),
            directory: self.run.join(CHECKPOINTS_DIR),
            entries,
            carried: Vec::new(),
            is_cut: false,
            previous: lock(&self.captured).clone(),
            stage: None,
            direct: None,
        }
    }

    /// Makes a capture send its packs to the node that replication will try first.
    fn stage(&self, ahead: &mut Ahead, capture: &mut Capture) {
        let (context, state) = (&self.context, self.context.state());
        // Staging requires a cluster version (`level`) that supports checkpoint metadata.
        if ahead.stage.is_none()
            && state.cluster.level >= metadata::VERSION
            && let Some(target) = replicate::targets(&state, self.lease, self.rank, &[context.node]).first()
        {
            let staging = Staging {
                lease: self.lease,
                tenant: self.tenant.clone(),
                began_ms: context.clock.boot_ms(),
                bytes: 0,
            };
            ahead.stage = Some(Stage::start(context.clone(), capture.store.clone(), *target, staging));
        }
        capture.stage = ahead.stage.as_ref().map(|stage| stage.sender.clone());
    }

    /// Starts on the next closed file, unless one is in progress.
    pub(super) fn work_ahead(self: &Arc<Self>, listing: &Listing) {
        let state = self.context.state();
        // With a warning, checkpoints are failing or leave files out, and copies would only take space.
        if state
            .leases
            .get(&self.lease)
            .is_some_and(|lease| lease.requested.workload.checkpoints)
            && let Ok(mut ahead) = self.ahead.clone().try_lock_owned()
            && let Some(entry) = ahead.next(listing).cloned()
            && state
                .lease_fields(self.lease)
                .checkpoint_warning
                .as_deref()
                .is_none_or(str::is_empty)
        {
            let this = self.clone();
            self.context.runtime.spawn(async move {
                // Ignore errors: the checkpoint's own capture reports any that persist.
                this.context
                    .run_while(|state| this.is_current(state), this.store_ahead(&mut ahead, entry))
                    .await;
            });
        }
    }

    /// Runs a checkpoint's capture on top of what was stored ahead, and waits for its packs to be sent.
    pub(super) async fn complete(&self, capture: Capture) -> Result<StoredShard> {
        // Open the files before waiting, because the job may replace them meanwhile.
        let (mut held, mut capture) = capture.open_files().await;
        held.recall_access(|path| lock(&self.scanner).as_ref()?.access(path));
        let mut ahead = std::mem::take(&mut *self.ahead.lock().await);
        if !ahead.files.is_empty() {
            let planned = capture.entries.iter().filter_map(|entry| {
                ahead
                    .files
                    .remove_entry(&entry.stat.path)
                    .filter(|(_, (stamp, _))| *stamp == entry.stat.stamp)
            });
            Arc::make_mut(&mut capture.previous).extend(planned);
        }
        self.stage(&mut ahead, &mut capture);
        let stored = capture.run_with(held).await?;
        if let Some(stage) = ahead.stage {
            stage.finish().await;
        }
        Ok(stored)
    }

    async fn store_ahead(&self, ahead: &mut Ahead, entry: Entry) -> Result<()> {
        let (root, stat) = (self.run.join(CHECKPOINTS_DIR), entry.stat.clone());
        let metadata = move |context: &Context| context.platform.hold(&root, &stat)?.metadata().ok();
        // Only a cut skips holes.
        if (self.context.blocking(metadata).await).is_some_and(|found| listing::Stat::from(&found).is_sparse()) {
            return Ok(());
        }
        let mut capture = self.plan_capture(&self.context.store(&self.tenant).await?, vec![entry]);
        let pin = capture.pin.clone();
        self.stage(ahead, &mut capture);
        ahead.files.extend(capture.run().await?.files);
        ahead.pins.push(pin);
        Ok(())
    }
}
