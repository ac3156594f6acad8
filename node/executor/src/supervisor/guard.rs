//! The guard: the workload's parent process, the init of its PID namespace, and a backup watchdog.
//!
//! It starts the program, reaps orphans and reports the exit. A supervisor that is under SIGSTOP or blocked on disk
//! cannot enforce a deadline, so the guard enforces `freeze_at` and `kill_at` independently and must not block. If the
//! supervisor dies, its pipe closes and the guard kills the workload.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::poll::PollTimeout;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::signalfd::SignalFd;
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait, waitpid};

use super::lifecycle::{Lifecycle, Phase};
use super::process::ForkSide;
use super::process_tree::ProcessTree;
use super::setup::{Container, PROCESS_NETWORK_FILE};
use super::spec::{DeadlinePolicy, Spec};
use super::{checkpoint_path, clock, container, process, record, shutdown};
use crate::cgroup::Group;

/// A deadline that never passes.
pub(super) const NEVER: u64 = u64::MAX;

/// How long the guard waits past the supervisor's deadlines. This plus a freeze stays within `STOP_BOUND_MS`.
const GUARD_SLACK_MS: u64 = 100;
/// How long a launch waits for runc. The daemon must then attach, to renew the fencing deadline.
const ATTACH_WAIT_MS: u64 = 1_000;
/// A container that takes longer counts as started, so that an image that stalls runc cannot hold GPUs unbilled.
const START_WAIT_MS: u64 = 20_000;
/// How often the cgroup is checked after the main process has exited.
const EMPTY_CHECK_MS: u64 = 50;

/// Message size in either direction: a tag and two numbers. It is below `PIPE_BUF`, so writes are atomic.
const MESSAGE_BYTES: usize = 24;

/// A message from the supervisor to the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ToGuard {
    /// Set the guard's deadlines.
    Deadlines { freeze_at: u64, kill_at: u64 },
    /// Start the program.
    Go,
}

/// A message from the guard to the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FromGuard {
    /// runc is still creating the container.
    Starting,
    /// The main process exists. This comes before [`Self::Started`], unless runc is slow.
    MainExists,
    /// The program has started, or counts as started.
    Started,
    /// The program failed to start.
    LaunchFailed { errno: i32 },
    /// The main process ended.
    Exited { code: Option<i32>, signal: Option<i32> },
    /// The guard froze the workload because the supervisor missed the deadline.
    Froze,
    /// The guard is killing the workload because the supervisor missed the deadline.
    Killed,
}

impl ToGuard {
    pub(super) fn encode(self) -> [u8; MESSAGE_BYTES] {
        match self {
            Self::Deadlines { freeze_at, kill_at } => encode([1, freeze_at, kill_at]),
            Self::Go => encode([2, 0, 0]),
        }
    }

    fn decode(bytes: &[u8; MESSAGE_BYTES]) -> Option<Self> {
        match decode(bytes) {
            [1, freeze_at, kill_at] => Some(Self::Deadlines { freeze_at, kill_at }),
            [2, ..] => Some(Self::Go),
            _ => None,
        }
    }
}

impl FromGuard {
    fn encode(self) -> [u8; MESSAGE_BYTES] {
        match self {
            Self::Started => encode([1, 0, 0]),
            Self::LaunchFailed { errno } => encode([2, u64::from(errno.cast_unsigned()), 0]),
            Self::Exited { code: Some(code), .. } => encode([3, 0, u64::from(code.cast_unsigned())]),
            Self::Exited { signal, .. } => encode([3, 1, u64::from(signal.unwrap_or(0).cast_unsigned())]),
            Self::Froze => encode([4, 0, 0]),
            Self::Killed => encode([5, 0, 0]),
            Self::Starting => encode([6, 0, 0]),
            Self::MainExists => encode([7, 0, 0]),
        }
    }

