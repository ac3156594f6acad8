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

use crate::assignment::FOLDER_PREFIX;
use crate::cgroup::Group;
use crate::cgroup::spec::GroupChoice;
use crate::supervisor::control::{ControlClient, ControlError, Status};
use crate::supervisor::lifecycle::Order;
use crate::supervisor::record;
use crate::supervisor::record::{CLAIM_FILE, EXIT_FILE, ExitRecord, IDENTITY_FILE, Identity};
use crate::{cgroup, procfs};

/// Timeout for a supervisor's response. Its slowest operation, a freeze, has its own timeout. This one is short because
/// a supervisor under SIGSTOP delays all other renewals by this long, once.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay between rounds of SIGKILL.
const SWEEP_AGAIN: Duration = Duration::from_millis(2);
/// Rounds of SIGKILL before failing: about two seconds.
const SWEEP_ROUNDS: u32 = 1_000;

/// The state in which a run was found.
#[derive(Debug)]
pub enum Found {
    /// The supervisor is alive and responding.
    Running(Box<Attached>, Status),
    /// The supervisor is alive but unresponsive, as under SIGSTOP or overload. Its guard still enforces the deadline.
    Silent(OwnedFd),
    /// The run ended and left an exit record.
    Ended(ExitRecord),
    /// The run ended without an exit record.
    Lost(Lost),
    /// No supervisor has claimed the directory.
    NotStarted,
}

/// Why an attempt is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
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
pub struct Attached {
    folder: PathBuf,
    identity: Identity,
    handle: OwnedFd,
    client: ControlClient,
}

impl Attached {
    /// The run's name.
    pub fn run(&self) -> &str {
        &self.identity.run
    }

    /// The directory that holds the run's records and output.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The supervisor's identity record.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// A pidfd that becomes readable when the supervisor exits.
    pub fn ended(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }

    /// Sends a request, or queries the status if given `None`. Reattach after a failed exchange.
    pub fn send(&mut self, order: Option<Order>) -> Result<Status, ControlError> {
        match self.client.send(order) {
            Err(ControlError::Exchange(error)) if error.kind() != io::ErrorKind::WouldBlock => {
                // The supervisor evicts its oldest connections, so reconnect before concluding that it is dead.
                self.client = ControlClient::connect(&self.folder, &self.identity.nonce, ANSWER_TIMEOUT)?;
                self.client.send(order)
            }
            result => result,
        }
    }
}

/// Determines the state of the run in a directory, and attaches to its supervisor if that is alive.
pub fn attach(folder: &Path) -> Result<Found, AttachError> {
    attach_in(folder, &procfs::boot_id(), ANSWER_TIMEOUT)
}

/// Like [`attach`], with an explicit boot id and response timeout.
pub fn attach_in(folder: &Path, boot_id: &str, timeout: Duration) -> Result<Found, AttachError> {
    if let Some(exit) = read_exit(folder)? {
        return Ok(Found::Ended(exit));
    }
    let path = folder.join(IDENTITY_FILE);
    let identity: Option<Identity> =
        record::read(folder, IDENTITY_FILE).map_err(|error| AttachError::Read(path.clone(), error))?;
    let Some(identity) = identity else {
        return unidentified(folder);
    };
    if !is_of(&identity, folder) {
        return Err(AttachError::Foreign(path));
    }
    if identity.boot_id != boot_id {
        return Ok(Found::Lost(Lost::Reboot));
    }
    let Some(handle) = procfs::open(identity.pid, identity.start_ticks) else {
        return without_supervisor(folder, &identity);
    };
    let connected = ControlClient::connect(folder, &identity.nonce, timeout)
        .and_then(|mut client| client.send(None).map(|status| (client, status)));
    match connected {
        Ok((client, status)) => {
            let attached = Attached {
                folder: folder.to_owned(),
                identity,
                handle,
                client,
            };
            Ok(Found::Running(Box::new(attached), status))
        }
        // The supervisor may have exited since the first check.
        Err(_) => match (read_exit(folder)?, procfs::open(identity.pid, identity.start_ticks)) {
            (Some(exit), _) => Ok(Found::Ended(exit)),
            (None, Some(handle)) => Ok(Found::Silent(handle)),
            (None, None) => without_supervisor(folder, &identity),
        },
    }
}

fn read_exit(folder: &Path) -> Result<Option<ExitRecord>, AttachError> {
    record::read(folder, EXIT_FILE).map_err(|error| AttachError::Read(folder.join(EXIT_FILE), error))
}

/// Whether an identity record belongs to this directory. If not, its pids and cgroups must not be touched.
fn is_of(identity: &Identity, folder: &Path) -> bool {
    let named = folder
        .file_name()
        .and_then(|name| name.to_str()?.strip_prefix(FOLDER_PREFIX));
    let group = |dir: &Path| dir.file_name().is_some_and(|name| name == identity.run.as_str());
    named == Some(identity.run.as_str()) && identity.group.seats.values().all(|seat| group(&seat.dir))
}

