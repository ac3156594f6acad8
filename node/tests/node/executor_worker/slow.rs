//! Blocked launches and cleanups, and unresponsive (`Silent`) supervisors.
//!
//! A test blocks the supervisor for as long as it wants by replacing a file that the supervisor reads with a FIFO.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use holdfast_executor::processes::{ObservedState, Processes};
use holdfast_executor::procfs;
use holdfast_executor::supervisor::lifecycle::RunRequest;
use holdfast_executor::supervisor::record::{self, Identity};
use holdfast_executor::supervisor::setup::{DEFAULTS_FILE, NOTICE_FILE};
use rustix::process::Signal;

use super::*;

/// A node lease short enough to expire during a blocked launch.
const SHORT_TTL_MS: u64 = 5_000;

impl Node {
    /// Starts a node with the first lease, and returns once its supervisor waits for the end of `file`.
    fn blocked(name: &str, file: &str, ttl_ms: u64) -> (Self, File) {
        let mut node = Self::new(name);
        node.start(7);
        let fifo = node.run_dir(first_run()).join(file);
        fs::create_dir(node.run_dir(first_run())).unwrap();
        assert!(
            std::process::Command::new("mkfifo")
                .arg(&fifo)
                .status()
                .unwrap()
                .success()
        );
        node.state.lock().unwrap().deadline_ms = Some(OsClock.boot_ms() + ttl_ms);
        node.place("touch $DIR/ran");
        let open = || {
            File::options()
                .write(true)
                .custom_flags(nix::libc::O_NONBLOCK)
                .open(&fifo)
                .ok()
        };
        let mut writer = wait_until("the supervisor to block", open);
        writer.write_all(b"{}").unwrap();
        (node, writer)
    }

    fn wait_for_reconcile(&self) {
        let reconciles = self.state.lock().unwrap().reconciles;
        wait_until("a whole turn", || {
            self.wake();
            (self.state.lock().unwrap().reconciles > reconciles + 1).then_some(())
        });
    }

    /// Returns the new deadline.
    fn renew(&self) -> u64 {
        let deadline_ms = OsClock.boot_ms() + TTL_MS;
        self.state.lock().unwrap().deadline_ms = Some(deadline_ms);
        self.wait_for_reconcile();
        deadline_ms
    }

    fn has_run(&self) -> bool {
        self.dir.path().join("ran").exists()
    }
}

#[test]
fn a_blocked_launch_or_cleanup_delays_neither_launches_nor_renewals() {
    for file in [DEFAULTS_FILE, NOTICE_FILE] {
        let (node, writer) = Node::blocked("neighbour", file, TTL_MS);
        let other = RunKey {
            lease: LeaseId::from_index(43),
            ..first_run()
        };
        node.place_as(other.lease, "exec sleep 1000");
        wait_until("the other start", || {
            node.state.lock().unwrap().started.contains(&other).then_some(())
        });
        let deadline_ms = node.renew();
        wait_until("the renewal", || match attach(&node.run_dir(other)).unwrap() {
            AttachOutcome::Running(_, status) => (status.deadline_boot_ms == deadline_ms).then_some(()),
            _ => None,
        });
        assert!(
            !node.run_dir(first_run()).join("control.sock").exists(),
            "a request could block on the control socket"
        );
        assert_eq!(node.state.lock().unwrap().exits, []);
        drop(writer);
        assert_eq!(node.wait_exit(), (first_run(), Exit::Code(0)));
    }
}

#[test]
fn a_launch_outlasts_its_first_deadline_only_if_renewals_had_no_gap() {
    let (renewed, first_writer) = Node::blocked("renewed", DEFAULTS_FILE, SHORT_TTL_MS);
    renewed.renew();
    let (lapsed, second_writer) = Node::blocked("lapsed", DEFAULTS_FILE, SHORT_TTL_MS);
    let deadline_ms = lapsed.state.lock().unwrap().deadline_ms.unwrap();
    wait_until("both deadlines", || (OsClock.boot_ms() > deadline_ms).then_some(()));
    lapsed.renew();
    drop((first_writer, second_writer));
    assert_eq!(renewed.wait_exit().1, Exit::Code(0));
    assert!(matches!(lapsed.wait_exit().1, Exit::LaunchFailed(_)));
    assert!(!lapsed.has_run());
}

#[test]
fn a_stop_during_the_launch_keeps_the_program_from_starting() {
    let (node, writer) = Node::blocked("cancel", DEFAULTS_FILE, TTL_MS);
    // `standing` is the placement's status.
    node.change(|assignment| assignment.standing = PlacementStatus::Ending);
    node.wait_for_reconcile();
    node.renew();
    drop(writer);
    assert_eq!(node.wait_exit().1, Exit::Stopped);
    assert!(!node.has_run());
}

