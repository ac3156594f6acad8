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
use crate::replicator::{Courier, CourierError};
use crate::store::StoreError;
use crate::threads::Threads;
use crate::wire::CheckpointName;

/// Poll interval for workloads that declare checkpoints. Each poll lists one directory.
pub const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Poll interval for other workloads, which may still write checkpoints.
pub const LOOK_EVERY_UNASKED: Duration = Duration::from_secs(1);
/// Initial exponential backoff after a transient failure to save or propose.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// Maximum number of invalid directories remembered.
const UNSOUND_MAX: usize = 64;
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
pub struct Watched {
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
pub struct Course {
    /// The newest step that was committed, rejected or restored.
    done: Option<u64>,
    /// Manifest fingerprints of invalid directories, by step. Each is skipped until its manifest changes.
    unsound: BTreeMap<u64, Digest>,
}

/// A `step-N` directory that has a manifest, but whose files are not verified yet.
#[derive(Debug)]
pub struct Seen {
    /// The step in its name.
    pub step: u64,
    /// Its path.
    pub path: PathBuf,
    /// A fingerprint for detecting changes: the digest of the manifest, or of its parse error.
    pub mark: Digest,
    /// The error, if the manifest itself is invalid.
    pub flaw: Option<ManifestError>,
}

impl Seen {
    /// Returns `None` if the manifest is missing or unreadable.
    fn at(disk: &dyn Disk, step: u64, path: PathBuf) -> Option<Self> {
        let (mark, flaw) = match manifest::read_manifest(disk, &path) {
            Ok(read) => {
                let manifest = read.manifest.step;
                let other = ManifestError::OtherStep { folder: step, manifest };
                (read.digest, (manifest != step).then_some(other))
            }
            Err(ManifestError::Read { .. }) => return None,
            Err(flaw) => (manifest::digest_of(chain(&flaw).as_bytes()), Some(flaw)),
        };
        Some(Self { step, path, mark, flaw })
    }
}

impl Course {
    /// Creates a tracker that ignores steps up to and including `restored`.
    pub fn new(restored: Option<u64>) -> Self {
        Self {
            done: restored,
            unsound: BTreeMap::new(),
        }
    }

    /// Finds the newest checkpoint that has not been handled. Blocks on disk I/O.
    pub fn look(&self, disk: &dyn Disk, folder: &Path) -> Option<Seen> {
        // The next poll retries a failed listing.
        let steps = manifest::steps_in(disk, folder).ok()?;
        let newer = steps
            .into_iter()
            .take_while(|(step, _)| self.done.is_none_or(|done| *step > done));
        newer
            .filter_map(|(step, path)| Seen::at(disk, step, path))
            .find(|seen| self.unsound.get(&seen.step) != Some(&seen.mark))
    }

    /// Marks this step and all earlier ones as handled.
    pub fn finish(&mut self, step: u64) {
        self.done = self.done.max(Some(step));
    }

    /// Skips an invalid directory until its fingerprint changes.
    pub fn reject(&mut self, step: u64, mark: Digest) {
        self.unsound.insert(step, mark);
        // Bound the map by abandoning all steps up to its oldest entry.
        if self.unsound.len() > UNSOUND_MAX
            && let Some((oldest, _)) = self.unsound.pop_first()
        {
            self.finish(oldest);
        }
    }
}

/// Replicates and commits the checkpoints of one attempt.
pub struct Watcher<RT = TokioRuntime> {
    courier: Courier<RT>,
    commits: Arc<dyn Commits>,
    watched: Watched,
}

enum Try {
    /// There was nothing to do.
    Idle,
    /// A checkpoint was committed, rejected or skipped.
    Done,
    /// A transient failure.
    Later,
    /// The attempt has been fenced.
    Stale,
}

impl<RT: Threads> Watcher<RT> {
    /// Creates a watcher, which does nothing until [`Self::run`].
    pub fn new(courier: Courier<RT>, commits: Arc<dyn Commits>, watched: Watched) -> Self {
        Self {
            courier,
            commits,
            watched,
        }
    }

    /// Polls until `ended` is true and the last checkpoint is handled, or until the attempt is fenced. Cancel-safe:
    /// drop the future to stop early.
    pub fn run(self, ended: watch::Receiver<bool>) -> BoxFuture<'static, WatchEnd> {
        // Box while `RT` is generic: the compiler cannot prove the future `Send` for a concrete runtime.
        Box::pin(self.watch(ended))
    }

