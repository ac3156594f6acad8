//! Tests the executor thread with real processes: the lease lifecycle, daemon restarts and lost records.
//!
//! A fake state machine applies the executor's proposals immediately. In an `Assignment`, `standing` is the status of
//! the placement, `run` is the status of this rank, and `work` is its spec.

mod slow;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use holdfast_base::env::{Clock, OsClock};
use holdfast_executor::assignment::{Assignment, Assignments, PlacementStatus, RankSpec, RankStatus, RunKey};
use holdfast_executor::attach::{AttachOutcome, find_orphans};
use holdfast_executor::core::{Core, PrepareRequest, RunPermit};
use holdfast_executor::journal::Journal;
use holdfast_executor::launch::Launcher;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::supervised::SupervisedProcesses;
use holdfast_executor::supervisor::lifecycle::Phase;
use holdfast_executor::supervisor::output::read_output;
use holdfast_executor::worker::{PrepareCallback, Worker, WorkerContext};
use holdfast_proto::command::Command;
use holdfast_proto::event::LeaseRequested;
use holdfast_proto::id::{Attempt, DeviceId, Epoch, FencingToken, Incarnation, LeaseId, NodeId};
use holdfast_proto::lease::{Isolation, LeaseKind, Plan, ResourceRequest, Spread, Terms};
use holdfast_proto::placement::{Allocation, Exit};
use holdfast_proto::time::Span;
use holdfast_proto::workload::Workload;
use holdfast_storage::disk::RealDisk;

use crate::executor::attach;

const TIMEOUT: Duration = Duration::from_secs(120);
const TTL_MS: u64 = 3_600_000;

fn wait_until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

fn shell_workload(script: &str, dir: &Path) -> Arc<RankSpec> {
    let requested = LeaseRequested {
        lease: LeaseId { cell: 0, index: 42 },
        tenant: "blue".parse().unwrap(),
        project: None,
        kind: LeaseKind::Job,
        label: None,
        request: ResourceRequest {
            devices_min: 1,
            devices_max: 1,
            models: Vec::new(),
            same_model: false,
            single_node: false,
            cpu_milli_per_device: 0,
            memory_mib_per_device: 0,
            zones: Vec::new(),
            spread: Spread::Pack,
        },
        terms: Terms {
            duration: Span::seconds(60),
            plan: Plan::OnDemand,
            cap_micros: None,
            isolation: Isolation::Freeze,
            priority: 0,
            grace: Span(200),
        },
        workload: Workload {
            command: vec!["sh".into(), "-c".into(), script.into()],
            environment: vec![("DIR".into(), dir.display().to_string())],
            folder: None,
            image: None,
            checkpoints: false,
        },
        tariff: 1,
    };
    let allocation = Allocation {
        node: NodeId(1),
        rank: 0,
        devices: Vec::new(),
        cpu_milli: 0,
        memory_mib: 0,
    };
    Arc::new(RankSpec {
        requested: Arc::new(requested),
        allocation,
        members: vec![NodeId(1)],
        leader_host: "localhost".into(),
        restore: None,
        gang_devices: 1,
        part: None,
    })
}

/// The fake state machine and node lease.
#[derive(Default)]
struct FakeState {
    assignments: Assignments,
    renewed: bool,
    /// Replaces the deadline of each renewal.
    deadline_ms: Option<u64>,
    /// Iterations of the executor's reconcile loop.
    reconciles: u64,
    exits: Vec<(RunKey, Exit)>,
    started: Vec<RunKey>,
}

#[derive(Clone)]
struct FakeCluster(Arc<Mutex<FakeState>>);

impl WorkerContext for FakeCluster {
    fn authority(&mut self, now_ms: u64) -> RunPermit {
        let state = self.0.lock().unwrap();
        let until = state.renewed.then_some(state.deadline_ms.unwrap_or(now_ms + TTL_MS));
        RunPermit {
            permit_until_ms: until,
            deadline_ms: until,
            run_until_ms: BTreeMap::new(),
        }
    }

    fn duties(&mut self, _: &[RunKey]) -> Arc<Assignments> {
        let mut state = self.0.lock().unwrap();
        state.reconciles += 1;
        Arc::new(state.assignments.clone())
    }

    fn computed_ms(&self, _: DeviceId) -> Option<u64> {
        None
    }

