#![allow(clippy::unwrap_used)]

use std::sync::Mutex;

use holdfast_proto::command::Command;
use holdfast_proto::id::{Attempt, Epoch};
use holdfast_proto::placement::Exit;
use holdfast_storage::disk::RealDisk;

use super::*;
use crate::manifest::newest_verified;
use crate::replica::tests::{Log, change, state};
use crate::test_cluster::{Cluster, LEASE, fence};

/// The run that is accepted in the test state.
const RUN: RunKey = RunKey {
    lease: LEASE,
    epoch: Epoch(1),
    attempt: Attempt(1),
};

/// Three nodes. The first runs the lease, and tests can modify its replica's state.
struct Fixture {
    cluster: Cluster,
    state: Arc<Mutex<Arc<State>>>,
    log: Arc<Log>,
    transfers: RunTransfers,
    holder: Replicator,
    other: Replicator,
}

impl Fixture {
    fn new() -> Self {
        let cluster = Cluster::new();
        let (own, holder, other) = (cluster.node(1), cluster.node(2), cluster.node(3));
        let shared = Arc::new(Mutex::new(Arc::new(state())));
        let view = shared.clone();
        let log = Arc::new(Log::default());
        let replica = Replica::new(NodeId(1), Arc::new(move || view.lock().unwrap().clone()), log.clone());
        let transfers = RunTransfers::new(own, Arc::new(replica), Arc::new(|task| drop(tokio::spawn(task))));
        Self {
            cluster,
            state: shared,
            log,
            transfers,
            holder,
            other,
        }
    }

    fn change(&self, edit: impl FnOnce(&mut holdfast_storage::machine::state::Lease)) {
        let mut state = State::clone(&self.state.lock().unwrap());
        change(&mut state, edit);
        *self.state.lock().unwrap() = Arc::new(state);
    }

    fn follow(&mut self, runs: &[RunKey]) {
        let state = self.state.lock().unwrap().clone();
        self.transfers.follow(&state, runs, |_| self.cluster.workload_dir());
    }

    fn committed(&self) -> Vec<u64> {
        let log = self.log.0.lock().unwrap();
        let step = |command: &Command| match command {
            Command::CommitCheckpoint { checkpoint, .. } => Some(checkpoint.step),
            _ => None,
        };
        log.iter().filter_map(|envelope| step(&envelope.command)).collect()
    }

    /// Waits until no watcher is left.
    async fn wait_for_watchers(&mut self, runs: &[RunKey]) {
        while !self.transfers.watchers.is_empty() {
            self.follow(runs);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test]
async fn a_run_is_watched_until_it_ends() {
    let mut fixture = Fixture::new();
    fixture.follow(&[RUN]);
    fixture.follow(&[RUN]);
    assert_eq!(fixture.transfers.watchers.len(), 1);

    fixture.cluster.checkpoint(10, &[("w", vec![1, 2, 3])]);
    fixture.change(|lease| lease.placement.as_mut().unwrap().members[0].run = Run::Exited(Exit::Code(0)));
    fixture.wait_for_watchers(&[RUN]).await;
    assert_eq!(
        fixture.committed(),
        [10],
        "a checkpoint written just before exit is committed"
    );
}

#[tokio::test]
async fn pending_superseded_and_removed_runs_are_not_watched() {
    let mut fixture = Fixture::new();
    for attempt in [2, 0].map(Attempt) {
        fixture.follow(&[RunKey { attempt, ..RUN }]);
        assert!(fixture.transfers.watchers.is_empty());
    }

    fixture.follow(&[RUN]);
    assert_eq!(fixture.transfers.watchers.len(), 1);
    fixture.wait_for_watchers(&[]).await;
}

#[tokio::test]
async fn prepare_fences_the_stores_and_restores_the_checkpoint() {
    let fixture = Fixture::new();
    let directory = fixture.cluster.checkpoint(10, &[("w", vec![1, 2, 3])]);
    let old = crate::wire::CheckpointName {
        lease: LEASE,
        fence: fence(40),
        rank: 0,
        step: 10,
    };
    let saved = fixture.other.save(old, directory, &[NodeId(2)]).await.unwrap();
    fixture.cluster.kill(3);
    fixture.change(|lease| {
        lease.checkpoints.push(saved.clone());
        lease.placement.as_mut().unwrap().restore = Some(saved.clone());
    });

    let into = fixture.cluster.root.path().join("into");
    fixture
        .transfers
        .preparer()
        .prepare(LEASE, fence(42), &into)
        .await
        .unwrap();

    assert_eq!(newest_verified(&RealDisk, &into).unwrap().unwrap().1.manifest.step, 10);
    assert_eq!(fixture.holder.store().highest_fence(LEASE).unwrap(), fence(42));
    let late = fixture.transfers.preparer().prepare(LEASE, fence(41), &into).await;
    assert!(matches!(late, Err(ReplicatorError::Stale { .. })));
}
