#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::fs;
use std::sync::Mutex;

use holdfast_proto::rejection::Rejection;

use super::*;
use crate::test_cluster::{Cluster, LEASE, fence};

/// Records proposals. Returns the scripted outcomes in order, then `Applied`.
#[derive(Default)]
struct Log {
    outcomes: Mutex<VecDeque<Outcome>>,
    proposed: Mutex<Vec<Checkpoint>>,
    skipped: Mutex<Vec<(u64, String)>>,
    count: watch::Sender<usize>,
}

impl Commits for Log {
    fn targets(&self, _: LeaseId) -> Vec<NodeId> {
        vec![NodeId(2)]
    }

    fn commit(&self, lease: LeaseId, given_fence: Fence, checkpoint: Checkpoint) -> BoxFuture<'_, Outcome> {
        assert_eq!((lease, given_fence), (LEASE, fence(42)));
        self.proposed.lock().unwrap().push(checkpoint);
        self.count.send_modify(|count| *count += 1);
        let applied = Outcome::Applied {
            index: 1,
            events: Vec::new(),
        };
        let outcome = self.outcomes.lock().unwrap().pop_front().unwrap_or(applied);
        Box::pin(std::future::ready(outcome))
    }

    fn pass_over(&self, lease: LeaseId, given_fence: Fence, step: u64, reason: String) -> BoxFuture<'_, Outcome> {
        assert_eq!((lease, given_fence), (LEASE, fence(42)));
        self.skipped.lock().unwrap().push((step, reason));
        Box::pin(std::future::ready(Outcome::Applied {
            index: 1,
            events: Vec::new(),
        }))
    }
}

impl Log {
    fn steps(&self) -> Vec<u64> {
        self.proposed
            .lock()
            .unwrap()
            .iter()
            .map(|checkpoint| checkpoint.step)
            .collect()
    }

    async fn wait_for(&self, count: usize) {
        self.count.subscribe().wait_for(|seen| *seen >= count).await.unwrap();
    }
}

struct Fixture {
    cluster: Cluster,
    log: Arc<Log>,
    holder: Replicator,
    ended: watch::Sender<bool>,
    running: tokio::task::JoinHandle<WatchEnd>,
}

impl Fixture {
    /// Starts a watcher on a directory that already contains the steps in `before`.
    fn new(before: &[u64], restored: Option<u64>, outcomes: Vec<Outcome>) -> Self {
        let cluster = Cluster::new();
        for step in before {
            cluster.checkpoint(*step, &content(*step));
        }
        let (source, holder) = (cluster.node(1), cluster.node(2));
        let log = Arc::new(Log {
            outcomes: Mutex::new(outcomes.into()),
            ..Log::default()
        });
        let config = WatchConfig {
            lease: LEASE,
            fence: fence(42),
            rank: 0,
            folder: cluster.workload_dir(),
            restored,
            look_every: Duration::from_millis(20),
        };
        let (ended, ended_rx) = watch::channel(false);
        let running = tokio::spawn(Watcher::new(source, log.clone(), config).run(ended_rx));
        Self {
            cluster,
            log,
            holder,
            ended,
            running,
        }
    }

    async fn end(self) -> (Vec<u64>, WatchEnd) {
        self.ended.send_replace(true);
        let end = self.running.await.unwrap();
        (self.log.steps(), end)
    }
}

fn content(step: u64) -> Vec<(&'static str, Vec<u8>)> {
    vec![("w", step.to_be_bytes().to_vec())]
}

#[tokio::test]
async fn a_checkpoint_is_replicated_before_it_is_proposed() {
    let fixture = Fixture::new(&[], None, Vec::new());
    fixture.cluster.checkpoint(10, &content(10));
    fixture.log.wait_for(1).await;
    let proposed = fixture.log.proposed.lock().unwrap()[0].clone();
    assert_eq!(proposed.holders, [NodeId(1), NodeId(2)]);
    assert!(fixture.holder.store().find(LEASE, proposed.manifest).unwrap().is_some());
    assert_eq!(fixture.end().await, (vec![10], WatchEnd::Finished));
}

