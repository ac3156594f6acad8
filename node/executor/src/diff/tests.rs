//! Table tests of the reconciler: an assignment, the actual state and the expected steps.
//!
//! `run(3, 2)` is epoch 3, attempt 2 of the test's one lease.
//!
//! A `Silent` run's supervisor is unresponsive or still launching. A `Vanished` run was reported as started, but is
//! gone without a record. `EndUnknown` kills an orphan.

use std::sync::Arc;

use holdfast_proto::event::LeaseRequested;
use holdfast_proto::id::{FencingToken, NodeId};
use holdfast_proto::lease::{Isolation, LeaseKind, Plan, ResourceRequest, Spread, Terms};
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Span;
use holdfast_proto::workload::Workload;

use super::*;
use crate::assignment::RankSpec;

const ME: Incarnation = Incarnation(7);
const PREVIOUS: Incarnation = Incarnation(6);
const LEASE: LeaseId = LeaseId { cell: 0, index: 42 };
const GRACE: u64 = 30_000;

pub(crate) fn rank_spec() -> Arc<RankSpec> {
    let requested = LeaseRequested {
        lease: LEASE,
        tenant: "blue".parse().expect("valid tenant name"),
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
            grace: Span(GRACE),
        },
        workload: Workload {
            command: vec!["true".into()],
            environment: Vec::new(),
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
        cpu_milli: 1_000,
        memory_mib: 64,
    };
    Arc::new(RankSpec {
        requested: Arc::new(requested),
        allocation,
        members: vec![NodeId(1)],
        leader_host: "a".into(),
        restore: None,
        gang_devices: 1,
        part: None,
    })
}

fn run(epoch: u32, attempt: u32) -> RunKey {
    RunKey {
        lease: LEASE,
        epoch: Epoch(epoch),
        attempt: Attempt(attempt),
    }
}

fn running() -> ActualState {
    ActualState::Running {
        frozen: false,
        adopted: true,
        ending: false,
    }
}

fn frozen() -> ActualState {
    ActualState::Running {
        frozen: true,
        adopted: true,
        ending: false,
    }
}

fn unadopted() -> ActualState {
    ActualState::Running {
        frozen: false,
        adopted: false,
        ending: false,
    }
}

fn ending() -> ActualState {
    ActualState::Running {
        frozen: false,
        adopted: true,
        ending: true,
    }
}

fn ended() -> ActualState {
    ActualState::Ended(Exit::Code(0))
}

/// The input of one diff. The placement defaults to epoch 3, attempt 2.
struct Case {
    permitted: bool,
    assignments: Assignments,
    actual: BTreeMap<RunKey, ActualState>,
    orphans: Vec<String>,
    preparing: BTreeSet<RunKey>,
    ready: BTreeSet<RunKey>,
    ran: BTreeSet<RunKey>,
    exhausted: BTreeSet<LeaseId>,
}

impl Case {
    fn empty() -> Self {
        Self {
            permitted: true,
            assignments: Assignments::default(),
            actual: BTreeMap::new(),
            orphans: Vec::new(),
            preparing: BTreeSet::new(),
            ready: BTreeSet::new(),
            ran: BTreeSet::new(),
            exhausted: BTreeSet::new(),
        }
    }

    fn new(status: PlacementStatus, rank_status: RankStatus) -> Self {
        let assignment = Assignment {
            token: FencingToken::default(),
            standing: status,
            attempt: Attempt(2),
            run: rank_status,
            prepared: None,
            lost: false,
            work: rank_spec(),
        };
        let mut case = Self::empty();
        case.assignments.members.insert((LEASE, Epoch(3)), assignment);
        // The lease has a directory here and is still in the state.
        case.assignments.remembered.insert(LEASE);
        case
    }

    fn edit_assignment(mut self, change: impl FnOnce(&mut Assignment)) -> Self {
        change(
            self.assignments
                .members
                .get_mut(&(LEASE, Epoch(3)))
                .expect("the case has an assignment"),
        );
        self
    }

    fn with(mut self, run: RunKey, actual: ActualState) -> Self {
        self.actual.insert(run, actual);
        self
    }

    fn ran(mut self, run: RunKey) -> Self {
        self.ran.insert(run);
        self
    }

    fn without_permit(mut self) -> Self {
        self.permitted = false;
        self
    }

    fn check(self, rule: &str, expected: &[Step]) {
        let input = DiffInput {
            incarnation: ME,
            permitted: self.permitted,
            duties: &self.assignments,
            actual: &self.actual,
            unknown: &self.orphans,
            preparing: &self.preparing,
            ready: &self.ready,
            ran: &self.ran,
            spent: &self.exhausted,
        };
        assert_eq!(diff(&input), expected, "{rule}");
    }
}

