//! Polls a workload's directory for new checkpoints, replicates them and proposes their commit.
//!
//! A checkpoint is proposed only after its replication target reports it durable. The newest is handled first, but a
//! transfer in progress is completed even if a newer one appears. An invalid directory is tried only once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_base::error::chain;
use holdfast_consensus::Outcome;
use holdfast_proto::id::{Digest, Fence, LeaseId, NodeId};
use holdfast_proto::workload::Checkpoint;
use holdfast_storage::disk::Disk;
use openraft_rt::Select2;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::watch;

use crate::manifest;
use crate::manifest::ManifestError;
use crate::replicator::{Replicator, ReplicatorError};
use crate::store::StoreError;
use crate::threads::Threads;
use crate::wire::CheckpointName;

/// Poll interval for workloads that declare checkpoints. Each poll lists one directory.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Poll interval for other workloads, which may still write checkpoints.
pub const POLL_INTERVAL_UNDECLARED: Duration = Duration::from_secs(1);
/// Initial exponential backoff after a transient failure to save or propose.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// Maximum number of invalid directories remembered.
const INVALID_MAX: usize = 64;
/// Maximum length of a reason written to the Raft log.
const REASON_CHARS: usize = 300;

/// The watcher's interface to the replicated state.
pub trait Commits: Send + Sync + 'static {
    /// The lease's replication targets, best first, according to the local replica.
    fn targets(&self, lease: LeaseId) -> Vec<NodeId>;

    /// Proposes the checkpoint's commit.
    fn commit(&self, lease: LeaseId, fence: Fence, checkpoint: Checkpoint) -> BoxFuture<'_, Outcome>;

    /// Reports to the tenant that an invalid checkpoint was skipped, and why.
    fn pass_over(&self, lease: LeaseId, fence: Fence, step: u64, reason: String) -> BoxFuture<'_, Outcome>;
}

/// The attempt and directory that a [`Watcher`] polls.
#[derive(Debug, Clone)]
pub struct WatchConfig {
    /// The lease.
    pub lease: LeaseId,
    /// The attempt's fencing token.
    pub fence: Fence,
    /// The rank within the gang.
    pub rank: u32,
    /// The workload's `HOLDFAST_CHECKPOINT_DIR`.
    pub folder: PathBuf,
    /// The newest step already committed, such as the one from which the attempt resumed.
    pub restored: Option<u64>,
    /// The poll interval.
    pub look_every: Duration,
}

/// Why a watcher exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchEnd {
    /// The workload has ended. Its last checkpoint, if any, was committed or abandoned.
    Finished,
    /// A newer attempt of the lease has fenced this one.
    Stale,
}

/// Tracks the steps that have been handled, to select the next checkpoint.
#[derive(Debug, Default)]
pub struct StepTracker {
    /// The newest step that was committed, rejected or restored.
    done: Option<u64>,
    /// Manifest fingerprints of invalid directories, by step. Each is skipped until its manifest changes.
    invalid: BTreeMap<u64, Digest>,
}

/// A `step-N` directory that has a manifest, but whose files are not verified yet.
#[derive(Debug)]
pub struct StepDirectory {
    /// The step in its name.
    pub step: u64,
    /// Its path.
    pub path: PathBuf,
    /// A fingerprint for detecting changes: the digest of the manifest, or of its parse error.
    pub mark: Digest,
    /// The error, if the manifest itself is invalid.
    pub flaw: Option<ManifestError>,
}

impl StepDirectory {
    /// Returns `None` if the manifest is missing or unreadable.
    fn read(disk: &dyn Disk, step: u64, path: PathBuf) -> Option<Self> {
        let (fingerprint, error) = match manifest::read_manifest(disk, &path) {
            Ok(loaded) => {
                let manifest = loaded.manifest.step;
                let other = ManifestError::OtherStep { folder: step, manifest };
                (loaded.digest, (manifest != step).then_some(other))
            }
            Err(ManifestError::Read { .. }) => return None,
            Err(error) => (manifest::digest_of(chain(&error).as_bytes()), Some(error)),
        };
        Some(Self {
            step,
            path,
            mark: fingerprint,
            flaw: error,
        })
    }
}