#[tokio::test]
async fn the_last_checkpoint_before_the_end_is_not_missed() {
    let fixture = Fixture::new(&[], None, Vec::new());
    fixture.cluster.checkpoint(10, &content(10));
    assert_eq!(fixture.end().await, (vec![10], WatchEnd::Finished));
}

#[tokio::test]
async fn only_the_newest_step_after_the_restored_one_is_saved() {
    let fixture = Fixture::new(&[10, 20, 30], Some(10), Vec::new());
    assert_eq!(fixture.end().await, (vec![30], WatchEnd::Finished));
    let fixture = Fixture::new(&[10], Some(10), Vec::new());
    assert_eq!(fixture.end().await, (vec![], WatchEnd::Finished));
}

#[tokio::test]
async fn an_unknown_outcome_is_retried_and_a_rejection_is_not() {
    let unknown = Outcome::Unknown {
        reason: "no leader".into(),
    };
    let rejected = Outcome::Refused {
        rejection: Rejection::CheckpointStale {
            lease: LEASE,
            given: 10,
            committed: 10,
        },
        index: 5,
    };
    let fixture = Fixture::new(&[10], None, vec![unknown.clone(), unknown, rejected]);
    assert_eq!(fixture.end().await, (vec![10, 10, 10], WatchEnd::Finished));
}

#[tokio::test]
async fn an_invalid_checkpoint_blocks_neither_older_nor_newer_ones() {
    let fixture = Fixture::new(&[10], None, Vec::new());
    fixture.log.wait_for(1).await;
    let corrupt = |directory: &Path| fs::write(directory.join("w"), b"unsound!").unwrap();
    fixture.cluster.corrupt_checkpoint(20, &content(20), corrupt);
    fixture.cluster.checkpoint(15, &content(15));
    fixture.log.wait_for(2).await;
    fixture.cluster.checkpoint(30, &content(30));
    fixture.log.wait_for(3).await;
    let (steps, end) = fixture.end().await;
    assert_eq!((steps[0], steps[2], end), (10, 30, WatchEnd::Finished));
    assert!(steps[1] == 15, "{steps:?}");
}

#[tokio::test]
async fn each_invalid_checkpoint_is_reported_once() {
    let corrupt = |directory: &Path| fs::write(directory.join("w"), b"unsound!").unwrap();
    let fixture = Fixture::new(&[], None, Vec::new());
    let invalid_dir = fixture.cluster.workload_dir().join("step-9");
    fs::create_dir_all(&invalid_dir).unwrap();
    fs::write(
        invalid_dir.join("manifest.json"),
        r#"{"step":9,"files":[{"name":"w","bytes":1}]}"#,
    )
    .unwrap();
    for step in [7, 8] {
        fixture.cluster.corrupt_checkpoint(step, &content(step), corrupt);
    }
    let log = fixture.log.clone();
    assert_eq!(fixture.end().await, (vec![], WatchEnd::Finished));
    let mut reports = log.skipped.lock().unwrap().clone();
    reports.sort();
    let steps: Vec<u64> = reports.iter().map(|(step, _)| *step).collect();
    assert_eq!(steps, [7, 8, 9], "{reports:?}");
    assert!(reports[0].1.contains("w does not match"), "{reports:?}");
    assert!(reports[2].1.contains("missing field `blake3`"), "{reports:?}");
}

#[tokio::test]
async fn a_fenced_attempt_commits_nothing() {
    let fixture = Fixture::new(&[], None, Vec::new());
    fixture.holder.store().advance_fence(LEASE, fence(50)).unwrap();
    fixture.cluster.checkpoint(10, &content(10));
    assert_eq!(fixture.running.await.unwrap(), WatchEnd::Stale);
    assert!(fixture.log.steps().is_empty());
}

#[tokio::test]
async fn incomplete_directories_are_ignored() {
    let fixture = Fixture::new(&[10], None, Vec::new());
    fs::create_dir_all(fixture.cluster.workload_dir().join("step-11")).unwrap();
    fs::create_dir_all(fixture.cluster.workload_dir().join("step-12.tmp")).unwrap();
    fs::write(fixture.cluster.workload_dir().join("step-13"), b"a file").unwrap();
    assert_eq!(fixture.end().await, (vec![10], WatchEnd::Finished));
}
