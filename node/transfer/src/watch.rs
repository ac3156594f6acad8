//! Watches one start of a lease for new checkpoints, saves them, and has them committed.
//!
//! The executor spawns one [`Watcher`] beside the work and tells it when the work has ended. The rules kept here: a
//! checkpoint is proposed only after another store has acknowledged it as durable; the newest comes first, and one
//! that was overtaken while it was on its way is not missed; a folder that is not sound is tried once.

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

/// Time between two looks at the folder of work that said it saves itself. A look lists one folder.
pub const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Time between two looks for work that did not say so, and may do it still.
pub const LOOK_EVERY_UNASKED: Duration = Duration::from_secs(1);
/// Wait after a save or a proposal that failed for a reason that may pass, doubled with each failure.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// Unsound folders that are remembered.
const UNSOUND_MAX: usize = 64;
/// Longest reason that goes into the log.
const REASON_CHARS: usize = 300;

/// What the watcher needs of the cluster.
pub trait Commits: Send + Sync + 'static {
    /// The stores to try for this lease, best first, by what this replica knows now.
    fn targets(&self, lease: LeaseId) -> Vec<NodeId>;

    /// Proposes the checkpoint as committed.
    fn commit(&self, lease: LeaseId, fence: Fence, checkpoint: Checkpoint) -> BoxFuture<'_, Outcome>;

    /// Has the tenant told that a step's folder is not a sound checkpoint, and why.
    fn pass_over(&self, lease: LeaseId, fence: Fence, step: u64, reason: String) -> BoxFuture<'_, Outcome>;
}

/// What is watched.
#[derive(Debug, Clone)]
pub struct Watched {
    /// The lease.
    pub lease: LeaseId,
    /// The start.
    pub fence: Fence,
    /// The member of the gang.
    pub rank: u32,
    /// The work's `HOLDFAST_CHECKPOINT_DIR`.
    pub folder: PathBuf,
    /// The newest step that is committed already, such as the one that the start resumed from.
    pub restored: Option<u64>,
    /// Time between two looks.
    pub look_every: Duration,
}

/// How watching ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchEnd {
    /// The work has ended and its last checkpoint is committed, or there was none, or it was given up.
    Finished,
    /// A newer start of the lease exists: nothing of this one is taken any more.
    Stale,
}

/// What may be saved next, judged from one look at the folder. Sans-io.
#[derive(Debug, Default)]
pub struct Course {
    /// The newest step that is done with: committed, refused, or restored from.
    done: Option<u64>,
    /// Folders that are not checkpoints, by step, and are not looked at again while their manifests stay the same.
    unsound: BTreeMap<u64, Digest>,
}

/// A folder that says it is a checkpoint.
#[derive(Debug)]
pub struct Seen {
    /// The step that it is named after.
    pub step: u64,
    /// Where it is.
    pub path: PathBuf,
    /// Tells whether its manifest has changed.
    pub mark: Digest,
    /// What is wrong with its manifest, if that shows without a look at the files.
    pub flaw: Option<ManifestError>,
}

impl Seen {
    /// `None` for a folder that has no manifest, or none any more.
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
    /// A course that begins after the step that the start resumed from.
    pub fn new(restored: Option<u64>) -> Self {
        Self {
            done: restored,
            unsound: BTreeMap::new(),
        }
    }

    /// The newest checkpoint in the folder that is not done with yet. Blocks on the disk.
    pub fn look(&self, disk: &dyn Disk, folder: &Path) -> Option<Seen> {
        // A folder that cannot be listed now is listed again at the next look.
        let steps = manifest::steps_in(disk, folder).ok()?;
        let newer = steps
            .into_iter()
            .take_while(|(step, _)| self.done.is_none_or(|done| *step > done));
        newer
            .filter_map(|(step, path)| Seen::at(disk, step, path))
            .find(|seen| self.unsound.get(&seen.step) != Some(&seen.mark))
    }

    /// Nothing up to this step is looked at again.
    pub fn finish(&mut self, step: u64) {
        self.done = self.done.max(Some(step));
    }

    /// This folder is not a checkpoint.
    pub fn reject(&mut self, step: u64, mark: Digest) {
        self.unsound.insert(step, mark);
        // Work that makes so many gets no older ones saved either: what is remembered stays small.
        if self.unsound.len() > UNSOUND_MAX
            && let Some((oldest, _)) = self.unsound.pop_first()
        {
            self.finish(oldest);
        }
    }
}

/// Watches one start.
pub struct Watcher<RT = TokioRuntime> {
    courier: Courier<RT>,
    commits: Arc<dyn Commits>,
    watched: Watched,
}

/// What became of one try.
enum Try {
    /// There was nothing to do.
    Idle,
    /// A checkpoint is done with.
    Done,
    /// It may work later.
    Later,
    /// The start is over.
    Stale,
}

impl<RT: Threads> Watcher<RT> {
    /// A watcher that has not looked yet.
    pub fn new(courier: Courier<RT>, commits: Arc<dyn Commits>, watched: Watched) -> Self {
        Self {
            courier,
            commits,
            watched,
        }
    }

    /// Watches until `ended` is true and the last checkpoint is dealt with, or the start is over. A caller that does
    /// not want to wait for the last one drops the future: every step may be cut off.
    pub fn run(self, ended: watch::Receiver<bool>) -> BoxFuture<'static, WatchEnd> {
        // Boxed here, where it holds for any runtime that it may move between threads: for a given one the compiler fails to
        // see it.
        Box::pin(self.watch(ended))
    }

    async fn watch(self, mut ended: watch::Receiver<bool>) -> WatchEnd {
        let mut course = Course::new(self.watched.restored);
        let mut retry = RETRY_FIRST;
        loop {
            // Read before the look: a checkpoint made before the end is seen by a look after it.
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
                // Without anyone who could say that the work has ended, it has.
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
            // The runtime shuts down.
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

    /// Work that believes itself saved, and is not, loses everything with its node: whoever leases it is told, once for each folder.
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
            // Refused for good: it is older than a committed one, or this start is over, which the executor learns
            // from the log itself.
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
