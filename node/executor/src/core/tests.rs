//! Tests the core's control requests, reports and journaling against fake processes.
#![allow(clippy::unwrap_used)]

use holdfast_proto::id::{DeviceId, Epoch, FencingToken, NodeId};
use holdfast_storage::disk::memory::{Faults, MemoryDisk};

use super::launches::{LAUNCHES_MAX, LAUNCHES_PER_PASS, SLOW_LAUNCH_MS};
use super::*;
use crate::assignment::{GpuFraction, RankStatus};
use crate::diff::tests::rank_spec;
use crate::supervisor::spec::Spec;

const ME: Incarnation = Incarnation(7);
const LEASE: LeaseId = LeaseId { cell: 0, index: 42 };
const DIR: &str = "/executor";

/// Returns the key of a run: one attempt of `LEASE` in a placement epoch. It prints as `0-42-e3-a1`.
fn run(epoch: u32, attempt: u32) -> RunKey {
    RunKey {
        lease: LEASE,
        epoch: Epoch(epoch),
        attempt: Attempt(attempt),
    }
}

const RUNNING: ObservedState = ObservedState::Running {
    frozen: false,
    ending: false,
    frozen_ms: 0,
};
const FROZEN: ObservedState = ObservedState::Running {
    frozen: true,
    ending: false,
    frozen_ms: 70,
};
const ENDING: ObservedState = ObservedState::Running {
    frozen: false,
    ending: true,
    frozen_ms: 0,
};

/// A fake process backend that records calls and whose state tests can set.
#[derive(Debug, Clone, Default)]
pub(crate) struct FakeProcesses {
    pub(crate) runs: BTreeMap<RunKey, ObservedState>,
    pub(crate) changed: Vec<RunKey>,
    pub(crate) orphans: Vec<String>,
    pub(crate) calls: Vec<String>,
    /// A launch lasts until the test sets its result.
    is_slow: bool,
    is_starting: bool,
}

impl FakeProcesses {
    pub(crate) fn set(&mut self, run: RunKey, observed: ObservedState) {
        self.runs.insert(run, observed);
        self.changed.push(run);
    }

    pub(crate) fn calls(&mut self) -> Vec<String> {
        std::mem::take(&mut self.calls)
    }
}

impl Processes for FakeProcesses {
    fn recover(&mut self) -> BTreeMap<RunKey, ObservedState> {
        self.runs.clone()
    }

    fn launch(&mut self, run: RunKey, spec: &Spec) -> ObservedState {
        assert_eq!(spec.validate(), Ok(()));
        self.calls.push(format!("launch {run} until {}", spec.deadline_boot_ms));
        self.runs.entry(run).or_insert(RUNNING).clone()
    }

    fn begin_launch(&mut self, run: RunKey, spec: &Spec) -> Option<ObservedState> {
        if self.is_slow {
            // `Silent`: the supervisor is unresponsive or, as here, still launching.
            self.runs.insert(run, ObservedState::Silent);
        }
        let launched = self.launch(run, spec);
        (!self.is_slow).then_some(launched)
    }

    /// Sends a control request to a run's supervisor. `Bound` caps the fencing deadline.
    fn order(&mut self, run: RunKey, request: RunRequest) -> ObservedState {
        self.calls.push(match request {
            RunRequest::Deadline { until_boot_ms, .. } => format!("deadline {run} {until_boot_ms}"),
            RunRequest::Thaw { until_boot_ms } => format!("thaw {run} {until_boot_ms}"),
            RunRequest::Stop { grace_ms } => format!("stop {run} {grace_ms}"),
            RunRequest::Bound { until_boot_ms } => format!("bound {run} {until_boot_ms}"),
            RunRequest::Freeze => format!("freeze {run}"),
            RunRequest::Kill => format!("kill {run}"),
        });
        let observed = self.runs.get_mut(&run).unwrap();
        match (request, &observed) {
            (RunRequest::Thaw { .. }, ObservedState::Running { frozen: true, .. }) => *observed = RUNNING,
            (RunRequest::Stop { .. } | RunRequest::Kill, ObservedState::Running { .. }) => *observed = ENDING,
            _ => {}
        }
        observed.clone()
    }

