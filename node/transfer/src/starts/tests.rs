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
struct Scene {
    cluster: Cluster,
    state: Arc<Mutex<Arc<State>>>,
    log: Arc<Log>,
    starts: Starts,
    holder: Courier,
    stranger: Courier,
}

impl Scene {
    fn new() -> Self {
        let cluster = Cluster::new();
        let (own, holder, stranger) = (cluster.node(1), cluster.node(2), cluster.node(3));
        let shared = Arc::new(Mutex::new(Arc::new(state())));
        let view = shared.clone();
        let log = Arc::new(Log::default());
        let replica = Replica::new(NodeId(1), Arc::new(move || view.lock().unwrap().clone()), log.clone());
        let starts = Starts::new(own, Arc::new(replica), Arc::new(|task| drop(tokio::spawn(task))));
        Self {
            cluster,
            state: shared,
            log,
            starts,
            holder,
            stranger,
        }
    }

    fn change(&self, with: impl FnOnce(&mut holdfast_storage::machine::state::Lease)) {
        let mut state = State::clone(&self.state.lock().unwrap());
        change(&mut state, with);
        *self.state.lock().unwrap() = Arc::new(state);
    }

    fn follow(&mut self, runs: &[RunKey]) {
        let state = self.state.lock().unwrap().clone();
        self.starts.follow(&state, runs, |_| self.cluster.work());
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
    async fn settle(&mut self, runs: &[RunKey]) {
        while !self.starts.watching.is_empty() {
            self.follow(runs);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test]
async fn a_run_is_watched_until_it_ends() {
    let mut scene = Scene::new();
    scene.follow(&[RUN]);
    scene.follow(&[RUN]);
    assert_eq!(scene.starts.watching.len(), 1);

    scene.cluster.checkpoint(10, &[("w", vec![1, 2, 3])]);
    scene.change(|lease| lease.placement.as_mut().unwrap().members[0].run = Run::Exited(Exit::Code(0)));
    scene.settle(&[RUN]).await;
    assert_eq!(
        scene.committed(),
        [10],
        "a checkpoint written just before exit is committed"
    );
}

#[tokio::test]
async fn pending_superseded_and_removed_runs_are_not_watched() {
    let mut scene = Scene::new();
    for attempt in [2, 0].map(Attempt) {
        scene.follow(&[RunKey { attempt, ..RUN }]);
        assert!(scene.starts.watching.is_empty());
    }

    scene.follow(&[RUN]);
    assert_eq!(scene.starts.watching.len(), 1);
    scene.settle(&[]).await;
}

#[tokio::test]
async fn prepare_fences_the_stores_and_restores_the_checkpoint() {
    let scene = Scene::new();
    let folder = scene.cluster.checkpoint(10, &[("w", vec![1, 2, 3])]);
    let old = crate::wire::CheckpointName {
        lease: LEASE,
        fence: fence(40),
        rank: 0,
        step: 10,
    };
    let saved = scene.stranger.save(old, folder, &[NodeId(2)]).await.unwrap();
    scene.cluster.kill(3);
    scene.change(|lease| {
        lease.checkpoints.push(saved.clone());
        lease.placement.as_mut().unwrap().restore = Some(saved.clone());
    });

    let into = scene.cluster.place.path().join("into");
    scene.starts.preparing().prepare(LEASE, fence(42), &into).await.unwrap();

    assert_eq!(newest_verified(&RealDisk, &into).unwrap().unwrap().1.manifest.step, 10);
    assert_eq!(scene.holder.store().shown(LEASE).unwrap(), fence(42));
    let late = scene.starts.preparing().prepare(LEASE, fence(41), &into).await;
    assert!(matches!(late, Err(CourierError::Stale { .. })));
}