#[test]
fn a_stop_kills_a_launch_that_never_returns() {
    let (node, _writer) = Node::blocked("hung", DEFAULTS_FILE, TTL_MS);
    node.change(|assignment| assignment.standing = PlacementStatus::Ending);
    assert_eq!(node.wait_exit().1, Exit::NotStarted);
    assert_eq!(node.orphan_count(), 0);
}

#[test]
fn a_stop_during_the_clean_up_keeps_the_exit_code() {
    let (node, writer) = Node::blocked("late", NOTICE_FILE, TTL_MS);
    node.change(|assignment| assignment.standing = PlacementStatus::Ending);
    node.wait_for_reconcile();
    node.wait_for_reconcile();
    drop(writer);
    assert_eq!(node.wait_exit().1, Exit::Code(0));
}

#[test]
fn a_launch_that_a_restarted_daemon_gave_up_never_starts_its_program() {
    let (mut node, writer) = Node::blocked("orphan", DEFAULTS_FILE, TTL_MS);
    node.stop();
    node.start(8);
    // `Vanished`: the run's processes disappeared.
    assert_eq!(node.wait_exit().1, Exit::Vanished);
    drop(writer);
    wait_until("nothing left", || (node.orphan_count() == 0).then_some(()));
    assert!(!node.has_run());
}

#[test]
fn a_restarted_daemon_bounds_the_deadline_of_an_unresponsive_supervisor() {
    let mut node = Node::new("bound");
    node.start(7);
    node.place("exec sleep 1000");
    node.wait_started(1);
    node.stop();
    let dir = node.run_dir(first_run());
    let identity: Identity = record::read(&dir, record::IDENTITY_FILE).unwrap().unwrap();
    procfs::signal(identity.pid, identity.start_ticks, Signal::STOP);
    let launcher = Launcher::new(env!("CARGO_BIN_EXE_holdfast").into(), node.dir.path()).unwrap();
    let mut restarted = SupervisedProcesses::new(launcher, node.root.clone());
    assert_eq!(restarted.recover()[&first_run()], ObservedState::Silent);

    let until_boot_ms = OsClock.boot_ms() + TTL_MS / 2;
    // `Bound` caps the fencing deadline.
    let bound = RunRequest::Bound { until_boot_ms };
    let long = RunRequest::Deadline {
        until_boot_ms: until_boot_ms + TTL_MS,
        run_until_boot_ms: None,
    };
    // `order` sends a request. For an unresponsive supervisor it is stored in `order.json`, where it replaces a later
    // deadline but not a kill.
    for (pending, expected) in [(long, bound), (RunRequest::Kill, RunRequest::Kill)] {
        record::write_atomic(&dir, "order.json", &pending).unwrap();
        restarted.order(first_run(), bound);
        assert_eq!(record::read(&dir, "order.json").unwrap(), Some(expected));
    }

    procfs::signal(identity.pid, identity.start_ticks, Signal::CONT);
    wait_until("the attach", || {
        restarted
            .poll(OsClock.boot_ms())
            .pop()
            .filter(|(_, state)| *state != ObservedState::Silent)
    });
    let deadline_ms = wait_until("its status", || match attach(&dir).unwrap() {
        AttachOutcome::Running(_, status) => Some(status.deadline_boot_ms),
        _ => None,
    });
    assert_eq!(deadline_ms, until_boot_ms);
}

#[test]
fn an_unresponsive_supervisor_is_killed_only_without_a_grace_period() {
    for last in [RunRequest::Kill, RunRequest::Stop { grace_ms: 50 }] {
        let mut node = Node::new("grace");
        node.start(7);
        node.place("exec sleep 1000");
        node.wait_started(1);
        node.stop();
        let dir = node.run_dir(first_run());
        let identity: Identity = record::read(&dir, record::IDENTITY_FILE).unwrap().unwrap();
        procfs::signal(identity.pid, identity.start_ticks, Signal::STOP);
        let launcher = Launcher::new(env!("CARGO_BIN_EXE_holdfast").into(), node.dir.path()).unwrap();
        let mut restarted = SupervisedProcesses::new(launcher, node.root.clone());
        assert_eq!(restarted.recover()[&first_run()], ObservedState::Silent);

        restarted.order(first_run(), RunRequest::Stop { grace_ms: TTL_MS });
        // No response will come, so the tests' long timeout would only be waited out.
        let found = holdfast_executor::attach::attach(&dir).unwrap();
        assert!(matches!(found, AttachOutcome::Silent(_)));
        wait_until("the forced stop", || {
            restarted.order(first_run(), last);
            (node.orphan_count() == 0).then_some(())
        });
    }
}
