//! The files in a run's directory that outlive the daemon and the supervisor.
//!
//! `supervisor.json` identifies the supervisor, for reattaching or cleanup. `exit.json` records how the run ended. It
//! is written atomically and durably, and only after all of the workload's processes are gone.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use holdfast_base::file::{self, Durability};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::lifecycle::EndCause;
use crate::cgroup::Group;

/// File name of the spec, written by the daemon.
pub const SPEC_FILE: &str = "spec.json";
/// File name of the identity record.
pub const IDENTITY_FILE: &str = "supervisor.json";
/// File name of the exit record.
pub const EXIT_FILE: &str = "exit.json";
/// File name of the control socket.
pub const SOCKET_FILE: &str = "control.sock";
/// The daemon's last request during the launch. The supervisor reads it before it starts the program.
pub(crate) const REQUEST_FILE: &str = "order.json";
/// Created exclusively by the supervisor, so that a directory is claimed only once.
pub const CLAIM_FILE: &str = "claimed";
/// The default working directory of a workload.
pub const WORK_DIR: &str = "work";
/// The checkpoint directory inside a run's directory. Each attempt has its own, so a stale attempt's late writes are
/// never visible.
pub const CHECKPOINTS_DIR: &str = "checkpoints";

/// The namespace that contains a workload's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Namespace {
    /// A PID namespace. All of its processes die with its init.
    Pid,
    /// A PID namespace inside a user namespace, which needs no root.
    UserPid,
    /// No namespace. A subreaper scans for its descendants.
    None,
}

/// Identifies a run's supervisor and guard. Written before the workload starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The run's name.
    pub run: String,
    /// The boot id. The pids and start times are valid only within this boot.
    pub boot_id: String,
    /// The supervisor's pid.
    pub pid: i32,
    /// Its start time in clock ticks since boot.
    pub start_ticks: u64,
    /// The guard's pid in the host's namespace.
    pub guard_pid: i32,
    /// Its start time.
    pub guard_start_ticks: u64,
    /// Authenticates control requests, by proving that the client can read this file.
    pub nonce: String,
    /// The kind of isolation.
    pub namespace: Namespace,
    /// The cgroup.
    pub group: Group,
}

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The run's name.
    pub run: String,
    /// Why it ended.
    pub cause: EndCause,
    /// Exit code of the main process, if it exited.
    pub code: Option<i32>,
    /// Signal that ended the main process, if one did.
    pub signal: Option<i32>,
    /// The number of OOM kills in the cgroup.
    pub oom_kills: u64,
    /// The error message if the program failed to start.
    pub launch_error: Option<String>,
    /// When the program started, on the boot clock. `None` if it never did.
    pub started_boot_ms: Option<u64>,
    /// When all processes were confirmed gone, on the boot clock.
    pub ended_boot_ms: u64,
    /// Total time spent frozen.
    pub frozen_ms: u64,
    /// Output bytes that could not be written, for example on a full disk.
    pub output_lost_bytes: u64,
    /// The boot to which the timestamps refer.
    pub boot_id: String,
}

/// Writes a record atomically, and fsyncs it, its directory and that directory's parent.
pub fn write_durable<T: Serialize>(dir: &Path, name: &str, record: &T) -> io::Result<()> {
    write(dir, name, record, Durability::Durable)?;
    match dir.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Writes a record atomically but without fsync, for data that is meaningless after a power loss.
pub fn write_atomic<T: Serialize>(dir: &Path, name: &str, record: &T) -> io::Result<()> {
    write(dir, name, record, Durability::Volatile)
}

fn write<T: Serialize>(dir: &Path, name: &str, record: &T, durability: Durability) -> io::Result<()> {
    file::replace(&dir.join(name), &serde_json::to_vec_pretty(record)?, 0o644, durability)
}

/// Reads a record. Yields `None` if the file is missing, or if a power loss has left it empty or torn. Valid JSON of
/// another shape is an error.
pub fn read<T: DeserializeOwned>(dir: &Path, name: &str) -> io::Result<Option<T>> {
    match fs::read(dir.join(name)).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Err(error)) if error.is_data() => Err(io::Error::other(error)),
        Ok(parsed) => Ok(parsed.ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
