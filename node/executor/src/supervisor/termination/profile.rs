//! Reads how a process will react to a stop.

use std::fs;

use procfs::process::Process;
use rustix::process::Signal;

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "zsh", "ksh93", "busybox"];

/// Properties of a process that determine when it and its children are signalled.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SignalProfile {
    /// It catches its signal, or blocks it to wait for it.
    pub(super) handles: bool,
    pub(super) ignores: bool,
    pub(super) shell: bool,
    /// A script started it with `&`, which sets SIGQUIT to be ignored.
    pub(super) background: bool,
    /// It reads a pipe and has no handler, like `tee`: it exits at the end of its input.
    pub(super) filter: bool,
    /// The leader of its session, if that has a terminal.
    pub(super) leader: Option<i32>,
    /// It leads that session, so its exit hangs up the terminal.
    pub(super) leads: bool,
    /// It does job control on that terminal, as an interactive shell does.
    pub(super) interactive: bool,
    /// It ignores a hangup and prints elsewhere, as under `nohup`.
    pub(super) detached: bool,
}

impl SignalProfile {
    pub(super) fn read(pid: i32, stop: Signal) -> Self {
        let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let has = |field: &str, signal: Signal| {
            let mask = status.lines().find_map(|line| line.strip_prefix(field));
            let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
            mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
        };
        let ignores = |signal| has("SigIgn:", signal);
        let handles = !ignores(stop) && (has("SigCgt:", stop) || has("SigBlk:", stop));
        let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let (program, input) = (link("exe"), link("fd/0"));
        let stat = Process::new(pid).and_then(|process| process.stat());
        let on_terminal = stat.ok().filter(|stat| stat.tty_nr != 0);
        let leader = on_terminal.as_ref().map(|stat| stat.session);
        Self {
            handles,
            ignores: ignores(stop),
            shell: SHELLS.iter().any(|shell| program.ends_with(shell)),
            background: ignores(Signal::QUIT),
            // The workload's own standard input, which the supervisor shares, need not end.
            filter: !handles
                && input.to_string_lossy().starts_with("pipe:")
                && fs::read_link("/proc/self/fd/0").ok() != Some(input),
            leader,
            leads: leader == Some(pid),
            // The commands in a shell's `$(…)` inherit what it ignores, but stay in its process group.
            interactive: on_terminal.is_some_and(|stat| stat.pgrp == pid)
                && ignores(Signal::TSTP)
                && ignores(Signal::TTOU)
                && (ignores(Signal::TERM) || has("SigCgt:", Signal::HUP)),
            detached: ignores(Signal::HUP) && !["fd/1", "fd/2"].iter().any(|fd| link(fd).starts_with("/dev/pts")),
        }
    }

    /// Whether it keeps working after its signal, and a hangup would cut that short.
    pub(super) fn needs_terminal(self) -> bool {
        self.leader.is_some() && (self.handles || self.ignores) && !(self.interactive || self.detached || self.filter)
    }
}
