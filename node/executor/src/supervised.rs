//! The production process backend, with one supervisor process per run.
//!
//! It runs on the executor's thread. A request blocks only until one supervisor responds or times out; launches, forced
//! stops and cleanup after a dead supervisor run in the background. The state of an unresponsive supervisor is read
//! from its records.
//!
//! A run is `Silent` while its supervisor is unresponsive or still launching. It has `Vanished` if it started but is
//! gone without a record.

mod background;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_proto::billing::runtime::RunTime;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::Span;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use self::background::Background;
use crate::assignment::RunKey;
use crate::attach::{
    AttachError, AttachOutcome, LossCause, SupervisorHandle, attach, attach_in, find_orphans, recorded,
};
use crate::launch::Launcher;
use crate::log_store::RETIRED_DIR;
use crate::processes::{ObservedState, Processes, exit_of, run_time_of, running};
use crate::procfs;
use crate::supervisor::clock;
use crate::supervisor::control::{ControlError, Status};
use crate::supervisor::lifecycle::{Phase, RunRequest};
use crate::supervisor::progress::Progress;
use crate::supervisor::record::{
    self, CLAIM_FILE, EXIT_FILE, ExitRecord, IDENTITY_FILE, Identity, REQUEST_FILE, SOCKET_FILE,
};
use crate::supervisor::setup::SETUP_FILE;
use crate::supervisor::spec::Spec;

/// Beside the runs: directories that are waiting to be deleted.
#[doc(hidden)]
pub const TRASH_DIR: &str = "trash";

/// Response timeout for a supervisor that was already unresponsive, short so that it does not delay the others.
const RETRY_TIMEOUT: Duration = Duration::from_millis(30);
/// Interval between attempts to reattach to such a supervisor.
const RETRY_INTERVAL_MS: u64 = 1_000;
/// How long a stop waits for a supervisor that is starting or recording its exit, and the time between forced stops.
const FORCE_AFTER_MS: u64 = 5_000;

/// The result of a launch, or of reading a run's records.
#[derive(Debug)]
enum Outcome {
    Found(AttachOutcome),
    LaunchFailed(String),
    /// Unreadable records, or processes that do not die.
    Unknown(AttachError),
}

/// The daemon's link to a live supervisor: a control connection, or only a pidfd.
#[derive(Debug)]
enum SupervisorLink {
    Attached(Box<SupervisorHandle>),
    Unresponsive(OwnedFd),
}

impl SupervisorLink {
    fn pidfd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Attached(attached) => attached.ended(),
            Self::Unresponsive(handle) => handle.as_fd(),
        }
    }
}

/// The supervisors of this node.
#[derive(Debug)]
pub struct SupervisedProcesses {
    launcher: Launcher,
    group_root: String,
    links: BTreeMap<RunKey, SupervisorLink>,
    /// For each workload that exited on its own, when a restarted daemon found it, or 0 if a daemon saw it exit. It
    /// keeps its GPUs from then until its results are saved.
    exit_found_ms: BTreeMap<RunKey, u64>,
    next_retry_ms: u64,
    /// A run with a background step in progress is neither in `links` nor in `unresolved`.
    background: Background<Outcome>,
    /// The deadline of each launch in progress.
    launching: BTreeMap<RunKey, u64>,
    /// Runs whose last outcome was unknown.
    unresolved: BTreeSet<RunKey>,
    /// When to next force-kill each run that could not receive a stop request.
    force_ms: BTreeMap<RunKey, u64>,
    /// When each grace period ends, counted from the first attempt to deliver the stop.
    grace_end_ms: BTreeMap<RunKey, u64>,
    /// Runs whose supervisor responds, but whose program has not started yet.
    starting: BTreeSet<RunKey>,
    /// Each deadline cap ([`RunRequest::Bound`]) that its supervisor has not acknowledged. The core sends it only once.
    pending_caps: BTreeMap<RunKey, RunRequest>,
}

impl SupervisedProcesses {
    /// Creates a backend whose runs have their cgroups under `group_root`.
    pub fn new(launcher: Launcher, group_root: String) -> Self {
        Self {
            launcher,
            group_root,
            links: BTreeMap::new(),
            exit_found_ms: BTreeMap::new(),
            next_retry_ms: 0,
            background: Background::new(),
            launching: BTreeMap::new(),
            unresolved: BTreeSet::new(),
            force_ms: BTreeMap::new(),
            grace_end_ms: BTreeMap::new(),
            starting: BTreeSet::new(),
            pending_caps: BTreeMap::new(),
        }
    }

