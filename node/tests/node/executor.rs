//! Supervisor tests with real processes: daemon crashes, deadlines and cleanup.
//!
//! The supervisor freezes its workload at a deadline unless the daemon renews it. A second process, the guard, does so
//! if the supervisor cannot. A run is named `CELL-LEASE-eEPOCH-aATTEMPT`.
//!
//! Each test has its own directory and cgroup root. Cases that need cgroups or namespaces are skipped, with a printed
//! reason, where the machine does not permit them.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use holdfast_executor::attach::{AttachError, AttachOutcome, LossCause, SupervisorHandle, attach_in, find_orphans};
use holdfast_executor::cgroup::spec::GroupChoice;
use holdfast_executor::cgroup::{Group, list_groups};
use holdfast_executor::launch::Launcher;
use holdfast_executor::processes::exit_of;
use holdfast_executor::supervisor::control::{ControlError, Status};
use holdfast_executor::supervisor::lifecycle::{EndCause, Phase, RunRejection, RunRequest};
use holdfast_executor::supervisor::output::{output_end, read_output};
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::record::{ExitRecord, Identity, Namespace};
use holdfast_executor::supervisor::spec::{DeadlinePolicy, NamespaceChoice, OutputLimits, Spec};
use holdfast_executor::{isolation, procfs};
use holdfast_proto::placement::Exit;
use rustix::process::Signal;

mod burst;
mod freeze;
mod grace;
mod launch;
mod limits;

/// Long enough for any of these tests on a machine that is overloaded tenfold.
const TIMEOUT: Duration = Duration::from_secs(120);
/// A deadline that no test reaches.
const FAR_FUTURE_MS: u64 = 3_600_000;

fn boot_ms() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).unwrap();
    u64::try_from(Duration::from(now).as_millis()).unwrap()
}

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

/// Attaches without the daemon's short response timeout, which a supervisor misses on an overloaded machine.
pub(super) fn attach(dir: &Path) -> Result<AttachOutcome, AttachError> {
    attach_in(dir, &procfs::boot_id(), TIMEOUT)
}

/// An executor directory and a cgroup root. Kills any remaining processes on drop.
struct Fixture {
    dir: tempfile::TempDir,
    launcher: Launcher,
    root: String,
}

impl Fixture {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let dir = tempfile::tempdir().unwrap();
        let launcher = Launcher::new(program(), dir.path()).unwrap();
        let root = format!("hftest-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        Self { dir, launcher, root }
    }

    fn spec(&self, run: &str, script: &str) -> Spec {
        let mut spec = Spec::new(
            run,
            &self.root,
            vec!["sh".into(), "-c".into(), script.into()],
            boot_ms() + FAR_FUTURE_MS,
        );
        spec.env.insert("PATH".into(), "/usr/local/bin:/usr/bin:/bin".into());
        spec.env.insert("DIR".into(), self.dir.path().display().to_string());
        // An overloaded machine may exceed `STOP_BOUND`, which is tested separately without processes.
        spec.freeze_bound_ms = 30_000;
        spec
    }

    /// Launches, and reattaches to a live supervisor with the tests' timeout.
    fn try_launch(&self, spec: &Spec) -> AttachOutcome {
        match self.launcher.launch(spec).unwrap() {
            AttachOutcome::Running(..) | AttachOutcome::Silent(_) => attach(&self.launcher.run_dir(&spec.run)).unwrap(),
            other => other,
        }
    }

    fn launch(&self, spec: &Spec) -> Box<SupervisorHandle> {
        match self.try_launch(spec) {
            AttachOutcome::Running(attached, _) => attached,
            other => panic!("not running: {other:?}"),
        }
    }

