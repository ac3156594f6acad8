//! Warns a workload's main process, with the signal that its lease names, before the lease expires.

use holdfast_proto::restart::ExpirySignal;
use rustix::process::Signal;

use super::lifecycle::Phase;
use super::spec::Spec;
use super::termination::main_process;
use super::{Supervisor, clock};
use crate::procfs;

/// Carries the setting to the supervisor, as in `USR1@60000`.
pub(crate) const VARIABLE: &str = "HOLDFAST_EXPIRY_SIGNAL_MS";
/// The expiry moves a little with each renewal of the node lease. A longer extension earns another warning.
const EXTENSION_MS_MIN: u64 = 5_000;

pub(crate) fn encode(setting: ExpirySignal) -> String {
    format!("{}@{}", setting.signal, setting.before_ms)
}

#[derive(Debug)]
pub(super) struct Warning {
    signal: Signal,
    before_ms: u64,
    /// The expiry of which the workload has been warned.
    sent_for_ms: Option<u64>,
}

impl Warning {
    pub(super) fn of(spec: &Spec) -> Option<Self> {
        let (name, before_ms) = spec.env.get(VARIABLE)?.split_once('@')?;
        let number = name.parse::<holdfast_proto::restart::Signal>().ok()?.number();
        Some(Self {
            signal: Signal::from_named_raw(number)?,
            before_ms: before_ms.parse().ok()?,
            sent_for_ms: None,
        })
    }

    fn due_ms(&self, started_ms: u64, until_ms: u64) -> Option<u64> {
        if self
            .sent_for_ms
            .is_some_and(|sent_for| until_ms < sent_for + EXTENSION_MS_MIN)
        {
            return None;
        }
        // A signal at the very start would kill the program before it has a handler.
        let wanted_ms = until_ms.saturating_sub(self.before_ms);
        match wanted_ms < started_ms + EXTENSION_MS_MIN {
            true => Some(started_ms.midpoint(until_ms)),
            false => Some(wanted_ms),
        }
    }
}

impl Supervisor {
    pub(super) fn warning_due_ms(&self) -> Option<u64> {
        let warning = self
            .warning
            .as_ref()
            .filter(|_| self.lifecycle.phase() == Phase::Running)?;
        warning.due_ms(self.started_boot_ms?, self.lifecycle.run_until_ms()?)
    }

    pub(super) fn warn_of_expiry(&mut self) {
        if self.warning_due_ms().is_some_and(|due_ms| clock::boot_ms() >= due_ms)
            && let Some(warning) = &mut self.warning
        {
            warning.sent_for_ms = self.lifecycle.run_until_ms();
            let members = self.tree.processes();
            if let Some(pid) = main_process(self.guard.as_raw(), &members) {
                procfs::signal(pid, members[&pid].start_ticks, warning.signal);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signal_precedes_each_expiry_once_and_never_comes_at_the_start() {
        let mut warning = Warning {
            signal: Signal::USR1,
            before_ms: 90_000,
            sent_for_ms: None,
        };
        assert_eq!(warning.due_ms(1_000, 601_000), Some(511_000));
        assert_eq!(warning.due_ms(1_000, 61_000), Some(31_000));
        warning.sent_for_ms = Some(601_000);
        assert_eq!(warning.due_ms(1_000, 601_200), None);
        assert_eq!(warning.due_ms(1_000, 901_000), Some(811_000));
    }
}