    /// Moves slow steps to other threads, which write to `wake` when they finish.
    pub(crate) fn use_threads(&mut self, wake: Arc<UnixStream>) {
        self.background.wake = Some(wake);
    }

    /// Waits until a supervisor exits, `wake` is readable, or the timeout expires.
    pub fn wait(&self, wake: BorrowedFd<'_>, timeout_ms: u16) {
        let fds = self.links.values().map(SupervisorLink::pidfd).chain([wake]);
        let mut fds: Vec<PollFd<'_>> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        // The result does not matter, because the next pass checks everything.
        let _ = poll(&mut fds, PollTimeout::from(timeout_ms));
    }

    fn has_file(&self, run: RunKey, name: &str) -> bool {
        self.launcher.run_dir(&run.to_string()).join(name).exists()
    }

    fn refresh(&mut self, run: RunKey, timeout: Duration) -> ObservedState {
        let outcome = inspect(&self.launcher.run_dir(&run.to_string()), timeout);
        self.record_outcome(run, outcome)
    }

    /// Refreshes a run's state. Without an exit record this may have to kill leftover processes, so it runs in the
    /// background and `poll` returns the result.
    fn begin_refresh(&mut self, run: RunKey) -> Option<ObservedState> {
        if self.background.wake.is_none() || self.has_file(run, EXIT_FILE) {
            return Some(self.refresh(run, RETRY_TIMEOUT));
        }
        self.links.remove(&run);
        self.unresolved.remove(&run);
        let dir = self.launcher.run_dir(&run.to_string());
        self.background.start(run, move || inspect(&dir, RETRY_TIMEOUT));
        None
    }

    fn record_outcome(&mut self, run: RunKey, outcome: Outcome) -> ObservedState {
        self.launching.remove(&run);
        self.unresolved.remove(&run);
        match outcome {
            Outcome::Found(found) => self.record_attach(run, found),
            // The stop may have caused the failure, so it does not count against the node.
            Outcome::LaunchFailed(_) if self.force_ms.contains_key(&run) => self.record_exit(run, Exit::NotStarted),
            Outcome::LaunchFailed(text) => self.record_exit(run, Exit::LaunchFailed(text)),
            Outcome::Unknown(error) => {
                self.links.remove(&run);
                self.unresolved.insert(run);
                tracing::error!(%run, error = %error_chain(&error), "cannot determine the status of a run");
                ObservedState::Silent
            }
        }
    }

    fn record_attach(&mut self, run: RunKey, found: AttachOutcome) -> ObservedState {
        match found {
            AttachOutcome::Running(mut attached, mut status) => {
                if let Some(bound) = self.pending_caps.get(&run) {
                    match attached.send(Some(*bound)) {
                        Ok(bounded) => status = bounded,
                        Err(ControlError::Refused(_)) => {}
                        Err(_) => {
                            self.links.remove(&run);
                            self.unresolved.insert(run);
                            return ObservedState::Silent;
                        }
                    }
                }
                self.pending_caps.remove(&run);
                self.force_ms.remove(&run);
                self.links.insert(run, SupervisorLink::Attached(attached));
                self.record_status(run, &status)
            }
            AttachOutcome::Silent(handle) => {
                self.links.insert(run, SupervisorLink::Unresponsive(handle));
                ObservedState::Silent
            }
            AttachOutcome::Ended(record) => self.record_exit(run, exit_of(&record)),
            AttachOutcome::Lost(LossCause::BeforeStart) | AttachOutcome::NotStarted => {
                self.record_exit(run, Exit::NotStarted)
            }
            AttachOutcome::Lost(LossCause::Reboot | LossCause::SupervisorGone) => self.record_exit(run, Exit::Vanished),
        }
    }

    fn record_status(&mut self, run: RunKey, status: &Status) -> ObservedState {
        if status.phase == Phase::Launching {
            self.starting.insert(run);
        } else if matches!(status.phase, Phase::Running | Phase::Stopping { .. }) {
            self.starting.remove(&run);
        }
        running(status.phase, status.frozen_ms)
    }

    fn record_exit(&mut self, run: RunKey, exit: Exit) -> ObservedState {
        self.starting.remove(&run);
        self.grace_end_ms.remove(&run);
        self.links.remove(&run);
        self.force_ms.remove(&run);
        self.pending_caps.remove(&run);
        if exit != Exit::Vanished {
            self.exit_found_ms.entry(run).or_insert(0);
        }
        ObservedState::Ended(exit)
    }