    /// Launches a ticker with a short deadline. If the deadline passes before the first tick, as it may on an
    /// overloaded machine, retries with twice the time.
    fn launch_before_deadline(&self, spec: &mut Spec, first_ms: u64) {
        for attempt in 1..8 {
            spec.run = format!("1-1-e1-a{attempt}");
            spec.deadline_boot_ms = boot_ms() + (first_ms << attempt);
            let dir = self.launcher.run_dir(&spec.run);
            self.launcher.launch(spec).unwrap();
            let ticked = wait_until("a tick or the deadline", || {
                let passed = boot_ms() >= spec.deadline_boot_ms;
                (passed || self.file("ticks").exists()).then_some(!passed)
            });
            if ticked {
                return;
            }
            if let AttachOutcome::Running(mut attached, _) = attach(&dir).unwrap() {
                // Under the stop policy, the supervisor may exit first.
                let _ = attached.send(Some(RunRequest::Kill));
            }
            self.exit(&spec.run);
            let _ = fs::remove_file(self.file("ticks"));
        }
        panic!("the workload never ticked before its deadline");
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn exit(&self, run: &str) -> ExitRecord {
        let dir = self.launcher.run_dir(run);
        wait_until("an exit record", || record::read(&dir, record::EXIT_FILE).unwrap())
    }

    fn output(&self, run: &str) -> String {
        String::from_utf8(read_output(&self.launcher.run_dir(run), 0, 100_000).unwrap().bytes).unwrap()
    }

    fn leftovers(&self) -> Vec<String> {
        let orphans = find_orphans(self.launcher.dir(), &self.root, &BTreeSet::new());
        let groups = [GroupChoice::V1, GroupChoice::V2].map(|choice| list_groups(choice, &self.root));
        let groups = groups.into_iter().flatten().map(|(name, _)| format!("cgroup {name}"));
        orphans
            .into_iter()
            .map(|orphan| format!("process {}", orphan.run))
            .chain(groups)
            .collect()
    }

    fn wait_for_nothing_left(&self) {
        wait_until("nothing left", || self.leftovers().is_empty().then_some(()));
    }

    fn wait_for(&self, name: &str) {
        wait_until(name, || self.file(name).exists().then_some(()));
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for orphan in find_orphans(self.launcher.dir(), &self.root, &BTreeSet::new()) {
            let _ = orphan.end();
        }
    }
}

fn program() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_holdfast"))
}

/// Returns whether the file grows within 300 ms, which shows that its writer is executing.
fn grows(file: &Path) -> bool {
    let size = || fs::metadata(file).map_or(0, |meta| meta.len());
    let before = size();
    thread::sleep(Duration::from_millis(300));
    size() != before
}

const TICKER: &str = "while :; do echo tick >> $DIR/ticks; sleep 0.02; done";

/// A ticker in a session of its own, below a main process that does nothing.
fn detached_ticker() -> String {
    format!("setsid sh -c '{TICKER}' & exec sleep 1000")
}