    fn poll(&mut self, _: u64) -> Vec<(RunKey, ObservedState)> {
        std::mem::take(&mut self.changed)
            .into_iter()
            .map(|run| (run, self.runs[&run].clone()))
            .collect()
    }

    fn is_starting(&self, _: RunKey) -> bool {
        self.is_starting
    }

    /// Lists orphans: live runs that the core does not know.
    fn unknown(&mut self, _: &BTreeSet<RunKey>) -> Vec<String> {
        self.orphans.clone()
    }

    /// Kills an orphan.
    fn end_unknown(&mut self, name: &str) -> bool {
        self.calls.push(format!("end {name}"));
        self.orphans.retain(|other| other != name);
        true
    }

    fn discard(&mut self, run: RunKey) {
        self.calls.push(format!("discard {run}"));
        self.runs.remove(&run);
    }
}

struct Fixture {
    disk: MemoryDisk,
    core: Core<FakeProcesses>,
    assignments: Assignments,
    permit: RunPermit,
    now_ms: u64,
}

impl Fixture {
    fn new() -> Self {
        let disk = MemoryDisk::new(1);
        let core = start(&disk, ME, FakeProcesses::default());
        let permit = RunPermit {
            permit_until_ms: Some(4_000),
            deadline_ms: Some(4_000),
            ..Default::default()
        };
        Self {
            disk,
            core,
            assignments: Assignments::default(),
            permit,
            now_ms: 1_000,
        }
    }

    /// Assigns `LEASE` to this node in epoch 3. `standing` is the placement's status, `run` the rank's status in the
    /// log, and `work` the workload's spec.
    fn assign(&mut self, status: PlacementStatus, attempt: u32, rank_status: RankStatus) -> &mut Assignment {
        let assignment = Assignment {
            token: FencingToken::default(),
            standing: status,
            attempt: Attempt(attempt),
            run: rank_status,
            prepared: None,
            lost: false,
            work: rank_spec(),
        };
        // `members` holds the assignments, and `remembered` the leases whose files must be kept.
        self.assignments.remembered.insert(LEASE);
        self.assignments.members.insert((LEASE, Epoch(3)), assignment);
        self.assignments.members.get_mut(&(LEASE, Epoch(3))).unwrap()
    }

    fn reconcile(&mut self) -> ReconcileOutput {
        self.reconcile_with(Vec::new())
    }

    /// Runs one pass with these preparation results. `authority` is the run permit, and `duties` the assignments.
    fn reconcile_with(&mut self, prepared: Vec<(RunKey, Result<(), String>)>) -> ReconcileOutput {
        self.core
            .reconcile(Inputs {
                now_ms: self.now_ms,
                authority: &self.permit,
                duties: &self.assignments,
                prepared,
            })
            .unwrap()
    }

    fn calls(&mut self) -> Vec<String> {
        self.core.processes().calls()
    }

    /// Crashes and restarts the daemon, keeping its disk and processes.
    fn restart(&mut self, incarnation: Incarnation) {
        self.disk.crash();
        let mut processes = self.core.processes().clone();
        processes.changed.clear();
        processes.calls.clear();
        self.core = start(&self.disk, incarnation, processes);
    }
}

fn start(disk: &MemoryDisk, incarnation: Incarnation, processes: FakeProcesses) -> Core<FakeProcesses> {
    let config = LaunchConfig {
        node: NodeId(1),
        group_root: "holdfast-1".into(),
        path: "/bin".into(),
    };
    let journal = Journal::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
    Core::new(config, incarnation, Path::new(DIR), processes, journal).unwrap()
}

fn exited(exit: Exit) -> Command {
    let RunKey { lease, epoch, attempt } = run(3, 1);
    Command::ReportExited {
        lease,
        epoch,
        attempt,
        node: NodeId(1),
        exit,
    }
}

fn started() -> Command {
    let RunKey { lease, epoch, attempt } = run(3, 1);
    Command::ReportStarted {
        lease,
        epoch,
        attempt,
        node: NodeId(1),
    }
}

