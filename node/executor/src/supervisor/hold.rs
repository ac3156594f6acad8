//! Holds processes with ptrace. Unlike SIGSTOP, this is invisible to their parents: tmux resumes a stopped pane.
//!
//! The kernel releases them if the supervisor dies.

use std::collections::BTreeMap;

use nix::libc;

/// Where a process is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Point {
    /// Wherever it is.
    Now,
    /// At its exit, whatever the cause, while it still has its files, namespaces and terminal. Until then it runs normally.
    Exit,
}

#[derive(Debug)]
struct Hold {
    point: Point,
    is_reached: bool,
}

/// The processes that the supervisor traces, by pid.
#[derive(Debug, Default)]
pub(super) struct Holds(BTreeMap<i32, Hold>);

fn ptrace(request: i64, pid: i32, data: i32) -> bool {
    // SAFETY: no request in this file treats its arguments as addresses.
    unsafe { libc::syscall(libc::SYS_ptrace, request, i64::from(pid), 0_i64, i64::from(data)) == 0 }
}

impl Holds {
    /// Returns false if the process has a debugger, or the host forbids ptrace.
    pub(super) fn add(&mut self, pid: i32, point: Point) -> bool {
        let options = match point {
            Point::Now => 0,
            Point::Exit => libc::PTRACE_O_TRACEEXIT,
        };
        if !ptrace(libc::PTRACE_SEIZE.into(), pid, options) {
            return false;
        }
        let is_reached = false;
        self.0.insert(pid, Hold { point, is_reached });
        point == Point::Exit || ptrace(libc::PTRACE_INTERRUPT.into(), pid, 0)
    }

    /// Whether the process is held at its exit.
    pub(super) fn is_exiting(&self, pid: i32) -> bool {
        (self.0.get(&pid)).is_some_and(|hold| hold.point == Point::Exit && hold.is_reached)
    }

    /// Releases the processes that `keep` rejects. One that is running is detached at its next stop.
    pub(super) fn retain(&mut self, keep: impl Fn(i32) -> bool) {
        for (pid, hold) in self.0.extract_if(.., |pid, _| !keep(*pid)) {
            if hold.is_reached {
                ptrace(libc::PTRACE_DETACH.into(), pid, 0);
            }
        }
    }

    pub(super) fn release_all(&mut self) {
        self.retain(|_| false);
    }

    /// Handles a status from `waitpid`. Returns whether the process has ended.
    pub(super) fn observe(&mut self, pid: i32, status: i32) -> bool {
        if !libc::WIFSTOPPED(status) {
            self.0.remove(&pid);
            return true;
        }
        let (event, signal) = (status >> 16, libc::WSTOPSIG(status));
        // A stop without an event has intercepted a signal, which must be passed on.
        let intercepted = if event == 0 { signal } else { 0 };
        match (self.0.get_mut(&pid), event) {
            (None, _) => _ = ptrace(libc::PTRACE_DETACH.into(), pid, intercepted),
            (Some(hold), libc::PTRACE_EVENT_EXIT) => hold.is_reached = true,
            (Some(hold), libc::PTRACE_EVENT_STOP) if hold.point == Point::Now => hold.is_reached = true,
            // Job control has stopped it, so it waits for SIGCONT.
            (Some(_), libc::PTRACE_EVENT_STOP) if signal != libc::SIGTRAP => {
                ptrace(libc::PTRACE_LISTEN.into(), pid, 0);
            }
            (Some(_), _) => _ = ptrace(libc::PTRACE_CONT.into(), pid, intercepted),
        }
        false
    }
}