    /// Writes a request to a file for a supervisor that is not listening yet. A stop is never overwritten.
    fn queue_request(&mut self, run: RunKey, request: RunRequest) {
        if let (RunRequest::Deadline { until_boot_ms, .. }, Some(deadline_ms)) = (request, self.launching.get_mut(&run))
        {
            // After a gap between renewals the lease may run elsewhere, so a later one must not revive the launch.
            if clock::boot_ms() >= *deadline_ms {
                return;
            }
            *deadline_ms = until_boot_ms;
        }
        if !self.force_ms.contains_key(&run) {
            // Whether or not it is read, the request is repeated once the launch has a result.
            let _ = record::write_atomic(&self.launcher.run_dir(&run.to_string()), REQUEST_FILE, &request);
        }
    }

    /// Keeps a deadline cap for the next attach. A stalled launch reads it in place of the previous daemon's extended
    /// deadline.
    fn queue_deadline_cap(&mut self, run: RunKey, bound: RunRequest) {
        self.pending_caps.insert(run, bound);
        if matches!(self.links.get(&run), Some(SupervisorLink::Attached(_))) {
            return;
        }
        let dir = self.launcher.run_dir(&run.to_string());
        let is_stopped = matches!(
            record::read(&dir, REQUEST_FILE),
            Ok(Some(RunRequest::Stop { .. } | RunRequest::Kill))
        );
        if !is_stopped && let Err(error) = record::write_atomic(&dir, REQUEST_FILE, &bound) {
            tracing::warn!(%run, %error, "cannot shorten the deadline of a launch");
            // This works on a full disk too, and leaves the deadline of the spec.
            let _ = fs::remove_file(dir.join(REQUEST_FILE));
        }
    }

    /// Shortens a repeated stop to the rest of its grace period.
    fn with_remaining_grace(&mut self, run: RunKey, mut request: RunRequest) -> RunRequest {
        if let RunRequest::Stop { grace_ms } = &mut request {
            let now_ms = clock::boot_ms();
            let end_ms = self.grace_end_ms.entry(run).or_insert(u64::MAX);
            *end_ms = now_ms.saturating_add(*grace_ms).min(*end_ms);
            *grace_ms = end_ms.saturating_sub(now_ms);
        }
        request
    }

    /// Kills a run whose supervisor is unresponsive, once its grace period is over. Its exit is then detected as usual.
    fn force_kill(&mut self, run: RunKey, request: RunRequest) {
        let now_ms = clock::boot_ms();
        let is_busy = self.launching.contains_key(&run) || !self.has_file(run, SOCKET_FILE);
        if !is_busy && matches!(request, RunRequest::Stop { grace_ms: 1.. }) {
            // The core repeats the stop on every pass.
            return;
        }
        let first_ms = if is_busy { now_ms + FORCE_AFTER_MS } else { now_ms };
        if now_ms < *self.force_ms.entry(run).or_insert(first_ms) {
            return;
        }
        self.force_ms.insert(run, now_ms + FORCE_AFTER_MS);
        let (dir, group_root) = (self.launcher.dir().to_owned(), self.group_root.clone());
        self.background.detach(move || {
            for orphan in find_orphans(&dir, &group_root, &BTreeSet::new()) {
                if orphan.run == run.to_string()
                    && let Err(error) = orphan.end()
                {
                    tracing::error!(%run, error = %error_chain(&error), "cannot terminate a run");
                }
            }
        });
    }
}

fn inspect(dir: &Path, timeout: Duration) -> Outcome {
    attach_in(dir, &procfs::boot_id(), timeout).map_or_else(Outcome::Unknown, Outcome::Found)
}

fn launch(launcher: &Launcher, spec: &Spec) -> Outcome {
    let text = match launcher.launch(spec) {
        Ok(found) => return Outcome::Found(found),
        Err(error) => error_chain(&error),
    };
    // The workload may have started despite the error, so check the records.
    let dir = launcher.run_dir(&spec.run);
    match attach(&dir) {
        Ok(AttachOutcome::NotStarted | AttachOutcome::Lost(LossCause::BeforeStart)) => Outcome::LaunchFailed(text),
        Ok(found) => Outcome::Found(found),
        Err(_) if !dir.exists() => Outcome::LaunchFailed(text),
        Err(error) => Outcome::Unknown(error),
    }
}