    fn decode(bytes: &[u8; MESSAGE_BYTES]) -> Option<Self> {
        let number = |value: u64| i32::try_from(value).ok();
        match decode(bytes) {
            [1, ..] => Some(Self::Started),
            [2, errno, _] => Some(Self::LaunchFailed { errno: number(errno)? }),
            [3, 0, code] => Some(Self::Exited {
                code: number(code),
                signal: None,
            }),
            [3, _, signal] => Some(Self::Exited {
                code: None,
                signal: number(signal),
            }),
            [4, ..] => Some(Self::Froze),
            [5, ..] => Some(Self::Killed),
            [6, ..] => Some(Self::Starting),
            [7, ..] => Some(Self::MainExists),
            _ => None,
        }
    }
}

fn encode(words: [u64; 3]) -> [u8; MESSAGE_BYTES] {
    let mut bytes = [0; MESSAGE_BYTES];
    for (slot, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
        slot.copy_from_slice(&word.to_le_bytes());
    }
    bytes
}

fn decode(bytes: &[u8; MESSAGE_BYTES]) -> [u64; 3] {
    let mut words = [0; 3];
    for (word, slot) in words.iter_mut().zip(bytes.as_chunks().0) {
        *word = u64::from_le_bytes(*slot);
    }
    words
}

/// Reads all pending messages from a non-blocking pipe. Also returns whether the other end is closed.
fn drain<T>(pipe: &mut File, decode: impl Fn(&[u8; MESSAGE_BYTES]) -> Option<T>) -> (Vec<T>, bool) {
    let mut messages = Vec::new();
    let mut bytes = [0; MESSAGE_BYTES];
    loop {
        match pipe.read(&mut bytes) {
            Ok(MESSAGE_BYTES) => messages.extend(decode(&bytes)),
            Ok(0) => return (messages, true),
            // Writes are atomic, so a short read should be impossible. Treat it as a broken pipe.
            Ok(_) => return (messages, true),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (messages, error.kind() != io::ErrorKind::WouldBlock),
        }
    }
}

/// Reads the guard's pending reports, in the supervisor.
pub(super) fn drain_reports(pipe: &mut File) -> (Vec<FromGuard>, bool) {
    drain(pipe, FromGuard::decode)
}

/// Computes the guard's freeze and kill deadlines.
pub(super) fn deadlines(lifecycle: &Lifecycle, spec: &Spec) -> ToGuard {
    let is_fenced = spec.policy != DeadlinePolicy::Keep;
    let deadline = if is_fenced { lifecycle.deadline_ms() } else { NEVER };
    let run_until = lifecycle.run_until_ms().unwrap_or(NEVER);
    let grace_end = run_until.saturating_add(spec.grace_ms);
    let (freeze_at, kill_at) = match lifecycle.phase() {
        Phase::Launching | Phase::Running => match spec.policy {
            DeadlinePolicy::Freeze => (deadline, grace_end.min(deadline.saturating_add(spec.freeze_max_ms))),
            DeadlinePolicy::Stop | DeadlinePolicy::Keep => (NEVER, grace_end.min(deadline)),
        },
        Phase::Frozen { since_boot_ms } => (NEVER, run_until.min(since_boot_ms.saturating_add(spec.freeze_max_ms))),
        Phase::Stopping { kill_at_boot_ms, .. } => (NEVER, kill_at_boot_ms.min(deadline)),
        Phase::Killing { .. } | Phase::Ended { .. } => (NEVER, 0),
    };
    let with_slack = |at: u64| at.saturating_add(GUARD_SLACK_MS);
    ToGuard::Deadlines {
        freeze_at: with_slack(freeze_at),
        kill_at: with_slack(kill_at),
    }
}

/// The guard's inputs, which the supervisor sets up before the fork.
pub(super) struct Guard<'a> {
    pub(super) spec: &'a Spec,
    pub(super) dir: &'a Path,
    pub(super) group: Group,
    /// Whether this process is the init of a new PID namespace.
    pub(super) is_init: bool,
    pub(super) requests: File,
    pub(super) reports: File,
    pub(super) container: Option<&'a Container>,
    /// Standard output and standard error.
    pub(super) output: [File; 2],
    pub(super) signals: SignalFd,
}

