//! Checkpoint handling for each run (one attempt of a lease on this node): fence, restore, then watch.
//!
//! Fencing comes first, so that every reachable store rejects earlier attempts before the checkpoint is restored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, BoxFuture, abortable};
use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::{Fence, LeaseId, NodeId};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Member, Placement, Run};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::watch;

use crate::replica::Replica;
use crate::replicator::{Courier, CourierError};
use crate::threads::Threads;
use crate::watch::{LOOK_EVERY, LOOK_EVERY_UNASKED, Watched, Watcher};

/// Interval between garbage collections of the store.
const HOUSE_EVERY: Duration = Duration::from_secs(10);

struct Watching {
    /// Signals that the run has ended. Closed once the watcher has exited.
    ended: watch::Sender<bool>,
    task: AbortHandle,
}

/// Starts a task, from any thread.
pub type Spawn = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

/// Manages the checkpoint watchers of this node's runs.
pub struct Starts<RT = TokioRuntime> {
    courier: Courier<RT>,
    replica: Arc<Replica>,
    spawn: Spawn,
    watching: BTreeMap<RunKey, Watching>,
}

impl<RT: Threads> Starts<RT> {
    /// Creates a manager that starts its watchers with `spawn`.
    pub fn new(courier: Courier<RT>, replica: Arc<Replica>, spawn: Spawn) -> Self {
        Self {
            courier,
            replica,
            spawn,
            watching: BTreeMap::new(),
        }
    }

    /// Returns a handle with which another task can prepare runs.
    pub fn preparing(&self) -> Preparing<RT> {
        Preparing {
            courier: self.courier.clone(),
            replica: self.replica.clone(),
        }
    }

    /// Starts a watcher for each active run. The watcher of an ended run scans once more and exits.
    ///
    /// `runs` lists every run with a directory on this node, ended or not. The callback returns a run's
    /// `HOLDFAST_CHECKPOINT_DIR`.
    pub fn follow(&mut self, state: &State, runs: &[RunKey], folder_of: impl Fn(RunKey) -> PathBuf) {
        // Keep an exited watcher's entry until its run ends, so that it is not restarted.
        self.watching
            .retain(|_, watching| !watching.ended.is_closed() || !*watching.ended.borrow());
        for run in runs {
            match (self.watching.get(run), Standing::of(state, self.replica.own(), *run)) {
                (None, Standing::Runs(lease, placement, member)) => {
                    let watched = watched(lease, placement, member, folder_of(*run));
                    let watcher = Watcher::new(self.courier.clone(), self.replica.clone(), watched);
                    let (ended, when_ended) = watch::channel(false);
                    let (watch, task) = abortable(watcher.run(when_ended));
                    (self.spawn)(Box::pin(async move {
                        // Exiting closes the `ended` channel, so the result is not needed.
                        let _ = watch.await;
                    }));
                    self.watching.insert(*run, Watching { ended, task });
                }
                (Some(watching), Standing::Over) => {
                    watching.ended.send_replace(true);
                }
                _ => {}
            }
        }
        for (_, watching) in self.watching.iter().filter(|(run, _)| !runs.contains(run)) {
            watching.ended.send_replace(true);
        }
    }

    /// Periodically deletes checkpoints from which no lease will resume. Runs until dropped.
    pub async fn keep_house(courier: Courier<RT>, replica: Arc<Replica>) {
        loop {
            let (store, replica) = (courier.store().clone(), replica.clone());
            let kept = RT::blocking(move || replica.keep_house(&store)).await;
            if let Some(Err(error)) = kept {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot remove old checkpoints"
                );
            }
            RT::sleep(HOUSE_EVERY).await;
        }
    }
}

impl<RT> Drop for Starts<RT> {
    fn drop(&mut self) {
        for watching in self.watching.values() {
            watching.task.abort();
        }
    }
}

/// A run's phase in the replicated state.
enum Standing<'a> {
    /// Accepted, and not known to have ended.
    Runs(&'a Lease, &'a Placement, &'a Member),
    /// Still being prepared.
    Before,
    /// Ended or superseded.
    Over,
}

impl<'a> Standing<'a> {
    fn of(state: &'a State, own: NodeId, run: RunKey) -> Self {
        let Some(lease) = state.leases.get(&run.lease) else {
            return Self::Over;
        };
        let placement = lease
            .placement
            .as_ref()
            .filter(|placement| placement.epoch == run.epoch);
        let Some((placement, member)) = placement.and_then(|placement| Some((placement, placement.member(own)?)))
        else {
            return Self::Over;
        };
        if run.attempt > placement.attempt {
            return Self::Before;
        }
        if run.attempt < placement.attempt || !matches!(member.run, Run::Accepted(_) | Run::Started(_)) {
            return Self::Over;
        }
        Self::Runs(lease, placement, member)
    }
}

fn watched(lease: &Lease, placement: &Placement, member: &Member, folder: PathBuf) -> Watched {
    let is_asked = lease.requested.workload.checkpoints;
    Watched {
        lease: lease.id(),
        fence: Fence {
            token: placement.token,
            epoch: placement.epoch,
            attempt: placement.attempt,
        },
        rank: member.allocation.rank,
        folder,
        restored: lease.checkpoints.iter().map(|checkpoint| checkpoint.step).max(),
        look_every: if is_asked { LOOK_EVERY } else { LOOK_EVERY_UNASKED },
    }
}

/// Fences the stores and restores a checkpoint before a run starts.
pub struct Preparing<RT = TokioRuntime> {
    courier: Courier<RT>,
    replica: Arc<Replica>,
}

impl<RT: Threads> Preparing<RT> {
    /// Fences the stores, then restores the checkpoint to resume from, if any, into the run's directory.
    ///
    /// # Errors
    /// When a newer attempt exists, or the restore fails.
    pub async fn prepare(&self, lease: LeaseId, fence: Fence, folder: &Path) -> Result<(), CourierError> {
        let shown = self.courier.fence(lease, fence, &self.replica.gates(lease)).await?;
        if !shown.silent.is_empty() {
            tracing::info!(%lease, silent = ?shown.silent, "some stores did not acknowledge the next fencing token");
        }
        match self.replica.restore_point(lease, fence) {
            Some(checkpoint) => self.courier.restore(lease, fence, &checkpoint, folder).await,
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
