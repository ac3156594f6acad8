//! Reattaches to supervisors after a daemon restart, and cleans up after dead ones.
//!
//! Pids are reused, so a process is identified by boot id, start time and pidfd together, and a cgroup by its run's
//! name. Anything that does not match is left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use rustix::process::{Signal, pidfd_send_signal};

use crate::assignment::RUN_DIR_PREFIX;
use crate::cgroup::Group;
use crate::cgroup::spec::GroupChoice;
use crate::supervisor::control::{ControlClient, ControlError, Status};
use crate::supervisor::lifecycle::RunRequest;
use crate::supervisor::record;
use crate::supervisor::record::{CLAIM_FILE, EXIT_FILE, ExitRecord, IDENTITY_FILE, Identity};
use crate::{cgroup, procfs};

/// Timeout for a supervisor's response. Its slowest operation, a freeze, has its own timeout. This one is short because
/// a supervisor under SIGSTOP delays all other renewals by this long, once.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay between rounds of SIGKILL.
const SWEEP_INTERVAL: Duration = Duration::from_millis(2);
/// Rounds of SIGKILL before failing: about two seconds.
const SWEEP_ROUNDS: u32 = 1_000;

/// The state in which a run was found.
#[derive(Debug)]
pub enum AttachOutcome {
    /// The supervisor is alive and responding.
    Running(Box<SupervisorHandle>, Status),
    /// The supervisor is alive but unresponsive, as under SIGSTOP or overload. Its guard still enforces the deadline.
    Silent(OwnedFd),
    /// The run ended and left an exit record.
    Ended(ExitRecord),
    /// The run ended without an exit record.
    Lost(LossCause),
    /// No supervisor has claimed the directory.
    NotStarted,
}

/// Why an attempt is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossCause {
    /// The host rebooted.
    Reboot,
    /// The supervisor died, and the workload's remaining processes have been killed.
    SupervisorGone,
    /// A supervisor claimed the directory and died before starting the workload.
    BeforeStart,
}

/// Why a run's state could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// A record is corrupt or unreadable.
    #[error("could not read {0}")]
    Read(PathBuf, #[source] io::Error),
    /// The identity record names another run or its cgroup.
    #[error("{0} belongs to another attempt")]
    Foreign(PathBuf),
    /// A workload process survived SIGKILL.
    #[error("processes of {0} are still alive after SIGKILL")]
    Unending(String),
}

/// A supervisor to which this daemon is attached.
#[derive(Debug)]
pub struct SupervisorHandle {
    dir: PathBuf,
    identity: Identity,
    pidfd: OwnedFd,
    client: ControlClient,
}

impl SupervisorHandle {
    /// The run's name.
    pub fn run(&self) -> &str {
        &self.identity.run
    }