    fn propose(&mut self, command: Command) {
        let mut state = self.0.lock().unwrap();
        match command {
            Command::ReportPrepared {
                lease,
                epoch,
                follows: previous_attempt,
                incarnation,
                ..
            } => {
                let assignment = state.assignments.members.get_mut(&(lease, epoch)).unwrap();
                assert_eq!(assignment.attempt, previous_attempt);
                assignment.attempt = Attempt(previous_attempt.0 + 1);
                (assignment.standing, assignment.run) = (PlacementStatus::Current, RankStatus::Accepted(incarnation));
            }
            Command::ReportStarted {
                lease, epoch, attempt, ..
            } => {
                state.assignments.members.get_mut(&(lease, epoch)).unwrap().run = RankStatus::Started;
                state.started.push(RunKey { lease, epoch, attempt });
            }
            Command::ReportExited {
                lease,
                epoch,
                attempt,
                exit,
                ..
            } => {
                let assignment = state.assignments.members.get_mut(&(lease, epoch)).unwrap();
                (assignment.run, assignment.standing) = (RankStatus::Exited, PlacementStatus::Ending);
                assignment.attempt = assignment.attempt.max(attempt);
                state.exits.push((RunKey { lease, epoch, attempt }, exit));
            }
            other => panic!("an executor does not propose {other:?}"),
        }
    }

    fn prepare(&mut self, _: PrepareRequest, done: PrepareCallback) {
        thread::spawn(move || done.done(Ok(())));
    }
}

struct Node {
    dir: tempfile::TempDir,
    root: String,
    state: Arc<Mutex<FakeState>>,
    worker: Option<Worker>,
}

impl Node {
    fn new(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = format!("hftest-{}-{name}", std::process::id());
        let state = Arc::new(Mutex::new(FakeState {
            renewed: true,
            ..FakeState::default()
        }));
        Self {
            dir,
            root,
            state,
            worker: None,
        }
    }

    fn start(&mut self, incarnation: u64) {
        let program = PathBuf::from(env!("CARGO_BIN_EXE_holdfast"));
        let launcher = Launcher::new(program, self.dir.path()).unwrap();
        let dir = launcher.dir().to_owned();
        let launch_config = LaunchConfig {
            node: NodeId(1),
            group_root: self.root.clone(),
            path: "/usr/local/bin:/usr/bin:/bin".into(),
        };
        let journal = Journal::open(Arc::new(RealDisk), &dir).unwrap();
        let supervised = SupervisedProcesses::new(launcher, self.root.clone());
        let core = Core::new(launch_config, Incarnation(incarnation), &dir, supervised, journal).unwrap();
        let clock: Arc<dyn Clock> = Arc::new(OsClock);
        self.worker = Some(Worker::start(core, clock, FakeCluster(Arc::clone(&self.state))).unwrap());
    }

    fn stop(&mut self) {
        self.worker.take().unwrap().stop().unwrap();
    }

    fn place(&self, script: &str) {
        self.place_as(first_run().lease, script);
    }

    fn place_as(&self, lease: LeaseId, script: &str) {
        let assignment = Assignment {
            token: FencingToken::default(),
            standing: PlacementStatus::Waiting,
            attempt: Attempt(0),
            run: RankStatus::Idle,
            prepared: None,
            lost: false,
            work: shell_workload(script, self.dir.path()),
        };
        let mut state = self.state.lock().unwrap();
        state.assignments.members.insert((lease, Epoch(1)), assignment);
        // The lease is still in the state (`remembered`), so its scratch files must be kept.
        state.assignments.remembered.insert(lease);
        drop(state);
        self.wake();
    }

    fn change(&self, change: impl FnOnce(&mut Assignment)) {
        change(
            self.state
                .lock()
                .unwrap()
                .assignments
                .members
                .values_mut()
                .next()
                .unwrap(),
        );
        self.wake();
    }

    fn wake(&self) {
        if let Some(worker) = &self.worker {
            worker.waker().wake();
        }
    }

    fn run_dir(&self, run: RunKey) -> PathBuf {
        self.dir.path().join(format!("lease-{run}"))
    }

    fn wait_started(&self, count: usize) {
        wait_until("a start", || {
            (self.state.lock().unwrap().started.len() == count).then_some(())
        });
    }

    fn wait_exit(&self) -> (RunKey, Exit) {
        wait_until("an exit", || self.state.lock().unwrap().exits.first().cloned())
    }

    fn orphan_count(&self) -> usize {
        let dir = std::fs::canonicalize(self.dir.path()).unwrap();
        find_orphans(&dir, &self.root, &BTreeSet::new()).len()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.worker.take();
        let dir = std::fs::canonicalize(self.dir.path()).unwrap();
        for orphan in find_orphans(&dir, &self.root, &BTreeSet::new()) {
            let _ = orphan.end();
        }
    }
}

fn first_run() -> RunKey {
    RunKey {
        lease: LeaseId { cell: 0, index: 42 },
        epoch: Epoch(1),
        attempt: Attempt(1),
    }
}