impl StepTracker {
    /// Creates a tracker that ignores steps up to and including `restored`.
    pub fn new(restored: Option<u64>) -> Self {
        Self {
            done: restored,
            invalid: BTreeMap::new(),
        }
    }

    /// Finds the newest checkpoint that has not been handled. Blocks on disk I/O.
    pub fn scan(&self, disk: &dyn Disk, directory: &Path) -> Option<StepDirectory> {
        // The next poll retries a failed listing.
        let steps = manifest::steps_in(disk, directory).ok()?;
        let newer = steps
            .into_iter()
            .take_while(|(step, _)| self.done.is_none_or(|done| *step > done));
        newer
            .filter_map(|(step, path)| StepDirectory::read(disk, step, path))
            .find(|found| self.invalid.get(&found.step) != Some(&found.mark))
    }

    /// Marks this step and all earlier ones as handled.
    pub fn finish(&mut self, step: u64) {
        self.done = self.done.max(Some(step));
    }

    /// Skips an invalid directory until its fingerprint changes.
    pub fn reject(&mut self, step: u64, fingerprint: Digest) {
        self.invalid.insert(step, fingerprint);
        // Bound the map by abandoning all steps up to its oldest entry.
        if self.invalid.len() > INVALID_MAX
            && let Some((oldest, _)) = self.invalid.pop_first()
        {
            self.finish(oldest);
        }
    }
}

/// Replicates and commits the checkpoints of one attempt.
pub struct Watcher<RT = TokioRuntime> {
    replicator: Replicator<RT>,
    commits: Arc<dyn Commits>,
    config: WatchConfig,
}

enum PollOutcome {
    /// There was nothing to do.
    Idle,
    /// A checkpoint was committed, rejected or skipped.
    Done,
    /// A transient failure.
    Retry,
    /// The attempt has been fenced.
    Stale,
}

impl<RT: Threads> Watcher<RT> {
    /// Creates a watcher, which does nothing until [`Self::run`].
    pub fn new(replicator: Replicator<RT>, commits: Arc<dyn Commits>, config: WatchConfig) -> Self {
        Self {
            replicator,
            commits,
            config,
        }
    }