    /// The directory that holds the run's records and output.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The supervisor's identity record.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// A pidfd that becomes readable when the supervisor exits.
    pub fn ended(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    /// Sends a request, or queries the status if given `None`. Reattach after a failed exchange.
    pub fn send(&mut self, request: Option<RunRequest>) -> Result<Status, ControlError> {
        match self.client.send(request) {
            Err(ControlError::Exchange(error)) if error.kind() != io::ErrorKind::WouldBlock => {
                // The supervisor evicts its oldest connections, so reconnect before concluding that it is dead.
                self.client = ControlClient::connect(&self.dir, &self.identity.nonce, RESPONSE_TIMEOUT)?;
                self.client.send(request)
            }
            result => result,
        }
    }
}

/// Determines the state of the run in a directory, and attaches to its supervisor if that is alive.
pub fn attach(run_dir: &Path) -> Result<AttachOutcome, AttachError> {
    attach_in(run_dir, &procfs::boot_id(), RESPONSE_TIMEOUT)
}

/// Like [`attach`], with an explicit boot id and response timeout.
pub fn attach_in(run_dir: &Path, boot_id: &str, timeout: Duration) -> Result<AttachOutcome, AttachError> {
    if let Some(exit) = read_exit(run_dir)? {
        return Ok(AttachOutcome::Ended(exit));
    }
    let path = run_dir.join(IDENTITY_FILE);
    let was_written = path.exists();
    let identity: Option<Identity> =
        record::read(run_dir, IDENTITY_FILE).map_err(|error| AttachError::Read(path.clone(), error))?;
    let Some(identity) = identity else {
        // Only a power loss tears a record.
        return match was_written {
            true => Ok(AttachOutcome::Lost(LossCause::Reboot)),
            false => without_identity(run_dir),
        };
    };
    if !belongs_to(&identity, run_dir) {
        return Err(AttachError::Foreign(path));
    }
    if identity.boot_id != boot_id {
        return Ok(AttachOutcome::Lost(LossCause::Reboot));
    }
    let Some(pidfd) = procfs::open(identity.pid, identity.start_ticks) else {
        return without_supervisor(run_dir, &identity);
    };
    let connected = ControlClient::connect(run_dir, &identity.nonce, timeout)
        .and_then(|mut client| client.send(None).map(|status| (client, status)));
    match connected {
        Ok((client, status)) => {
            let attached = SupervisorHandle {
                dir: run_dir.to_owned(),
                identity,
                pidfd,
                client,
            };
            Ok(AttachOutcome::Running(Box::new(attached), status))
        }
        // The supervisor may have exited since the first check.
        Err(_) => match (read_exit(run_dir)?, procfs::open(identity.pid, identity.start_ticks)) {
            (Some(exit), _) => Ok(AttachOutcome::Ended(exit)),
            (None, Some(pidfd)) => Ok(AttachOutcome::Silent(pidfd)),
            (None, None) => without_supervisor(run_dir, &identity),
        },
    }
}

fn read_exit(run_dir: &Path) -> Result<Option<ExitRecord>, AttachError> {
    record::read(run_dir, EXIT_FILE).map_err(|error| AttachError::Read(run_dir.join(EXIT_FILE), error))
}

/// Whether an identity record belongs to this directory. If not, its pids and cgroups must not be touched.
fn belongs_to(identity: &Identity, run_dir: &Path) -> bool {
    let named = run_dir
        .file_name()
        .and_then(|name| name.to_str()?.strip_prefix(RUN_DIR_PREFIX));
    let group = |dir: &Path| dir.file_name().is_some_and(|name| name == identity.run.as_str());
    named == Some(identity.run.as_str()) && identity.group.seats.values().all(|cgroup| group(&cgroup.dir))
}

/// Handles a directory without an identity record. No workload has started, but a supervisor may be about to start one.
fn without_identity(run_dir: &Path) -> Result<AttachOutcome, AttachError> {
    if !run_dir.join(CLAIM_FILE).exists() {
        return Ok(AttachOutcome::NotStarted);
    }
    let Some(root) = run_dir.parent() else {
        return Ok(AttachOutcome::NotStarted);
    };
    let owns_run = |found: &Supervisor| found.run_dir == run_dir;
    let Some(found) = supervisors(root).into_iter().find(owns_run) else {
        return Ok(AttachOutcome::Lost(LossCause::BeforeStart));
    };
    match procfs::open(found.pid, found.start_ticks) {
        Some(pidfd) => Ok(AttachOutcome::Silent(pidfd)),
        None => Ok(AttachOutcome::Lost(LossCause::BeforeStart)),
    }
}

/// Cleans up after a dead supervisor. Its guard normally kills the workload, but if the guard died too, nothing
/// enforces the deadline, so any remaining processes are killed here.
fn without_supervisor(run_dir: &Path, identity: &Identity) -> Result<AttachOutcome, AttachError> {
    if let Some(exit) = read_exit(run_dir)? {
        return Ok(AttachOutcome::Ended(exit));
    }
    for _ in 0..SWEEP_ROUNDS {
        identity.group.kill();
        // The guard exits on its own unless it is under SIGSTOP.
        let guard = procfs::open(identity.guard_pid, identity.guard_start_ticks);
        if guard.is_none() && identity.group.pids().is_empty() {
            identity.group.remove();
            return Ok(AttachOutcome::Lost(LossCause::SupervisorGone));
        }
        kill_guard(identity.guard_pid, identity.guard_start_ticks);
        thread::sleep(SWEEP_INTERVAL);
    }
    Err(AttachError::Unending(identity.run.clone()))
}

/// Kills a guard, descendants first: without a PID namespace they would outlive it.
fn kill_guard(pid: i32, start_ticks: u64) {
    let Some(guard) = procfs::open(pid, start_ticks) else {
        return;
    };
    for (pid, stat) in procfs::descendants(pid).unwrap_or_default() {
        procfs::signal(pid, stat.start_ticks, Signal::KILL);
    }
    let _ = pidfd_send_signal(guard, Signal::KILL);
}

/// A supervisor process, found by its command line.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Supervisor {
    run_dir: PathBuf,
    pid: i32,
    start_ticks: u64,
    /// Whether this is the guard of a live supervisor. A guard kills the workload once its supervisor is gone.
    is_guard: bool,
}