/// Handles a directory without an identity record. No workload has started, but a supervisor may be about to start one.
fn unidentified(folder: &Path) -> Result<Found, AttachError> {
    if !folder.join(CLAIM_FILE).exists() {
        return Ok(Found::NotStarted);
    }
    let Some(root) = folder.parent() else {
        return Ok(Found::NotStarted);
    };
    let mine = |found: &Supervisor| found.folder == folder;
    let Some(found) = supervisors(root).into_iter().find(mine) else {
        return Ok(Found::Lost(Lost::BeforeStart));
    };
    match procfs::open(found.pid, found.start_ticks) {
        Some(handle) => Ok(Found::Silent(handle)),
        None => Ok(Found::Lost(Lost::BeforeStart)),
    }
}

/// Cleans up after a dead supervisor. Its guard normally kills the workload, but if the guard died too, nothing
/// enforces the deadline, so any remaining processes are killed here.
fn without_supervisor(folder: &Path, identity: &Identity) -> Result<Found, AttachError> {
    if let Some(exit) = read_exit(folder)? {
        return Ok(Found::Ended(exit));
    }
    for _ in 0..SWEEP_ROUNDS {
        identity.group.kill();
        // The guard exits on its own unless it is under SIGSTOP.
        let guard = procfs::open(identity.guard_pid, identity.guard_start_ticks);
        if guard.is_none() && identity.group.pids().is_empty() {
            identity.group.remove();
            return Ok(Found::Lost(Lost::SupervisorGone));
        }
        end_guard(identity.guard_pid, identity.guard_start_ticks);
        thread::sleep(SWEEP_AGAIN);
    }
    Err(AttachError::Unending(identity.run.clone()))
}

/// Kills a guard, descendants first: without a PID namespace they would outlive it.
fn end_guard(pid: i32, start_ticks: u64) {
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
    folder: PathBuf,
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
        let (Some(b"supervise"), Some(folder)) = (arguments.next(), arguments.next()) else {
            continue;
        };
        let Ok(folder) = std::str::from_utf8(folder) else {
            continue;
        };
        let folder = PathBuf::from(folder);
        let Some(stat) = procfs::stat(pid).filter(|_| folder.parent() == Some(root)) else {
            continue;
        };
        if !matches!(stat.state, 'Z' | 'X') {
            found.push((
                Supervisor {
                    folder,
                    pid,
                    start_ticks: stat.start_ticks,
                    is_guard: false,
                },
                stat.parent,
            ));
        }
    }
    let pids: BTreeSet<i32> = found.iter().map(|(supervisor, _)| supervisor.pid).collect();
    let guards = |(supervisor, parent)| Supervisor {
        is_guard: pids.contains(&parent),
        ..supervisor
    };
    found.into_iter().map(guards).collect()
}

/// A run that has processes on this node but is unknown to the executor.
#[derive(Debug, Default)]
pub struct Unknown {
    /// The run's name, taken from its directory or cgroup.
    pub run: String,
    group: Group,
    supervisors: Vec<Supervisor>,
}

impl Unknown {
    /// Kills the run. Supervisors go first, so that they cannot start or record anything more.
    pub fn end(&self) -> Result<(), AttachError> {
        for round in 0..SWEEP_ROUNDS {
            for supervisor in &self.supervisors {
                if !supervisor.is_guard {
                    procfs::signal(supervisor.pid, supervisor.start_ticks, Signal::KILL);
                } else if round > SWEEP_ROUNDS / 2 {
                    end_guard(supervisor.pid, supervisor.start_ticks);
                }
            }
            self.group.kill();
            let supervised = self
                .supervisors
                .iter()
                .any(|one| procfs::open(one.pid, one.start_ticks).is_some());
            if !supervised && self.group.pids().is_empty() {
                self.group.remove();
                return Ok(());
            }
            thread::sleep(SWEEP_AGAIN);
        }
        Err(AttachError::Unending(self.run.clone()))
    }
}

/// Finds live runs under the executor's directory or cgroup root that are not in `known`.
pub fn unknown(folder: &Path, group_root: &str, known: &BTreeSet<String>) -> Vec<Unknown> {
    let mut found: BTreeMap<String, Unknown> = BTreeMap::new();
    for choice in [GroupChoice::V1, GroupChoice::V2] {
        for (run, group) in cgroup::inhabited(choice, group_root) {
            if !known.contains(&run) && !group.pids().is_empty() {
                found.entry(run).or_default().group.seats.extend(group.seats);
            }
        }
    }
    for supervisor in supervisors(folder) {
        let name = supervisor
            .folder
            .file_name()
            .and_then(|name| name.to_str()?.strip_prefix(FOLDER_PREFIX));
        let Some(run) = name.map(str::to_owned) else { continue };
        if !known.contains(&run) {
            found.entry(run).or_default().supervisors.push(supervisor);
        }
    }
    for (run, unknown) in &mut found {
        unknown.run.clone_from(run);
    }
    found.into_values().collect()
}

/// Returns the names of the runs that have a directory.
pub fn recorded(folder: &Path) -> io::Result<BTreeSet<String>> {
    let mut runs = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        runs.extend(
            name.to_str()
                .and_then(|name| name.strip_prefix(FOLDER_PREFIX))
                .map(str::to_owned),
        );
    }
    Ok(runs)
}
