//! How the supervisor ends a workload: what begins a stop, the grace period, and the kill.

use holdfast_proto::job::IDLE_COMMAND;
use nix::sys::signal::{Signal, kill};

use super::hold::Point;
use super::lifecycle::Phase;
use super::termination::{Termination, main_process};
use super::{Supervisor, clock};
use crate::cgroup::delegation::STOP_SIGNAL;

/// The usual time for the kernel to tear down the guard's namespaces on a busy host.
const NAMESPACE_EXIT_MS: u8 = 50;

impl Supervisor {
    pub(super) fn take_signals(&mut self) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            // These signals mean that the host is shutting down. SIGHUP only wakes the loop.
            if [Signal::SIGTERM as u32, STOP_SIGNAL as u32].contains(&signal.ssi_signo) {
                let action = self.lifecycle.shutdown(clock::boot_ms());
                self.perform(action);
            } else if signal.ssi_signo == Signal::SIGINT as u32 {
                // The daemon is killing the workload.
                self.holds.release_all();
            }
        }
    }

    /// Stops a workspace whose `shutdown` is due.
    pub(super) fn take_shutdown(&mut self) {
        let now = clock::boot_ms();
        self.shutdown.read(now);
        if self.shutdown.due_ms(self.lifecycle.phase()).is_some_and(|at| now >= at) {
            self.shutdown.begin(&self.dir, &self.spec);
            self.streams.report("holdfast: stopping, because `shutdown` was run\n");
            let action = self.lifecycle.complete(now);
            self.perform(action);
        }
    }

    /// Keeps a workspace without a command running through `pkill sh` or `kill -9 -1`. Ignoring the exit would not do:
    /// `runc exec` joins the namespaces of this process.
    pub(super) fn hold_idle_command(&mut self) {
        if self.termination.is_none()
            && self.spec.argv.ends_with(&IDLE_COMMAND.map(str::to_owned))
            && let Some(pid) = main_process(self.guard.as_raw(), &self.tree.processes())
        {
            self.holds.add(pid, Point::Exit);
        }
    }

    /// Begins or continues the delivery of SIGTERM.
    pub(super) fn terminate(&mut self) {
        let now = clock::boot_ms();
        if let Phase::Stopping { kill_at_boot_ms, .. } = self.lifecycle.phase()
            && self.termination.as_ref().is_none_or(|stop| now >= stop.next_ms)
        {
            let members = self.tree.processes();
            let termination = self.termination.get_or_insert_with(|| {
                let container = self.setup.container.as_ref();
                let first = container.and_then(|container| container.extras().ok()?.stop_signal);
                let first = first.and_then(rustix::process::Signal::from_named_raw);
                let mut stop = Termination::new(self.guard.as_raw(), first, &members, now, kill_at_boot_ms);
                let is_agent = self.spec.env.contains_key(holdfast_proto::slurm::RANK_VARIABLE);
                stop.manager = main_process(self.guard.as_raw(), &members).filter(|_| is_agent);
                stop.hold_terminals(&members, &mut self.holds);
                stop
            });
            termination.advance(members, &mut self.holds, now);
        }
    }

    /// Runs another round of SIGKILL, or ends the run if no process is left.
    pub(super) fn sweep(&mut self) {
        self.holds.release_all();
        if !self.guard_gone {
            // This kills the whole PID namespace, if any. Otherwise orphans are reparented to the supervisor.
            let _ = kill(self.guard, Signal::SIGKILL);
            self.reap();
        }
        if self.guard_gone && self.tree.is_empty() {
            self.lifecycle.emptied();
        } else if self.sweep_backoff_ms == 0 && self.tree.namespaced && !self.guard_gone {
            // The first round has just been sent, and the kernel kills the rest. SIGCHLD ends this wait.
            self.sweep_backoff_ms = NAMESPACE_EXIT_MS;
        } else {
            self.tree.kill();
        }
    }
}
