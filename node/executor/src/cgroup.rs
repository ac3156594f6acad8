//! Creates, limits, freezes, kills and removes the cgroup of one run.
//!
//! A [`Group`] is stored in the supervisor's identity record, so it can be cleaned up if the supervisor dies. cgroup
//! v1, v2 and hybrid hosts all work: each controller is used in whichever hierarchy has it. `Group::seats` maps each
//! controller to its cgroup directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use crate::cgroup::spec::{GroupChoice, GroupLimits};

pub(crate) mod delegation;
pub mod hierarchy;
pub(crate) mod missing;
#[doc(hidden)]
pub mod protection;
mod reserve;
pub mod spec;

use self::hierarchy::{Hierarchies, Version};

/// The controllers to use, where the host has them.
const CONTROLLERS: [&str; 4] = ["freezer", "memory", "cpu", "pids"];

/// Processes and threads per lease. Eight ranks with 16 DataLoader workers each and a thread per core on 256 cores need
/// about half of it.
pub(crate) const PIDS_PER_LEASE: u64 = 65_536;

/// Attempts to create a cgroup, which races with other leases removing the empty root.
const CREATE_TRIES: u32 = 32;

/// Interval for polling the freezer state.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval for repeating a freeze request. Each one visits every task, so it is longer than the poll interval.
pub(crate) const REFREEZE_MS: u64 = 10;

/// A cgroup's directory in one hierarchy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupDir {
    /// The hierarchy's cgroup version.
    pub version: Version,
    /// The directory.
    pub dir: PathBuf,
}

/// The cgroup of one attempt: up to one directory per controller (several may share one).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The directory for each controller. Empty if no cgroup could be created.
    pub seats: BTreeMap<String, CgroupDir>,
    /// Controllers and limits that are unavailable, each with the reason.
    pub missing: Vec<String>,
}

/// Why a freeze failed.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// The host has no usable freezer.
    #[error("the cgroup has no freezer")]
    NoFreezer,
    /// The kernel rejected the write.
    #[error("could not write the freezer state")]
    Write(#[source] io::Error),
    /// A task did not stop in time, for example because it is blocked on a failed disk.
    #[error("freeze timed out after {0} ms")]
    Timeout(u64),
}

impl Group {
    /// Creates the cgroup `root/name` in every hierarchy that permits it, and sets its limits. Failures are only listed
    /// in `missing`, because a node can run workloads without cgroups.
    pub fn create(choice: GroupChoice, root: &str, name: &str, limits: &GroupLimits) -> Self {
        let mut group = Self::default();
        if choice == GroupChoice::Off {
            return group;
        }
        let hierarchies = Hierarchies::read();
        for controller in CONTROLLERS {
            let created = match hierarchies.base(controller, choice) {
                Some((version, base)) => {
                    make_dir(&base, root, name, version, controller).map(|dir| CgroupDir { version, dir })
                }
                None => Err(io::Error::new(io::ErrorKind::NotFound, "controller not available")),
            };
            match created {
                Ok(cgroup) => drop(group.seats.insert(controller.to_owned(), cgroup)),
                Err(error) => group.missing.push(missing::entry(controller, error)),
            }
        }
        group.set_limits(limits);
        if let Some(cgroup) = group.seats.get("memory")
            && let Err(error) = reserve::limit_sum(cgroup, reserve::offered_bytes())
        {
            group.missing.push(missing::entry("reserved memory", error));
        }
        group
    }

    /// Gives the cgroup 10 % of the default CPU weight. With less, its tasks might not run soon enough to be frozen.
    pub(crate) fn yield_cpu(&mut self) {
        let written = self.seats.get("cpu").map(|cgroup| match cgroup.version {
            Version::V1 => fs::write(cgroup.dir.join("cpu.shares"), "102"),
            Version::V2 => fs::write(cgroup.dir.join("cpu.weight"), "10"),
        });
        if let Some(Err(error)) = written {
            self.missing.push(missing::entry("cpu weight", error));
        }
    }

    /// Adds the version 1 hierarchies that only runc uses, such as `devices`, so that the group is removed from them too.
    pub(crate) fn add_for_runc(&mut self, root: &str, name: &str) {
        if self.seats.values().all(|cgroup| cgroup.version == Version::V2) {
            return;
        }
        for (label, version, base) in Hierarchies::read().all() {
            // Made here and not by runc, which does not retry when another lease removes the empty root.
            let known = self.dirs().contains(&base.join(root).join(name));
            if let (false, Ok(dir)) = (known, make_dir(&base, root, name, Version::V1, &label)) {
                self.seats.entry(label).or_insert(CgroupDir { version, dir });
            }
        }
    }