#[test]
fn a_lease_is_prepared_started_and_its_exit_code_reported_once() {
    let mut node = Node::new("life");
    node.start(7);
    node.place("echo rank $HOLDFAST_RANK lease $HOLDFAST_LEASE; exit 4");
    assert_eq!(node.wait_exit(), (first_run(), Exit::Code(4)));
    let output = read_output(&node.run_dir(first_run()), 0, 1_000).unwrap().bytes;
    assert_eq!(output, b"rank 0 lease lease-42\n");
    assert_eq!(node.state.lock().unwrap().exits.len(), 1);

    // Once the state machine drops the lease, its directory is removed.
    node.state.lock().unwrap().assignments = Assignments::default();
    node.wake();
    wait_until("the directory's removal", || {
        (!node.run_dir(first_run()).exists()).then_some(())
    });
    // The supervisor outlives its exit record. Stop the executor, whose orphan scan would hide a leak.
    node.stop();
    wait_until("nothing left", || (node.orphan_count() == 0).then_some(()));
}

#[test]
fn a_workload_is_adopted_after_daemon_restarts_and_reported_once() {
    let mut node = Node::new("restart");
    node.start(7);
    node.place("exec sleep 1000");
    node.wait_started(1);
    for incarnation in 8..10 {
        node.stop();
        assert_eq!(
            node.orphan_count(),
            1,
            "the workload should keep running without a daemon"
        );
        node.start(incarnation);
    }
    let worker = node.worker.as_ref().unwrap();
    assert_eq!(
        worker.live_runs().iter().map(|work| work.lease).collect::<Vec<_>>(),
        [first_run().lease]
    );
    node.change(|assignment| assignment.standing = PlacementStatus::Ending);
    assert_eq!(node.wait_exit(), (first_run(), Exit::Stopped));
    wait_until("nothing left", || (node.orphan_count() == 0).then_some(()));
    let state = node.state.lock().unwrap();
    assert_eq!((state.started.len(), state.exits.len()), (1, 1));
}

#[test]
fn an_exit_without_a_daemon_is_reported_by_the_next_one() {
    let mut node = Node::new("absent");
    node.start(7);
    node.place("while [ ! -e $DIR/go ]; do sleep 0.02; done; exit 9");
    node.wait_started(1);
    node.stop();
    std::fs::write(node.dir.path().join("go"), "").unwrap();
    wait_until("its end", || {
        matches!(attach(&node.run_dir(first_run())).unwrap(), AttachOutcome::Ended(_)).then_some(())
    });
    node.start(8);
    assert_eq!(node.wait_exit(), (first_run(), Exit::Code(9)));
}

#[test]
fn a_start_waits_for_a_node_lease_renewal() {
    let mut node = Node::new("permit");
    node.state.lock().unwrap().renewed = false;
    node.start(7);
    node.place("exec sleep 1000");
    let reconciles = node.state.lock().unwrap().reconciles;
    wait_until("three more turns", || {
        (node.state.lock().unwrap().reconciles > reconciles + 3).then_some(())
    });
    assert!(!node.run_dir(first_run()).exists());
    node.state.lock().unwrap().renewed = true;
    node.wake();
    node.wait_started(1);
    let phase = match attach(&node.run_dir(first_run())).unwrap() {
        AttachOutcome::Running(_, status) => status.phase,
        other => panic!("{other:?}"),
    };
    assert_eq!(phase, Phase::Running);
}

#[test]
fn a_workload_without_records_is_killed_and_reported_as_vanished() {
    let mut node = Node::new("record");
    node.start(7);
    node.place("exec sleep 1000");
    node.wait_started(1);
    node.stop();
    std::fs::remove_dir_all(node.dir.path().join(format!("lease-{}", first_run()))).unwrap();
    std::fs::remove_file(node.dir.path().join("journal")).unwrap();
    node.start(8);
    // `Vanished`: the run's processes disappeared.
    assert_eq!(node.wait_exit(), (first_run(), Exit::Vanished));
    assert_eq!(node.orphan_count(), 0);
}

#[test]
fn a_missing_command_exits_with_127() {
    let mut node = Node::new("missing");
    let mut broken = RankSpec::clone(&shell_workload("", node.dir.path()));
    let mut requested = LeaseRequested::clone(&broken.requested);
    requested.workload.command = vec!["no-such-program".into()];
    broken.requested = Arc::new(requested);
    node.start(7);
    node.place("true");
    drop(node.wait_exit());
    node.state.lock().unwrap().exits.clear();
    node.change(|assignment| {
        (assignment.work, assignment.standing) = (Arc::new(broken), PlacementStatus::Waiting);
    });
    let (run, exit) = node.wait_exit();
    assert_eq!(run.attempt, Attempt(2));
    assert_eq!(exit, Exit::Code(127));
}

#[test]
fn an_interrupted_preparation_is_redone_after_a_restart() {
    let mut node = Node::new("prepared");
    std::fs::create_dir_all(node.run_dir(first_run()).join("checkpoints/half-restored")).unwrap();
    node.start(7);
    assert!(!node.run_dir(first_run()).exists());
    node.place("ls $HOLDFAST_CHECKPOINT_DIR | wc -l; exit 0");
    assert_eq!(node.wait_exit(), (first_run(), Exit::Code(0)));
}