#[test]
fn lease_runs_from_placement_to_garbage_collection() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Waiting, 0, RankStatus::Idle);
    let pass = fixture.reconcile();
    assert_eq!(
        (pass.prepare.len(), pass.prepare[0].run, pass.commands),
        (1, run(3, 1), Vec::new())
    );
    assert_eq!(fixture.reconcile(), ReconcileOutput::default(), "it is prepared once");

    let pass = fixture.reconcile_with(vec![(run(3, 1), Ok(()))]);
    let prepared = Command::ReportPrepared {
        lease: LEASE,
        epoch: Epoch(3),
        // The previous attempt: 0 before the first.
        follows: Attempt(0),
        node: NodeId(1),
        incarnation: ME,
    };
    assert_eq!(pass.commands, [prepared]);
    fixture.assign(PlacementStatus::Waiting, 0, RankStatus::Idle).prepared = Some(ME);
    assert_eq!(fixture.reconcile(), ReconcileOutput::default());

    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    assert_eq!(fixture.reconcile().commands, [started()]);
    assert_eq!(fixture.calls(), ["launch 0-42-e3-a1 until 4000"]);
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
    assert_eq!(fixture.reconcile(), ReconcileOutput::default());

    fixture.permit.deadline_ms = Some(4_500);
    fixture.reconcile();
    assert_eq!(fixture.calls(), ["deadline 0-42-e3-a1 4500"]);

    fixture.assign(PlacementStatus::Ending, 1, RankStatus::Started);
    fixture.reconcile();
    assert_eq!(fixture.calls(), ["stop 0-42-e3-a1 30000"]);
    assert_eq!(
        (fixture.reconcile(), fixture.calls()),
        (ReconcileOutput::default(), Vec::new()),
        "the stop is sent once"
    );
    fixture
        .core
        .processes()
        .set(run(3, 1), ObservedState::Ended(Exit::Stopped));
    assert_eq!(fixture.reconcile().commands, [exited(Exit::Stopped)]);

    fixture.assignments.members.clear();
    assert_eq!(
        (fixture.reconcile(), fixture.calls()),
        (ReconcileOutput::default(), Vec::new()),
        "its output may still be read"
    );
    fixture.assignments.remembered.clear();
    fixture.reconcile();
    assert_eq!(fixture.calls(), ["discard 0-42-e3-a1"]);
    assert!(fixture.core.actual().is_empty());
}

#[test]
fn immediate_exit_is_reported_after_its_start() {
    // A failed exec exits with 126 (not executable) or 127 (not found), so those codes do not prove a start.
    for (code, reports_start) in [(0, true), (7, true), (127, false), (126, false)] {
        let mut fixture = Fixture::new();
        fixture
            .core
            .processes()
            .runs
            .insert(run(3, 1), ObservedState::Ended(Exit::Code(code)));
        fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
        let first = if reports_start {
            started()
        } else {
            exited(Exit::Code(code))
        };
        assert_eq!(fixture.reconcile().commands, std::slice::from_ref(&first));
        fixture.now_ms += 100;
        assert_eq!(
            fixture.reconcile(),
            ReconcileOutput::default(),
            "the exit waits until the start is applied"
        );

        fixture.restart(Incarnation(8));
        assert_eq!(fixture.reconcile().commands, [first], "also after a restart");
        if reports_start {
            fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
            assert_eq!(fixture.reconcile().commands, [exited(Exit::Code(code))]);
        }
    }
    // A run that was observed running has started, even if it exits with 127.
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    assert_eq!(fixture.reconcile().commands, [started()]);
    fixture
        .core
        .processes()
        .set(run(3, 1), ObservedState::Ended(Exit::Code(127)));
    assert_eq!(fixture.reconcile(), ReconcileOutput::default());
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
    assert_eq!(fixture.reconcile().commands, [exited(Exit::Code(127))]);
}

#[test]
fn restart_caps_the_deadlines_of_live_runs() {
    let mut fixture = Fixture::new();
    fixture.core.processes().set(run(3, 1), RUNNING);
    fixture
        .core
        .processes()
        .set(run(2, 1), ObservedState::Ended(Exit::Code(0)));
    fixture.restart(Incarnation(8));
    fixture.core.cap_deadlines(5_000).unwrap();
    assert_eq!(fixture.calls(), ["bound 0-42-e3-a1 5000"]);
}

#[test]
fn expired_lease_is_neither_launched_nor_reported_as_failed() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    fixture.permit.run_until_ms.insert(LEASE, fixture.now_ms);
    assert_eq!(
        (fixture.reconcile(), fixture.calls()),
        (ReconcileOutput::default(), Vec::new())
    );
    fixture.permit.run_until_ms.insert(LEASE, fixture.now_ms + 1);
    assert_eq!(fixture.reconcile().commands, [started()]);
}

