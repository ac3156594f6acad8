//! The supervisor: a single-threaded process per run that outlives the daemon.
//!
//! It creates the cgroup and PID namespace, forks the guard that starts the workload, records the output and serves the
//! daemon's requests. If renewals stop, it enforces the fencing deadline on its own. Once the cgroup is empty, it
//! writes `exit.json`. All decisions are made in [`lifecycle`].

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nix::fcntl::OFlag;
use nix::poll::PollTimeout;
use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use nix::unistd::{Pid, setsid};
use rustix::process::{WaitOptions, wait};

#[doc(hidden)]
pub use crate::command::supervise_command;

mod blame;
#[doc(hidden)]
pub mod checkpoint_path;
pub(crate) mod clock;
pub(crate) mod container;
pub mod control;
mod error;
pub(crate) mod expiry_signal;
pub(crate) mod fork_server;
mod guard;
mod hold;
mod identity;
pub mod lifecycle;
mod oom;
#[doc(hidden)]
pub mod open_files;
pub mod output;
#[doc(hidden)]
pub mod pause;
pub(crate) mod peak_memory;
#[doc(hidden)]
pub mod placeholders;
pub(crate) mod process;
mod process_tree;
pub(crate) mod progress;
pub mod record;
pub(crate) mod rlimits;
#[doc(hidden)]
pub mod setup;
#[doc(hidden)]
pub mod shutdown;
pub mod spec;
mod stop;
mod streams;
mod termination;

use self::control::{ControlServer, RunResponse, Status};
use self::error::{SuperviseError, os, system};
use self::expiry_signal::Warning;
use self::guard::{FromGuard, Guard, NEVER, ToGuard};
use self::hold::Holds;
use self::identity::{identity, nonce};
use self::lifecycle::{Action, EndCause, Lifecycle, Phase};
use self::oom::OomWatch;
use self::pause::PauseServer;
use self::peak_memory::PeakMemory;
use self::placeholders::PlaceholderListener;
use self::process::ForkSide;
use self::process_tree::ProcessTree;
use self::progress::{Progress, Recorder};
use self::record::{ExitRecord, Namespace};
use self::setup::{NOTICE_FILE, SECRETS_FILE, Setup};
use self::shutdown::Shutdown;
use self::spec::Spec;
use self::streams::Streams;
use self::termination::Termination;
use crate::cgroup::Group;
use crate::cgroup::delegation::STOP_SIGNAL;
use crate::procfs;

/// Initial backoff between rounds of SIGKILL. A process that is stuck in a driver may take hours to die.
const SWEEP_RETRY_MS: u64 = 5;
/// Attempts to remove an empty but busy cgroup before recording the exit anyway.
const REMOVE_ROUNDS: u32 = 400;
/// The signals read through a signalfd.
const SIGNALS: [Signal; 5] = [
    Signal::SIGCHLD,
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    STOP_SIGNAL,
];

/// Entry point of `holdfast supervise DIRECTORY`. It forks: the parent returns once the program has started or its
/// failure is recorded, and the detached supervisor returns when the run has ended.
pub fn supervise(dir: &Path) -> ExitCode {
    supervise_with(dir, None)
}

/// With a `ready_pipe`, this process is already a fork and becomes the supervisor itself.
fn supervise_with(dir: &Path, ready_pipe: Option<File>) -> ExitCode {
    match start(dir, ready_pipe) {
        Ok(code) => code,
        Err(error) => {
            let mut text = format!("supervise {}: {error}", dir.display());
            let mut cause: Option<&dyn std::error::Error> = std::error::Error::source(&error);
            while let Some(error) = cause {
                text.push_str(&format!(": {error}"));
                cause = error.source();
            }
            eprintln!("{text}");
            ExitCode::FAILURE
        }
    }
}