/// Returns the combinations of cgroup version and namespace that this machine supports.
fn isolation_modes() -> Vec<(GroupChoice, NamespaceChoice)> {
    let mut modes = vec![
        (GroupChoice::Off, NamespaceChoice::Auto),
        (GroupChoice::Off, NamespaceChoice::Off),
    ];
    for choice in [GroupChoice::V1, GroupChoice::V2] {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let root = format!("hfways-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let group = Group::create(choice, &root, "trial", &Default::default());
        if group.can_freeze() {
            modes.extend([(choice, NamespaceChoice::Auto), (choice, NamespaceChoice::Off)]);
        } else {
            println!("no freezer in cgroup {choice:?}: {:?}", group.missing);
        }
        group.remove();
    }
    // A host usually has only one of the two versions.
    if modes.iter().all(|(choice, _)| *choice == GroupChoice::Off) {
        holdfast_base::testing::skip("no cgroup can be frozen");
    }
    modes
}

/// Runs a test in each isolation mode with a fresh fixture. Prints the mode, to identify a failure.
fn for_each_mode(run: &str, script: &str, test: impl Fn(&Fixture, Spec)) {
    for (group, namespace) in isolation_modes() {
        println!("mode: {group:?} {namespace:?}");
        let fixture = Fixture::new();
        let mut spec = fixture.spec(run, script);
        (spec.group, spec.namespace) = (group, namespace);
        test(&fixture, spec);
    }
}

#[test]
fn the_exit_code_and_the_output_are_kept_and_nothing_is_left_behind() {
    let fixture = Fixture::new();
    let spec = fixture.spec("1-1-e1-a1", "echo out; echo err >&2; exit 7");
    fixture.launcher.launch(&spec).unwrap();
    let exit = fixture.exit(&spec.run);
    assert_eq!((exit.cause, exit.code, exit.signal), (EndCause::Exited, Some(7), None));
    assert!(
        exit.started_boot_ms
            .is_some_and(|started| started <= exit.ended_boot_ms)
    );
    let output = read_output(&fixture.launcher.run_dir(&spec.run), 0, 1_000).unwrap();
    assert_eq!(output.bytes, b"out\nerr\n");
    fixture.wait_for_nothing_left();
}

#[test]
fn an_unrunnable_command_exits_with_126_or_127_and_a_reason() {
    let fixture = Fixture::new();
    let script = fixture.file("no-interpreter");
    fs::write(&script, "#!/no/such/interpreter\n").unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let long = format!("/{}", "x".repeat(300));
    // (program, working directory, exit code, error text)
    let cases = [
        (
            "no-such-program",
            None,
            127,
            "command not found: no-such-program (searched in PATH=",
        ),
        (
            "/no/such/program",
            None,
            127,
            "command not found: /no/such/program does not exist",
        ),
        (
            &script.to_string_lossy(),
            None,
            127,
            "names an interpreter that does not exist",
        ),
        ("echo a && echo b", None, 127, "use `sh -c 'COMMAND'`"),
        ("/etc/passwd", None, 126, "command /etc/passwd may not be executed"),
        ("/etc/passwd/x", None, 126, "may not be executed"),
        ("/etc", None, 126, "command /etc may not be executed"),
        (&long, None, 126, "may not be executed"),
        (
            "true",
            Some("/no/such"),
            126,
            "the working directory /no/such cannot be entered",
        ),
        (
            "true",
            Some("/etc/passwd"),
            126,
            "the working directory /etc/passwd cannot be entered",
        ),
    ];
    for (number, (program, cwd, code, expected)) in cases.into_iter().enumerate() {
        let mut spec = fixture.spec(&format!("1-{number}-e1-a1"), "");
        spec.argv = vec![program.into()];
        spec.cwd = cwd.map(PathBuf::from);
        let AttachOutcome::Ended(exit) = fixture.launcher.launch(&spec).unwrap() else {
            panic!("it should have ended")
        };
        let text = exit.launch_error.clone().unwrap();
        assert_eq!((exit.cause, exit.started_boot_ms), (EndCause::LaunchFailed, None));
        assert!(text.contains(expected), "{text}");
        // It would fail on any node, so it counts as the workload's exit and not as a node fault.
        assert_eq!(exit_of(&exit), Exit::Code(code), "{text}");
        let output = read_output(&fixture.launcher.run_dir(&spec.run), 0, 1_000).unwrap();
        assert_eq!(output.bytes, format!("holdfast: {text}\n").as_bytes());
    }
    fixture.wait_for_nothing_left();
}

#[test]
fn launching_an_attempt_is_idempotent() {
    let fixture = Fixture::new();
    let script = "echo started >> $DIR/starts; while [ ! -e $DIR/go ]; do sleep 0.02; done; exit 3";
    let spec = fixture.spec("1-1-e1-a1", script);
    let first = fixture.launch(&spec).identity().clone();
    let second = fixture.launch(&spec).identity().clone();
    assert_eq!(first, second);
    fs::write(fixture.file("go"), "").unwrap();
    let exit = fixture.exit(&spec.run);
    let AttachOutcome::Ended(again) = fixture.launcher.launch(&spec).unwrap() else {
        panic!("it should have ended")
    };
    assert_eq!((again.code, again), (Some(3), exit));
    assert_eq!(fs::read_to_string(fixture.file("starts")).unwrap(), "started\n");
}

#[test]
fn failed_launches_leak_nothing() {
    let fixture = Fixture::new();
    for number in 0..20 {
        let mut spec = fixture.spec(&format!("1-{number}-e1-a1"), "");
        spec.argv = vec!["/no/such/program".into()];
        assert!(matches!(
            fixture.launcher.launch(&spec).unwrap(),
            AttachOutcome::Ended(_)
        ));
    }
    let good = fixture.spec("1-20-e1-a1", "exit 0");
    fixture.launcher.launch(&good).unwrap();
    assert_eq!(fixture.exit(&good.run).code, Some(0));
    fixture.wait_for_nothing_left();
}

#[test]
fn a_setsid_grandchild_that_ignores_sigterm_is_gone_before_the_stop_is_reported() {
    let script = "trap '' TERM; setsid sh -c 'trap \"\" TERM; echo x > $DIR/up; exec sleep 1000' & exec sleep 1000";
    for_each_mode("1-1-e1-a1", script, |fixture, spec| {
        let mut attached = fixture.launch(&spec);
        fixture.wait_for("up");
        let members = procfs::descendants(attached.identity().pid).unwrap();
        attached.send(Some(RunRequest::Stop { grace_ms: 50 })).unwrap();
        let exit = fixture.exit(&spec.run);
        for (pid, stat) in members {
            assert!(procfs::open(pid, stat.start_ticks).is_none(), "{pid} is still alive");
        }
        assert_eq!(exit.cause, EndCause::Stopped);
        fixture.wait_for_nothing_left();
    });
}

#[test]
fn a_stopped_workload_can_exit_within_its_grace_period() {
    let fixture = Fixture::new();
    let script = "trap 'echo saved; exit 85' TERM; echo x > $DIR/up; while :; do sleep 0.02; done";
    let spec = fixture.spec("1-1-e1-a1", script);
    let mut attached = fixture.launch(&spec);
    fixture.wait_for("up");
    attached
        .send(Some(RunRequest::Stop {
            grace_ms: FAR_FUTURE_MS,
        }))
        .unwrap();
    let exit = fixture.exit(&spec.run);
    assert_eq!((exit.cause, exit.code), (EndCause::Stopped, Some(85)));
    assert_eq!(read_output(attached.dir(), 0, 100).unwrap().bytes, b"saved\n");
}

#[test]
fn the_deadline_freezes_without_a_daemon_and_thawing_needs_a_valid_renewal() {
    for_each_mode("1-1-e1-a1", &detached_ticker(), |fixture, mut spec| {
        let mut other = fixture.spec("1-2-e1-a1", "while :; do echo tick >> $DIR/other; sleep 0.02; done");
        other.group = spec.group;
        fixture.launch(&other);
        fixture.launch_before_deadline(&mut spec, 500);
        let dir = fixture.launcher.run_dir(&spec.run);
        // There is no daemon to renew the deadline.
        let mut attached = wait_until("frozen", || match attach(&dir).unwrap() {
            AttachOutcome::Running(attached, status) => {
                matches!(status.phase, Phase::Frozen { .. }).then_some(attached)
            }
            other => panic!("{other:?}"),
        });
        if spec.group != GroupChoice::Off {
            assert!(attached.identity().group.is_frozen(), "the cgroup is not frozen");
        }
        assert!(!grows(&fixture.file("ticks")), "the frozen workload is executing");
        wait_until("a tick of the other lease", || {
            grows(&fixture.file("other")).then_some(())
        });

        let lapsed = attached.send(Some(RunRequest::Thaw {
            until_boot_ms: boot_ms(),
        }));
        assert!(
            matches!(lapsed, Err(ControlError::Refused(RunRejection::Lapsed))),
            "{lapsed:?}"
        );
        let renewal = RunRequest::Deadline {
            until_boot_ms: boot_ms() + FAR_FUTURE_MS,
            run_until_boot_ms: None,
        };
        let status = attached.send(Some(renewal)).unwrap();
        assert!(
            matches!(status.phase, Phase::Frozen { .. }),
            "a renewal alone does not thaw"
        );
        let status = attached
            .send(Some(RunRequest::Thaw {
                until_boot_ms: boot_ms() + FAR_FUTURE_MS,
            }))
            .unwrap();
        assert_eq!(status.phase, Phase::Running);
        wait_until("a tick after the thaw", || grows(&fixture.file("ticks")).then_some(()));
        attached.send(Some(RunRequest::Kill)).unwrap();
        let exit = fixture.exit(&spec.run);
        assert_eq!((exit.cause, exit.frozen_ms > 0), (EndCause::Killed, true));
    });
}

#[test]
fn killing_a_frozen_workload_does_not_let_it_run() {
    for_each_mode("1-1-e1-a1", TICKER, |fixture, spec| {
        let mut attached = fixture.launch(&spec);
        fixture.wait_for("ticks");
        let status = attached.send(Some(RunRequest::Freeze)).unwrap();
        assert!(matches!(status.phase, Phase::Frozen { .. }), "{status:?}");
        let ticks = fs::metadata(fixture.file("ticks")).unwrap().len();
        attached.send(Some(RunRequest::Kill)).unwrap();
        fixture.exit(&spec.run);
        assert_eq!(fs::metadata(fixture.file("ticks")).unwrap().len(), ticks);
        fixture.wait_for_nothing_left();
    });
}

#[test]
fn the_stop_policy_kills_at_the_deadline_and_keep_runs_until_lease_expiry() {
    let fixture = Fixture::new();
    let mut stop = fixture.spec("1-1-e1-a1", TICKER);
    stop.policy = DeadlinePolicy::Stop;
    let mut keep = fixture.spec("1-2-e1-a1", "exec sleep 1000");
    (keep.policy, keep.deadline_boot_ms, keep.grace_ms) = (DeadlinePolicy::Keep, boot_ms() + 10, 60_000);
    fixture.launch_before_deadline(&mut stop, 250);
    let mut kept = fixture.launch(&keep);
    let exit = fixture.exit(&stop.run);
    assert_eq!((exit.cause, exit.code), (EndCause::Deadline, None));
    assert!(exit.ended_boot_ms >= stop.deadline_boot_ms);
    assert_eq!(kept.send(None).unwrap().phase, Phase::Running);
    kept.send(Some(RunRequest::Deadline {
        until_boot_ms: 0,
        run_until_boot_ms: Some(boot_ms()),
    }))
    .unwrap();
    let exit = fixture.exit(&keep.run);
    assert_eq!((exit.cause, exit.signal), (EndCause::RunUntil, Some(15)));
}

#[test]
fn a_spec_whose_deadline_has_passed_starts_nothing() {
    let fixture = Fixture::new();
    let mut spec = fixture.spec("1-1-e1-a1", "touch $DIR/ran");
    spec.deadline_boot_ms = boot_ms();
    let AttachOutcome::Ended(exit) = fixture.launcher.launch(&spec).unwrap() else {
        panic!("it should have ended")
    };
    assert_eq!((exit.cause, exit.started_boot_ms), (EndCause::LaunchFailed, None));
    assert!(!fixture.file("ran").exists());
}

#[test]
fn the_guard_freezes_in_place_of_a_supervisor_that_was_stopped() {
    for_each_mode("1-1-e1-a1", TICKER, |fixture, mut spec| {
        fixture.launch_before_deadline(&mut spec, 500);
        let dir = fixture.launcher.run_dir(&spec.run);
        let stopped: Identity = record::read(&dir, record::IDENTITY_FILE).unwrap().unwrap();
        procfs::signal(stopped.pid, stopped.start_ticks, Signal::STOP);
        wait_until("its last tick", || {
            (boot_ms() > spec.deadline_boot_ms && !grows(&fixture.file("ticks"))).then_some(())
        });
        assert!(
            !grows(&fixture.file("ticks")),
            "the workload is executing past its deadline"
        );
        procfs::signal(stopped.pid, stopped.start_ticks, Signal::CONT);
        wait_until("frozen", || match attach(&dir).unwrap() {
            AttachOutcome::Running(
                _,
                Status {
                    phase: Phase::Frozen { .. },
                    ..
                },
            ) => Some(()),
            _ => None,
        });
    });
}

#[test]
fn killing_the_supervisor_kills_the_workload() {
    for_each_mode("1-1-e1-a1", &detached_ticker(), |fixture, spec| {
        let attached = fixture.launch(&spec);
        let identity = attached.identity().clone();
        fixture.wait_for("ticks");
        procfs::signal(identity.pid, identity.start_ticks, Signal::KILL);
        let lost = wait_until("lost", || match attach(attached.dir()).unwrap() {
            AttachOutcome::Lost(lost) => Some(lost),
            _ => None,
        });
        assert_eq!(lost, LossCause::SupervisorGone);
        // Without a supervisor, nothing would enforce the deadline.
        wait_until("its end", || (!grows(&fixture.file("ticks"))).then_some(()));
        fixture.wait_for_nothing_left();
    });
}

#[test]
fn killing_the_guard_kills_the_workload_and_is_recorded() {
    for_each_mode("1-1-e1-a1", &detached_ticker(), |fixture, spec| {
        let attached = fixture.launch(&spec);
        fixture.wait_for("ticks");
        let identity = attached.identity();
        procfs::signal(identity.guard_pid, identity.guard_start_ticks, Signal::KILL);
        assert_eq!(fixture.exit(&spec.run).cause, EndCause::GuardLost);
        assert!(!grows(&fixture.file("ticks")));
        fixture.wait_for_nothing_left();
    });
}

#[test]
fn a_restarted_daemon_reattaches_and_stops_the_workload() {
    let fixture = Fixture::new();
    let spec = fixture.spec("1-1-e1-a1", "exec sleep 1000");
    let dir = fixture.launcher.run_dir(&spec.run);
    fs::create_dir(&dir).unwrap();
    record::write_atomic(&dir, record::SPEC_FILE, &spec).unwrap();
    // A shell stands in for the daemon, so that the test can kill it.
    let line = format!(
        "'{}' supervise '{}' && exec sleep 1000",
        program().display(),
        dir.display()
    );
    let mut daemon = Command::new("sh")
        .args(["-c", &line])
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("the workload", || {
        matches!(attach(&dir).unwrap(), AttachOutcome::Running(..)).then_some(())
    });
    daemon.kill().unwrap();
    assert_eq!(daemon.wait().unwrap().signal(), Some(9));

    let mut attached = wait_until("running", || match attach(&dir).unwrap() {
        AttachOutcome::Running(attached, status) => (status.phase == Phase::Running).then_some(attached),
        other => panic!("it should still be running: {other:?}"),
    });
    attached.send(Some(RunRequest::Stop { grace_ms: 60_000 })).unwrap();
    let exit = fixture.exit(&spec.run);
    assert_eq!((exit.cause, exit.signal), (EndCause::Stopped, Some(15)));
    for _ in 0..2 {
        let AttachOutcome::Ended(again) = attach(&dir).unwrap() else {
            panic!("it should have ended")
        };
        assert_eq!(again, exit);
    }
    fixture.wait_for_nothing_left();
}

#[test]
fn an_exit_while_the_daemon_is_down_is_found_on_restart() {
    let fixture = Fixture::new();
    let spec = fixture.spec("1-1-e1-a1", "exit 5");
    drop(fixture.launcher.launch(&spec).unwrap());
    let exit = fixture.exit(&spec.run);
    let AttachOutcome::Ended(found) = attach(&fixture.launcher.run_dir(&spec.run)).unwrap() else {
        panic!("it should have ended")
    };
    assert_eq!((found.code, found), (Some(5), exit));
}

#[test]
fn a_bystander_with_the_recorded_pid_is_not_touched() {
    let fixture = Fixture::new();
    let spec = fixture.spec("1-1-e1-a1", "exec sleep 1000");
    let attached = fixture.launch(&spec);
    let dir = attached.dir().to_owned();
    let identity = attached.identity().clone();
    drop(attached);
    procfs::signal(identity.pid, identity.start_ticks, Signal::KILL);
    wait_until("lost", || {
        matches!(attach(&dir).unwrap(), AttachOutcome::Lost(_)).then_some(())
    });

    let mut bystander = Command::new("sleep").arg("1000").spawn().unwrap();
    let pid = bystander.id().cast_signed();
    let start = procfs::stat(pid).unwrap().start_ticks;
    let check = |start: u64, boot: &str, expected: LossCause| {
        let mut forged = identity.clone();
        (forged.pid, forged.guard_pid) = (pid, pid);
        (forged.start_ticks, forged.guard_start_ticks) = (start, start);
        record::write_atomic(&dir, record::IDENTITY_FILE, &forged).unwrap();
        let found = attach_in(&dir, boot, TIMEOUT).unwrap();
        assert!(
            matches!(found, AttachOutcome::Lost(lost) if lost == expected),
            "{found:?}"
        );
    };
    check(start + 1, &identity.boot_id, LossCause::SupervisorGone);
    // Even the right start time does not help after a reboot.
    check(start, "another-boot", LossCause::Reboot);
    assert!(bystander.try_wait().unwrap().is_none(), "the bystander was killed");
    bystander.kill().unwrap();
    bystander.wait().unwrap();
}

#[test]
fn a_record_that_names_another_workloads_cgroup_is_rejected() {
    let fixture = Fixture::new();
    let first = fixture.launch(&fixture.spec("1-1-e1-a1", "exec sleep 1000"));
    let second = fixture.launch(&fixture.spec("1-2-e1-a1", "exec sleep 1000"));
    if !first.identity().group.can_freeze() {
        holdfast_base::testing::skip("cannot create cgroups here");
        return;
    }
    let mut forged = first.identity().clone();
    forged.group = second.identity().group.clone();
    forged.start_ticks += 1;
    record::write_atomic(first.dir(), record::IDENTITY_FILE, &forged).unwrap();
    assert!(attach(first.dir()).is_err());
    assert!(matches!(attach(second.dir()).unwrap(), AttachOutcome::Running(..)));
}

#[test]
fn an_orphaned_workload_is_found_and_killed() {
    for_each_mode("1-1-e1-a1", &detached_ticker(), |fixture, spec| {
        let attached = fixture.launch(&spec);
        let kept = fixture.spec("1-2-e1-a1", "exec sleep 1000");
        let kept_attached = fixture.launch(&kept);
        fixture.wait_for("ticks");
        fs::remove_dir_all(attached.dir()).unwrap();
        let known = BTreeSet::from([kept.run.clone()]);
        let found = find_orphans(fixture.launcher.dir(), &fixture.root, &known);
        assert_eq!(
            found.iter().map(|orphan| orphan.run.as_str()).collect::<Vec<_>>(),
            [spec.run.as_str()]
        );
        found[0].end().unwrap();
        assert!(!grows(&fixture.file("ticks")));
        assert!(find_orphans(fixture.launcher.dir(), &fixture.root, &known).is_empty());
        assert!(matches!(
            attach(kept_attached.dir()).unwrap(),
            AttachOutcome::Running(..)
        ));
    });
}

#[test]
fn heavy_output_is_bounded_on_disk_and_does_not_block_the_workload() {
    let fixture = Fixture::new();
    let mut spec = fixture.spec("1-1-e1-a1", "head -c 20000000 /dev/zero; echo end");
    spec.output = OutputLimits {
        segment_bytes: 64 << 10,
        segments: 4,
    };
    fixture.launcher.launch(&spec).unwrap();
    assert_eq!(fixture.exit(&spec.run).code, Some(0));
    let dir = fixture.launcher.run_dir(&spec.run);
    assert_eq!(output_end(&dir).unwrap(), 20_000_004);
    assert_eq!(read_output(&dir, 20_000_000, 100).unwrap().bytes, b"end\n");
    let logs = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap());
    let logs = logs.filter(|entry| entry.file_name().to_str().unwrap().starts_with("out."));
    assert!(logs.map(|entry| entry.metadata().unwrap().len()).sum::<u64>() <= 4 * (64 << 10));
}