impl Processes for SupervisedProcesses {
    fn recover(&mut self) -> BTreeMap<RunKey, ObservedState> {
        let runs = match recorded(self.launcher.dir()) {
            Ok(runs) => runs,
            Err(error) => {
                tracing::error!(%error, "cannot list the runs of this node");
                return BTreeMap::new();
            }
        };
        let mut found = BTreeMap::new();
        for run in runs.iter().filter_map(|run| run.parse::<RunKey>().ok()) {
            if self.launcher.is_unclaimed(&run.to_string()) {
                // An earlier incarnation prepared this run but never spawned it. It must be prepared again.
                self.discard(run);
                continue;
            }
            found.insert(run, self.refresh(run, crate::attach::RESPONSE_TIMEOUT));
            self.exit_found_ms
                .entry(run)
                .and_modify(|at_ms| *at_ms = clock::boot_ms());
        }
        found
    }

    fn launch(&mut self, run: RunKey, spec: &Spec) -> ObservedState {
        let outcome = launch(&self.launcher, spec);
        self.record_outcome(run, outcome)
    }

    fn begin_launch(&mut self, run: RunKey, spec: &Spec) -> Option<ObservedState> {
        if self.background.wake.is_none() {
            return Some(self.launch(run, spec));
        }
        let (launcher, spec) = (self.launcher.clone(), Arc::new(spec.clone()));
        self.launching.insert(run, spec.deadline_boot_ms);
        self.background.start(run, move || launch(&launcher, &spec));
        None
    }

    /// Sends a control request to a run's supervisor and returns the resulting state.
    fn order(&mut self, run: RunKey, request: RunRequest) -> ObservedState {
        let request = self.with_remaining_grace(run, request);
        let is_launching = self.launching.contains_key(&run);
        if matches!(request, RunRequest::Bound { .. }) {
            self.queue_deadline_cap(run, request);
        } else if is_launching {
            self.queue_request(run, request);
        }
        let sent = match self.links.get_mut(&run) {
            Some(SupervisorLink::Attached(attached)) => attached.send(Some(request)),
            None if !is_launching => {
                let is_polled = self.background.is_pending(run) || self.unresolved.contains(&run);
                return if is_polled {
                    ObservedState::Silent
                } else {
                    self.refresh(run, RETRY_TIMEOUT)
                };
            }
            Some(SupervisorLink::Unresponsive(_)) | None => {
                if matches!(request, RunRequest::Stop { .. } | RunRequest::Kill) {
                    self.force_kill(run, request);
                }
                return ObservedState::Silent;
            }
        };
        match sent {
            Ok(status) => {
                self.pending_caps.remove(&run);
                self.record_status(run, &status)
            }
            Err(ControlError::Refused(reason)) => {
                tracing::debug!(%run, %reason, "supervisor rejected a request");
                self.refresh(run, RETRY_TIMEOUT)
            }
            Err(error) => {
                // A supervisor removes its socket when its workload has ended.
                if self.has_file(run, SOCKET_FILE) {
                    tracing::warn!(%run, error = %error_chain(&error), "supervisor is not responding");
                }
                self.begin_refresh(run).unwrap_or(ObservedState::Silent)
            }
        }
    }

    fn poll(&mut self, now_ms: u64) -> Vec<(RunKey, ObservedState)> {
        let retry = now_ms >= self.next_retry_ms;
        if retry {
            self.next_retry_ms = now_ms + RETRY_INTERVAL_MS;
        }
        let mut fds: Vec<PollFd<'_>> = self
            .links
            .values()
            .map(|link| PollFd::new(link.pidfd(), PollFlags::POLLIN))
            .collect();
        let _ = poll(&mut fds, PollTimeout::ZERO);
        let changed: Vec<RunKey> = self
            .links
            .iter()
            .zip(&fds)
            .filter(|((_, link), fd)| {
                fd.any() == Some(true) || (retry && matches!(link, SupervisorLink::Unresponsive(_)))
            })
            .map(|((run, _), _)| *run)
            .chain(self.unresolved.iter().copied().filter(|_| retry))
            .collect();
        let mut changes = Vec::new();
        for run in changed {
            changes.extend(self.begin_refresh(run).map(|observed| (run, observed)));
        }
        if retry {
            // A supervisor reports the start only in a response. This request changes no deadline.
            let query = RunRequest::Deadline {
                until_boot_ms: 0,
                run_until_boot_ms: None,
            };
            for run in self.starting.clone() {
                changes.push((run, self.order(run, query)));
            }
        }
        for (run, outcome) in self.background.finished() {
            changes.push((run, self.record_outcome(run, outcome)));
        }
        changes
    }