/// Finds the supervisors of runs under `root`, even if their directories were deleted. Guards match too, because they
/// are forks with the same command line.
fn supervisors(root: &Path) -> Vec<Supervisor> {
    let mut found = Vec::new();
    for pid in procfs::pids().into_iter().flatten() {
        let line = procfs::command_line(pid);
        let mut arguments = line.split(|byte| *byte == 0).skip(1);
        let (Some(b"supervise"), Some(run_dir)) = (arguments.next(), arguments.next()) else {
            continue;
        };
        let Ok(run_dir) = std::str::from_utf8(run_dir) else {
            continue;
        };
        let run_dir = PathBuf::from(run_dir);
        let Some(stat) = procfs::stat(pid).filter(|_| run_dir.parent() == Some(root)) else {
            continue;
        };
        if !matches!(stat.state, 'Z' | 'X') {
            found.push((
                Supervisor {
                    run_dir,
                    pid,
                    start_ticks: stat.start_ticks,
                    is_guard: false,
                },
                stat.parent,
            ));
        }
    }
    let pids: BTreeSet<i32> = found.iter().map(|(supervisor, _)| supervisor.pid).collect();
    let mark_guard = |(supervisor, parent)| Supervisor {
        is_guard: pids.contains(&parent),
        ..supervisor
    };
    found.into_iter().map(mark_guard).collect()
}

/// A run that has processes on this node but is unknown to the executor.
#[derive(Debug, Default)]
pub struct Orphan {
    /// The run's name, taken from its directory or cgroup.
    pub run: String,
    group: Group,
    supervisors: Vec<Supervisor>,
}

impl Orphan {
    /// Kills the run. Supervisors go first, so that they cannot start or record anything more.
    pub fn end(&self) -> Result<(), AttachError> {
        for round in 0..SWEEP_ROUNDS {
            for supervisor in &self.supervisors {
                if !supervisor.is_guard {
                    procfs::signal(supervisor.pid, supervisor.start_ticks, Signal::KILL);
                } else if round > SWEEP_ROUNDS / 2 {
                    // The guard gets the first half of the rounds to kill the workload and exit on its own.
                    kill_guard(supervisor.pid, supervisor.start_ticks);
                }
            }
            self.group.kill();
            let supervised = self
                .supervisors
                .iter()
                .any(|process| procfs::open(process.pid, process.start_ticks).is_some());
            if !supervised && self.group.pids().is_empty() {
                self.group.remove();
                return Ok(());
            }
            thread::sleep(SWEEP_INTERVAL);
        }
        Err(AttachError::Unending(self.run.clone()))
    }
}

/// Finds live runs under the executor's directory or cgroup root that are not in `known`.
pub fn find_orphans(root: &Path, group_root: &str, known: &BTreeSet<String>) -> Vec<Orphan> {
    let mut found: BTreeMap<String, Orphan> = BTreeMap::new();
    for choice in [GroupChoice::V1, GroupChoice::V2] {
        for (run, group) in cgroup::list_groups(choice, group_root) {
            if !known.contains(&run) && !group.pids().is_empty() {
                found.entry(run).or_default().group.seats.extend(group.seats);
            }
        }
    }
    for supervisor in supervisors(root) {
        let name = supervisor
            .run_dir
            .file_name()
            .and_then(|name| name.to_str()?.strip_prefix(RUN_DIR_PREFIX));
        let Some(run) = name.map(str::to_owned) else { continue };
        if !known.contains(&run) {
            found.entry(run).or_default().supervisors.push(supervisor);
        }
    }
    for (run, orphan) in &mut found {
        orphan.run.clone_from(run);
    }
    found.into_values().collect()
}

/// Returns the names of the runs that have a directory.
pub fn recorded(root: &Path) -> io::Result<BTreeSet<String>> {
    let mut runs = BTreeSet::new();
    for entry in fs::read_dir(root)? {
        let name = entry?.file_name();
        runs.extend(
            name.to_str()
                .and_then(|name| name.strip_prefix(RUN_DIR_PREFIX))
                .map(str::to_owned),
        );
    }
    Ok(runs)
}

released_names!(attach);
