//! Drives an attempt's checkpoints from rank 0's node, in rounds: scan all ranks and, if a checkpoint is due, cut,
//! plan, capture and commit.

mod backoff;
mod sizes;
mod write_order;

use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_base::error::chain;
use holdfast_proto::checkpoint::{CheckpointChange, SaveSource, Shard, ShardedCheckpoint};
use holdfast_proto::id::Digest;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::state::Lease;

use crate::context::is_ready;
use crate::error::{Error, Result};
use crate::member::Member;
use crate::names::printable;
use crate::plan::{Older, Plan, Planner, Step, Warning};
use crate::platform::{End, Kind};
use crate::scan::{Age, Listing, Saved};
use crate::wire::{Captured, MemberRequest, Reply, Round, Savings};
use crate::{metadata, replicate};

/// Time between scans: normally, during the grace period, and for a lease without `--checkpoints`.
const SCAN_MS: u64 = 200;
const SCAN_STOPPING_MS: u64 = 50;
const SCAN_MANUAL_MS: u64 = 1_000;
/// Maximum scan interval. Below this limit, the interval grows with the duration of a scan.
const SCAN_MS_MAX: u64 = 5_000;
/// Consecutive failed rounds (about 6 s of backoff) before the tenant is warned and exited ranks stop waiting.
const FAILURES_MAX: u32 = 5;
/// Consecutive captures invalidated by file changes before older steps become optional. A single one may only mean that
/// the daemon stalled.
const INVALIDATED_CAPTURES_MAX: u32 = 3;
/// How long checkpoints omit older steps after capturing them has failed.
const OMIT_MS: u64 = 20_000;
/// How long captures may fail before the tenant is warned, however few rounds have failed in a row.
const FAILING_MS: u64 = 6_000;
/// How long `--checkpoint-dir` may stay empty before the tenant is warned. Most jobs write a log or a config sooner.
const UNUSED_MS: u64 = 600_000;

pub(crate) struct Coordinator {
    member: Arc<Member>,
    automatic: bool,
    /// No checkpoint is dated before this.
    requested_at: Timestamp,
    /// When this coordinator started, on the boot clock.
    started_ms: u64,
    /// `None` only while the planner runs on a blocking thread.
    planner: Option<Planner>,
    listings: Arc<Vec<Listing>>,
    digests: Vec<Option<Digest>>,
    /// How long the last scan and plan took.
    scan_ms: u64,
    /// Scans in a row that have planned nothing while a closed file was still settling.
    unsettled: u32,
    /// Rounds that have failed since the last commit, or since there was nothing to do.
    failures: u32,
    /// Since when captures have failed, and the latest cause. Unlike `failures`, this outlasts the idle rounds in which
    /// the job overwrites the save.
    failing: Option<(u64, String)>,
    /// The last capture failed because a file changed. While set, idle rounds do not reset `failures`.
    files_changed: bool,
    /// Why the last plan with older steps failed.
    older_error: Option<String>,
    /// Older steps are omitted until this time on the boot clock.
    omit_until_ms: u64,
    /// Why the last commit had a shard with one replica.
    degraded: Option<&'static str>,
    /// When the listings were taken, and what each rank has saved on storing its files.
    cut: (Timestamp, Vec<Savings>),
    /// The files that only the newest checkpoint has, for billing.
    unshared: sizes::Unshared,
}

