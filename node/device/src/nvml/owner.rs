//! Distinguishes this node's workloads from other users of a GPU.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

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
/// Keeps a reason within the limit of stored text.
const NAME_CHARS_MAX: usize = 40;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Owner {
    Workload,
    /// The MPS server, which outlives its clients.
    Mps,
    /// It has outlived its lease's supervisor.
    Leftover,
    /// The operator allows its program.
    Allowed,
    /// With the name of its program.
    Foreign(String),
    /// It has exited, or is in another PID namespace.
    Unknown,
}

/// Classifies a process by its ancestry, which survives a daemon restart. `data` is the canonical data directory.
pub(crate) fn owner_of(pid: u32, data: &Path, allowed: &[PathBuf]) -> Owner {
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
    let is_kernel_check = arguments(pid)
        .get(1)
        .is_some_and(|command| command == crate::cuda::COMMAND.as_bytes())
        && ancestors.clone().nth(1) == Some(std::process::id().cast_signed());
    if is_kernel_check || ancestors.take(ANCESTORS_MAX).any(is_supervisor) {
        return Owner::Workload;
    }
    match arguments(pid).first() {
        Some(program) if program.ends_with(b"nvidia-cuda-mps-server") => Owner::Mps,
        _ if Process::new(pid).is_ok_and(|process| is_from_lease(&process)) => Owner::Leftover,
        Some(program) if !program.is_empty() => {
            let file = Process::new(pid).and_then(|process| process.exe());
            non_lease_owner(&String::from_utf8_lossy(program), &file.unwrap_or_default(), allowed)
        }
        _ => Owner::Unknown,
    }
}

/// Whether a process has a lease's environment, or is in a cgroup below a node's `holdfast-ID`.
fn is_from_lease(process: &Process) -> bool {
    let is_root = |name: &str| {
        name.strip_prefix("holdfast-")
            .is_some_and(|id| u64::from_str_radix(id, 16).is_ok())
    };
    let mut groups = process.cgroups().into_iter().flatten();
    groups.any(|group| group.pathname.split('/').any(is_root))
        || process
            .environ()
            .is_ok_and(|variables| variables.contains_key(OsStr::new("HOLDFAST_LEASE")))
}

fn non_lease_owner(title: &str, file: &Path, allowed: &[PathBuf]) -> Owner {
    // Some programs put their arguments, which may be private, into the title.
    let program = title.split_whitespace().next().unwrap_or_default();
    let name = program.rsplit('/').next().unwrap_or_default().chars();
    let name: String = name
        .filter(|letter| !letter.is_control())
        .take(NAME_CHARS_MAX)
        .collect();
    let spellings = [Path::new(&name), Path::new(program), file];
    let matches = |entry: &PathBuf| entry.file_name().is_some() && spellings.iter().any(|path| path.ends_with(entry));
    match allowed.iter().any(matches) {
        true => Owner::Allowed,
        false => Owner::Foreign(name),
    }
}

/// Describes any use of a GPU outside a lease. While a lease runs on it, what cannot be attributed counts as the lease's.
pub(crate) fn foreign_use(usage: &Usage, leased: bool, owner_of: impl Fn(u32) -> Owner) -> Option<String> {
    let clients: Vec<_> = usage
        .clients
        .iter()
        .map(|client| (client, owner_of(client.pid)))
        .collect();
    let ours = leased || clients.iter().any(|(_, owner)| *owner == Owner::Workload);
    let (mut allowed_mib, mut desktop_mib) = (0_u32, 0_u32);
    for (client, owner) in &clients {
        match owner {
            Owner::Allowed => allowed_mib = allowed_mib.saturating_add(client.mib),
            Owner::Unknown if ours => {}
            Owner::Foreign(_) | Owner::Unknown if client.graphics => {
                desktop_mib = desktop_mib.saturating_add(client.mib)
            }
            _ => {}
        }
    }
    let foreign_processes = clients.iter().filter_map(|(client, owner)| {
        let is_desktop = client.graphics && desktop_mib <= GRAPHICS_MIB_MAX;
        let what = match owner {
            // Other tenants read the reason, so it does not name a tenant's program.
            Owner::Leftover => format!("process {} (left by a lease)", client.pid),
            Owner::Foreign(name) if client.compute && !is_desktop => format!("process {} ({name})", client.pid),
            Owner::Unknown if client.compute && !ours => format!("process {}", client.pid),
            _ => return None,
        };
        Some((client.mib, what))
    });
    if let Some((_, largest)) = foreign_processes.max() {
        return Some(largest);
    }
    let tolerated_mib = allowed_mib.saturating_add(desktop_mib.min(GRAPHICS_MIB_MAX));
    leftover(usage.allocated_mib?.saturating_sub(tolerated_mib)).filter(|_| !ours)
}

/// Describes the memory allocated on an idle GPU, if it is too much.
pub fn leftover(mib: u32) -> Option<String> {
    (mib > IDLE_MIB_MAX).then(|| format!("{mib} MiB of memory"))
}