use PlacementStatus::{Current, Ending, Replaced, Waiting};
use RankStatus::{Accepted, Exited, Idle, Started};
use ReportedExit::{NotStarted, Recorded, Vanished};

#[test]
fn attempt_is_prepared_once_per_incarnation() {
    Case::new(Waiting, Idle).check("a waiting rank prepares the next attempt", &[Step::Prepare(run(3, 3))]);
    Case::new(Waiting, Exited)
        .with(run(3, 2), ended())
        .check("also after an attempt", &[Step::Prepare(run(3, 3))]);
    Case::new(Waiting, Idle)
        .without_permit()
        .check("preparing needs a permit", &[]);
    Case::new(Waiting, Idle)
        .edit_assignment(|assignment| assignment.prepared = Some(ME))
        .check("already prepared", &[]);
    Case::new(Waiting, Idle)
        .edit_assignment(|assignment| assignment.prepared = Some(PREVIOUS))
        .check(
            "another incarnation's preparation does not count",
            &[Step::Prepare(run(3, 3))],
        );
    Case::new(Waiting, Idle)
        .edit_assignment(|assignment| assignment.lost = true)
        .check("not while the node is lost", &[]);
    let mut busy = Case::new(Waiting, Idle);
    busy.preparing.insert(run(3, 3));
    busy.check("already being prepared", &[]);
    let mut ready = Case::new(Waiting, Idle);
    ready.ready.insert(run(3, 3));
    ready.check(
        "reported once the fence is acknowledged",
        &[Step::ReportPrepared(run(3, 3))],
    );
    let mut ready = Case::new(Waiting, Idle).without_permit();
    ready.ready.insert(run(3, 3));
    ready.check("reporting a preparation needs a permit", &[]);
    Case::new(Waiting, Idle)
        .with(run(2, 1), ending())
        .check("not while an earlier run is stopping", &[]);
    Case::new(Waiting, Started).with(run(3, 2), ended()).check(
        "not before the previous exit is applied",
        &[Step::ReportExited(run(3, 2), Recorded)],
    );
    Case::new(Waiting, Idle)
        .with(run(3, 3), ActualState::Ended(Exit::LaunchFailed("no driver".into())))
        .check(
            "a failed preparation consumes its attempt",
            &[Step::ReportExited(run(3, 3), Recorded)],
        );
    for status in [Ending, Replaced] {
        Case::new(status, Idle).check("nothing is prepared for a placement that must end", &[]);
    }
}

#[test]
fn attempt_is_spawned_only_by_the_incarnation_that_prepared_it() {
    Case::new(Current, Accepted(ME)).check("accepted for this incarnation", &[Step::Spawn(run(3, 2))]);
    Case::new(Current, Accepted(ME))
        .without_permit()
        .check("spawning needs a permit", &[]);
    Case::new(Current, Accepted(PREVIOUS)).check(
        "another incarnation's attempt is reported as not started",
        &[Step::ReportExited(run(3, 2), NotStarted)],
    );
    Case::new(Current, Accepted(PREVIOUS))
        .without_permit()
        .check("that report needs a permit", &[]);
    Case::new(Current, Accepted(PREVIOUS))
        .with(run(3, 2), unadopted())
        .check("another incarnation's live run is adopted", &[Step::Adopt(run(3, 2))]);
    Case::new(Current, Accepted(PREVIOUS))
        .with(run(3, 2), unadopted())
        .without_permit()
        .check("adopting needs a permit", &[]);
    for status in [Waiting, Ending, Replaced] {
        Case::new(status, Accepted(ME)).check(
            "an attempt that is already over is reported as not started",
            &[Step::ReportExited(run(3, 2), NotStarted)],
        );
    }
    Case::new(Current, Accepted(ME)).with(run(3, 2), ended()).check(
        "an attempt that was spawned is never spawned again",
        &[Step::ReportExited(run(3, 2), Recorded)],
    );
    Case::new(Current, Accepted(ME))
        .with(run(3, 2), ActualState::Silent)
        .check("no respawn while the supervisor is unresponsive", &[]);
}