    /// The `cgroupsPath` that makes runc use this cgroup.
    pub(crate) fn oci_path(&self, root: &str, name: &str) -> Option<PathBuf> {
        match self.seats.get("freezer")? {
            // Relative to the caller's cgroup, which differs between hierarchies.
            CgroupDir {
                version: Version::V1, ..
            } => Some(Path::new(root).join(name)),
            CgroupDir { dir, .. } => Some(Path::new("/").join(dir.strip_prefix("/sys/fs/cgroup").ok()?)),
        }
    }

    /// Whether there is a freezer.
    pub fn can_freeze(&self) -> bool {
        self.seats.contains_key("freezer")
    }

    /// Opens the files to which a single-threaded process writes `0` to join the cgroup. The caller needs write
    /// permission.
    ///
    /// On v1 this is `tasks`: when a thread moves itself, the kernel skips the global threadgroup lock, whose RCU grace
    /// period costs about 10 ms per hierarchy on a busy host.
    pub fn open_join_files(&self) -> io::Result<Vec<File>> {
        let files: BTreeSet<PathBuf> = self
            .seats
            .values()
            .map(|cgroup| match cgroup.version {
                Version::V1 => cgroup.dir.join("tasks"),
                Version::V2 => cgroup.dir.join("cgroup.procs"),
            })
            .collect();
        files
            .iter()
            .map(|file| OpenOptions::new().write(true).open(file))
            .collect()
    }