#[test]
fn unapplied_report_is_retried_with_exponential_backoff() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    let mut sent_ms = Vec::new();
    for _ in 0..3_000 {
        if !fixture.reconcile().commands.is_empty() {
            sent_ms.push(fixture.now_ms - 1_000);
        }
        fixture.now_ms += 20;
    }
    assert_eq!(sent_ms[..5], [0, 500, 1_500, 3_500, 7_500]);
    assert!(sent_ms.len() < 9, "{sent_ms:?}");
}

#[test]
fn failed_preparation_is_reported_and_consumes_its_attempt() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Waiting, 0, RankStatus::Idle);
    fixture.reconcile();
    let pass = fixture.reconcile_with(vec![(run(3, 1), Err("driver 470 is too old".into()))]);
    assert_eq!(
        pass.commands,
        [exited(Exit::LaunchFailed("driver 470 is too old".into()))]
    );
    fixture.assign(PlacementStatus::Waiting, 1, RankStatus::Exited);
    assert_eq!(fixture.reconcile().prepare[0].run, run(3, 2));
}

#[test]
fn stale_preparation_result_is_dropped() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Waiting, 0, RankStatus::Idle);
    fixture.reconcile();
    fixture.assign(PlacementStatus::Ending, 0, RankStatus::Idle);
    assert_eq!(
        fixture.reconcile_with(vec![(run(3, 1), Err("late".into()))]),
        ReconcileOutput::default()
    );
    assert!(fixture.core.actual().is_empty());
}

#[test]
fn restarted_daemon_adopts_runs_but_never_respawns_them() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    fixture.reconcile();
    fixture.restart(Incarnation(8));
    fixture.permit.permit_until_ms = None;
    fixture.permit.deadline_ms = None;
    assert_eq!(
        fixture.reconcile(),
        ReconcileOutput::default(),
        "without a renewal nothing is adopted"
    );
    fixture.permit = RunPermit {
        permit_until_ms: Some(4_000),
        deadline_ms: Some(4_000),
        ..Default::default()
    };
    assert_eq!(fixture.reconcile().commands, [started()]);
    assert_eq!(fixture.calls(), ["deadline 0-42-e3-a1 4000"]);

    // After a crash between journaling and launching, the run is reported as vanished.
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    fixture.reconcile();
    fixture.core.processes().runs.clear();
    fixture.restart(Incarnation(8));
    assert_eq!(fixture.reconcile().commands, [exited(Exit::Vanished)]);
    assert!(fixture.calls().is_empty());
}

#[test]
fn journaled_exit_is_reported_unchanged_after_every_restart() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
    fixture
        .core
        .processes()
        .set(run(3, 1), ObservedState::Ended(Exit::Code(5)));
    assert_eq!(fixture.reconcile().commands, [exited(Exit::Code(5))]);
    for incarnation in 8..11 {
        // The run's directory is lost, but the journal survives.
        fixture.core.processes().runs.clear();
        fixture.restart(Incarnation(incarnation));
        fixture.permit.permit_until_ms = None;
        assert_eq!(
            fixture.reconcile().commands,
            [exited(Exit::Code(5))],
            "the exit is reported even without a node lease"
        );
    }
}

