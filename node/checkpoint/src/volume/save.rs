//! Saves one working copy: decides when, and then captures, replicates and commits it.

use std::io::ErrorKind;

use holdfast_base::error::chain;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::limits::TEXT_BYTES_MAX;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::{NewSnapshot, SaveReport, VolumeAction, WorkingCopy};
use holdfast_storage::machine::volume::VolumeRef;

use super::{Capture, Captured, LocalVolume, Volumes, run_of};
use crate::context::is_ready;
use crate::error::{Error, Result};
use crate::lock;
use crate::snapshot::Written;

/// Failed saves after which a lease may end without its final snapshot.
pub(super) const FINAL_SAVE_ATTEMPTS_MAX: u32 = 4;
/// The first save comes early, because it makes a restored directory durable.
const FIRST_SAVE_MS: u64 = 5_000;
/// The first backoff after a failure.
const RETRY_MS: u64 = 250;
/// A final save waits this long for memory, this often, before that counts as a failure.
const BUSY_WAIT_MS: u64 = 5_000;
const BUSY_WAITS_MAX: u32 = 60;
const FILL_WAIT_MS: u64 = 3_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// The workload may be running.
    Live,
    Final,
    /// As `Final`, but one replica will do. Maintenance adds the other.
    LastResort,
}

fn printable(text: &str) -> String {
    let text = text.replace(char::is_control, " ");
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

impl Volumes {
    pub(super) async fn save_until_clean(&self, id: LeaseId, local: &LocalVolume) {
        let context = &self.engine.context;
        let mut due_ms = context.clock.boot_ms() + FIRST_SAVE_MS.min(self.interval_ms);
        let (mut failures, mut waits, mut last_cause) = (0, 0, None);
        loop {
            let exclusive = local.exclusive.lock().await;
            let Some(state) = context.caught_up() else { return };
            let Some(volume) = state.volume_by_id(id) else { return };
            let Some(copy) = volume.unsaved_on(context.node) else {
                return;
            };
            let (run, directories) = (run_of(copy), self.directories.clone());
            let has_ended = lock(&local.exited).is_some_and(|(exited, _)| exited == run) || !state.may_write(copy);
            let is_final = has_ended && !context.runtime.blocking(move || directories.is_running(run)).await;
            let request = Some(volume.status.requested_index).filter(|index| *index > volume.status.saved_index);
            let cause = (is_final || request.is_some()).then_some((copy, request.filter(|_| !is_final)));
            // A new exit or snapshot request triggers an immediate save; retries back off.
            if cause.is_some() && std::mem::replace(&mut last_cause, cause) != cause {
                (failures, waits, due_ms) = (0, 0, 0);
            }
            let began_ms = context.clock.boot_ms();
            if began_ms < due_ms || (has_ended && !is_final) {
                drop((exclusive, state));
                context
                    .runtime
                    .timeout(due_ms.saturating_sub(began_ms).max(RETRY_MS), local.wake.notified())
                    .await;
                continue;
            }
            let mode = match is_final {
                false => Mode::Live,
                true if failures < FINAL_SAVE_ATTEMPTS_MAX / 2 => Mode::Final,
                true => Mode::LastResort,
            };
            let Err(error) = self.save(id, copy, mode).await else {
                // A final save leaves a working copy dirty until its fill allows a second replica.
                if is_final {
                    due_ms = context.clock.boot_ms() + FILL_WAIT_MS;
                    continue;
                }
                // A slow save is followed by a rest.
                let rest_ms = self.directories.rest_ms(&self.directory(id)).max(self.interval_ms / 4);
                (failures, due_ms) = (0, (began_ms + self.interval_ms).max(context.clock.boot_ms() + rest_ms));
                continue;
            };
            // The tenant's other saves have its memory, and will end.
            if is_final
                && matches!(&error, Error::Read(cause) if cause.kind() == ErrorKind::ResourceBusy)
                && waits < BUSY_WAITS_MAX
            {
                (waits, due_ms) = (waits + 1, context.clock.boot_ms() + BUSY_WAIT_MS);
                continue;
            }
            failures += 1;
            self.report_failure(volume, copy, &error, failures).await;
            due_ms = context.clock.boot_ms() + (RETRY_MS << failures.min(16)).min(self.interval_ms);
            if let Some((_, count)) = lock(&local.exited)
                .as_mut()
                .filter(|(exited, _)| is_final && *exited == run)
            {
                *count = failures;
            }
        }
    }

    async fn report_failure(&self, volume: VolumeRef<'_>, copy: WorkingCopy, error: &Error, failures: u32) {
        let why = printable(&chain(error));
        tracing::warn!(volume = %volume.name, lease = %copy.lease, error = why, "cannot save a volume");
        if failures >= FINAL_SAVE_ATTEMPTS_MAX
            && volume.status.dirty == Some(copy)
            && volume.status.failure.as_ref() != Some(&why)
        {
            let is_over_limit = matches!(error, Error::Read(cause) if cause.kind() == ErrorKind::FileTooLarge);
            let report = if is_over_limit {
                SaveReport::OverLimit(why)
            } else {
                SaveReport::Failed(why)
            };
            // A rejection means that the working copy is no longer current.
            drop(self.report(volume, copy, report).await);
        }
    }

    async fn report(&self, volume: VolumeRef<'_>, copy: WorkingCopy, report: SaveReport) -> Result<()> {
        let (context, command) = (
            &self.engine.context,
            VolumeAction::Report(copy, report).on(volume.name.clone()),
        );
        // A proposal that was repeated is rejected although it took effect.
        let is_settled = || {
            context
                .state()
                .volume_by_id(volume.id())
                .is_none_or(|now| now.unsaved_on(copy.node) != Some(copy))
        };
        (context.submit(volume.id(), command).await || is_settled())
            .then_some(())
            .ok_or(Error::Fenced)
    }

    /// `None` if the working copy is lost.
    async fn capture(&self, capture: Capture) -> Result<Option<Captured>> {
        let (engine, directories) = (self.engine.clone(), self.directories.clone());
        let run = move || match directories.is_intact(&capture.directory) {
            true => directories
                .capture(&capture, engine.write_bundle(&capture.tenant)?)
                .map(Some),
            false => Ok(directories.never_ran(capture.run).then(Captured::default)),
        };
        self.engine.context.runtime.blocking(run).await
    }

    /// The caller holds the directory's lock.
    pub(super) async fn save(&self, id: LeaseId, copy: WorkingCopy, mode: Mode) -> Result<()> {
        let context = &self.engine.context;
        let tenant = context.state().volume_by_id(id).map(|found| found.name.tenant.clone());
        let tenant = tenant.ok_or(Error::Fenced)?;
        let _permits = self.acquire_permits(&tenant).await;
        let state = context.state();
        let (volume, taken) = (
            state.volume_by_id(id).ok_or(Error::Fenced)?,
            Timestamp(context.clock.wall_ms()),
        );
        // A snapshot that only lost nodes have is saved again. So is a last one that depends on a single other node.
        let ready = |holders: &[NodeId]| holders.iter().filter(|node| is_ready(&state, **node)).count();
        let needs_two = mode == Mode::Final && volume.status.dirty == Some(copy);
        let is_enough =
            |holders: &[NodeId]| ready(holders) > usize::from(needs_two && !holders.contains(&context.node));
        let current = volume.head().filter(|shard| is_enough(&shard.holders));
        let (is_live, head) = (mode == Mode::Live, current.map(|shard| shard.root));
        let capture = Capture {
            directory: self.directory(id),
            tenant: tenant.clone(),
            is_live,
            run: run_of(copy),
            head,
        };
        let Captured { written, warning } = match self.capture(capture).await? {
            Some(captured) => captured,
            None if is_live => return Err(Error::at(&self.directory(id))(ErrorKind::NotFound.into())),
            None => return self.report(volume, copy, SaveReport::Lost).await,
        };
        let is_known = |written: &Written| match volume.status.dirty == Some(copy) {
            true => head == Some(written.shard.root),
            false => volume.files.shards().any(|shard| shard.root == written.shard.root),
        };
        // Nothing has changed since the snapshot that its only lender stores.
        let is_waiting = |written: &Written| {
            let head = volume.head().filter(|head| head.root == written.shard.root);
            needs_two && written.lenders.is_some() && head.is_some_and(|head| ready(&head.holders) == 1)
        };
        if written.as_ref().is_some_and(is_waiting) {
            return Ok(());
        }
        let snapshot = match written.as_ref().filter(|written| !is_known(written)) {
            Some(written) => Some(
                self.engine
                    .replicate_snapshot(volume, written, mode == Mode::LastResort)
                    .await?,
            ),
            None => None,
        };
        let (since, warning) = (state.applied.index, warning.as_deref().map(printable));
        let is_exposed =
            |new: &NewSnapshot| !new.shard.holders.contains(&context.node) && !is_enough(&new.shard.holders);
        let is_final = !is_live && !(needs_two && snapshot.as_ref().is_some_and(is_exposed));
        let saved = SaveReport::Saved {
            since,
            taken,
            is_final,
            snapshot,
            warning,
        };
        self.report(volume, copy, saved).await?;
        if is_final {
            // The disk lists the snapshot at once, in case the log is lost right after the stop.
            let (engine, runtime) = (self.engine.clone(), context.runtime.clone());
            let collect = move || engine.maintenance.collect(&engine.context);
            context.runtime.spawn(async move { runtime.blocking(collect).await });
        }
        Ok(())
    }
}

impl crate::engine::Engine {
    /// Copies a new snapshot to another node, and compares it with the current one. Keep `written` until it is committed.
    pub async fn replicate_snapshot(
        &self,
        volume: VolumeRef<'_>,
        written: &Written,
        allow_single_replica: bool,
    ) -> Result<NewSnapshot> {
        let (id, tenant) = (volume.id(), &volume.name.tenant);
        let shard = match &written.lenders {
            Some(lenders) => self.replicate_to_lenders(id, tenant, &written.shard, lenders).await?,
            None => match self.replicate_bundle(Some(id), tenant, written.shard.clone()).await {
                Err(_) if allow_single_replica => written.shard.clone(),
                replicated => replicated?,
            },
        };
        let shared_bytes = match volume.head() {
            // An unreadable parent must neither block the save nor double the bill.
            Some(parent) => self
                .shared_bytes(id, tenant, written, parent)
                .await
                .unwrap_or(parent.bytes),
            None => 0,
        };
        Ok(NewSnapshot {
            shard,
            parent: volume.status.head,
            shared_bytes,
        })
    }
}
