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
use crate::replicator::{Replicator, ReplicatorError};
use crate::threads::Threads;
use crate::watch::{POLL_INTERVAL, POLL_INTERVAL_UNDECLARED, WatchConfig, Watcher};

/// Interval between garbage collections of the store.
const GC_INTERVAL: Duration = Duration::from_secs(10);

struct WatcherHandle {
    /// Signals that the run has ended. Closed once the watcher has exited.
    ended: watch::Sender<bool>,
    task: AbortHandle,
}

/// Starts a task, from any thread.
pub type Spawn = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

/// Manages the checkpoint watchers of this node's runs.
pub struct RunTransfers<RT = TokioRuntime> {
    replicator: Replicator<RT>,
    replica: Arc<Replica>,
    spawn: Spawn,
    watchers: BTreeMap<RunKey, WatcherHandle>,
}

impl<RT: Threads> RunTransfers<RT> {
    /// Creates a manager that starts its watchers with `spawn`.
    pub fn new(replicator: Replicator<RT>, replica: Arc<Replica>, spawn: Spawn) -> Self {
        Self {
            replicator,
            replica,
            spawn,
            watchers: BTreeMap::new(),
        }
    }

    /// Returns a handle with which another task can prepare runs.
    pub fn preparer(&self) -> RunPreparer<RT> {
        RunPreparer {
            replicator: self.replicator.clone(),
            replica: self.replica.clone(),
        }
    }

    /// Starts a watcher for each active run. The watcher of an ended run scans once more and exits.
    ///
    /// `runs` lists every run with a directory on this node, ended or not. The callback returns a run's
    /// `HOLDFAST_CHECKPOINT_DIR`.
    pub fn follow(&mut self, state: &State, runs: &[RunKey], directory_of: impl Fn(RunKey) -> PathBuf) {
        // Keep an exited watcher's entry until its run ends, so that it is not restarted.
        self.watchers
            .retain(|_, handle| !handle.ended.is_closed() || !*handle.ended.borrow());
        for run in runs {
            // `own` is this node's ID.
            match (self.watchers.get(run), RunPhase::of(state, self.replica.own(), *run)) {
                (None, RunPhase::Running(lease, placement, member)) => {
                    let config = watch_config(lease, placement, member, directory_of(*run));
                    let watcher = Watcher::new(self.replicator.clone(), self.replica.clone(), config);
                    let (ended, ended_rx) = watch::channel(false);
                    let (watch, task) = abortable(watcher.run(ended_rx));
                    (self.spawn)(Box::pin(async move {
                        // Exiting closes the `ended` channel, so the result is not needed.
                        let _ = watch.await;
                    }));
                    self.watchers.insert(*run, WatcherHandle { ended, task });
                }
                (Some(handle), RunPhase::Ended) => {
                    handle.ended.send_replace(true);
                }
                _ => {}
            }
        }
        for (_, handle) in self.watchers.iter().filter(|(run, _)| !runs.contains(run)) {
            handle.ended.send_replace(true);
        }
    }

    /// Periodically deletes checkpoints from which no lease will resume. Runs until dropped.
    pub async fn collect_garbage(replicator: Replicator<RT>, replica: Arc<Replica>) {
        loop {
            let (store, replica) = (replicator.store().clone(), replica.clone());
            let result = RT::blocking(move || replica.collect_garbage(&store)).await;
            if let Some(Err(error)) = result {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot remove old checkpoints"
                );
            }
            RT::sleep(GC_INTERVAL).await;
        }
    }
}

impl<RT> Drop for RunTransfers<RT> {
    fn drop(&mut self) {
        for handle in self.watchers.values() {
            handle.task.abort();
        }
    }
}

/// A run's phase in the replicated state.
enum RunPhase<'a> {
    /// Accepted, and not known to have ended.
    Running(&'a Lease, &'a Placement, &'a Member),
    /// Still being prepared.
    Pending,
    /// Ended or superseded.
    Ended,
}

impl<'a> RunPhase<'a> {
    fn of(state: &'a State, own: NodeId, run: RunKey) -> Self {
        let Some(lease) = state.leases.get(&run.lease) else {
            return Self::Ended;
        };
        let placement = lease
            .placement
            .as_ref()
            .filter(|placement| placement.epoch == run.epoch);
        let Some((placement, member)) = placement.and_then(|placement| Some((placement, placement.member(own)?)))
        else {
            return Self::Ended;
        };
        if run.attempt > placement.attempt {
            return Self::Pending;
        }
        if run.attempt < placement.attempt || !matches!(member.run, Run::Accepted(_) | Run::Started(_)) {
            return Self::Ended;
        }
        Self::Running(lease, placement, member)
    }
}

fn watch_config(lease: &Lease, placement: &Placement, member: &Member, directory: PathBuf) -> WatchConfig {
    let is_declared = lease.requested.workload.checkpoints;
    WatchConfig {
        lease: lease.id(),
        fence: Fence {
            token: placement.token,
            epoch: placement.epoch,
            attempt: placement.attempt,
        },
        rank: member.allocation.rank,
        folder: directory,
        restored: lease.checkpoints.iter().map(|checkpoint| checkpoint.step).max(),
        look_every: if is_declared {
            POLL_INTERVAL
        } else {
            POLL_INTERVAL_UNDECLARED
        },
    }
}

/// Fences the stores and restores a checkpoint before a run starts.
pub struct RunPreparer<RT = TokioRuntime> {
    replicator: Replicator<RT>,
    replica: Arc<Replica>,
}

impl<RT: Threads> RunPreparer<RT> {
    /// Fences the stores, then restores the checkpoint to resume from, if any, into the run's directory.
    ///
    /// # Errors
    /// When a newer attempt exists, or the restore fails.
    pub async fn prepare(&self, lease: LeaseId, fence: Fence, directory: &Path) -> Result<(), ReplicatorError> {
        let outcome = self
            .replicator
            .fence(lease, fence, &self.replica.stores_to_fence(lease))
            .await?;
        if !outcome.silent.is_empty() {
            tracing::info!(%lease, silent = ?outcome.silent, "some stores did not acknowledge the next fencing token");
        }
        match self.replica.restore_point(lease, fence) {
            Some(checkpoint) => self.replicator.restore(lease, fence, &checkpoint, directory).await,
            None => Ok(()),
        }
    }
}

released_names!(runs);

#[cfg(test)]
mod tests;