/// Guards against a bounded queue that silently drops reports during an outage.
#[test]
fn no_exit_report_is_dropped_during_an_outage() {
    const LEASES: u64 = 2_000;
    let mut fixture = Fixture::new();
    let run_of = |index| RunKey {
        lease: LeaseId::from_index(index),
        ..run(3, 1)
    };
    let assignment = fixture.assign(PlacementStatus::Current, 1, RankStatus::Started).clone();
    fixture.assignments = Assignments::default();
    for index in 1..=LEASES {
        fixture.assignments.remembered.insert(run_of(index).lease);
        fixture
            .assignments
            .members
            .insert((run_of(index).lease, Epoch(3)), assignment.clone());
        fixture
            .core
            .processes()
            .set(run_of(index), ObservedState::Ended(Exit::Code(0)));
    }
    let reported = |pass: ReconcileOutput| {
        let leases = pass.commands.iter().filter_map(|command| match command {
            Command::ReportExited { lease, .. } => Some(lease.index),
            _ => None,
        });
        leases.collect::<BTreeSet<_>>()
    };
    let all: BTreeSet<u64> = (1..=LEASES).collect();
    // With no leader, these proposals are lost. The daemon also crashes in between.
    fixture.permit.permit_until_ms = None;
    assert_eq!(reported(fixture.reconcile()), all);
    fixture.restart(Incarnation(8));
    fixture.permit.permit_until_ms = None;
    assert_eq!(reported(fixture.reconcile()), all);
    // All reports but one have been applied.
    fixture.assignments.members.retain(|(lease, _), _| lease.index == 7);
    fixture.now_ms += REPORT_BACKOFF_MS_MAX;
    assert_eq!(reported(fixture.reconcile()), BTreeSet::from([7]));
}

#[test]
fn renewal_thaws_a_frozen_run_and_frozen_time_is_tracked() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    fixture.reconcile();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
    fixture.calls();
    fixture.core.processes().set(run(3, 1), FROZEN);
    fixture.now_ms = 4_000;
    assert_eq!(
        (fixture.reconcile(), fixture.calls()),
        (ReconcileOutput::default(), Vec::new()),
        "the permit has expired"
    );
    assert_eq!(fixture.core.live_runs()[0].frozen, Span(70));
    fixture.permit = RunPermit {
        permit_until_ms: Some(8_000),
        deadline_ms: Some(8_000),
        ..Default::default()
    };
    fixture.reconcile();
    assert_eq!(fixture.calls(), ["deadline 0-42-e3-a1 8000", "thaw 0-42-e3-a1 8000"]);
}

#[test]
fn orphan_is_killed_logged_and_reported_as_vanished() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
    fixture.core.processes().orphans = vec![run(3, 1).to_string()];
    let pass = fixture.reconcile();
    assert_eq!(pass.notes, ["orphaned workload 0-42-e3-a1 was killed"]);
    assert_eq!(
        (pass.commands, fixture.calls()),
        (vec![exited(Exit::Vanished)], vec!["end 0-42-e3-a1".to_owned()])
    );
}

#[test]
fn nothing_is_spawned_when_the_journal_cannot_be_written() {
    let mut fixture = Fixture::new();
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    fixture.disk.set_faults(Faults {
        fail_syncs: true,
        ..Default::default()
    });
    let (permit, assignments) = (&fixture.permit, &fixture.assignments);
    assert!(
        fixture
            .core
            .reconcile(Inputs {
                now_ms: 1_000,
                authority: permit,
                duties: assignments,
                prepared: Vec::new()
            })
            .is_err()
    );
    assert!(fixture.calls().is_empty());
}

#[test]
fn many_launches_are_spread_over_turns_so_that_renewals_get_through() {
    let mut fixture = Fixture::new();
    let assignment = fixture
        .assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME))
        .clone();
    for index in 100..120 {
        fixture
            .assignments
            .members
            .insert((LeaseId { cell: 0, index }, Epoch(1)), assignment.clone());
    }
    fixture.reconcile();
    assert_eq!(fixture.calls().len(), LAUNCHES_PER_PASS);
    fixture.reconcile();
    fixture.reconcile();
    assert_eq!(fixture.core.actual().len(), 21);
}

#[test]
fn a_launch_in_progress_is_renewed_and_then_stopped_with_its_grace() {
    let mut fixture = Fixture::new();
    fixture.core.processes().is_slow = true;
    fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
    assert_eq!(fixture.reconcile(), ReconcileOutput::default());
    fixture.permit.deadline_ms = Some(4_500);
    fixture.reconcile();
    assert_eq!(
        fixture.calls(),
        ["launch 0-42-e3-a1 until 4000", "deadline 0-42-e3-a1 4500"]
    );

    fixture.assign(PlacementStatus::Ending, 1, RankStatus::Accepted(ME));
    assert_eq!(
        fixture.reconcile(),
        ReconcileOutput::default(),
        "it may execute, so it keeps its GPUs"
    );
    assert_eq!(fixture.calls(), ["stop 0-42-e3-a1 30000"]);

    // The launch completes. The renewal and the stop sent during it were never acknowledged, so both are sent again.
    fixture.core.processes().set(run(3, 1), RUNNING);
    assert_eq!(fixture.reconcile().commands, [started()]);
    assert_eq!(fixture.calls(), ["deadline 0-42-e3-a1 4500", "stop 0-42-e3-a1 30000"]);
}

