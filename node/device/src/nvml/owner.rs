//! Distinguishes this node's workloads from other users of a GPU.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use procfs::process::Process;

use super::protocol::Usage;

/// Memory that an idle GPU may have allocated, beyond the driver's reservation.
const IDLE_MIB_MAX: u32 = 512;
/// Memory that a desktop session may hold on top of that.
const GRAPHICS_MIB_MAX: u32 = 2048;
/// Bounds the walk to a supervisor, as pid reuse could form a cycle.
const ANCESTORS_MAX: usize = 256;
/// Enough for a supervisor's first three arguments.
const COMMAND_LINE_BYTES_MAX: u64 = 8192;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    Workload,
    /// The MPS server, which outlives its clients.
    Mps,
    Foreign,
    /// It has exited, or is in another PID namespace.
    Unknown,
}

/// Classifies a process by its ancestry, which survives a daemon restart. `data` is the canonical data directory.
pub(crate) fn owner_of(pid: u32, data: &Path) -> Owner {
    let pid = pid.cast_signed();
    let arguments = |pid| -> Vec<Vec<u8>> {
        // As bytes: a data directory's name need not be UTF-8.
        let mut line = Vec::new();
        if let Ok(file) = Process::new(pid).and_then(|process| process.open_relative("cmdline")) {
            drop(file.take(COMMAND_LINE_BYTES_MAX).read_to_end(&mut line));
        }
        line.split(|byte| *byte == 0).map(Vec::from).collect()
    };
    let is_supervisor = |pid| match &arguments(pid)[..] {
        [_, command, directory, ..] => {
            command == b"supervise" && Path::new(OsStr::from_bytes(directory)).starts_with(data)
        }
        _ => false,
    };
    let ancestors = std::iter::successors(Some(pid), |pid| Some(Process::new(*pid).ok()?.stat().ok()?.ppid));
    if ancestors.take(ANCESTORS_MAX).any(is_supervisor) {
        return Owner::Workload;
    }
    match arguments(pid).first() {
        Some(program) if program.ends_with(b"nvidia-cuda-mps-server") => Owner::Mps,
        Some(program) if !program.is_empty() => Owner::Foreign,
        _ => Owner::Unknown,
    }
}

/// Describes any use of a GPU outside a lease. While a lease runs on it, what cannot be attributed counts as the lease's.
pub(crate) fn foreign_use(usage: &Usage, leased: bool, owner_of: impl Fn(u32) -> Owner) -> Option<String> {
    let owners: Vec<(u32, Owner)> = usage.pids.iter().flatten().map(|pid| (*pid, owner_of(*pid))).collect();
    let ours = leased || owners.iter().any(|(_, owner)| *owner == Owner::Workload);
    let is_foreign = |owner| owner == Owner::Foreign || owner == Owner::Unknown && !ours;
    if let Some((pid, _)) = owners.iter().find(|(_, owner)| is_foreign(*owner)) {
        return Some(format!("process {pid}"));
    }
    let leftover_mib = usage
        .allocated_mib?
        .saturating_sub(usage.graphics_mib.min(GRAPHICS_MIB_MAX));
    leftover(leftover_mib).filter(|_| !ours)
}

/// Describes the memory allocated on an idle GPU, if it is too much.
pub fn leftover(mib: u32) -> Option<String> {
    (mib > IDLE_MIB_MAX).then(|| format!("{mib} MiB of memory"))
}
