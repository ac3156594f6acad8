//! Delivers SIGTERM to every process of a workload, once each, parents first.
//!
//! A plain broadcast breaks the checkpoint that the signal triggers: torchrun's workers get it twice, a PyTorch trainer
//! raises an exception when its DataLoader workers die, and a dead `tee` turns the next print into SIGPIPE. So a process
//! that handles SIGTERM gets half of the grace period to stop its own children; they are signalled sooner if it exits.
//!
//! Terminals go in the opposite order, because a hangup kills the work on them. It follows the exit of the session's
//! leader, or of the process above it that has the pty's master, such as tmux. Those outlast the work.

mod profile;

use std::collections::{BTreeMap, BTreeSet};

use rustix::process::Signal;

use self::profile::SignalProfile;
use super::hold::{Holds, Point};
use crate::procfs;
use crate::procfs::ProcessStat;

/// Time between two scans for orphans.
const SCAN_EVERY_MS: u64 = 100;
/// A shell runs its trap only after the foreground command has ended. A short command gets this long to finish.
const FOREGROUND_DELAY_MS: u64 = 1_000;
/// How long a shell that was hung up keeps its terminal.
const HANGUP_DELAY_MS: u64 = 1_000;

/// Pid and start time.
type ProcessId = (i32, u64);
type Members = BTreeMap<i32, ProcessStat>;

/// Returns the pid of the workload's first process.
pub(super) fn main_process(guard: i32, members: &Members) -> Option<i32> {
    let children = members.iter().filter(|(_, stat)| stat.parent == guard);
    children.min_by_key(|(_, stat)| stat.start_ticks).map(|(pid, _)| *pid)
}

/// The processes that keep a terminal open for unfinished work.
#[derive(Debug, Default)]
struct Keepers {
    /// Not signalled yet: interactive shells, and whatever is above such a shell or a session.
    waiting: BTreeSet<i32>,
    /// Session leaders. They are signalled as usual, so that a script runs its trap and not its next line, but may not
    /// finish exiting.
    leaders: BTreeSet<i32>,
}

/// One graceful stop in progress.
#[derive(Debug)]
pub(super) struct Termination {
    guard: i32,
    began_ms: u64,
    halfway_ms: u64,
    /// The processes that existed when the stop began. Later ones are cleanup commands, signalled only as orphans.
    original: BTreeMap<ProcessId, SignalProfile>,
    /// Their parents at that time. For an orphan on a terminal, its session's leader.
    parents: BTreeMap<ProcessId, ProcessId>,
    /// Session leaders that cannot be held at their exit, and wait for their signal instead.
    unheld: BTreeSet<i32>,
    /// A process that stops its children itself, except those on terminals. It is signalled at once, and again halfway.
    pub(super) manager: Option<i32>,
    has_reminded_manager: bool,
    /// Stop signals that replace SIGTERM, by pid.
    signals: BTreeMap<i32, Signal>,
    signalled: BTreeSet<ProcessId>,
    /// Processes that are due, and since when, but are above a shell that is exiting.
    postponed: Vec<(ProcessId, u64)>,
    /// When `advance` is next due.
    pub(super) next_ms: u64,
}

impl Termination {
    /// Records the processes below `guard` before any of them is signalled. The workload's first process gets `first`, if given.
    pub(super) fn new(guard: i32, first: Option<Signal>, members: &Members, now_ms: u64, kill_at_ms: u64) -> Self {
        let signals = BTreeMap::from_iter(main_process(guard, members).zip(first));
        let mut stop = Self {
            guard,
            began_ms: now_ms,
            halfway_ms: now_ms.midpoint(kill_at_ms),
            original: BTreeMap::new(),
            parents: BTreeMap::new(),
            unheld: BTreeSet::new(),
            manager: None,
            has_reminded_manager: false,
            signals,
            signalled: BTreeSet::new(),
            postponed: Vec::new(),
            next_ms: now_ms,
        };
        for pid in members.keys() {
            stop.record(*pid, SignalProfile::read(*pid, stop.signal_of(*pid)), members);
        }
        stop
    }

    fn record(&mut self, pid: i32, profile: SignalProfile, members: &Members) {
        let id = |pid| Some((pid, members.get(&pid)?.start_ticks));
        let Some(stat) = members.get(&pid) else { return };
        let parent = id(stat.parent).or_else(|| id(profile.leader.filter(|_| !profile.leads)?));
        self.parents
            .extend(parent.map(|parent| ((pid, stat.start_ticks), parent)));
        self.original.insert((pid, stat.start_ticks), profile);
    }

    fn signal_of(&self, pid: i32) -> Signal {
        self.signals.get(&pid).copied().unwrap_or(Signal::TERM)
    }

    /// Holds the keepers of busy terminals. Call it once, before the first [`Self::advance`].
    pub(super) fn hold_terminals(&mut self, members: &Members, holds: &mut Holds) {
        let keepers = self.keepers(members);
        for (&(pid, _), profile) in &self.original {
            if profile.interactive && keepers.waiting.contains(&pid) {
                // Otherwise it would start its next command as soon as the job has saved.
                holds.add(pid, Point::Now);
            } else if keepers.leaders.contains(&pid) && !holds.add(pid, Point::Exit) && !profile.handles {
                self.unheld.insert(pid);
            }
        }
    }

