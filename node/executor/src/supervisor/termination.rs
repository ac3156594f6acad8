//! Delivers SIGTERM to every process of a workload, once each, parents first.
//!
//! A plain broadcast breaks the checkpoint that the signal triggers: torchrun's workers get it twice, a PyTorch trainer
//! raises an exception when its DataLoader workers die, and a dead `tee` turns the next print into SIGPIPE. So a process
//! that handles SIGTERM gets half of the grace period to stop its own children; they are signalled sooner if it exits.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use rustix::process::Signal;

use crate::procfs;
use crate::procfs::ProcessStat;

/// Time between two scans for orphans.
const SCAN_EVERY_MS: u64 = 100;
/// A shell runs its trap only after the foreground command has ended. A short command gets this long to finish.
const FOREGROUND_DELAY_MS: u64 = 1_000;
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "zsh", "ksh93", "busybox"];

/// Pid and start time.
type ProcessId = (i32, u64);

/// Properties of a process that determine when it and its children are signalled.
#[derive(Debug, Clone, Copy, Default)]
struct SignalProfile {
    /// It catches its signal, or blocks it to wait for it.
    handles: bool,
    shell: bool,
    /// A script started it with `&`, which sets SIGQUIT to be ignored.
    background: bool,
    /// It reads a pipe and has no handler, like `tee`: it exits at the end of its input.
    filter: bool,
}

impl SignalProfile {
    fn read(pid: i32, stop: Signal) -> Self {
        let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let has = |field: &str, signal: Signal| {
            let mask = status.lines().find_map(|line| line.strip_prefix(field));
            let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
            mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
        };
        let handles = !has("SigIgn:", stop) && (has("SigCgt:", stop) || has("SigBlk:", stop));
        let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let input = fs::read_link(format!("/proc/{pid}/fd/0")).unwrap_or_default();
        Self {
            handles,
            shell: SHELLS.iter().any(|shell| program.ends_with(shell)),
            background: has("SigIgn:", Signal::QUIT),
            // The workload's own standard input, which the supervisor shares, need not end.
            filter: !handles
                && input.to_string_lossy().starts_with("pipe:")
                && fs::read_link("/proc/self/fd/0").ok() != Some(input),
        }
    }
}

/// One graceful stop in progress.
#[derive(Debug)]
pub(super) struct Termination {
    guard: i32,
    began_ms: u64,
    halfway_ms: u64,
    /// The processes that existed when the stop began. Later ones are cleanup commands, signalled only as orphans.
    original: BTreeMap<ProcessId, SignalProfile>,
    /// Stop signals that replace SIGTERM, by pid.
    signals: BTreeMap<i32, Signal>,
    signalled: BTreeSet<ProcessId>,
    /// When `advance` is next due.
    pub(super) next_ms: u64,
}

impl Termination {
    /// Records the processes below `guard` before any of them is signalled. The workload's first process gets `first`, if given.
    pub(super) fn new(
        guard: i32,
        first: Option<Signal>,
        members: &BTreeMap<i32, ProcessStat>,
        now_ms: u64,
        kill_at_ms: u64,
    ) -> Self {
        let children = members.iter().filter(|(_, stat)| stat.parent == guard);
        let oldest = children.min_by_key(|(_, stat)| stat.start_ticks).map(|(pid, _)| *pid);
        let signals = BTreeMap::from_iter(oldest.zip(first));
        let describe = |(pid, stat): (&i32, &ProcessStat)| {
            let signal = signals.get(pid).copied().unwrap_or(Signal::TERM);
            ((*pid, stat.start_ticks), SignalProfile::read(*pid, signal))
        };
        Self {
            guard,
            began_ms: now_ms,
            halfway_ms: now_ms.midpoint(kill_at_ms),
            original: members.iter().map(describe).collect(),
            signals,
            signalled: BTreeSet::new(),
            next_ms: now_ms,
        }
    }

    /// Signals the processes that are due.
    pub(super) fn advance(&mut self, members: &BTreeMap<i32, ProcessStat>, now_ms: u64) {
        for (pid, start_ticks) in self.take_due(members, now_ms) {
            procfs::signal(
                pid,
                start_ticks,
                self.signals.get(&pid).copied().unwrap_or(Signal::TERM),
            );
        }
        self.next_ms = now_ms + SCAN_EVERY_MS;
    }

