//! What a start of a lease needs of transfers: the token shown, the saved state brought, and the watch kept.
//!
//! The executor's surroundings call `prepare` before they report a member as prepared, and `follow` at each look at
//! what runs here. The rule kept here: fence first, run second. No saved state is brought before every gate that can
//! be heard has refused the starts before this one.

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

/// Time between two looks at what the store may give up.
const HOUSE_EVERY: Duration = Duration::from_secs(10);

/// A watcher that runs.
struct Watching {
    /// Closed once the watcher has ended.
    ended: watch::Sender<bool>,
    task: AbortHandle,
}

/// Starts a task, from any thread.
pub type Spawn = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

/// Transfers for the starts on this node.
pub struct Starts<RT = TokioRuntime> {
    courier: Courier<RT>,
    replica: Arc<Replica>,
    spawn: Spawn,
    watching: BTreeMap<RunKey, Watching>,
}

impl<RT: Threads> Starts<RT> {
    /// Transfers whose tasks are started this way.
    pub fn new(courier: Courier<RT>, replica: Arc<Replica>, spawn: Spawn) -> Self {
        Self {
            courier,
            replica,
            spawn,
            watching: BTreeMap::new(),
        }
    }

    /// What `prepare` needs, for a task of its own.
    pub fn preparing(&self) -> Preparing<RT> {
        Preparing {
            courier: self.courier.clone(),
            replica: self.replica.clone(),
        }
    }

    /// Keeps a watcher beside each start that may save itself. A start that is over is looked at once more, and its
    /// watcher ends by itself. `runs` are those that have a folder here, over or not; `folder_of` says which
    /// `HOLDFAST_CHECKPOINT_DIR` one has.
    pub fn follow(&mut self, state: &State, runs: &[RunKey], folder_of: impl Fn(RunKey) -> PathBuf) {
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
                        // How it ended is said by its silence.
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

    /// Removes what no lease will resume from, again and again. Runs until it is dropped.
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

/// How a start stands in the log.
enum Standing<'a> {
    /// It was accepted and its end is not known.
    Runs(&'a Lease, &'a Placement, &'a Member),
    /// It is being prepared.
    Before,
    /// It has ended, or a newer one exists.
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

/// What the watcher of a start that runs must know.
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

/// Prepares starts.
pub struct Preparing<RT = TokioRuntime> {
    courier: Courier<RT>,
    replica: Arc<Replica>,
}

impl<RT: Threads> Preparing<RT> {
    /// Shows the coming token to the gates, then brings the newest saved state into the start's own folder.
    ///
    /// # Errors
    /// When a newer start exists, or the saved state could not be brought.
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