impl Coordinator {
    pub(crate) fn new(member: Arc<Member>, lease: &Lease) -> Self {
        let (automatic, ranks) = (lease.requested.workload.checkpoints, member.nodes.len());
        Self {
            started_ms: member.context.clock.boot_ms(),
            member,
            automatic,
            requested_at: lease.requested_at,
            planner: Some(Planner::new(automatic, lease.devices)),
            listings: Arc::new(vec![Listing::default(); ranks]),
            digests: vec![None; ranks],
            scan_ms: 0,
            unsettled: 0,
            failures: 0,
            failing: None,
            files_changed: false,
            older_error: None,
            omit_until_ms: 0,
            degraded: None,
            cut: (lease.requested_at, Vec::new()),
            unshared: sizes::Unshared::new(),
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        let member = self.member.clone();
        let context = &member.context;
        for number in 0..=u64::MAX {
            context.runtime.timeout(self.pause_ms(), member.wake.notified()).await;
            let reachable = context
                .caught_up()
                .filter(|state| member.has_all_ranks(state) && is_ready(state, context.node));
            let Some(since) = reachable.map(|state| state.applied.index) else {
                continue;
            };
            match self.round(Round { since, number }).await {
                Ok(()) => self.release(false),
                Err(Error::Invalid(directory, reason)) => {
                    self.planner.get_or_insert_default().reject(&directory, &reason);
                    member.wake.notify_one();
                }
                Err(error) => {
                    let text = format!("cannot replicate the checkpoint: {}", chain(&error));
                    tracing::debug!(lease = %member.lease, "{text}");
                    self.failures += 1;
                    if self.failures == FAILURES_MAX {
                        self.warn(Warning { step: 0, text }).await;
                    } else if self.failures < FAILURES_MAX
                        && let Some(warning) = self.overdue_warning()
                    {
                        self.warn(warning).await;
                    }
                    if self.failures >= FAILURES_MAX {
                        self.release(true);
                    }
                }
            }
        }
    }

    /// Takes the one checkpoint of an attempt that is over, if anything is new.
    pub(crate) async fn run_once(mut self) {
        for number in 0..FAILURES_MAX.into() {
            let since = self.member.context.state().applied.index;
            match self.round(Round { since, number }).await {
                Ok(()) => return,
                Err(Error::Invalid(directory, reason)) => {
                    self.planner.get_or_insert_default().reject(&directory, &reason)
                }
                Err(error) => {
                    tracing::warn!(lease = %self.member.lease, error = chain(&error), "cannot recover newer files");
                    self.failures += 1;
                    self.member.context.runtime.sleep(self.pause_ms()).await;
                }
            }
        }
    }

    /// The warning about captures that have been failing for too long.
    fn overdue_warning(&self) -> Option<Warning> {
        let (since_ms, cause) = self.failing.as_ref()?;
        (self.member.context.clock.boot_ms() >= since_ms + FAILING_MS).then(|| Warning {
            step: 0,
            text: format!("cannot replicate the checkpoint: {cause}"),
        })
    }

    /// Fills an empty warning while the newest checkpoint has one replica.
    fn or_degraded(&self, mut warning: Warning) -> Warning {
        // Once the job has ended, nothing would clear the warning after a repair.
        let is_running = self.listings.iter().any(|listing| listing.end.is_none());
        let lacks_replica = |newest: ShardedCheckpoint| newest.shards.iter().any(|shard| shard.holders.len() == 1);
        if let Some(cause) = self.degraded.filter(|_| is_running && warning.text.is_empty())
            && self.newest().is_some_and(lacks_replica)
        {
            warning.text = format!("the newest checkpoint has one replica: {cause}");
        }
        warning
    }

    /// Fills an empty warning if the job does not write to its `--checkpoint-dir`, which is then probably mistyped.
    fn or_unused(&self, mut warning: Warning) -> Warning {
        let context = &self.member.context;
        if warning.text.is_empty()
            && is_unused(&self.listings, context.clock.boot_ms().saturating_sub(self.started_ms))
            && context.state().lease_fields(self.member.lease).checkpoint_dir.is_some()
            && self.newest().is_none()
        {
            warning.text = "nothing has been written to --checkpoint-dir; check that the job saves there".to_owned();
        }
        warning
    }

    /// Whether an uncommitted file is closed, but has not yet been unchanged long enough to count as complete.
    fn is_settling(&self) -> bool {
        let mut entries = self.listings.iter().flat_map(|listing| &listing.entries);
        entries.any(|entry| {
            let is_new_file = entry.stat.kind == Kind::File && entry.saved != Saved::Current;
            is_new_file && matches!(entry.age, Age::Fresh | Age::Stable) && !entry.incidental
        })
    }

    fn pause_ms(&self) -> u64 {
        let idle_gang = self.listings.len() > 1 && self.listings.iter().all(|listing| listing.entries.is_empty());
        let interval_ms = match self.automatic {
            _ if self.failures > 0 && !self.files_changed => SCAN_MS << self.failures.min(FAILURES_MAX),
            true if self.member.is_stopping(&self.member.context.state()) => SCAN_STOPPING_MS,
            true => SCAN_MS,
            false if idle_gang => SCAN_MS_MAX,
            false => SCAN_MANUAL_MS,
        };
        interval_ms
            .max(backoff::after(self.scan_ms, self.unsettled))
            .min(SCAN_MS_MAX)
    }

    /// Lets exited ranks report their exits. In a planned stop they wait for each other, so that a draining node cannot
    /// leave too early.
    fn release(&self, failed: bool) {
        let waits = self.automatic && self.member.is_stopping(&self.member.context.state());
        if failed || !waits || self.listings.iter().all(|listing| listing.end.is_some()) {
            let ended = (0..)
                .zip(self.listings.iter())
                .filter(|(_, listing)| listing.end.is_some());
            self.member.mark_flushed(ended.map(|(rank, _)| rank));
        }
    }

    /// Plans from the last listings, which were taken from `began_ms` on.
    async fn plan(&mut self, older: Older, began_ms: u64, is_forced: bool) -> (Option<Plan>, Warning) {
        let (mut planner, listings) = (self.planner.take().unwrap_or_default(), self.listings.clone());
        let (context, incomplete) = (
            &self.member.context,
            self.newest().map(|newest| newest.incomplete().to_vec()),
        );
        (planner.older, planner.incomplete) = (older, incomplete.unwrap_or_default());
        planner.is_stopping = self.member.is_stopping(&context.state());
        let scan_ms = self.cut.0.0..context.clock.wall_ms();
        let member = self.member.clone();
        let plan = move || {
            planner.note_deleted(&member.deleted_steps());
            planner.dates.observe(&listings, scan_ms);
            (planner.plan(&listings, began_ms, is_forced), planner)
        };
        let (planned, planner) = context.runtime.blocking(plan).await;
        self.planner = Some(planner);
        planned
    }

    /// Replaces the listings by ones of a single moment. Returns false if a rank must not be paused again yet.
    async fn cut(&mut self, round: Round, plan: &mut Plan) -> Result<bool> {
        let (member, mut is_complete) = (self.member.clone(), true);
        self.cut.0 = Timestamp(member.context.clock.wall_ms());
        let has_save = plan.has_state;
        let request = |rank| MemberRequest::Cut(round, plan.unfinished.remove(&rank).unwrap_or_default(), has_save);
        let cuts = (0..).zip((0..member.nodes.len() as u32).map(request));
        let replies = join_all(cuts.map(|(rank, request)| member.call(rank, request))).await;
        self.digests.fill(None);
        for (rank, reply) in replies.into_iter().enumerate() {
            match reply.inspect_err(|error| self.note_failure(error))? {
                Reply::Cut(listing, savings) => {
                    (Arc::make_mut(&mut self.listings)[rank], self.cut.1[rank]) = (listing, savings)
                }
                _ => is_complete = false,
            }
        }
        Ok(is_complete)
    }

    fn note_failure(&mut self, error: &Error) {
        let now_ms = self.member.context.clock.boot_ms();
        let since_ms = self.failing.as_ref().map_or(now_ms, |(since_ms, _)| *since_ms);
        self.failing = Some((since_ms, chain(error)));
    }

    /// Whether a power loss may have left a rank's directory older than the newest checkpoint.
    fn is_untrusted(&self) -> bool {
        let mut listings = self.listings.iter();
        listings.any(|listing| listing.end == Some(End::Vanished) && listing.entries.is_empty())
    }

    async fn round(&mut self, round: Round) -> Result<()> {
        let context = self.member.context.clone();
        let began_ms = context.clock.boot_ms();
        self.cut = (
            Timestamp(context.clock.wall_ms()),
            vec![Savings::default(); self.listings.len()],
        );
        self.scan(round).await?;
        if self.is_untrusted() {
            return Ok(());
        }
        self.confirm_order().await;
        let older = self.older();
        let (mut plan, mut warning) = self.plan(older, began_ms, false).await;
        self.scan_ms = context.clock.boot_ms() - began_ms;
        // Nodes of earlier releases take no cuts, and replace no saves.
        let is_upgraded = self.listings.len() == 1 || context.state().cluster.level >= version::RELEASE_0_4;
        plan.take_if(|plan| {
            !is_upgraded
                && plan
                    .files
                    .values()
                    .flatten()
                    .any(|entry| entry.saved == Saved::Previous)
        });
        let is_due = plan.is_some();
        if let Some(due) = plan.as_mut().filter(|_| self.automatic && is_upgraded) {
            if !self.cut(round, due).await? || self.is_untrusted() {
                self.warn(self.overdue_warning().unwrap_or(self.or_degraded(warning)))
                    .await;
                return Ok(());
            }
            (plan, warning) = self.plan(older, context.clock.boot_ms(), true).await;
        }
        let waits = plan.is_none() && self.is_settling();
        self.unsettled = if waits { self.unsettled.wrapping_add(1) } else { 0 };
        match plan {
            Some(plan) => {
                self.files_changed = false;
                let captured = self.capture(round, &plan).await;
                if older != Older::Omitted {
                    let error = captured
                        .as_ref()
                        .err()
                        .filter(|_| plan.superseded_bytes() > 0 || !plan.incomplete.is_empty());
                    self.older_error = error.map(|error| chain(error));
                }
                self.commit(round, &plan, captured?).await?;
                self.planner.get_or_insert_default().is_partial = older == Older::Omitted;
            }
            None if self.files_changed && warning.text.is_empty() && !is_due => return Ok(()),
            None => {}
        }
        if is_due {
            self.planner
                .get_or_insert_default()
                .mark_taken(&self.listings, began_ms);
        }
        if older == Older::Omitted && self.failures > 0 {
            self.omit_until_ms = context.clock.boot_ms() + OMIT_MS;
        }
        self.failures = 0;
        self.report(older, warning).await;
        Ok(())
    }

    /// Publishes the warning of a round that did not fail.
    async fn report(&mut self, older: Older, mut warning: Warning) {
        let is_partial = self.planner.as_ref().is_some_and(|planner| planner.is_partial);
        if let Some(error) = self
            .older_error
            .as_ref()
            .filter(|_| warning.text.is_empty() && (is_partial || older == Older::Omitted))
        {
            warning.text = format!("older steps are not protected: {error}");
        }
        // The job may have deleted the save that failed.
        self.failing.take_if(|_| {
            let mut entries = self.listings.iter().flat_map(|listing| &listing.entries);
            !entries.any(|entry| entry.stat.kind == Kind::File && entry.saved != Saved::Current)
        });
        let warning = self.or_unused(self.or_degraded(warning));
        self.warn(self.overdue_warning().unwrap_or(warning)).await;
    }

    /// Decides whether the next capture includes older steps. If they have failed, they are omitted from the last
    /// attempt before the tenant is warned, and from every second attempt after that.
    fn older(&self) -> Older {
        match self.failures.checked_sub(FAILURES_MAX - 1) {
            _ if self.member.context.state().cluster.level < metadata::VERSION => Older::Unsupported,
            _ if self.member.context.clock.boot_ms() < self.omit_until_ms => Older::Omitted,
            _ if self.files_changed && self.failures >= INVALIDATED_CAPTURES_MAX => Older::IfPresent,
            Some(more) if more.is_multiple_of(2) && self.older_error.is_some() => Older::Omitted,
            _ => Older::Kept,
        }
    }

    async fn scan(&mut self, round: Round) -> Result<()> {
        let scans = (0..)
            .zip(&self.digests)
            .map(|(rank, known)| self.member.call(rank, MemberRequest::Scan(round, *known)));
        let mut result = Ok(());
        for (rank, reply) in join_all(scans).await.into_iter().enumerate() {
            match reply {
                Ok(Reply::Listing(listing, digest)) => {
                    (Arc::make_mut(&mut self.listings)[rank], self.digests[rank]) = (listing, Some(digest))
                }
                Ok(_) => {}
                Err(error) => {
                    result = Err(error);
                    // A rank whose directory cannot be listed must still be released when it ends.
                    if let Ok(Reply::Status(status)) = self.member.call(rank as u32, MemberRequest::Status).await {
                        (Arc::make_mut(&mut self.listings)[rank].end, self.digests[rank]) =
                            (status.map(|(end, _)| end), None);
                    }
                }
            }
        }
        result
    }

    async fn capture(&mut self, round: Round, plan: &Plan) -> Result<Vec<Captured>> {
        let member = &self.member;
        let captures = plan
            .files
            .iter()
            .map(|(rank, files)| member.call(*rank, MemberRequest::Capture(round, files.clone())));
        let replies = join_all(captures).await.into_iter().zip(plan.files.keys());
        let captured: Result<_> = replies
            .map(|(reply, rank)| match reply? {
                Reply::Captured(captured) => Ok(captured),
                // A cut does not read every file.
                Reply::Sparse(captured, holes, attributes) => {
                    let savings = &mut self.cut.1[*rank as usize];
                    (savings.holes, savings.attributes) = (holes, attributes);
                    Ok(*captured)
                }
                Reply::Changed(path) => Err(Error::Changed(path)),
                Reply::Invalid(directory, reason) => Err(Error::Invalid(directory, reason)),
                _ => Err(member.context.unexpected(member.nodes[*rank as usize])),
            })
            .collect();
        self.files_changed = matches!(captured, Err(Error::Changed(_)));
        match &captured {
            Ok(_) | Err(Error::Invalid(..)) => self.failing = None,
            Err(Error::Changed(_)) => {}
            Err(error) => self.note_failure(error),
        }
        captured
    }

    fn newest(&self) -> Option<ShardedCheckpoint> {
        self.member
            .context
            .state()
            .checkpoints_of(self.member.lease)?
            .list
            .last()
            .cloned()
    }

    async fn commit(&mut self, round: Round, plan: &Plan, captured: Vec<Captured>) -> Result<()> {
        let (member, context, last) = (&self.member, &self.member.context, self.newest());
        let (step, source) = step_after(last.as_ref(), plan);
        // Without a save, a restart continues from the files themselves.
        let saved = if source.is_some() { plan.saved } else { Some(self.cut.0) };
        let dates = saved.into_iter().chain(last.as_ref().map(|last| last.taken));
        let taken = dates.fold(self.requested_at, Timestamp::max);
        let mut checkpoint = build_checkpoint(plan, step, captured, taken, last.clone());
        let (mut contents, unshared) = sizes::measure(
            &checkpoint,
            last.as_ref(),
            plan,
            (&self.listings, &self.cut.1),
            &self.unshared,
        );
        contents.partial = self
            .planner
            .as_ref()
            .is_some_and(|planner| planner.older == Older::Omitted);
        if context.state().cluster.level >= version::RELEASE_0_4 {
            (contents.captured, contents.source) = (Some(self.cut.0.max(checkpoint.taken)), source);
        }
        checkpoint.contents = (context.state().cluster.level >= metadata::VERSION).then(|| contents.into());
        let roots = |shards: &[Shard]| shards.iter().map(|shard| shard.root).collect::<Vec<_>>();
        // Also true when an earlier try was accepted and its response lost.
        let is_committed = || {
            self.newest().is_some_and(|newest| {
                roots(&newest.shards) == roots(&checkpoint.shards) && newest.incomplete() == plan.incomplete
            })
        };
        if !is_committed() {
            let change = CheckpointChange::Commit {
                fence: member.fence,
                incarnation: context.incarnation,
                since: round.since,
                checkpoint: checkpoint.clone(),
            };
            if !context.change(member.lease, change).await && !is_committed() {
                return Err(Error::Fenced);
            }
            tracing::info!(lease = %member.lease, name = checkpoint.name, "checkpoint committed");
            self.unshared = unshared;
        }
        let is_on_one_peer =
            |shard: &Shard| shard.holders.len() == 1 && shard.holders.first() != member.nodes.get(shard.rank as usize);
        self.degraded = match checkpoint.shards.iter().any(is_on_one_peer) {
            true => Some("not enough disk space on the job's node"),
            false => (!replicate::targets(&context.state(), member.lease, 0, &[context.node]).is_empty())
                .then_some("no other node is reachable")
                .filter(|_| checkpoint.shards.iter().any(|shard| shard.holders.len() == 1)),
        };
        let notifications = (0..)
            .zip(self.listings.iter())
            .filter(|(rank, listing)| plan.files.contains_key(rank) || !listing.entries.is_empty())
            .map(|(rank, _)| member.call(rank, MemberRequest::Committed(round)));
        join_all(notifications)
            .await
            .into_iter()
            .try_for_each(|reply| reply.map(drop))
    }

    async fn warn(&self, Warning { step, text }: Warning) {
        let (context, lease, fence, text) = (
            &self.member.context,
            self.member.lease,
            self.member.fence,
            printable(&text),
        );
        if context
            .state()
            .lease_fields(lease)
            .checkpoint_warning
            .as_deref()
            .unwrap_or_default()
            != text
        {
            if !text.is_empty() {
                tracing::warn!(%lease, "{text}");
            }
            context
                .change(lease, CheckpointChange::Warn { fence, step, text })
                .await;
        }
    }
}

/// Whether no rank has written anything, although the job has succeeded or has had time to.
fn is_unused(listings: &[Listing], elapsed_ms: u64) -> bool {
    let has_succeeded = listings.iter().all(|listing| listing.end == Some(End::Clean));
    (has_succeeded || elapsed_ms >= UNUSED_MS) && listings.iter().all(|listing| listing.entries.is_empty())
}

/// Decides whether a plan has a new save, or still that of the last checkpoint.
fn step_after(last: Option<&ShardedCheckpoint>, plan: &Plan) -> (Step, Option<SaveSource>) {
    let last_contents = last.and_then(|last| last.contents.as_deref());
    let last_source = last_contents.and_then(|contents| contents.source);
    // Checkpoints of earlier cluster versions do not say whether they have a save.
    let had_save = last_source.is_some() || (last.is_some() && last_contents.is_none_or(|all| all.captured.is_none()));
    // A database looks like a save while it is closed.
    let is_save_in_use = |last: &ShardedCheckpoint| {
        let mut changed = plan
            .files
            .values()
            .flatten()
            .filter(|file| file.saved == Saved::Outdated);
        changed.any(|file| file.stat.path == last.name && (file.is_in_use() || file.age <= Age::Open))
    };
    let step = match plan.step {
        Step::Same if had_save => Step::Same,
        Step::Unsaved if last_source.is_some() && !last.is_some_and(is_save_in_use) => Step::Same,
        Step::Same | Step::Unsaved => Step::Next,
        step => step,
    };
    (step, if step == Step::Same { last_source } else { plan.source })
}

fn build_checkpoint(
    plan: &Plan,
    step: Step,
    captured: Vec<Captured>,
    taken: Timestamp,
    last: Option<ShardedCheckpoint>,
) -> ShardedCheckpoint {
    // A step that is only amended, or that another rank captures again, keeps the digest and size of its `manifest.json`.
    let declared = last
        .as_ref()
        .filter(|last| [Step::Same, Step::Named(last.step)].contains(&step))
        .filter(|last| last.shards.iter().all(|shard| shard.root.digest != last.manifest));
    let declared = captured[0]
        .manifest
        .or(declared.map(|last| (last.manifest, last.bytes)));
    let (step, name, taken) = match (step, last) {
        (Step::Named(step), _) => (step, printable(&plan.name), taken),
        // Keep the last step's number and time, because a failover would still resume from that step.
        (Step::Same, Some(last)) => (last.step, last.name, last.taken),
        (_, last) => (
            last.map_or(1, |last| last.step.saturating_add(1)),
            printable(&plan.name),
            taken,
        ),
    };
    let (first, all_bytes) = (&captured[0], captured.iter().map(|one| one.shard.bytes).sum());
    let manifest = declared.map_or(first.shard.root.digest, |(digest, _)| digest);
    let bytes = declared
        .filter(|_| captured.len() == 1)
        .map_or(all_bytes, |(_, bytes)| bytes);
    let shards = captured.into_iter().map(|one| one.shard).collect();
    ShardedCheckpoint {
        id: 0,
        step,
        name,
        taken,
        manifest,
        bytes,
        shards,
        contents: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_directory_is_unused_after_a_success_or_ten_minutes() {
        for (end, elapsed_ms, expected) in [
            (None, 599_999, false),
            (None, 600_000, true),
            (Some(End::Killed), 0, false),
            (Some(End::Clean), 0, true),
        ] {
            let listing = Listing {
                entries: Vec::new(),
                end,
            };
            assert_eq!(is_unused(&[listing], elapsed_ms), expected, "{elapsed_ms}");
        }
    }
}
