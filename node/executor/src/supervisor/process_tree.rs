//! Freezes, thaws and kills all processes of a workload.
//!
//! Signalling a process group would miss children that called `setsid`. So this uses the cgroup or the PID namespace,
//! or scans for descendants until two scans agree.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use crate::cgroup::{FreezeError, Group};
use crate::procfs;
use crate::procfs::ProcessStat;

/// All processes of one run.
#[derive(Debug)]
pub(super) struct ProcessTree {
    /// Whether they are in the guard's PID namespace. They then die with the guard, and no scan is needed.
    pub(super) namespaced: bool,
    /// The cgroup; may be empty.
    pub(super) group: Group,
    /// The pid of their common ancestor.
    pub(super) ancestor: i32,
    /// A descendant that is not part of the workload: the guard.
    pub(super) excluded: Option<i32>,
}

const SCAN_INTERVAL: Duration = Duration::from_millis(1);

impl ProcessTree {
    /// Scans for the workload's live processes. Returns `None` if `/proc` is unreadable, in which case some may exist.
    fn members(&self) -> Option<BTreeMap<i32, ProcessStat>> {
        let mut found = procfs::descendants(self.ancestor).ok()?;
        if let Some(spared) = self.excluded {
            found.remove(&spared);
        }
        Some(found)
    }

    /// The workload's processes, from its cgroup where it has one: that is far cheaper than a scan of the host.
    pub(super) fn processes(&self) -> BTreeMap<i32, ProcessStat> {
        let pids = self.group.pids();
        if pids.is_empty() {
            return self.members().unwrap_or_default();
        }
        pids.into_iter()
            .filter_map(|pid| Some((pid, procfs::stat(pid)?)))
            .collect()
    }

    /// Freezes all processes and waits until they have stopped.
    pub(super) fn freeze(&self, timeout_ms: u64) -> Result<(), FreezeError> {
        if self.group.can_freeze() {
            return self.group.freeze(timeout_ms);
        }
        let mut before: Option<Vec<i32>> = None;
        for _ in 0..=timeout_ms {
            // A failed scan does not show that anything has stopped.
            let Some(members) = self.members() else {
                thread::sleep(SCAN_INTERVAL);
                continue;
            };
            let pids: Vec<i32> = members.keys().copied().collect();
            let stopped = members.values().all(|stat| matches!(stat.state, 'T' | 't'));
            // A process can fork before SIGSTOP arrives, so require two identical scans.
            if stopped && before.as_ref() == Some(&pids) {
                return Ok(());
            }
            before = stopped.then_some(pids);
            for (pid, stat) in members {
                procfs::signal(pid, stat.start_ticks, Signal::STOP);
            }
            thread::sleep(SCAN_INTERVAL);
        }
        Err(FreezeError::Timeout(timeout_ms))
    }

    /// Resumes all processes.
    pub(super) fn thaw(&self) {
        if self.group.can_freeze() {
            let _ = self.group.thaw();
            return;
        }
        for (pid, stat) in self.members().unwrap_or_default() {
            procfs::signal(pid, stat.start_ticks, Signal::CONT);
        }
    }

    /// Sends one round of SIGKILL, then thaws so that it is delivered. Processes in a namespace but no cgroup die with
    /// the guard, which the caller kills next.
    pub(super) fn kill(&self) {
        if !self.namespaced {
            for (pid, stat) in self.members().unwrap_or_default() {
                procfs::signal(pid, stat.start_ticks, Signal::KILL);
            }
        }
        self.group.kill();
    }

    /// Whether all workload processes are gone. Only valid once the guard has exited.
    pub(super) fn is_empty(&self) -> bool {
        let scanned = || self.members().is_some_and(|members| members.is_empty());
        self.group.pids().is_empty() && (self.namespaced || scanned())
    }
}
