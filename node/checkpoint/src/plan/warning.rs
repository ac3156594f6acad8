//! Decides when unprotected files deserve a warning: not while a checkpoint is merely being written.

use std::collections::{BTreeMap, BTreeSet};

use super::contents::{Contents, Older};
use super::problem::Problem;
use super::series::Gang;
use super::undecided::Disposition;
use super::{GroupStatus, Planner, group};
use crate::names;
use crate::platform::Kind;
use crate::scan::{Age, Listing};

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

/// Returns what checkpoints lack, by subject. The subjects are series, and then `~` to `~~~`, which sort after those
/// and so have a lower priority.
pub(super) fn problems(
    planner: &Planner,
    all: &[GroupStatus<'_>],
    contents: &Contents<'_>,
    listings: &[Listing],
    conflict: Option<&str>,
    gang: Gang,
) -> BTreeMap<String, (WarningDelay, Warning)> {
    let advancing = all.iter().filter(|step| !step.has_evidence() && step.group.is_new());
    let advancing: BTreeSet<_> = advancing.map(|step| &step.key.series).collect();
    let delay = |is_writing: bool| match is_writing {
        _ if gang.ended => WarningDelay::None,
        true => WarningDelay::Writing,
        false => WarningDelay::Idle,
    };
    let mut problems = BTreeMap::new();
    let mut add = |subject: &str, delay, step, text| {
        problems
            .entry(subject.to_owned())
            .or_insert((delay, Warning { step, text }));
    };
    for step in all {
        let (key, group, name) = (&step.key, &step.group, step.name());
        let (is_invalid, number) = (planner.invalid.contains_key(key), key.step.unwrap_or(0));
        match (&step.disposition, &step.problem) {
            _ if step.superseded && planner.older == Older::Unsupported && planner.series[&key.series].marked => {
                let text = "older steps are not protected until every node is upgraded".to_owned();
                add("~~~", WarningDelay::Idle, 0, text);
            }
            _ if step.superseded => {}
            // Omit the step's name, so that the warning is not repeated for every step.
            (Some((Disposition::Accepted, reason)), _) => {
                let text = format!("the checkpoint is committed, but may be incomplete: {reason}");
                add("~~~", WarningDelay::None, 0, text);
            }
            (Some((Disposition::SetAside, reason)), _) => {
                let place = names::INCOMPLETE;
                let text = format!("{name} is stored in {place}, and will not be resumed from: {reason}");
                add(&key.series, WarningDelay::None, 0, text);
            }
            _ if group.files.is_empty()
                && group.temporary.is_empty()
                && (name.is_empty() || !key.is_loose() || planner.automatic) => {}
            _ if advancing.contains(&key.series) && !is_invalid && !gang.ended => {}
            (None, Some(Problem::Unfinished(reason))) => {
                let mut files = group.files.iter().chain(&group.temporary);
                let delay = match is_invalid {
                    true => WarningDelay::None,
                    false => delay(files.any(|file| file.age == Age::Writing)),
                };
                add(&key.series, delay, number, format!("{name} is not protected: {reason}"));
            }
            _ => {}
        }
    }
    if let Some(file) = contents.unfinished_files().find(|file| file.whole == Some(false)) {
        let state = if file.age <= Age::Open {
            "is still open for writing"
        } else {
            "is truncated"
        };
        let text = format!("{} is not protected: it {state}", file.path());
        add("~~", delay(file.age == Age::Writing), 0, text);
    }
    if let Some(text) = omission(listings, conflict, planner.older) {
        add("~", WarningDelay::None, 0, text);
    }
    problems
}

/// Describes an entry that checkpoints cannot preserve.
fn omission(listings: &[Listing], conflict: Option<&str>, older: Older) -> Option<String> {
    if let Some(path) = conflict {
        return Some(format!(
            "{path} is not protected: it is a file on one rank and a directory on another"
        ));
    }
    let lacks_links = older == Older::Unsupported;
    let item = group::items(listings).find(|item| match item.stat.kind {
        Kind::Link => lacks_links || (item.refers_to.is_none() && item.age == Age::Settled),
        kind => kind == Kind::Unsupported,
    })?;
    let links = if lacks_links { "symlinks, " } else { "" };
    Some(match (item.path(), &item.refers_to) {
        ("", Some(path)) => format!("{path} will be restored without its set-user-ID and set-group-ID bits"),
        ("", None) => {
            "older steps did not fit on this node's disk; `holdfast checkpoint download LEASE --all` has them \
                until the next checkpoints replace them"
                .to_owned()
        }
        (path, _) => format!("{path} is not protected: {links}special files are not copied"),
    })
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
