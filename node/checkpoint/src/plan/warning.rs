//! Decides when unprotected files deserve a warning: not while a checkpoint is merely being written.

use std::collections::BTreeMap;

/// How long files may stay unprotected before a warning: `IDLE_MS` if idle, `WRITING_MS` if still being written.
const IDLE_MS: u64 = 10_000;
const WRITING_MS: u64 = 600_000;
/// Caps how much one gap between scans adds to the idle time. Files settle only while being scanned, and may need 3 s
/// both before and after a daemon restart.
const GAP_MS_MAX: u64 = 2_000;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) step: u64,
    pub(crate) text: String,
}

#[derive(Clone, Copy)]
pub(super) enum WarningDelay {
    None,
    Idle,
    Writing,
}

/// By subject, when the problem began and the warning once it is due. A warning keeps its text until the problem ends.
#[derive(Default)]
pub(super) struct Warnings(BTreeMap<String, Pending>);

struct Pending {
    since_ms: u64,
    scanned_ms: u64,
    idle_ms: u64,
    due: Option<Warning>,
}

impl Warnings {
    /// Records the current problems and returns the warning to show. Warnings about a step take priority.
    pub(super) fn update(&mut self, problems: BTreeMap<String, (WarningDelay, Warning)>, now_ms: u64) -> Warning {
        self.0.retain(|subject, _| problems.contains_key(subject));
        for (subject, (delay, warning)) in problems {
            let pending = self.0.entry(subject).or_insert(Pending {
                since_ms: now_ms,
                scanned_ms: now_ms,
                idle_ms: 0,
                due: None,
            });
            pending.idle_ms += now_ms.saturating_sub(pending.scanned_ms).min(GAP_MS_MAX);
            pending.scanned_ms = now_ms;
            match delay {
                WarningDelay::None => pending.due = Some(warning.clone()),
                WarningDelay::Writing => pending.idle_ms = 0,
                WarningDelay::Idle => {}
            }
            if pending.idle_ms >= IDLE_MS || now_ms >= pending.since_ms + WRITING_MS {
                pending.due.get_or_insert(warning);
            }
        }
        let due = self.0.values().filter_map(|pending| pending.due.as_ref());
        due.min_by_key(|warning| warning.step == 0).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_warning(mut seconds: impl Iterator<Item = u64>) -> Option<u64> {
        let mut warnings = Warnings::default();
        seconds.find(|second| {
            let warning = Warning {
                step: 1,
                text: "unsettled".to_owned(),
            };
            let problems = BTreeMap::from([("step".to_owned(), (WarningDelay::Idle, warning))]);
            warnings.update(problems, second * 1_000).step == 1
        })
    }

    #[test]
    fn a_gap_between_scans_neither_causes_nor_prevents_a_warning() {
        assert_eq!(first_warning(0..60), Some(10));
        assert_eq!(first_warning((0..=3).chain(20..=23)), None);
        assert_eq!(first_warning((0..600).step_by(20)), Some(100));
    }
}