    /// Freezes the cgroup and waits until the kernel reports it frozen.
    ///
    /// A v1 freezer stalls in `FREEZING` if a task begins to wait for a frozen `vfork` child just after the request, so
    /// the request is repeated. Unlike runc, this never thaws in between, which would let a fenced workload run.
    pub fn freeze(&self, timeout_ms: u64) -> Result<(), FreezeError> {
        let cgroup = self.seats.get("freezer").ok_or(FreezeError::NoFreezer)?;
        let (file, text) = match cgroup.version {
            Version::V1 => ("freezer.state", "FROZEN"),
            Version::V2 => ("cgroup.freeze", "1"),
        };
        // Count polls, not elapsed time, so that a descheduled supervisor does not time out early.
        for poll in 0..=timeout_ms {
            if poll.is_multiple_of(REFREEZE_MS) {
                fs::write(cgroup.dir.join(file), text).map_err(FreezeError::Write)?;
            }
            if self.is_frozen() {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(FreezeError::Timeout(timeout_ms))
    }

    /// Whether the kernel reports every task as frozen.
    pub fn is_frozen(&self) -> bool {
        let Some(cgroup) = self.seats.get("freezer") else {
            return false;
        };
        match cgroup.version {
            Version::V1 => read(&cgroup.dir, "freezer.state").trim() == "FROZEN",
            Version::V2 => read(&cgroup.dir, "cgroup.events")
                .lines()
                .any(|line| line == "frozen 1"),
        }
    }

    /// Lets every task run again.
    pub fn thaw(&self) -> io::Result<()> {
        match self.seats.get("freezer") {
            Some(CgroupDir {
                version: Version::V1,
                dir,
            }) => fs::write(dir.join("freezer.state"), "THAWED"),
            Some(CgroupDir {
                version: Version::V2,
                dir,
            }) => fs::write(dir.join("cgroup.freeze"), "0"),
            None => Ok(()),
        }
    }

    /// The pids in the cgroup and its descendants, in the caller's PID namespace.
    pub fn pids(&self) -> Vec<i32> {
        let mut pids: Vec<i32> = self
            .dirs()
            .iter()
            .flat_map(|dir| pids_below(dir))
            .filter(|pid| *pid > 0)
            .collect();
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Sends SIGKILL to every process in the cgroup, then thaws it. Repeat until `pids` is empty, because a task can
    /// fork between being listed and being signalled.
    pub fn kill(&self) {
        if let Some(CgroupDir {
            version: Version::V2,
            dir,
        }) = self.seats.get("freezer")
        {
            // This kills the whole subtree, including concurrent forks. Kernels before 5.14 lack the file.
            let _ = fs::write(dir.join("cgroup.kill"), "1");
        }
        // Open pidfds, then list the cgroup again, so that a reused pid is never signalled.
        let pidfds: Vec<_> = self
            .pids()
            .into_iter()
            .filter_map(|pid| Some((pid, open(pid)?)))
            .collect();
        let members = if pidfds.is_empty() { Vec::new() } else { self.pids() };
        for (pid, handle) in pidfds {
            if members.contains(&pid) {
                let _ = pidfd_send_signal(handle, Signal::KILL);
            }
        }
        // A v1 freezer holds SIGKILL back until the thaw. Thawing first would let a fenced workload run.
        let _ = self.thaw();
    }

    /// The number of OOM kills in the cgroup, which the workload's exit code does not reveal.
    pub fn oom_kills(&self) -> u64 {
        let Some(cgroup) = self.seats.get("memory") else {
            return 0;
        };
        let file = match cgroup.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        let text = read(&cgroup.dir, file);
        text.lines()
            .find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
            .unwrap_or(0)
    }

    /// Returns the bytes of anonymous and shared memory, and those of the page cache.
    pub(crate) fn memory_in_use(&self) -> (u64, u64) {
        let Some(cgroup) = self.seats.get("memory") else {
            return (0, 0);
        };
        let names = match cgroup.version {
            Version::V1 => ["total_rss ", "total_shmem ", "total_cache "],
            Version::V2 => ["anon ", "shmem ", "file "],
        };
        let text = read(&cgroup.dir, "memory.stat");
        let value = |name| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
        };
        let [anonymous, shared, files] = names.map(|name| value(name).unwrap_or(0));
        (anonymous + shared, files.saturating_sub(shared))
    }

    /// Returns the most bytes that it was ever charged, or 0 if the kernel does not say.
    pub(crate) fn memory_peak(&self) -> u64 {
        let text = self.seats.get("memory").map(|cgroup| match cgroup.version {
            Version::V1 => read(&cgroup.dir, "memory.max_usage_in_bytes"),
            Version::V2 => read(&cgroup.dir, "memory.peak"),
        });
        text.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    }

    /// Removes the empty cgroup, its descendants and, if unused, the node's root. Returns false if the cgroup is still
    /// busy.
    pub fn remove(&self) -> bool {
        let mut gone = true;
        for dir in self.dirs() {
            remove_below(&dir);
            gone &= !dir.exists();
            if let Some(root) = dir.parent() {
                // Fails while another lease of this node is in it, which is what we want.
                let _ = fs::remove_dir(root);
            }
        }
        gone
    }

    fn dirs(&self) -> Vec<PathBuf> {
        let mut dirs: Vec<PathBuf> = self.seats.values().map(|cgroup| cgroup.dir.clone()).collect();
        dirs.sort_unstable();
        dirs.dedup();
        dirs
    }

    fn set_limits(&mut self, limits: &GroupLimits) {
        let mut set = |controller: &str, value: Option<u64>, write: &dyn Fn(&CgroupDir, u64) -> io::Result<()>| {
            let Some(value) = value else { return };
            let result = match self.seats.get(controller) {
                Some(cgroup) => write(cgroup, value),
                None => return, // Already listed as missing.
            };
            if let Err(error) = result {
                self.missing.push(missing::entry(&format!("{controller} limit"), error));
            }
        };
        set("memory", limits.memory_bytes, &|cgroup, bytes| match cgroup.version {
            Version::V1 => fs::write(cgroup.dir.join("memory.limit_in_bytes"), bytes.to_string()),
            Version::V2 => fs::write(cgroup.dir.join("memory.max"), bytes.to_string()),
        });
        set("cpu", limits.cpu_millis, &|cgroup, millis| {
            let quota = millis.saturating_mul(CPU_PERIOD_US / 1_000).max(CPU_QUOTA_MIN_US);
            match cgroup.version {
                Version::V1 => fs::write(cgroup.dir.join("cpu.cfs_quota_us"), quota.to_string()),
                Version::V2 => fs::write(cgroup.dir.join("cpu.max"), format!("{quota} {CPU_PERIOD_US}")),
            }
        });
        set("pids", limits.pids_max, &|cgroup, max| {
            fs::write(cgroup.dir.join("pids.max"), max.min(host_tasks_max() / 2).to_string())
        });
        if let (Some(cgroup), Some(bytes)) = (self.seats.get("memory"), limits.memory_bytes)
            && let Err(error) = forbid_swap(cgroup, bytes)
            && nix::sys::sysinfo::sysinfo().is_ok_and(|host| host.swap_total() > 0)
        {
            self.missing.push(missing::entry(
                missing::SWAP,
                format!("{error}; boot with swapaccount=1"),
            ));
        }
    }
}

/// Without this, a workload at its memory limit thrashes in swap and is not killed.
fn forbid_swap(cgroup: &CgroupDir, memory_bytes: u64) -> io::Result<()> {
    match cgroup.version {
        Version::V1 => fs::write(cgroup.dir.join("memory.memsw.limit_in_bytes"), memory_bytes.to_string()),
        Version::V2 => fs::write(cgroup.dir.join("memory.swap.max"), "0"),
    }
}

/// How many tasks the kernel allows in all. One lease gets at most half, so that the daemon can still start threads.
fn host_tasks_max() -> u64 {
    let limit = |name| {
        read(Path::new("/proc/sys/kernel"), name)
            .trim()
            .parse()
            .unwrap_or(u64::MAX)
    };
    limit("pid_max").min(limit("threads-max"))
}

/// The bandwidth period of every new cgroup.
const CPU_PERIOD_US: u64 = 100_000;
/// The kernel rejects quotas below a millisecond.
const CPU_QUOTA_MIN_US: u64 = 1_000;

/// Lists the cgroups under `root` in all hierarchies by name, including empty ones.
pub fn list_groups(choice: GroupChoice, root: &str) -> BTreeMap<String, Group> {
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
    for (controller, version, dir) in roots(choice, root) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }
            let name = entry.file_name().to_string_lossy().into_owned();
            let cgroup = CgroupDir {
                version,
                dir: entry.path(),
            };
            groups
                .entry(name)
                .or_default()
                .seats
                .insert(controller.to_owned(), cgroup);
        }
    }
    groups
}