#[test]
fn starts_and_exits_are_reported_until_applied_even_without_a_permit() {
    for permitted in [true, false] {
        let mut case = Case::new(Current, Accepted(ME)).with(run(3, 2), running());
        case.permitted = permitted;
        case.check("a start", &[Step::ReportStarted(run(3, 2))]);
        let mut case = Case::new(Current, Started).with(run(3, 2), ended());
        case.permitted = permitted;
        case.check("an exit", &[Step::ReportExited(run(3, 2), Recorded)]);
        let mut case = Case::new(Replaced, Started).with(run(3, 2), ended());
        case.permitted = permitted;
        case.check(
            "an exit in a replaced placement",
            &[Step::ReportExited(run(3, 2), Recorded)],
        );
        let mut case = Case::new(Current, Started).with(run(3, 2), running());
        case.permitted = permitted;
        case.check("an applied start is not reported again", &[]);
        let mut case = Case::new(Current, Exited).with(run(3, 2), ended());
        case.permitted = permitted;
        case.check("an applied exit is not reported again", &[]);
    }
    Case::new(Current, Started).check("a vanished run is reported", &[Step::ReportExited(run(3, 2), Vanished)]);
    Case::new(Current, Started)
        .without_permit()
        .check("that report needs a permit", &[]);
    Case::new(Replaced, Started).check(
        "also in a replaced placement",
        &[Step::ReportExited(run(3, 2), Vanished)],
    );
}

#[test]
fn stop_on_local_expiry_is_reported_after_the_log_ends_the_lease() {
    let exit = [Step::ReportExited(run(3, 2), Recorded)];
    let case = |status, outcome| {
        let mut case = Case::new(status, Started).with(run(3, 2), ActualState::Ended(outcome));
        case.exhausted.insert(LEASE);
        case
    };
    case(Current, Exit::Stopped).check("an exit now would begin another attempt", &[]);
    case(Current, Exit::Code(3)).check("the workload exited on its own", &exit);
    case(Ending, Exit::Stopped).check("the log has ended the lease and awaits the exit", &exit);
    let mut renewed = case(Current, Exit::Stopped);
    renewed.exhausted.clear();
    renewed.check("a late extension applies to the next attempt", &exit);
}

#[test]
fn start_is_reported_before_exit() {
    let last = run(3, 2);
    let start = [Step::ReportStarted(last)];
    let exit = [Step::ReportExited(last, Recorded)];
    for outcome in [Exit::Code(0), Exit::Code(3), Exit::Signal(9), Exit::OutOfMemory] {
        let case = |rank_status| {
            Case::new(Current, rank_status)
                .with(last, ActualState::Ended(outcome.clone()))
                .ran(last)
        };
        case(Accepted(ME)).check("first the start", &start);
        case(Accepted(PREVIOUS)).check("also for a previous incarnation's run", &start);
        case(Accepted(ME))
            .without_permit()
            .check("a start report needs no permit", &start);
        case(Started).check("then the exit", &exit);
        let over = Case::new(Ending, Accepted(ME))
            .with(last, ActualState::Ended(outcome.clone()))
            .ran(last);
        over.check("an ending lease skips the start report", &exit);
        let never_ran = Case::new(Current, Accepted(ME)).with(last, ActualState::Ended(outcome));
        never_ran.check("a run that never executed has no start report", &exit);
    }
    for outcome in [Exit::LaunchFailed("no driver".into()), Exit::Vanished, Exit::Stopped] {
        let case = Case::new(Current, Accepted(ME))
            .with(last, ActualState::Ended(outcome))
            .ran(last);
        case.check("a forced exit is reported immediately", &exit);
    }
}

#[test]
fn thaw_needs_a_permit_and_a_current_placement() {
    Case::new(Current, Started)
        .with(run(3, 2), frozen())
        .check("current: thaw", &[Step::Thaw(run(3, 2))]);
    Case::new(Current, Started)
        .with(run(3, 2), frozen())
        .without_permit()
        .check("thawing needs a permit", &[]);
    Case::new(Current, Started)
        .edit_assignment(|assignment| assignment.lost = true)
        .with(run(3, 2), frozen())
        .check("a lost rank is neither thawed nor stopped until reinstated", &[]);
    for (status, grace) in [(Ending, GRACE), (Replaced, 0), (Waiting, RETRY_GRACE_MS)] {
        Case::new(status, Started).with(run(3, 2), frozen()).check(
            "not current: stopped, which kills a frozen run",
            &[Step::Stop(run(3, 2), grace)],
        );
    }
    let unadopted_frozen = ActualState::Running {
        frozen: true,
        adopted: false,
        ending: false,
    };
    Case::new(Current, Started).with(run(3, 2), unadopted_frozen).check(
        "after a restart: adopted, then thawed",
        &[Step::Adopt(run(3, 2)), Step::Thaw(run(3, 2))],
    );
}