    /// Parents come first: a script whose command died before it did would start its next line.
    fn take_due(&mut self, members: &BTreeMap<i32, ProcessStat>, now_ms: u64) -> Vec<ProcessId> {
        let mut children: BTreeMap<i32, Vec<ProcessId>> = BTreeMap::new();
        for (pid, stat) in members {
            let parent = Some(stat.parent).filter(|parent| members.contains_key(parent));
            children
                .entry(parent.unwrap_or(self.guard))
                .or_default()
                .push((*pid, stat.start_ticks));
        }
        let mut due = Vec::new();
        let mut parents = vec![(self.guard, SignalProfile::default())];
        while let Some((pid, parent)) = parents.pop() {
            for id in children.remove(&pid).unwrap_or_default() {
                let orphan = (pid == self.guard).then(SignalProfile::default);
                let child = self.original.get(&id).copied().or(orphan);
                if let Some(child) = child.filter(|child| now_ms >= self.due_ms(parent, *child)) {
                    parents.push((id.0, child));
                    due.extend(self.signalled.insert(id).then_some(id));
                }
            }
        }
        due
    }

    fn due_ms(&self, parent: SignalProfile, child: SignalProfile) -> u64 {
        if child.filter {
            self.halfway_ms
        } else if !parent.handles {
            self.began_ms
        } else if parent.shell && !child.background {
            self.halfway_ms.min(self.began_ms + FOREGROUND_DELAY_MS)
        } else {
            self.halfway_ms
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUARD: i32 = 1;

    /// Processes as pid, parent, and the names of their `SignalProfile` flags.
    type Tree<'a> = &'a [(i32, i32, &'a str)];

    fn stop(tree: Tree<'_>) -> Termination {
        let mut stop = Termination::new(GUARD, None, &BTreeMap::new(), 0, 30_000);
        for (pid, _, words) in tree {
            let profile = SignalProfile {
                handles: words.contains("handles"),
                shell: words.contains("shell"),
                background: words.contains("background"),
                filter: words.contains("filter"),
            };
            stop.original.insert((*pid, 0), profile);
        }
        stop
    }

    fn due(stop: &mut Termination, tree: Tree<'_>, now_ms: u64) -> Vec<i32> {
        let stat = |parent| ProcessStat {
            state: 'S',
            parent,
            start_ticks: 0,
        };
        let members = tree.iter().map(|(pid, parent, _)| (*pid, stat(*parent))).collect();
        stop.take_due(&members, now_ms).iter().map(|id| id.0).collect()
    }

    #[test]
    fn every_process_is_signalled_once_by_half_of_the_grace_period() {
        // `expected` lists the pids signalled at once, after 1 s, and halfway through the 30 s grace period.
        let check = |tree: Tree<'_>, expected: [&[i32]; 3]| {
            let mut stop = stop(tree);
            assert_eq!([0, 1_000, 15_000].map(|now| due(&mut stop, tree, now)), expected);
        };
        // A script with `torchrun train.py`, after pids have wrapped.
        let script = [(9, GUARD, "shell"), (3, 9, "handles"), (4, 3, "handles")];
        check(&script, [&[9, 3], &[], &[4]]);
        check(
            &[(2, GUARD, "shell"), (3, 2, "handles"), (4, 2, "filter")],
            [&[2, 3], &[], &[4]],
        );
        check(
            &[(2, GUARD, "shell handles"), (3, 2, ""), (4, 2, "background")],
            [&[2], &[3], &[4]],
        );
    }

    #[test]
    fn orphans_are_signalled_at_once_and_cleanup_commands_are_not() {
        let tree = [(2, GUARD, "handles"), (3, 2, "handles")];
        let mut stop = stop(&tree);
        assert_eq!(due(&mut stop, &tree, 0), [2]);
        let later = [(3, GUARD, ""), (4, 3, ""), (5, GUARD, "")];
        assert_eq!(due(&mut stop, &later, 100), [3, 5]);
        assert!(due(&mut stop, &later, 29_000).is_empty());
    }
}
