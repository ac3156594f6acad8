//! Reads the boot id and process states, start times and ancestry from `/proc`.
//!
//! Pids are reused, so a process is checked against its start time and boot id, or held as a pidfd, before it is
//! signalled.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// The fields of `/proc/PID/stat` that this crate reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// One letter: R, S, D, T (stopped), Z (zombie), X.
    pub state: char,
    /// The parent, as seen in this PID namespace.
    pub parent: i32,
    /// Start time in clock ticks since boot. With the pid and boot id, it uniquely identifies a process.
    pub start_ticks: u64,
}

/// The kernel's random boot id, or an empty string if `/proc` does not provide it.
pub fn boot_id() -> String {
    // Cached, so that running out of file descriptors later does not look like a reboot.
    static ID: OnceLock<String> = OnceLock::new();
    let known = ID.get().or_else(|| {
        let id = procfs::sys::kernel::random::boot_id().ok()?;
        Some(ID.get_or_init(|| id))
    });
    known.cloned().unwrap_or_default()
}

/// State, parent and start time of a process; `None` when there is no such process.
pub fn stat(pid: i32) -> Option<ProcessStat> {
    let stat = Process::new(pid).ok()?.stat().ok()?;
    Some(ProcessStat {
        state: stat.state,
        parent: stat.ppid,
        start_ticks: stat.starttime,
    })
}

/// The first 4 KiB of a process's NUL-terminated arguments. Empty if there is no such process.
pub fn command_line(pid: i32) -> Vec<u8> {
    // `Process::cmdline` would fail on arguments that are not UTF-8.
    let mut line = Vec::new();
    if let Ok(file) = fs::File::open(format!("/proc/{pid}/cmdline")) {
        drop(file.take(4096).read_to_end(&mut line));
    }
    line
}

/// A process's listening socket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Listener {
    pid: i32,
    fd: i32,
    inode: u64,
}

impl Listener {
    /// Whether the process still has it.
    pub(crate) fn is_open(self) -> bool {
        let file = Process::new(self.pid).and_then(|process| process.fd_from_fd(self.fd));
        file.is_ok_and(|file| matches!(file.target, FDTarget::Socket(inode) if inode == self.inode))
    }
}

/// Returns the sockets that take connections to a loopback port, if these processes hold all of them.
pub(crate) fn listen_on(pids: impl IntoIterator<Item = i32>, port: u16) -> Option<Vec<Listener>> {
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    let is_local = |ip: IpAddr| ip.is_unspecified() || ip.to_canonical().is_loopback();
    let mut listeners: BTreeSet<u64> = sockets
        .filter(|socket| socket.state == TcpState::Listen && socket.local_address.port() == port)
        .filter(|socket| is_local(socket.local_address.ip()))
        .map(|socket| socket.inode)
        .collect();
    let mut held = Vec::new();
    for pid in pids {
        let files = Process::new(pid).and_then(|process| process.fd());
        for file in files.into_iter().flatten().flatten() {
            if let (FDTarget::Socket(inode), fd) = (file.target, file.fd)
                && listeners.remove(&inode)
            {
                held.push(Listener { pid, fd, inode });
            }
        }
    }
    (!held.is_empty() && listeners.is_empty()).then_some(held)
}

/// The pids that `/proc` shows.
pub fn pids() -> io::Result<impl Iterator<Item = i32>> {
    // `all_processes` would open each process's directory, which doubles the cost of a scan.
    let entries = fs::read_dir("/proc")?.flatten();
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

/// Every process that `/proc` shows, in order of pid.
pub fn all() -> io::Result<BTreeMap<i32, ProcessStat>> {
    Ok(pids()?.filter_map(|pid| Some((pid, stat(pid)?))).collect())
}

/// The live descendants of `root`, excluding zombies.
///
/// Orphans are reparented to a subreaper or the init of a PID namespace, so for such a root this includes daemonized
/// processes.
pub fn descendants(root: i32) -> io::Result<BTreeMap<i32, ProcessStat>> {
    Ok(descendants_in(&all()?, root))
}

fn descendants_in(all: &BTreeMap<i32, ProcessStat>, root: i32) -> BTreeMap<i32, ProcessStat> {
    let mut below: BTreeSet<i32> = BTreeSet::from([root]);
    // Pids wrap, so a child may have a smaller number than its parent: repeat until nothing is added.
    loop {
        let before = below.len();
        below.extend(
            all.iter()
                .filter(|(_, stat)| below.contains(&stat.parent))
                .map(|(pid, _)| *pid)
                .collect::<Vec<_>>(),
        );
        if below.len() == before {
            break;
        }
    }
    all.iter()
        .filter(|(pid, stat)| **pid != root && below.contains(pid) && !matches!(stat.state, 'Z' | 'X'))
        .map(|(pid, stat)| (*pid, *stat))
        .collect()
}

/// Opens a pidfd for the process with this pid and start time. Returns `None` if it has exited or the pid was reused.
pub fn open(pid: i32, start_ticks: u64) -> Option<OwnedFd> {
    let handle = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    // Check after opening, because a pidfd cannot switch to another process.
    let now = stat(pid)?;
    (now.start_ticks == start_ticks && !matches!(now.state, 'Z' | 'X')).then_some(handle)
}

/// Sends a signal to the process with this pid and start time. Returns whether there was one.
pub fn signal(pid: i32, start_ticks: u64, signal: Signal) -> bool {
    open(pid, start_ticks).is_some_and(|handle| pidfd_send_signal(handle, signal).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(parent: i32, state: char) -> ProcessStat {
        ProcessStat {
            state,
            parent,
            start_ticks: 1,
        }
    }

    #[test]
    fn a_command_with_brackets_and_spaces_does_not_shift_the_fields() {
        let me = stat(std::process::id().cast_signed()).expect("this process is in /proc");
        let named = std::thread::spawn(|| {
            rustix::thread::set_name(c"a) T 7 (\xff)").expect("a thread may rename itself");
            stat(rustix::thread::gettid().as_raw_pid())
        });
        let named = named.join().ok().flatten().expect("a thread is in /proc");
        assert_eq!(
            (named.state, named.parent),
            ('R', std::os::unix::process::parent_id().cast_signed())
        );
        assert!(named.start_ticks >= me.start_ticks);
        assert_eq!(boot_id().len(), 36, "stored records compare it without a line break");
    }

    #[test]
    fn descendants_are_found_across_wrapped_pids_and_zombies_are_left_out() {
        let all = BTreeMap::from([
            (10, at(1, 'S')),
            (5, at(10, 'S')),
            (3, at(5, 'R')),
            (8, at(3, 'Z')),
            (9, at(1, 'S')),
        ]);
        assert_eq!(descendants_in(&all, 10).into_keys().collect::<Vec<_>>(), [3, 5]);
    }

    #[test]
    fn a_pid_with_another_start_time_is_not_opened() {
        let me = std::process::id().cast_signed();
        let start = stat(me).expect("this process is in /proc").start_ticks;
        assert!(open(me, start).is_some());
        assert!(open(me, start + 1).is_none());
    }
}