    /// Signals the processes that are due, and releases the keepers whose work has ended.
    pub(super) fn advance(&mut self, mut members: Members, holds: &mut Holds, now_ms: u64) {
        members.retain(|pid, _| !holds.is_exiting(*pid));
        let keepers = self.keepers(&members);
        let due = self.take_due(&members, &keepers, now_ms);
        for id @ (pid, start_ticks) in self.after_shells(due, &members, now_ms) {
            let (signal, known) = (self.signal_of(pid), self.original.get(&id).copied());
            // An interactive shell ignores SIGTERM. On a hangup it saves its history and exits.
            let is_interactive = known.unwrap_or_else(|| SignalProfile::read(pid, signal)).interactive;
            procfs::signal(pid, start_ticks, if is_interactive { Signal::HUP } else { signal });
            // A job that was suspended with Ctrl-Z must run to handle its signal.
            if members.get(&pid).is_some_and(|stat| matches!(stat.state, 'T' | 't')) {
                procfs::signal(pid, start_ticks, Signal::CONT);
            }
        }
        let is_postponed = |pid| self.postponed.iter().any(|(id, _)| id.0 == pid);
        holds.retain(|pid| keepers.waiting.contains(&pid) || keepers.leaders.contains(&pid) || is_postponed(pid));
        self.next_ms = now_ms + SCAN_EVERY_MS;
    }

    /// Postpones the programs above a shell that is being hung up. If one closed the terminal or passed its own hangup
    /// on, the second SIGHUP would kill Bash while it writes its history.
    fn after_shells(&mut self, due: Vec<ProcessId>, members: &Members, now_ms: u64) -> Vec<ProcessId> {
        let mut above = BTreeSet::new();
        for (pid, stat) in members.iter().filter(|(_, stat)| stat.state != 'Z') {
            let mut at = (*pid, stat.start_ticks);
            let is_hung_up = self.signalled.contains(&at) && self.original.get(&at).is_some_and(|it| it.interactive);
            while is_hung_up
                && let Some(parent) = self.parents.get(&at)
                && above.insert(*parent)
            {
                at = *parent;
            }
        }
        // A script must not reach its next line.
        above.retain(|id| self.original.get(id).is_some_and(|it| !it.shell || it.interactive));
        self.postponed.extend(due.into_iter().map(|id| (id, now_ms)));
        let is_ready =
            |(id, since_ms): &mut (ProcessId, u64)| !above.contains(id) || now_ms >= *since_ms + HANGUP_DELAY_MS;
        self.postponed.extract_if(.., is_ready).map(|(id, _)| id).collect()
    }

    /// Climbs from each process that still needs its terminal.
    fn keepers(&self, members: &Members) -> Keepers {
        let (mut keepers, mut visited) = (Keepers::default(), BTreeSet::new());
        for (pid, stat) in members {
            let mut at = (*pid, stat.start_ticks);
            let Some(work) = self.original.get(&at).filter(|work| work.needs_terminal()) else {
                continue;
            };
            let mut is_above = work.leads;
            while visited.insert((at, is_above, work.handles))
                && let Some(parent) = self.parents.get(&at)
                && let Some(profile) = self.original.get(parent)
            {
                // A script without a trap has no master and forwards no signal, and must not reach its next line.
                if profile.interactive || (is_above && (profile.handles || !profile.shell)) {
                    keepers.waiting.insert(parent.0);
                }
                // A program's helper that ignores the signal, such as Python's resource tracker, waits for that program.
                if profile.leads && !profile.interactive && (work.handles || profile.shell) {
                    keepers.leaders.insert(parent.0);
                }
                (at, is_above) = (*parent, is_above || profile.leads || profile.interactive);
            }
        }
        keepers.waiting.extend(keepers.leaders.intersection(&self.unheld));
        keepers.waiting.retain(|pid| Some(*pid) != self.manager);
        keepers
    }

    /// Parents come first: a script whose command died before it did would start its next line.
    fn take_due(&mut self, members: &Members, keepers: &Keepers, now_ms: u64) -> Vec<ProcessId> {
        let mut children: BTreeMap<i32, Vec<ProcessId>> = BTreeMap::new();
        for (pid, stat) in members {
            let parent = Some(stat.parent).filter(|parent| members.contains_key(parent));
            children
                .entry(parent.unwrap_or(self.guard))
                .or_default()
                .push((*pid, stat.start_ticks));
        }
        let mut due = Vec::new();
        // A parent's profile is `None` until its turn has come.
        let mut parents = vec![(self.guard, Some(SignalProfile::default()))];
        while let Some((pid, parent)) = parents.pop() {
            for id in children.remove(&pid).unwrap_or_default() {
                let orphan = (pid == self.guard).then(SignalProfile::default);
                let Some(child) = self.original.get(&id).copied().or(orphan) else {
                    continue;
                };
                if Some(pid) == self.manager && child.leader.is_none() {
                    continue;
                }
                if Some(id.0) == self.manager && now_ms >= self.halfway_ms && !self.has_reminded_manager {
                    self.has_reminded_manager = true;
                    self.signalled.remove(&id);
                }
                let is_waiting = keepers.waiting.contains(&id.0);
                let is_its_turn = child.leads
                    || child.interactive
                    || parent.is_some_and(|parent| now_ms >= self.due_ms(parent, child));
                // Neither of these forwards the signal.
                let as_parent = match is_waiting || child.interactive {
                    true => Some(SignalProfile::default()),
                    false => is_its_turn.then_some(child),
                };
                parents.push((id.0, as_parent));
                due.extend((is_its_turn && !is_waiting && self.signalled.insert(id)).then_some(id));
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
mod tests;