    fn is_starting(&self, run: RunKey) -> bool {
        self.starting.contains(&run)
    }

    fn unknown(&mut self, known: &BTreeSet<RunKey>) -> Vec<String> {
        let known = known.iter().map(ToString::to_string).collect();
        let found = find_orphans(self.launcher.dir(), &self.group_root, &known);
        found.into_iter().map(|orphan| orphan.run).collect()
    }

    fn end_unknown(&mut self, name: &str) -> bool {
        let found = find_orphans(self.launcher.dir(), &self.group_root, &BTreeSet::new());
        found
            .into_iter()
            .filter(|orphan| orphan.run == name)
            .all(|orphan| match orphan.end() {
                Ok(()) => true,
                Err(error) => {
                    tracing::error!(run = name, error = %error_chain(&error), "cannot terminate an orphaned workload");
                    false
                }
            })
    }

    fn run_time(&mut self, run: RunKey, now_ms: u64) -> Option<RunTime> {
        if self.is_starting(run) {
            return None;
        }
        let directory = self.launcher.run_dir(&run.to_string());
        let Some(SupervisorLink::Attached(attached)) = self.links.get_mut(&run) else {
            return ended_run_time(&directory, self.exit_found_ms.get(&run).copied().unwrap_or(now_ms));
        };
        // A supervisor of an earlier release records no start time, so use its guard's.
        let identity: Identity = record::read(&directory, IDENTITY_FILE).ok()??;
        let guard_ms = identity.guard_start_ticks * 1_000 / ::procfs::ticks_per_second();
        let progress = Progress::read(&directory);
        let started_ms = progress.map_or(guard_ms, |progress| progress.started_ms);
        let frozen_ms = attached.send(None).ok()?.frozen_ms;
        let time = RunTime::new(Span(now_ms.saturating_sub(started_ms)), Span(frozen_ms));
        Some(progress.map_or(time, |progress| progress.with_stop(time, now_ms)))
    }

    fn discard(&mut self, run: RunKey) {
        self.links.remove(&run);
        self.unresolved.remove(&run);
        self.exit_found_ms.remove(&run);
        let dir = self.launcher.run_dir(&run.to_string());
        if let Err(error) = remove(&dir) {
            tracing::warn!(%run, %error, "cannot remove the directory of an ended run");
        }
    }
}

/// Reads a run's exit record or, if its supervisor died, the last record of its progress.
fn ended_run_time(directory: &Path, now_ms: u64) -> Option<RunTime> {
    let progress = Progress::read(directory);
    let (time, ended_ms, boot_id) = match record::read::<ExitRecord>(directory, EXIT_FILE).ok()? {
        Some(exit) => (run_time_of(&exit), exit.ended_boot_ms, exit.boot_id),
        None => {
            let identity: Identity = record::read(directory, IDENTITY_FILE).ok()??;
            let last = progress?;
            let alive = Span(last.seen_ms.saturating_sub(last.started_ms));
            (
                RunTime::new(alive, Span(last.frozen_ms)),
                last.seen_ms,
                identity.boot_id,
            )
        }
    };
    let mut time = progress.map_or(time, |progress| progress.with_stop(time, ended_ms));
    time.peak_memory_mib = crate::supervisor::peak_memory::read(directory);
    // A run of an earlier boot had ended when this one began.
    let ended_ms = if boot_id == procfs::boot_id() { ended_ms } else { 0 };
    Some(time.exited(Span(now_ms.saturating_sub(ended_ms))))
}

fn remove(dir: &Path) -> std::io::Result<()> {
    // Deleting a large tree would block, so move it to the trash, which is emptied elsewhere.
    if let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) {
        // A run that was launched has logs to keep.
        if dir.join(CLAIM_FILE).exists() && fs::rename(dir, parent.join(RETIRED_DIR).join(name)).is_ok() {
            return Ok(());
        }
        let moved = fs::rename(dir, parent.join(TRASH_DIR).join(name));
        // An untrusted tree can also be deep enough to overflow the stack.
        if moved.is_ok() || dir.join(SETUP_FILE).exists() {
            return moved;
        }
    }
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// An error with its causes, for a log line.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(&format!(": {error}"));
        cause = error.source();
    }
    text
}

released_names!(supervised);