/// Every directory in which a node's groups can be, by controller.
fn roots(choice: GroupChoice, root: &str) -> Vec<(&'static str, Version, PathBuf)> {
    let hierarchies = Hierarchies::read();
    let scopes = delegation::scopes(&hierarchies);
    let mut roots = Vec::new();
    for controller in CONTROLLERS {
        if let Some((version, base)) = hierarchies.base(controller, choice) {
            let bases = scopes.iter().filter(|_| version == Version::V2).chain([&base]);
            roots.extend(bases.map(|base| (controller, version, base.join(root))));
        }
    }
    roots
}

/// Checks that the children of a v2 cgroup can hold processes and use `controller`.
fn check_parent(base: &Path, controller: &str) -> io::Result<()> {
    // Only the root cgroup has no type, and it is exempt from the rule against processes in inner cgroups.
    let kind = read(base, "cgroup.type");
    let problem = if !matches!(kind.trim(), "" | "domain") {
        "is threaded"
    } else if controller == "freezer" {
        return Ok(());
    } else if !kind.is_empty() && !pids_in(base).is_empty() {
        // The kernel would accept `cpu` and `pids` here, and then let no process enter any child.
        "contains processes"
    } else if !read(base, "cgroup.controllers")
        .split_whitespace()
        .any(|name| name == controller)
    {
        "was not delegated this controller"
    } else {
        return Ok(());
    };
    Err(io::Error::other(format!("cgroup {} {problem}", base.display())))
}

fn make_dir(base: &Path, root: &str, name: &str, version: Version, controller: &str) -> io::Result<PathBuf> {
    if version == Version::V2 {
        check_parent(base, controller)?;
    }
    let dir = base.join(root).join(name);
    let mut result = Ok(());
    // Another lease of this node may remove the empty root between our two steps.
    for _ in 0..CREATE_TRIES {
        result = fs::create_dir_all(&dir);
        if result.is_ok() {
            break;
        }
    }
    result?;
    if version == Version::V2 && controller != "freezer" {
        // Every v2 cgroup can freeze and kill. Other controllers must be enabled by its ancestors.
        for parent in [base.to_owned(), base.join(root)] {
            fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"))?;
        }
    }
    Ok(dir)
}

fn pids_in(dir: &Path) -> Vec<i32> {
    let members = read(dir, "cgroup.procs");
    members.lines().filter_map(|line| line.parse().ok()).collect()
}

fn pids_below(dir: &Path) -> Vec<i32> {
    let mut pids = pids_in(dir);
    for below in sub_groups(dir) {
        pids.extend(pids_below(&below));
    }
    pids
}

/// Removes `root` and its descendants from every hierarchy, skipping cgroups that are not empty.
pub fn remove_all(choice: GroupChoice, root: &str) {
    for (_, _, dir) in roots(choice, root) {
        remove_below(&dir);
    }
}

/// Whether `root` exists in any hierarchy.
pub fn root_exists(choice: GroupChoice, root: &str) -> bool {
    roots(choice, root).iter().any(|(_, _, dir)| dir.exists())
}

fn remove_below(dir: &Path) {
    for below in sub_groups(dir) {
        remove_below(&below);
    }
    let _ = fs::remove_dir(dir);
}

fn sub_groups(dir: &Path) -> Vec<PathBuf> {
    // Each subdirectory adds a link. Counting them is far cheaper than listing a cgroup's dozens of files.
    if fs::metadata(dir).is_ok_and(|found| found.nlink() == 2) {
        return Vec::new();
    }
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_default()
}

fn open(pid: i32) -> Option<std::os::fd::OwnedFd> {
    pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()
}

released_names!(cgroup);