    /// Polls until `ended` is true and the last checkpoint is handled, or until the attempt is fenced. Cancel-safe:
    /// drop the future to stop early.
    pub fn run(self, ended: watch::Receiver<bool>) -> BoxFuture<'static, WatchEnd> {
        // Box while `RT` is generic: the compiler cannot prove the future `Send` for a concrete runtime.
        Box::pin(self.watch(ended))
    }

    async fn watch(self, mut ended: watch::Receiver<bool>) -> WatchEnd {
        let mut tracker = StepTracker::new(self.config.restored);
        let mut backoff = RETRY_FIRST;
        loop {
            // Read the flag before scanning, so that a checkpoint written just before exit is not missed.
            let has_ended = *ended.borrow_and_update();
            let outcome;
            (tracker, outcome) = self.poll_once(tracker).await;
            let wait = match outcome {
                PollOutcome::Stale => return WatchEnd::Stale,
                PollOutcome::Idle if has_ended => return WatchEnd::Finished,
                PollOutcome::Done => {
                    backoff = RETRY_FIRST;
                    continue;
                }
                PollOutcome::Idle => self.config.look_every,
                PollOutcome::Retry => {
                    backoff = (backoff * 2).min(RETRY_MAX);
                    backoff / 2
                }
            };
            if has_ended {
                RT::sleep(wait).await;
            } else if let Select2::Second(Err(_)) = RT::select2(RT::sleep(wait), ended.changed()).await {
                // Treat a dropped sender as the end of the workload.
                return WatchEnd::Finished;
            }
        }
    }

    async fn poll_once(&self, mut tracker: StepTracker) -> (StepTracker, PollOutcome) {
        let (disk, directory) = (self.replicator.store().disk().clone(), self.config.folder.clone());
        let scan = RT::blocking(move || {
            let found = tracker.scan(&*disk, &directory);
            (tracker, found)
        });
        let found;
        (tracker, found) = match scan.await {
            Some(scan) => scan,
            // The runtime is shutting down.
            None => return (StepTracker::new(self.config.restored), PollOutcome::Retry),
        };
        let Some(StepDirectory {
            step,
            path,
            mark: fingerprint,
            flaw: error,
        }) = found
        else {
            return (tracker, PollOutcome::Idle);
        };
        if let Some(error) = error {
            let outcome = self.skip_invalid(step, fingerprint, &chain(&error), &mut tracker).await;
            return (tracker, outcome);
        }
        let WatchConfig { lease, fence, rank, .. } = self.config;
        let name = CheckpointName {
            lease,
            fence,
            rank,
            step,
        };
        let targets = self.commits.targets(lease);
        let checkpoint = match self.replicator.save(name, path, &targets).await {
            Ok(checkpoint) => checkpoint,
            Err(ReplicatorError::Stale { shown }) => {
                tracing::warn!(%lease, step, token = %shown.token, "fenced by a newer attempt of the lease; no more checkpoints are saved");
                return (tracker, PollOutcome::Stale);
            }
            Err(ReplicatorError::Store(
                error @ (StoreError::Manifest(_) | StoreError::Conflict { .. } | StoreError::OtherStep { .. }),
            )) => {
                let outcome = self.skip_invalid(step, fingerprint, &chain(&error), &mut tracker).await;
                return (tracker, outcome);
            }
            Err(error) => {
                tracing::warn!(%lease, step, error = &error as &dyn std::error::Error, "cannot save a checkpoint yet");
                return (tracker, PollOutcome::Retry);
            }
        };
        let outcome = self.propose(step, checkpoint, &mut tracker).await;
        (tracker, outcome)
    }

    /// Skips an invalid checkpoint and reports it once. Otherwise the tenant would rely on it, and lose all progress if
    /// the node failed.
    async fn skip_invalid(
        &self,
        step: u64,
        fingerprint: Digest,
        error: &str,
        tracker: &mut StepTracker,
    ) -> PollOutcome {
        let WatchConfig { lease, fence, .. } = self.config;
        let reason = error.replace(char::is_control, " ");
        let reason: String = reason.chars().take(REASON_CHARS).collect();
        tracing::warn!(%lease, step, reason, "skipping an invalid checkpoint directory");
        match self.commits.pass_over(lease, fence, step, reason).await {
            Outcome::Unknown { .. } => PollOutcome::Retry,
            Outcome::Applied { .. } | Outcome::Refused { .. } => {
                tracker.reject(step, fingerprint);
                PollOutcome::Done
            }
        }
    }

    async fn propose(&self, step: u64, checkpoint: Checkpoint, tracker: &mut StepTracker) -> PollOutcome {
        let WatchConfig { lease, fence, .. } = self.config;
        match self.commits.commit(lease, fence, checkpoint).await {
            Outcome::Applied { .. } => {
                tracing::info!(%lease, step, "checkpoint committed");
                tracker.finish(step);
                PollOutcome::Done
            }
            // Rejection is permanent: a newer checkpoint is committed, or the attempt has ended, which the executor
            // learns from the log.
            Outcome::Refused { rejection, .. } => {
                tracing::info!(%lease, step, %rejection, "checkpoint rejected");
                tracker.finish(step);
                PollOutcome::Done
            }
            Outcome::Unknown { reason } => {
                tracing::warn!(%lease, step, reason, "outcome of checkpoint commit is unknown; retrying");
                PollOutcome::Retry
            }
        }
    }
}

released_names!(watch);

#[cfg(test)]
mod tests;