#[test]
fn rank_is_stopped_only_when_superseded_or_ended_in_the_log() {
    Case::new(Current, Started)
        .with(run(3, 2), running())
        .check("a current run is left alone", &[]);
    Case::new(Ending, Started)
        .with(run(3, 2), running())
        .check("the lease ends", &[Step::Stop(run(3, 2), GRACE)]);
    Case::new(Replaced, Started)
        .with(run(3, 2), running())
        .check("a newer epoch", &[Step::Stop(run(3, 2), 0)]);
    Case::new(Waiting, Started).with(run(3, 2), running()).check(
        "one rank's failure ends the attempt for all",
        &[Step::Stop(run(3, 2), RETRY_GRACE_MS)],
    );
    Case::new(Current, Accepted(ME)).with(run(3, 1), running()).check(
        "a newer attempt waits until the older one is gone",
        &[Step::Stop(run(3, 1), 0)],
    );
    Case::new(Current, Accepted(ME))
        .with(run(3, 1), ended())
        .check("the older attempt is gone", &[Step::Spawn(run(3, 2))]);
    Case::new(Ending, Started)
        .with(run(3, 2), ending())
        .check("the stop is sent once", &[]);
    Case::new(Ending, Started).with(run(3, 2), ActualState::Silent).check(
        "a missed response keeps the grace period",
        &[Step::Stop(run(3, 2), GRACE)],
    );
    Case::new(Ending, Started).with(run(3, 2), unadopted()).check(
        "renewals resume for the grace period",
        &[Step::Adopt(run(3, 2)), Step::Stop(run(3, 2), GRACE)],
    );
    for actual in [ActualState::Silent, unadopted()] {
        Case::new(Replaced, Started)
            .with(run(3, 2), actual)
            .check("a replaced run is killed at once", &[Step::Stop(run(3, 2), 0)]);
    }
    for status in [Ending, Replaced, Waiting] {
        Case::new(status, Started)
            .with(run(3, 2), running())
            .without_permit()
            .check("stopping needs a permit, as the state may be stale", &[]);
    }
    Case::new(Current, Exited).with(run(3, 2), running()).check(
        "a run that has exited in the log is killed",
        &[Step::Stop(run(3, 2), 0)],
    );
}

#[test]
fn unassigned_run_is_killed_and_collected_once_its_lease_is_forgotten() {
    Case::empty()
        .with(run(3, 2), running())
        .check("unassigned: killed", &[Step::Stop(run(3, 2), 0)]);
    Case::empty()
        .with(run(3, 2), running())
        .without_permit()
        .check("killing needs a permit", &[]);
    Case::empty()
        .with(run(3, 2), ended())
        .check("forgotten: collected", &[Step::Collect(run(3, 2))]);
    Case::empty()
        .with(run(3, 2), ended())
        .without_permit()
        .check("collecting needs a permit", &[]);
    let mut case = Case::empty().with(run(3, 2), ended());
    case.assignments.remembered.insert(LEASE);
    case.check("its output may still be read", &[]);
    let mut case = Case::new(Current, Started);
    case.orphans.push("0-42-e3-a2".into());
    case.check(
        "an orphan is killed before its run is reported as vanished",
        &[Step::EndUnknown("0-42-e3-a2".into())],
    );
    let mut case = Case::empty().without_permit();
    case.orphans.push("x".into());
    case.check("killing an orphan needs a permit", &[]);
}

#[test]
fn exit_is_not_reported_while_an_earlier_attempt_is_alive() {
    // A peer failed to prepare attempt 2 while attempt 1 still ran here, so the log takes this run for attempt 2.
    for status in [Waiting, Ending, Replaced] {
        let skipped = || Case::new(status, Started);
        skipped()
            .with(run(3, 1), running())
            .check("it is killed first", &[Step::Stop(run(3, 1), 0)]);
        skipped().with(run(3, 1), ending()).check("and waited for", &[]);
        skipped()
            .with(run(3, 1), ended())
            .check("then reported", &[Step::ReportExited(run(3, 2), Vanished)]);
    }
}

#[test]
fn nothing_is_spawned_beside_an_older_run_of_its_lease() {
    let moved_back = || Case::new(Current, Accepted(ME));
    moved_back()
        .with(run(2, 1), frozen())
        .check("the older epoch is killed first", &[Step::Stop(run(2, 1), 0)]);
    moved_back().with(run(2, 1), ending()).check("and waited for", &[]);
    moved_back()
        .with(run(2, 1), ended())
        .check("then the new run is spawned", &[Step::Spawn(run(3, 2))]);
    let mut case = moved_back();
    case.orphans.push("0-42-e2-a1".into());
    case.check(
        "an orphan is killed first too",
        &[Step::EndUnknown("0-42-e2-a1".into())],
    );
    let mut case = moved_back();
    case.orphans.push("0-41-e2-a1".into());
    let steps = [Step::EndUnknown("0-41-e2-a1".into()), Step::Spawn(run(3, 2))];
    case.check("another lease's orphan does not block the spawn", &steps);
}