    async fn watch(self, mut ended: watch::Receiver<bool>) -> WatchEnd {
        let mut course = Course::new(self.watched.restored);
        let mut retry = RETRY_FIRST;
        loop {
            // Read the flag before scanning, so that a checkpoint written just before exit is not missed.
            let has_ended = *ended.borrow_and_update();
            let tried;
            (course, tried) = self.turn(course).await;
            let wait = match tried {
                Try::Stale => return WatchEnd::Stale,
                Try::Idle if has_ended => return WatchEnd::Finished,
                Try::Done => {
                    retry = RETRY_FIRST;
                    continue;
                }
                Try::Idle => self.watched.look_every,
                Try::Later => {
                    retry = (retry * 2).min(RETRY_MAX);
                    retry / 2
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

    async fn turn(&self, mut course: Course) -> (Course, Try) {
        let (disk, folder) = (self.courier.store().disk().clone(), self.watched.folder.clone());
        let looked = RT::blocking(move || {
            let found = course.look(&*disk, &folder);
            (course, found)
        });
        let found;
        (course, found) = match looked.await {
            Some(looked) => looked,
            // The runtime is shutting down.
            None => return (Course::new(self.watched.restored), Try::Later),
        };
        let Some(Seen { step, path, mark, flaw }) = found else {
            return (course, Try::Idle);
        };
        if let Some(flaw) = flaw {
            let tried = self.pass_over(step, mark, &chain(&flaw), &mut course).await;
            return (course, tried);
        }
        let Watched { lease, fence, rank, .. } = self.watched;
        let name = CheckpointName {
            lease,
            fence,
            rank,
            step,
        };
        let targets = self.commits.targets(lease);
        let checkpoint = match self.courier.save(name, path, &targets).await {
            Ok(checkpoint) => checkpoint,
            Err(CourierError::Stale { shown }) => {
                tracing::warn!(%lease, step, token = %shown.token, "fenced by a newer attempt of the lease; no more checkpoints are saved");
                return (course, Try::Stale);
            }
            Err(CourierError::Store(
                flaw @ (StoreError::Manifest(_) | StoreError::Conflict { .. } | StoreError::OtherStep { .. }),
            )) => {
                let tried = self.pass_over(step, mark, &chain(&flaw), &mut course).await;
                return (course, tried);
            }
            Err(error) => {
                tracing::warn!(%lease, step, error = &error as &dyn std::error::Error, "cannot save a checkpoint yet");
                return (course, Try::Later);
            }
        };
        let tried = self.propose(step, checkpoint, &mut course).await;
        (course, tried)
    }

    /// Skips an invalid checkpoint and reports it once. Otherwise the tenant would rely on it, and lose all progress if
    /// the node failed.
    async fn pass_over(&self, step: u64, mark: Digest, flaw: &str, course: &mut Course) -> Try {
        let Watched { lease, fence, .. } = self.watched;
        let reason = flaw.replace(char::is_control, " ");
        let reason: String = reason.chars().take(REASON_CHARS).collect();
        tracing::warn!(%lease, step, reason, "skipping an invalid checkpoint directory");
        match self.commits.pass_over(lease, fence, step, reason).await {
            Outcome::Unknown { .. } => Try::Later,
            Outcome::Applied { .. } | Outcome::Refused { .. } => {
                course.reject(step, mark);
                Try::Done
            }
        }
    }

    async fn propose(&self, step: u64, checkpoint: Checkpoint, course: &mut Course) -> Try {
        let Watched { lease, fence, .. } = self.watched;
        match self.commits.commit(lease, fence, checkpoint).await {
            Outcome::Applied { .. } => {
                tracing::info!(%lease, step, "checkpoint committed");
                course.finish(step);
                Try::Done
            }
            // Rejection is permanent: a newer checkpoint is committed, or the attempt has ended, which the executor
            // learns from the log.
            Outcome::Refused { rejection, .. } => {
                tracing::info!(%lease, step, %rejection, "checkpoint rejected");
                course.finish(step);
                Try::Done
            }
            Outcome::Unknown { reason } => {
                tracing::warn!(%lease, step, reason, "outcome of checkpoint commit is unknown; retrying");
                Try::Later
            }
        }
    }
}

#[cfg(test)]
mod tests;