#[test]
fn a_workload_gets_only_the_specs_environment_and_leads_a_session() {
    let fixture = Fixture::new();
    // Use `exec`, because a shell changes its signal mask while it spawns children.
    let script = "env; echo session $(cut -d' ' -f1,6 /proc/$$/stat); exec cat /proc/self/status";
    let mut spec = fixture.spec("1-1-e1-a1", script);
    spec.env.insert("HOLDFAST_FENCING_TOKEN".into(), "1.42".into());
    fixture.launcher.launch(&spec).unwrap();
    fixture.exit(&spec.run);
    let output = read_output(&fixture.launcher.run_dir(&spec.run), 0, 100_000)
        .unwrap()
        .bytes;
    let output = String::from_utf8(output).unwrap();
    assert!(output.contains("HOLDFAST_FENCING_TOKEN=1.42\n"), "{output}");
    assert!(!output.contains("CARGO"), "the daemon's environment leaks: {output}");
    assert!(output.contains("NoNewPrivs:\t1"), "{output}");
    assert!(output.contains("SigBlk:\t0000000000000000"), "{output}");
    let line = output.lines().find_map(|line| line.strip_prefix("session ")).unwrap();
    let (pid, session) = line.split_once(' ').unwrap();
    assert_eq!(pid, session, "{output}");
}