fn start(dir: &Path, ready_pipe: Option<File>) -> Result<ExitCode, SuperviseError> {
    let mut spec: Spec = record::read(dir, record::SPEC_FILE)
        .map_err(SuperviseError::ReadSpec)?
        .ok_or(SuperviseError::NoSpec)?;
    let setup = Setup::load(dir, &mut spec).map_err(SuperviseError::ReadSpec)?;
    spec.validate().map_err(SuperviseError::Spec)?;
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(dir.join(record::CLAIM_FILE))
        .map_err(SuperviseError::Claimed)?;
    let run = |ready_pipe| {
        rlimits::raise();
        crate::priority::lock_code();
        Supervisor::prepare(dir, spec, setup, ready_pipe)?.run();
        Ok(ExitCode::SUCCESS)
    };
    if let Some(ready_pipe) = ready_pipe {
        return run(ready_pipe);
    }
    let (mut ready, ready_pipe) = process::pipe(OFlag::empty()).map_err(system("create a pipe"))?;
    match process::fork_self().map_err(|error| SuperviseError::System("fork", error.into()))? {
        ForkSide::Parent(_) => {
            drop(ready_pipe);
            let started = ready.read_exact(&mut [0]);
            Ok(started.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
        }
        ForkSide::Child => {
            drop(ready);
            run(ready_pipe)
        }
    }
}

struct Supervisor {
    dir: PathBuf,
    spec: Spec,
    lifecycle: Lifecycle,
    tree: ProcessTree,
    guard: Pid,
    guard_gone: bool,
    requests: File,
    reports: File,
    setup: Setup,
    streams: Streams,
    control: ControlServer,
    pause: PauseServer,
    signals: SignalFd,
    timer: clock::Timer,
    ready_pipe: Option<File>,
    missing: Vec<String>,
    /// The deadlines last sent to the guard.
    deadlines: Option<ToGuard>,
    started_boot_ms: Option<u64>,
    /// The main process's exit code and terminating signal.
    main_status: (Option<i32>, Option<i32>),
    launch_error: Option<String>,
    termination: Option<Termination>,
    holds: Holds,
    shutdown: Shutdown,
    sweep_backoff_ms: u8,
    oom: OomWatch,
    peak_memory: PeakMemory,
    warning: Option<Warning>,
    progress: Recorder,
    placeholder_listener: PlaceholderListener,
}

fn create_group(spec: &Spec, setup: &Setup) -> Group {
    let mut group = Group::create(spec.group, &spec.group_root, &spec.run, &spec.limits);
    if spec.is_cpu_only() {
        group.yield_cpu();
    }
    if setup.container.is_some() {
        group.add_for_runc(&spec.group_root, &spec.run);
    }
    group
}

fn missing_isolation(group: &Group, namespace: Namespace) -> Vec<String> {
    let pid_namespace = (namespace == Namespace::None).then(|| "PID namespace".into());
    group.missing.iter().cloned().chain(pid_namespace).collect()
}

impl Supervisor {
    fn prepare(dir: &Path, spec: Spec, setup: Setup, ready_pipe: File) -> Result<Self, SuperviseError> {
        setsid().map_err(os("create a session"))?;
        let _ = nix::sys::prctl::set_name(c"holdfast-superv");
        // Adopt the guard's orphans if it dies without a PID namespace.
        nix::sys::prctl::set_child_subreaper(true).map_err(os("become a subreaper"))?;
        let signals = process::signals(&SIGNALS).map_err(os("create a signalfd"))?;
        make_work_dir(dir).map_err(system("create the working directory"))?;
        let placeholder_listener = PlaceholderListener::open(dir).map_err(system("watch the placeholders"))?;

        let group = create_group(&spec, &setup);
        let (streams, stdout, stderr) = Streams::open(dir, spec.output, &setup).map_err(system("create a pipe"))?;
        let (requests_out, requests) = process::pipe(OFlag::O_NONBLOCK).map_err(system("create a pipe"))?;
        let (reports, reports_in) = process::pipe(OFlag::O_NONBLOCK).map_err(system("create a pipe"))?;

        let namespace = process::enter_namespace(spec.namespace);
        let guard = match process::fork_self().map_err(os("fork the guard"))? {
            ForkSide::Parent(pid) => pid,
            ForkSide::Child => {
                // Close the supervisor's pipe ends, so that the guard sees EOF when the supervisor dies.
                drop((streams, requests, reports, ready_pipe));
                let guard = Guard {
                    spec: &spec,
                    dir,
                    group,
                    container: setup.container.as_ref(),
                    is_init: namespace != Namespace::None,
                    requests: requests_out,
                    reports: reports_in,
                    output: [stdout, stderr],
                    signals,
                };
                std::process::exit(guard.run());
            }
        };
        drop((stdout, stderr, requests_out, reports_in));

        let (nonce, me) = (nonce(), std::process::id().cast_signed());
        let control = ControlServer::bind(dir, nonce.clone()).map_err(system("bind the control socket"))?;
        let identity = identity(&spec, me, guard.as_raw(), nonce, namespace, &group);
        record::write_atomic(dir, record::IDENTITY_FILE, &identity).map_err(system("write the identity"))?;

        Ok(Self {
            dir: dir.to_owned(),
            missing: missing_isolation(&group, namespace),
            lifecycle: Lifecycle::new(&spec),
            peak_memory: PeakMemory::default(),
            warning: Warning::of(&spec),
            shutdown: Shutdown::open(dir, &spec).map_err(system("open the shutdown pipe"))?,
            pause: PauseServer::bind(dir, &group).map_err(system("bind the pause socket"))?,
            spec,
            tree: ProcessTree {
                namespaced: namespace != Namespace::None,
                group,
                ancestor: me,
                excluded: Some(guard.as_raw()),
            },
            guard,
            guard_gone: false,
            requests,
            reports,
            setup,
            streams,
            control,
            signals,
            timer: clock::Timer::new().map_err(os("create a timer"))?,
            ready_pipe: Some(ready_pipe),
            deadlines: None,
            started_boot_ms: None,
            main_status: (None, None),
            launch_error: None,
            termination: None,
            holds: Holds::default(),
            sweep_backoff_ms: 0,
            oom: OomWatch::default(),
            progress: Recorder::create(dir),
            placeholder_listener,
        })
    }

    fn run(mut self) {
        if let Ok(Some(request)) = record::read(&self.dir, record::REQUEST_FILE) {
            // Nothing runs yet, so there is no action to perform.
            let _ = self.lifecycle.handle(request, clock::boot_ms());
        }
        self.sync_guard_deadlines();
        if let Some(failure) = self.setup.failure.take() {
            self.launch_failed(failure, Some(blame::EXIT_NOT_EXECUTABLE));
        } else if self.lifecycle.may_launch(clock::boot_ms()) {
            self.send_to_guard(ToGuard::Go);
        } else if self.lifecycle.phase() == Phase::Launching {
            self.launch_failed("the deadline had passed before the program was started".into(), None);
        }
        loop {
            self.wait();
            self.take_reports();
            self.reap();
            self.serve();
            self.placeholder_listener.serve(|line| self.streams.report(line));
            self.streams.copy(clock::boot_ms());
            self.tick(clock::boot_ms());
            self.pause.serve(&self.tree, self.lifecycle.phase());
            self.tick(clock::boot_ms());
            // Frozen before its program executes: the daemon must stop waiting for the launch, because only it can thaw.
            if matches!(self.lifecycle.phase(), Phase::Frozen { .. }) {
                self.ready();
            }
            self.sync_guard_deadlines();
            self.terminate();
            let seen_ms = clock::boot_ms();
            self.report_oom(seen_ms);
            self.peak_memory.sample(&self.tree.group, seen_ms);
            self.warn_of_expiry();
            if let Some(started_ms) = self.started_boot_ms {
                self.progress
                    .record(Progress::new(started_ms, seen_ms, &self.lifecycle));
            }
            if matches!(self.lifecycle.phase(), Phase::Killing { .. }) {
                self.sweep();
            }
            if let Phase::Ended { cause } = self.lifecycle.phase() {
                return self.finish(cause);
            }
        }
    }

    fn wait(&mut self) {
        let killing = matches!(self.lifecycle.phase(), Phase::Killing { .. });
        let wake = if killing {
            self.sweep_backoff_ms = self.sweep_backoff_ms.saturating_add(1);
            Some(clock::boot_ms() + SWEEP_RETRY_MS.max(self.sweep_backoff_ms.into()))
        } else {
            let scan = self.termination.as_ref().map(|termination| termination.next_ms);
            let wakes = [
                self.lifecycle.next_wake(),
                scan,
                self.warning_due_ms(),
                self.shutdown.due_ms(self.lifecycle.phase()),
                self.progress.next_ms,
                self.placeholder_listener.next_ms(),
                self.pause.next_ms(),
            ];
            wakes.into_iter().flatten().min()
        };
        self.timer.set(wake.unwrap_or(NEVER));
        let mut fds: Vec<BorrowedFd<'_>> = vec![self.timer.as_fd(), self.signals.as_fd()];
        if !self.guard_gone {
            fds.push(self.reports.as_fd());
        }
        fds.extend(self.streams.fds());
        fds.extend(self.control.fds());
        fds.extend(self.placeholder_listener.fd());
        fds.extend(self.pause.fd());
        fds.extend(self.shutdown.fd());
        process::wait_readable(&fds, PollTimeout::NONE);
    }

    fn take_reports(&mut self) {
        let (reports, is_closed) = guard::drain_reports(&mut self.reports);
        if is_closed {
            // The init of a PID namespace cannot finish exiting before its other processes have.
            self.holds.release_all();
        }
        // Handle signals before the reports, so that an exit caused by a shutdown is attributed to it.
        self.take_signals();
        self.take_shutdown();
        let now = clock::boot_ms();
        for report in reports {
            match report {
                FromGuard::Starting => self.ready(),
                FromGuard::MainExists => self.hold_idle_command(),
                FromGuard::Started => {
                    self.started_boot_ms = Some(now);
                    self.lifecycle.launched();
                    self.ready();
                }
                FromGuard::LaunchFailed { errno } => {
                    let (text, code) = match self.setup.container {
                        Some(_) => blame::container_fault(&self.spec, errno),
                        None => blame::launch_fault(&self.spec, &self.dir, errno),
                    };
                    self.launch_failed(text, code);
                }
                FromGuard::Exited { code, signal } => {
                    self.main_status = (code, signal);
                    // During a stop the other processes keep their grace period; the guard exits after the last one.
                    if !matches!(self.lifecycle.phase(), Phase::Stopping { .. }) {
                        let action = self.lifecycle.main_ended(EndCause::Exited, now);
                        self.perform(action);
                    }
                }
                FromGuard::Froze => {
                    self.lifecycle.frozen_by_guard(now);
                    // The thaw at the end of a snapshot pause may have undone the guard's freeze.
                    if self.pause.fd().is_some() && matches!(self.lifecycle.phase(), Phase::Frozen { .. }) {
                        self.perform(Some(Action::Freeze));
                    }
                }
                // The guard kills only after a missed deadline, so a tick determines the cause.
                FromGuard::Killed => self.tick(now),
            }
        }
    }

    /// `code` is the exit code if the tenant is at fault. `None` blames the node, and the lease is retried elsewhere.
    fn launch_failed(&mut self, text: String, code: Option<i32>) {
        // Like a shell, print the reason to the workload's own output.
        self.streams.drain();
        self.streams.report(&format!("holdfast: {text}\n"));
        self.main_status = (code, None);
        self.launch_error = Some(text);
        let action = self.lifecycle.main_ended(EndCause::LaunchFailed, clock::boot_ms());
        self.perform(action);
        self.ready();
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if self.holds.observe(pid.as_raw_pid(), status.as_raw()) && pid.as_raw_pid() == self.guard.as_raw() {
                // Read the guard's final reports before handling its exit.
                self.take_reports();
                self.guard_gone = true;
                let action = self.lifecycle.main_ended(EndCause::GuardLost, clock::boot_ms());
                self.perform(action);
            }
        }
    }

    fn serve(&mut self) {
        for (from, request) in self.control.requests() {
            let now = clock::boot_ms();
            // Enforce the deadline first, so that a late request cannot override it.
            self.tick(now);
            let rejection = match request.map(|request| self.lifecycle.handle(request, now)) {
                Some(Ok(action)) => {
                    // Act before responding, so that the reported status is already true.
                    self.perform(action);
                    None
                }
                Some(Err(rejection)) => Some(rejection),
                None => None,
            };
            let status = self.status();
            let response = match rejection {
                Some(reason) => RunResponse::Refused(reason, status),
                None => RunResponse::Ok(status),
            };
            self.control.respond(from, &response);
        }
    }

    fn status(&self) -> Status {
        Status {
            run: self.spec.run.clone(),
            phase: self.lifecycle.phase(),
            deadline_boot_ms: self.lifecycle.deadline_ms(),
            run_until_boot_ms: self.lifecycle.run_until_ms(),
            frozen_ms: self.lifecycle.frozen_ms(clock::boot_ms()),
            output_lost_bytes: self.streams.lost(),
            missing: self.missing.clone(),
        }
    }

    fn tick(&mut self, now: u64) {
        let action = self.lifecycle.tick(now);
        self.perform(action);
    }

    fn perform(&mut self, action: Option<Action>) {
        let Some(action) = action else { return };
        match action {
            Action::Freeze => {
                if self.tree.freeze(self.spec.freeze_bound_ms).is_err() {
                    let action = self.lifecycle.freeze_failed(clock::boot_ms());
                    self.perform(action);
                } else {
                    // Otherwise the guard would freeze again, and might stop the process that scans the files.
                    self.sync_guard_deadlines();
                    self.record_open_files();
                }
            }
            Action::Thaw => {
                // Send the guard the new deadline first, or it would freeze again at the old one.
                self.sync_guard_deadlines();
                self.pause.cancel();
                self.tree.thaw();
            }
            Action::Terminate => {
                self.record_open_files();
                self.terminate();
            }
            Action::Kill => self.tree.kill(),
        }
    }

    fn record_open_files(&self) {
        // After a signal or a crash, a file may be closed only because its writer died.
        if self.termination.is_none() && self.main_status == (None, None) {
            // Without this record, the daemon can treat fewer checkpoint files as complete.
            let _ = open_files::save(&self.dir, self.tree.processes().into_keys());
        }
    }

    fn report_oom(&mut self, now: u64) {
        if let Some(line) = self.oom.check(&self.tree.group, self.spec.limits.memory_bytes, now) {
            self.streams.report(&line);
        }
    }

    fn sync_guard_deadlines(&mut self) {
        let deadlines = guard::deadlines(&self.lifecycle, &self.spec);
        if self.deadlines != Some(deadlines) {
            self.deadlines = Some(deadlines);
            self.send_to_guard(deadlines);
        }
    }

    fn send_to_guard(&mut self, message: ToGuard) {
        // The pipe fills only if the guard stalls for thousands of messages. It then fails safe, on an older deadline.
        let _ = self.requests.write(&message.encode());
    }

    /// Lets the launching process return. After a failed launch, it must wait for the exit record.
    fn ready(&mut self) {
        if self.launch_error.is_none()
            && let Some(mut ready) = self.ready_pipe.take()
        {
            let _ = ready.write_all(b"1");
        }
    }

    fn finish(mut self, cause: EndCause) {
        let ended_boot_ms = clock::boot_ms();
        // The rest may be slow, and the daemon must not wait for a response meanwhile.
        let _ = fs::remove_file(self.dir.join(record::SOCKET_FILE));
        drop(self.control);
        self.streams.drain();
        // Most runs have neither file.
        let _ = fs::remove_file(self.dir.join(SECRETS_FILE));
        self.streams
            .report(&fs::read_to_string(self.dir.join(NOTICE_FILE)).unwrap_or_default());
        if let Some(line) = self.oom.check(&self.tree.group, self.spec.limits.memory_bytes, NEVER) {
            self.streams.report(&line);
        }
        self.peak_memory.record(&self.tree.group, &self.dir);
        for _ in 0..REMOVE_ROUNDS {
            if self.tree.group.remove() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(SWEEP_RETRY_MS));
        }
        let (code, signal) = match self.shutdown.has_begun {
            true => (Some(0), None),
            false => self.main_status,
        };
        let record = ExitRecord {
            run: self.spec.run.clone(),
            cause,
            code,
            signal,
            oom_kills: self.oom.kills,
            launch_error: self.launch_error.clone(),
            started_boot_ms: self.started_boot_ms,
            ended_boot_ms,
            frozen_ms: self.lifecycle.frozen_ms(ended_boot_ms),
            output_lost_bytes: self.streams.lost(),
            boot_id: procfs::boot_id(),
        };
        while let Err(error) = record::write_durable(&self.dir, record::EXIT_FILE, &record) {
            // Retry on a full disk, but not if the directory was deleted.
            if !self.dir.exists() {
                break;
            }
            eprintln!("could not write the exit record: {error}");
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
        if let Some(mut ready) = self.ready_pipe.take() {
            let _ = ready.write_all(b"1");
        }
    }
}

fn make_work_dir(dir: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    match builder.mode(0o700).create(dir.join(record::WORK_DIR)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}
