//! Finds the newest save that the last checkpoint lacks. It triggers the next checkpoint and gives it its name.

use holdfast_proto::checkpoint::SaveSource;

use super::GroupStatus;
use super::contents::Contents;
use super::framework::Proof;
use super::group::Item;
use super::series::check_rewrites;
use crate::names;
use crate::platform::Kind;
use crate::scan::{Age, Saved};

/// How a checkpoint is numbered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The step number in the name of the new file or directory.
    Named(u64),
    /// The previous checkpoint's number, because a job would still resume from the same save.
    Same,
    /// As `Same` if the previous checkpoint has a save, because only files in use have changed. Otherwise as `Next`.
    Unsaved,
    /// The previous number plus one.
    Next,
}

/// How likely a job is to resume from a file or a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    /// A file that is written once.
    Result,
    /// A file that is written again and again, or has a step in its name.
    Repeated,
    /// Weights, or a step with a marker.
    State,
}

fn weight_of(step: &GroupStatus<'_>, file: &Item<'_>) -> Weight {
    let is_marked = step.proof > Proof::Plain && !step.group.has_weights();
    if is_marked || (names::is_weights(file.path()) && !names::is_pointer(file.name())) {
        Weight::State
    } else if file.saved == Saved::Outdated || !step.key.is_loose() {
        Weight::Repeated
    } else {
        Weight::Result
    }
}

/// The closed files of a group that a checkpoint would have as they are.
fn closed<'a, 'b>(step: &'b GroupStatus<'a>, contents: &'b Contents<'a>) -> impl Iterator<Item = &'b Item<'a>> + Clone {
    let loose = step.group.others.iter().filter(|_| step.key.is_loose());
    let files = step.group.files.iter().chain(loose);
    files
        .filter(|file| file.stat.kind == Kind::File && !file.incidental && file.age > Age::Open && contents.keeps(file))
}

fn has_state(step: &GroupStatus<'_>, contents: &Contents<'_>) -> bool {
    closed(step, contents).any(|file| weight_of(step, file) == Weight::State)
}

pub(super) struct Save<'a, 'b> {
    step: &'b GroupStatus<'a>,
    pub(super) weight: Weight,
    /// The new files of that weight.
    pub(super) files: Vec<Item<'a>>,
}

impl<'a, 'b> Save<'a, 'b> {
    /// Returns the weightiest new save, preferably a complete one.
    pub(super) fn newest(all: &'b [GroupStatus<'a>], contents: &Contents<'a>, automatic: bool) -> Option<Self> {
        let of = |step: &'b GroupStatus<'a>| {
            let new = closed(step, contents).filter(|file| file.is_new());
            // Files in a stream of weights never settle together, and must not hold up a save beside them.
            let rank = |file: &Item<'_>| {
                (
                    weight_of(step, file),
                    step.key.is_loose() && file.saved == Saved::Outdated,
                    step.key.is_loose() && file.is_state(1),
                )
            };
            let top = new.clone().map(rank).max()?;
            let files = new.filter(|file| rank(file) == top).copied().collect();
            // Without a new checkpoint for it, a declaration would never be answered.
            let weight = if step.proof == Proof::Declared || !automatic {
                Weight::State
            } else {
                top.0
            };
            Some(Self { step, weight, files })
        };
        let finished = all.iter().filter(|step| !step.has_evidence());
        finished.filter_map(of).max_by_key(|save| {
            let key = &save.step.key;
            (save.weight, save.is_complete(), key.order(), key.directory.is_some())
        })
    }

    /// Whether it only adds lesser files, such as an evaluation, to a step that has weights.
    pub(super) fn is_addition(&self, contents: &Contents<'a>) -> bool {
        self.step.group.has_weights() && has_state(self.step, contents) && !self.files.iter().any(Item::is_weights)
    }

    pub(super) fn is_complete(&self) -> bool {
        let has_settled = || {
            let others = self.step.group.others.iter().filter(|file| !file.incidental);
            self.files.iter().all(|file| file.age == Age::Settled)
                && (self.weight == Weight::State || check_rewrites(others).is_ok())
        };
        self.step.problem.is_none() && (!self.step.key.is_loose() || has_settled())
    }

    /// Numbers and names a checkpoint.
    pub(super) fn identify(
        save: Option<&Self>,
        all: &'b [GroupStatus<'a>],
        contents: &Contents<'a>,
    ) -> (Step, &'b str, Option<SaveSource>) {
        let finished = || all.iter().filter(|step| !step.has_evidence() && !step.superseded);
        // An unfinished save stands for the last finished one.
        let was_saved = |step: &GroupStatus<'_>| {
            let mut files = step.group.files.iter().chain(&step.group.deleted);
            step.is_unfinished() && files.any(|file| file.saved != Saved::Never)
        };
        let has_save = finished().any(|step| has_state(step, contents)) || all.iter().any(was_saved);
        let Some(save) = save else {
            let changed = contents
                .kept_files()
                .max_by_key(|file| (file.is_new(), file.stat.bytes));
            let step = if has_save { Step::Same } else { Step::Unsaved };
            return (step, changed.map_or("files", Item::path), None);
        };
        // A scan may have missed the save's completion until a later one had begun.
        let is_later = |step: &&GroupStatus<'_>| step.key.series == save.step.key.series && step.group.is_new();
        let named = finished()
            .find(is_later)
            .filter(|_| save.step.superseded)
            .unwrap_or(save.step);
        let has_steps = || finished().any(|step| step.key.step.is_some() && has_state(step, contents));
        let step = match named.key.step {
            _ if named.superseded => Step::Same,
            _ if save.weight < Weight::State && has_save && !has_state(named, contents) => Step::Same,
            Some(step) => Step::Named(step),
            None if has_steps() || (save.weight < Weight::State && has_save) => Step::Same,
            None => Step::Next,
        };
        let source = match named.proof {
            Proof::Declared => Some(SaveSource::Declared),
            Proof::Marker | Proof::Barrier => Some(SaveSource::Marked),
            Proof::Plain => (save.weight > Weight::Result).then_some(SaveSource::Inferred),
        };
        let largest = save
            .files
            .iter()
            .max_by_key(|file| (file.stat.bytes, file.stat.modified_ns));
        let name = match named.key.is_loose() {
            true => largest.map_or("", Item::path),
            false => named.name(),
        };
        (step, name, source)
    }
}