#[test]
fn an_oom_kill_is_counted_even_if_the_shell_exits_cleanly() {
    let isolation = isolation::report(&program(), &Fixture::new().root).unwrap();
    if !isolation.memory {
        holdfast_base::testing::skip(format!("memory limits are not enforced here: {:?}", isolation.missing));
        return;
    }
    let fixture = Fixture::new();
    let mut spec = fixture.spec("1-1-e1-a1", "head -c 400000000 /dev/zero | tail >/dev/null; exit 0");
    spec.limits.memory_bytes = Some(64 << 20);
    fixture.launcher.launch(&spec).unwrap();
    let exit = fixture.exit(&spec.run);
    assert_eq!((exit.code, exit.oom_kills > 0), (Some(0), true), "{exit:?}");
    let output = fixture.output(&spec.run);
    assert!(output.contains("(limit 64 MiB; raise it with --memory)"), "{output}");
}

#[test]
fn the_isolation_report_matches_a_real_launch_and_leaks_nothing() {
    let fixture = Fixture::new();
    let found = isolation::report(&program(), &fixture.root).unwrap();
    println!("{}", found.summary());
    assert!(list_groups(GroupChoice::Auto, &fixture.root).is_empty());
    let attached = fixture.launch(&fixture.spec("1-1-e1-a1", "exec sleep 1000"));
    assert_eq!(attached.identity().namespace, found.namespace);
    assert_eq!(attached.identity().group.can_freeze(), found.freezer.is_some());
    if found.namespace == Namespace::None {
        println!("no PID namespace is permitted here");
    }
}