#[test]
fn a_slow_container_is_renewed_but_not_reported_as_started() {
    let failed = ObservedState::Ended(Exit::Code(127));
    for (result, report) in [(RUNNING, started()), (failed, exited(Exit::Code(127)))] {
        let mut fixture = Fixture::new();
        fixture.core.processes().is_starting = true;
        fixture.assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME));
        assert_eq!(fixture.reconcile(), ReconcileOutput::default());
        fixture.permit.deadline_ms = Some(4_500);
        assert_eq!(fixture.reconcile(), ReconcileOutput::default());
        assert_eq!(fixture.calls()[1], "deadline 0-42-e3-a1 4500");
        fixture.core.processes().is_starting = false;
        fixture.core.processes().set(run(3, 1), result);
        assert_eq!(fixture.reconcile().commands, [report]);
    }
}

#[test]
fn slow_launches_release_their_slots() {
    let mut fixture = Fixture::new();
    fixture.core.processes().is_slow = true;
    let assignment = fixture
        .assign(PlacementStatus::Current, 1, RankStatus::Accepted(ME))
        .clone();
    for index in 100..200 {
        fixture
            .assignments
            .members
            .insert((LeaseId::from_index(index), Epoch(1)), assignment.clone());
    }
    for _ in 0..2 {
        for _ in 0..5 {
            fixture.reconcile();
        }
        assert_eq!(fixture.calls().len(), LAUNCHES_MAX);
        fixture.now_ms += SLOW_LAUNCH_MS;
    }
    assert!(fixture.core.drain_launches());
    fixture.reconcile();
    assert!(fixture.calls().is_empty());
}

#[test]
fn exits_spanning_several_journal_records_survive_a_restart() {
    let mut fixture = Fixture::new();
    fixture.permit.permit_until_ms = None;
    for attempt in 0..2_000 {
        fixture
            .core
            .processes()
            .set(run(3, attempt), ObservedState::Ended(Exit::Code(0)));
    }
    fixture.reconcile();
    fixture.core.processes().runs.clear();
    fixture.restart(Incarnation(8));
    assert_eq!(fixture.core.actual().len(), 2_000);
}

/// A linear congruential generator, good enough for a random walk.
fn random(rng: &mut u64, below: u64) -> u64 {
    *rng = rng
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*rng >> 33) % below
}

#[test]
fn random_walk_launches_each_attempt_at_most_once_with_a_permit_and_no_other_live_run() {
    for seed in 0..800 {
        let mut fixture = Fixture::new();
        fixture.core.processes().is_slow = seed >= 400;
        let mut launched = BTreeSet::new();
        let (mut rng, mut incarnation, mut attempt) = (seed, 7, 1);
        for _ in 0..120 {
            fixture.now_ms += random(&mut rng, 900);
            // Two steps in three have a permit, and one in eight begins a new attempt.
            let permitted = random(&mut rng, 3) > 0;
            fixture.permit.permit_until_ms = permitted.then_some(fixture.now_ms + 1);
            fixture.permit.deadline_ms = Some(fixture.now_ms + random(&mut rng, 4_000));
            attempt += u32::try_from(random(&mut rng, 8) / 7).unwrap();
            let status = [
                PlacementStatus::Current,
                PlacementStatus::Waiting,
                PlacementStatus::Ending,
                PlacementStatus::Replaced,
            ];
            // Favor the states that allow a launch: `Current` has probability 5/8, and `Accepted` below has 1/2.
            let status = status[usize::try_from(random(&mut rng, 8)).unwrap().saturating_sub(4)];
            let accepted_by = Incarnation(incarnation - random(&mut rng, 2));
            let rank_status = [
                RankStatus::Accepted(accepted_by),
                RankStatus::Idle,
                RankStatus::Started,
                RankStatus::Exited,
            ];
            let rank_status = rank_status[usize::try_from(random(&mut rng, 6)).unwrap().saturating_sub(2)];
            fixture.assign(status, attempt, rank_status);
            let runs: Vec<RunKey> = fixture.core.processes().runs.keys().copied().collect();
            let run = runs.last().copied().filter(|_| random(&mut rng, 3) == 0);
            if let Some(run) = run.filter(|run| !matches!(fixture.core.processes().runs[run], ObservedState::Ended(_)))
            {
                let changes = [
                    FROZEN,
                    RUNNING,
                    ObservedState::Silent,
                    ObservedState::Ended(Exit::Code(0)),
                ];
                let change = changes[usize::try_from(random(&mut rng, 4)).unwrap()].clone();
                fixture.core.processes().set(run, change);
            }
            if random(&mut rng, 10) == 0 {
                incarnation += 1;
                fixture.restart(Incarnation(incarnation));
            }
            let before = fixture.core.processes().runs.clone();
            fixture.reconcile();
            for call in fixture.calls().iter().filter(|call| call.starts_with("launch")) {
                assert!(permitted, "seed {seed}: {call} without a permit");
                assert_eq!(
                    (status, rank_status),
                    (PlacementStatus::Current, RankStatus::Accepted(Incarnation(incarnation)))
                );
                assert!(
                    launched.insert(call.split(' ').nth(1).unwrap().to_owned()),
                    "seed {seed}: {call} again"
                );
                let is_live = |observed: &ObservedState| !matches!(observed, ObservedState::Ended(_));
                assert!(!before.values().any(is_live), "seed {seed}: {call} beside {before:?}");
            }
        }
    }
}