/// The guard's mutable state.
struct GuardState {
    freeze_at: u64,
    kill_at: u64,
    main: Option<Pid>,
    /// runc, while it starts the container.
    launcher: Option<Pid>,
    /// When the start is reported even though runc still runs.
    report_at: u64,
    /// When [`FromGuard::Starting`] is reported.
    attach_at: u64,
    exited: bool,
    froze: bool,
    /// The guard may have children that are not part of the workload, such as slirp4netns.
    has_helpers: bool,
}

impl GuardState {
    fn new(has_helpers: bool) -> Self {
        Self {
            freeze_at: NEVER,
            kill_at: NEVER,
            main: None,
            launcher: None,
            report_at: NEVER,
            attach_at: NEVER,
            exited: false,
            froze: false,
            has_helpers,
        }
    }
}

impl Guard<'_> {
    /// Runs until the workload has ended, and returns the guard's exit status.
    pub(super) fn run(mut self) -> i32 {
        let _ = nix::sys::prctl::set_name(c"holdfast-guard");
        crate::priority::lock_code();
        let own_mounts = self.is_init && mount_proc();
        if !self.is_init {
            // Adopt the workload's orphans, which would otherwise go to the host's init.
            let _ = nix::sys::prctl::set_child_subreaper(true);
        }
        let Ok(timer) = clock::Timer::new() else { return 1 };
        let mut state = GuardState::new(self.container.is_some());
        loop {
            let (requests, closed) = drain(&mut self.requests, ToGuard::decode);
            if closed {
                return self.kill_all(&mut state);
            }
            for request in requests {
                match request {
                    ToGuard::Deadlines { freeze_at, kill_at } => {
                        (state.freeze_at, state.kill_at, state.froze) = (freeze_at, kill_at, false);
                    }
                    ToGuard::Go => {
                        if let Err(error) = self.start(&mut state, own_mounts) {
                            self.report(FromGuard::LaunchFailed {
                                errno: error.raw_os_error().unwrap_or(0),
                            });
                            return 2;
                        }
                    }
                }
            }
            if state
                .launcher
                .is_some_and(|launcher| self.await_launcher(&mut state, launcher))
            {
                return 2;
            }
            // Until runc reports the workload's pid, its exit is indistinguishable from an orphan's.
            let childless = state.launcher.is_none() && self.reap(&mut state);
            // slirp4netns is a child but not in the cgroup, and a command from `exec` or SSH is the reverse.
            let lingers = state.exited && (childless || state.has_helpers);
            // Other processes may outlive the main one: the supervisor decides whether they get a grace period.
            if lingers && self.group.pids().is_empty() {
                return 0;
            }
            let now = clock::boot_ms();
            if now >= state.kill_at {
                self.report(FromGuard::Killed);
                return self.kill_all(&mut state);
            }
            if now >= state.freeze_at && !state.froze {
                self.freeze();
                state.froze = true;
                self.report(FromGuard::Froze);
            }
            let next = if state.froze {
                state.kill_at
            } else {
                state.freeze_at.min(state.kill_at)
            };
            let report_at = state.report_at.min(state.attach_at);
            timer.set(next.min(if lingers { now + EMPTY_CHECK_MS } else { report_at }));
            process::wait_readable(
                &[self.requests.as_fd(), self.signals.as_fd(), timer.as_fd()],
                PollTimeout::NONE,
            );
            while matches!(self.signals.read_signal(), Ok(Some(_))) {}
        }
    }

    fn report(&mut self, message: FromGuard) {
        // A full pipe means that the supervisor has not run for thousands of messages; it will see the exit.
        let _ = self.reports.write(&message.encode());
    }

    fn start(&mut self, state: &mut GuardState, own_mounts: bool) -> io::Result<()> {
        // Network setup waits for slirp4netns, so the deadline is checked after it. Blocking is safe here, because
        // nothing runs yet that the guard would have to stop.
        if let Some(network) = record::read(self.dir, PROCESS_NETWORK_FILE)? {
            // Only the cgroup distinguishes the workload from slirp4netns.
            if !own_mounts || !self.group.can_freeze() {
                return Err(nix::errno::Errno::ENOTSUP.into());
            }
            // The original error number could blame the tenant's command.
            container::process_network::enter(&network, self.dir, &self.output[1])
                .map_err(|_| nix::errno::Errno::ENETDOWN)?;
            state.has_helpers = true;
        }
        if own_mounts && self.container.is_none_or(|container| container.image.is_none()) {
            // As above, the original error number could blame the tenant's command.
            shutdown::cover_host_commands(self.dir, self.container.is_some()).map_err(|_| nix::errno::Errno::EIO)?;
        }
        let now = clock::boot_ms();
        if now >= state.freeze_at.min(state.kill_at) {
            return Err(nix::errno::Errno::ETIME.into());
        }
        let Some(container) = self.container else {
            state.main = Some(self.spawn()?);
            self.report(FromGuard::MainExists);
            self.report(FromGuard::Started);
            return Ok(());
        };
        // Otherwise the container's mounts would be the host's, and a freeze could miss it.
        if !own_mounts || !self.group.can_freeze() {
            return Err(nix::errno::Errno::EPERM.into());
        }
        let guard = nix::unistd::getpid();
        let ForkSide::Parent(launcher) = process::fork_self()? else {
            process::demotion(self.spec).into_helpers().apply();
            let [stdout, stderr] = &self.output;
            let redirected = nix::unistd::dup2_stdout(stdout).and(nix::unistd::dup2_stderr(stderr));
            // runc stays outside the cgroup, and puts the workload into it.
            let error = match redirected
                .map_err(io::Error::from)
                .and_then(|()| process::prepare_exec(&[], guard, true))
            {
                Ok(()) => container::launch(container, self.spec, self.dir, &self.group),
                Err(error) => error,
            };
            eprintln!("holdfast: {error}");
            std::process::exit(1);
        };
        (state.launcher, state.report_at) = (Some(launcher), now + START_WAIT_MS);
        state.attach_at = now + ATTACH_WAIT_MS;
        Ok(())
    }

    /// Follows runc until it has handed the workload over. Returns whether it has failed.
    fn await_launcher(&mut self, state: &mut GuardState, launcher: Pid) -> bool {
        let pid = rustix::process::Pid::from_raw(launcher.as_raw());
        let outcome = match waitpid(pid, WaitOptions::NOHANG) {
            Ok(None) => None,
            _ => Some(container::outcome(self.dir)),
        };
        state.launcher = state.launcher.filter(|_| outcome.is_none());
        match outcome {
            Some(Ok(main)) => {
                state.main = Some(main);
                self.report(FromGuard::MainExists);
            }
            Some(Err(errno)) => {
                let (code, signal) = (super::blame::container_fault(self.spec, errno).1, None);
                // `NEVER` means that the start has been reported, so the failure must be reported as an exit.
                self.report(match state.report_at {
                    NEVER => FromGuard::Exited { code, signal },
                    _ => FromGuard::LaunchFailed { errno },
                });
                return true;
            }
            None => {}
        }
        if state.report_at != NEVER && (state.main.is_some() || clock::boot_ms() >= state.report_at) {
            (state.report_at, state.attach_at) = (NEVER, NEVER);
            self.report(FromGuard::Started);
        } else if clock::boot_ms() >= state.attach_at {
            state.attach_at = NEVER;
            self.report(FromGuard::Starting);
        }
        false
    }

    fn spawn(&self) -> io::Result<Pid> {
        checkpoint_path::attach_workspace(self.spec, self.dir)?;
        checkpoint_path::attach(self.spec, self.dir, &self.output[1])?;
        let join_files = self.group.open_join_files()?;
        let guard = nix::unistd::getpid();
        let spec = checkpoint_path::as_seen(self.spec, self.dir);
        let mut command = Command::new(&spec.argv[0]); // A validated spec has a program.
        command
            .args(&spec.argv[1..])
            .env_clear()
            .envs(&spec.env)
            .current_dir(process::work_dir(&spec, self.dir))
            .stdout(self.output[0].try_clone()?)
            .stderr(self.output[1].try_clone()?);
        process::demotion(self.spec).before_exec(&mut command);
        // SAFETY: runs in the forked child before exec; the guard has one thread, so no lock can be held, and the
        // closure only makes system calls.
        unsafe {
            command.pre_exec(move || process::prepare_exec(&join_files, guard, false));
        }
        let child = command.spawn()?;
        Ok(Pid::from_raw(child.id().cast_signed()))
    }

    /// Reaps exited children and reports the exit of the main process. Returns whether no child is left.
    fn reap(&mut self, state: &mut GuardState) -> bool {
        loop {
            // rustix, because nix discards the status of a process that died of a real-time signal.
            let (pid, status) = match wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                other => return other.is_err(),
            };
            if Some(Pid::from_raw(pid.as_raw_pid())) == state.main {
                self.report(FromGuard::Exited {
                    code: status.exit_status(),
                    signal: status.terminating_signal(),
                });
                (state.main, state.exited) = (None, true);
            }
        }
    }

    fn freeze(&self) {
        let frozen = if self.group.can_freeze() {
            self.group.freeze(self.spec.freeze_bound_ms).is_ok()
        } else if self.is_init {
            // Pid -1 signals every other process in the namespace. Send it twice to catch a concurrent fork.
            let all = || kill(Pid::from_raw(-1), Signal::SIGSTOP);
            all().and_then(|()| all()).is_ok()
        } else {
            self.process_tree().freeze(self.spec.freeze_bound_ms).is_ok()
        };
        if !frozen {
            self.kill_round();
        }
    }

    fn process_tree(&self) -> ProcessTree {
        ProcessTree {
            namespaced: false,
            group: self.group.clone(),
            ancestor: nix::unistd::getpid().as_raw(),
            excluded: None,
        }
    }

    fn kill_round(&self) {
        if self.is_init {
            let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
            self.group.kill();
        } else {
            self.process_tree().kill();
        }
    }

    /// Kills the workload and removes its cgroup. Does not return until every process is dead.
    fn kill_all(&mut self, state: &mut GuardState) -> i32 {
        loop {
            self.kill_round();
            if self.reap(state) {
                let empty = if self.is_init {
                    self.group.pids().is_empty()
                } else {
                    self.process_tree().is_empty()
                };
                if empty {
                    break;
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.group.remove();
        0
    }
}

/// Mounts a `/proc` for the PID namespace. Where that is not permitted, the workload sees the host's processes but
/// cannot signal them. Returns whether the guard now has its own mount namespace.
fn mount_proc() -> bool {
    if unshare(CloneFlags::CLONE_NEWNS).is_err() {
        return false;
    }
    // With slave propagation, the host's unmounts apply here, but mounts made here do not reach the host.
    let flags = MsFlags::MS_SLAVE | MsFlags::MS_REC;
    let separate = mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).is_ok();
    if separate {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let _ = mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>);
    }
    separate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        for message in [
            ToGuard::Deadlines {
                freeze_at: 7,
                kill_at: NEVER,
            },
            ToGuard::Go,
        ] {
            assert_eq!(ToGuard::decode(&message.encode()), Some(message));
        }
        let exited = |code, signal| FromGuard::Exited { code, signal };
        let failed = FromGuard::LaunchFailed { errno: 2 };
        for message in [
            FromGuard::Starting,
            FromGuard::MainExists,
            FromGuard::Started,
            failed,
            exited(Some(0), None),
            exited(None, Some(9)),
            FromGuard::Froze,
            FromGuard::Killed,
        ] {
            assert_eq!(FromGuard::decode(&message.encode()), Some(message));
        }
        assert_eq!(ToGuard::decode(&encode([9, 0, 0])), None);
    }
}
