//! Decides when unprotected files deserve a warning: not while a checkpoint is merely being written.

use std::collections::BTreeMap;

/// How long files may stay unprotected, and how long if they are still being written.
const IDLE_MS: u64 = 10_000;
const WRITING_MS: u64 = 600_000;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) step: u64,
    pub(crate) text: String,
}

#[derive(Clone, Copy)]
pub(super) enum Patience {
    None,
    Idle,
    Writing,
}

/// By subject, when the problem began and the warning once it is due. A warning keeps its text until the problem ends.
#[derive(Default)]
pub(super) struct Warnings(BTreeMap<String, Pending>);

struct Pending {
    since_ms: u64,
    idle_since_ms: u64,
    due: Option<Warning>,
}

impl Warnings {
    /// Takes all present problems, and returns the warning to show: one about a step before any other.
    pub(super) fn update(&mut self, problems: BTreeMap<String, (Patience, Warning)>, now_ms: u64) -> Warning {
        self.0.retain(|subject, _| problems.contains_key(subject));
        for (subject, (patience, warning)) in problems {
            let pending = self.0.entry(subject).or_insert(Pending {
                since_ms: now_ms,
                idle_since_ms: now_ms,
                due: None,
            });
            match patience {
                Patience::None => pending.due = Some(warning.clone()),
                Patience::Writing => pending.idle_since_ms = now_ms,
                Patience::Idle => {}
            }
            if now_ms >= pending.idle_since_ms + IDLE_MS || now_ms >= pending.since_ms + WRITING_MS {
                pending.due.get_or_insert(warning);
            }
        }
        let due = self.0.values().filter_map(|pending| pending.due.as_ref());
        due.min_by_key(|warning| warning.step == 0).cloned().unwrap_or_default()
    }
}