#[test]
fn undrained_kernels_kill_a_frozen_run_unless_its_gpu_is_shared() {
    let gpu = DeviceId([7; 16]);
    // The freeze counts from 1,000 ms. After a second to drain and a sample period, a kernel seen at 3,000 ms kills.
    for (fraction, kernel_seen_ms, killed) in [
        (None, None, false),
        (None, Some(2_900), false),
        (None, Some(3_000), true),
        (
            Some(GpuFraction {
                milli: 400,
                memory_mib: 1,
            }),
            Some(3_000),
            false,
        ),
    ] {
        let mut fixture = Fixture::new();
        let assignment = fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
        // `part` is the rank's fractional GPU.
        let spec = Arc::make_mut(&mut assignment.work);
        (spec.allocation.devices, spec.part) = (vec![gpu], fraction);
        fixture.core.processes().set(run(3, 1), FROZEN);
        fixture.permit.permit_until_ms = None;
        fixture.reconcile();
        fixture.calls();
        let mut kills_at = |now_ms, kernel_seen_ms| {
            let ended = fixture
                .core
                .kill_undrained(now_ms, &fixture.assignments, |_| kernel_seen_ms);
            ended.unwrap().len()
        };
        assert_eq!(
            kills_at(0, Some(3_000)),
            0,
            "a stalled pass's timestamp is not used as the freeze time"
        );
        assert_eq!(
            kills_at(1_000, Some(900)),
            0,
            "samples from before the freeze are ignored"
        );
        assert_eq!(
            kills_at(3_100, kernel_seen_ms),
            usize::from(killed),
            "{fraction:?} {kernel_seen_ms:?}"
        );
        assert_eq!(kills_at(3_200, kernel_seen_ms), 0, "the kill is sent once");
        assert_eq!(fixture.calls().len(), usize::from(killed));
    }
}

#[test]
fn spinning_kernels_are_spared_for_the_failover_wait() {
    let mut fixture = Fixture::new();
    let assignment = fixture.assign(PlacementStatus::Current, 1, RankStatus::Started);
    Arc::make_mut(&mut assignment.work).allocation.devices = vec![holdfast_proto::id::DeviceId([1; 16])];
    fixture.core.processes().set(run(3, 1), FROZEN);
    fixture.permit.permit_until_ms = None;
    fixture.reconcile();
    // The freeze counts from 1 s, followed by the 14 s failover wait, 5 s to reconnect and a 1 s sample period.
    for (now_ms, killed) in [(0, 0), (1_000, 0), (20_999, 0), (21_000, 1)] {
        let core = &mut fixture.core;
        let ended = core.kill_undrained_after(now_ms, &fixture.assignments, |_| Some(now_ms), |_| 14_000);
        assert_eq!(ended.unwrap().len(), killed, "{now_ms}");
    }
}
