//! Protects the daemon and its supervisors from memory pressure, with a low OOM score and locked code pages. Other
//! children are demoted so that they do not inherit the protection.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use nix::libc;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, getpriority_process, setpriority_process};

use crate::cgroup::delegation;

/// Not -1000, so that the kernel can still kill a daemon that leaks.
const PROTECTED_SCORE: i32 = -900;
/// Without the privilege to lower its own score, the daemon raises its children's by this much, which the OOM
/// killer counts as 10 % of the host's memory.
const UNPRIVILEGED_STEP: i32 = 100;
const SCORE_MAX: i32 = 1_000;

fn own_score() -> i32 {
    let text = fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

fn child_score(parent: i32) -> i32 {
    match parent {
        ..0 => 0,
        _ => (parent + UNPRIVILEGED_STEP).min(SCORE_MAX),
    }
}

/// Locks the daemon's code, and lowers its OOM score unless the operator has. Supervisors inherit the score.
pub fn protect_daemon() -> io::Result<()> {
    lock_code();
    match own_score() {
        ..0 => Ok(()),
        _ => fs::write("/proc/self/oom_score_adj", PROTECTED_SCORE.to_string()),
    }
}

/// Keeps the code that this process has run in memory. `memory.min` does not: a file's pages are charged to the cgroup
/// that first touched them, such as the package manager's. Children do not inherit the locks.
pub(crate) fn lock_code() {
    // An unprivileged user's small `RLIMIT_MEMLOCK` is better spent on RDMA.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    // Not `mlockall`, under which the allocator could return no memory.
    for (start, end) in maps.lines().filter_map(read_only_file) {
        // SAFETY: locking changes no memory, and fails for a range that is no longer mapped.
        unsafe { libc::syscall(libc::SYS_mlock2, start, end - start, libc::MLOCK_ONFAULT) };
    }
}

fn read_only_file(mapping: &str) -> Option<(usize, usize)> {
    let (range, rest) = mapping.split_once(' ')?;
    let (start, end) = range.split_once('-')?;
    let address = |hex| usize::from_str_radix(hex, 16).ok();
    (rest.starts_with("r-") && rest.contains('/')).then_some((address(start)?, address(end)?))
}

/// Gives another process the OOM score of this one.
pub(crate) fn share_score(pid: i32) -> io::Result<()> {
    fs::write(format!("/proc/{pid}/oom_score_adj"), own_score().to_string())
}

/// Demotes a program that starts no children. Unlike [`Demotion::before_exec`], it costs no fork of the daemon.
pub fn demote_child(child: &Child) {
    // Both fail if it has already exited.
    let file = format!("/proc/{}/oom_score_adj", child.id());
    let _ = fs::write(file, child_score(own_score()).to_string());
    reset_priority(child.id().cast_signed());
}

/// Resets the OOM score and priorities that a process inherits from the daemon. Prepared before a fork, so that
/// applying it allocates nothing.
#[derive(Debug)]
pub struct Demotion {
    score: String,
    cgroup: Option<File>,
}

impl Default for Demotion {
    fn default() -> Self {
        Self {
            score: child_score(own_score()).to_string(),
            cgroup: None,
        }
    }
}

impl Demotion {
    /// Makes the process the first that the kernel kills.
    pub(crate) fn expendable() -> Self {
        Self {
            score: SCORE_MAX.to_string(),
            cgroup: None,
        }
    }

    /// On cgroup v2, also leaves the protected cgroup. For programs that work for a tenant outside its lease's cgroup.
    #[must_use]
    pub fn into_helpers(self) -> Self {
        let procs = delegation::helpers().map(|leaf| leaf.join("cgroup.procs"));
        let cgroup = procs.and_then(|procs| OpenOptions::new().write(true).open(procs).ok());
        Self { cgroup, ..self }
    }

    /// Demotes the process that `command` starts.
    pub fn before_exec(self, command: &mut Command) {
        // SAFETY: `apply` only makes system calls.
        unsafe {
            command.pre_exec(move || {
                self.apply();
                Ok(())
            });
        }
    }

    /// Demotes this process. Call it before dropping privileges: only a privileged write also stops the process from
    /// lowering its OOM score again.
    pub(crate) fn apply(&self) {
        // It fails only where /proc is not writable, and there the daemon's score was not lowered either.
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        let _ = rustix::fs::open(c"/proc/self/oom_score_adj", flags, Mode::empty())
            .and_then(|file| rustix::io::write(file, self.score.as_bytes()));
        reset_priority(0);
        // The scope may have been stopped.
        let _ = self.cgroup.as_ref().map(|mut procs| procs.write_all(b"0"));
    }
}

/// Returns a thread's scheduling policy with its flags. The system call is raw because musl's wrapper is a stub.
pub fn scheduling_policy(thread: i32) -> Option<i32> {
    // SAFETY: the call takes only an integer.
    let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, thread) };
    i32::try_from(policy).ok().filter(|policy| *policy >= 0)
}

/// Sets a thread's non-real-time scheduling policy by raw system call. Returns whether it succeeded.
pub fn set_scheduling_policy(thread: i32, policy: i32) -> bool {
    let priority = 0_i32;
    // SAFETY: the kernel's `sched_param` is one integer, which it only reads.
    unsafe { libc::syscall(libc::SYS_sched_setscheduler, thread, policy, &raw const priority) == 0 }
}

/// Undoes a raised CPU or I/O priority, which needs no privilege. A lowered one stays. Pid 0 is the caller.
fn reset_priority(pid: i32) {
    const IOPRIO_WHO_PROCESS: libc::c_int = 1;
    /// The real-time class, and best-effort levels above the default of 4.
    const IOPRIO_RAISED: std::ops::Range<libc::c_long> = (1 << 13)..((2 << 13) + 4);
    if getpriority_process(Pid::from_raw(pid)).is_ok_and(|nice| nice < 0) {
        let _ = setpriority_process(Pid::from_raw(pid), 0);
    }
    if matches!(scheduling_policy(pid), Some(libc::SCHED_FIFO | libc::SCHED_RR)) {
        set_scheduling_policy(pid, libc::SCHED_OTHER);
    }
    // SAFETY: the calls take only integers.
    unsafe {
        if IOPRIO_RAISED.contains(&libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, pid)) {
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, pid, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_is_killed_before_its_parent() {
        assert_eq!([-1_000, -900, 0, 200, 950].map(child_score), [0, 0, 100, 300, 1_000]);
        let (before, mut command) = (own_score(), Command::new("cat"));
        Demotion::default().before_exec(command.arg("/proc/self/oom_score_adj"));
        let expected = format!("{}\n", child_score(before));
        assert_eq!(command.output().unwrap().stdout, expected.as_bytes());
        assert_eq!(own_score(), before);
    }

    #[test]
    fn a_lowered_policy_is_read_back_and_stays() {
        let thread = std::thread::spawn(|| {
            assert!(set_scheduling_policy(0, libc::SCHED_IDLE));
            reset_priority(0);
            scheduling_policy(0)
        });
        assert_eq!(thread.join().unwrap(), Some(libc::SCHED_IDLE));
        assert_eq!(scheduling_policy(-1), None);
    }
}
