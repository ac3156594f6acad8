//! Arrays: one request that becomes a lease for each of its tasks.
//!
//! Stored as optional fields (see [`crate::fields`]): append members only, and skip them while unset.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use crate::gate::TaskId;
use crate::lease::EndReason;
use crate::workload::is_variable_name;

/// Maximum tasks per array. Every node keeps a record of each in memory.
pub const TASKS_MAX: u32 = 100_000;
/// Maximum index ranges, and maximum matrix values, so that the request fits in one log entry.
const PARTS_MAX: usize = 4_096;
/// Maximum variables per matrix.
const AXES_MAX: usize = 32;

/// The file beside a task's collected outputs that has its matrix variables. It is hidden, so that `*` omits it.
#[doc(hidden)]
pub const MATRIX_FILE: &str = ".matrix.json";

/// One variable of a matrix.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MatrixAxis {
    /// The environment variable.
    pub name: String,
    /// Its values.
    pub values: Vec<String>,
}

impl MatrixAxis {
    /// A variable with its values.
    #[must_use]
    pub fn new(name: String, values: Vec<String>) -> Self {
        Self { name, values }
    }
}

/// Every `step`th index from `first` to `last`.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct IndexRange {
    first: u32,
    last: u32,
    step: u32,
}

impl IndexRange {
    fn parse(text: &str) -> Result<Self, ArrayError> {
        let (range, step) = text.split_once(':').unwrap_or((text, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let [first, last, step] = [number(first)?, number(last)?, number(step)?];
        match (first <= last, step) {
            (false, _) => Err(ArrayError::Empty),
            (_, 0) => Err(ArrayError::Syntax),
            _ => Ok(Self { first, last, step }),
        }
    }

    fn count(&self) -> u64 {
        u64::from(self.last.saturating_sub(self.first) / self.step.max(1)) + 1
    }

    fn from(&self, start: u32) -> impl Iterator<Item = u32> + use<> {
        let step = self.step.max(1);
        let skipped = start.saturating_sub(self.first).div_ceil(step);
        (self.first..=self.last).step_by(step as usize).skip(skipped as usize)
    }
}

fn number(text: &str) -> Result<u32, ArrayError> {
    text.trim()
        .parse()
        .map_err(|error: std::num::ParseIntError| match error.kind() {
            std::num::IntErrorKind::PosOverflow => ArrayError::TooLarge,
            _ => ArrayError::Syntax,
        })
}

/// Why an array is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ArrayError {
    /// The indexes cannot be parsed.
    #[error("expected indexes such as 0-99, 1,3,7 or 0-20:5, optionally followed by a limit of at least 1 such as %8")]
    Syntax,
    /// It has no task.
    #[error("the range is empty; give the lower index first, as in 0-99")]
    Empty,
    /// See [`TASKS_MAX`].
    #[error("an array has at most {TASKS_MAX} tasks, with indexes up to {}", u32::MAX)]
    TooLarge,
    /// Its description is too long.
    #[error(
        "an array has at most {PARTS_MAX} separate ranges, and a matrix {AXES_MAX} variables and {PARTS_MAX} values"
    )]
    TooComplex,
    /// It has both indexes and a matrix.
    #[error("a matrix numbers its own tasks; combine it only with a limit such as %8, and add a variable for repeats")]
    Ambiguous,
    /// A variable of the matrix is invalid.
    #[error(
        "matrix variable {0:?} needs at least one value, and a unique name of letters, digits and _ without the prefix HOLDFAST_"
    )]
    Axis(String),
}

/// Narrows a rerun, which otherwise repeats every task that has not succeeded.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RerunTasks {
    /// Only these indexes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub indexes: Option<ArraySpec>,
    /// Only tasks that failed, and none that was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

impl RerunTasks {
    /// Whether it selects a task that has not succeeded. `end` is unset if the task never got a lease.
    #[must_use]
    pub fn selects(&self, index: u32, end: Option<EndReason>) -> bool {
        self.indexes.as_ref().is_none_or(|indexes| indexes.contains(index))
            && (!self.failed || end.is_some_and(|end| end != EndReason::Released))
    }
}

/// The tasks of an array.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArraySpec {
    /// Ascending and disjoint.
    ranges: Vec<IndexRange>,
    /// The last variable changes fastest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub matrix: Vec<MatrixAxis>,
    /// Maximum concurrent tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_max: Option<u32>,
}

impl ArraySpec {
    /// Parses Slurm's notation. With a matrix, `text` is empty or only a limit.
    ///
    /// # Errors
    /// When the array would be empty, ambiguous or past a limit.
    pub fn parse(text: &str, matrix: Vec<MatrixAxis>) -> Result<Self, ArrayError> {
        let text = text.replace(['[', ']'], "");
        let (indexes, limit) = text
            .split_once('%')
            .map_or((&*text, None), |(list, limit)| (list, Some(limit)));
        let ranges = match (indexes.trim(), matrix.is_empty()) {
            ("", true) if limit.is_some() => return Err(ArrayError::Syntax),
            ("", true) => return Err(ArrayError::Empty),
            ("", false) => vec![matrix_range(&matrix)],
            (indexes, true) => parse_ranges(indexes)?,
            (indexes, false) => Some(parse_ranges(indexes)?)
                .filter(|ranges| *ranges == [matrix_range(&matrix)])
                .ok_or(ArrayError::Ambiguous)?,
        };
        let running_max = limit.map(number).transpose()?;
        let spec = Self {
            ranges,
            matrix,
            running_max,
        };
        spec.check().map(|()| spec)
    }

    /// Checks its limits. The state machine relies on this, so a change needs a new cluster version.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn check(&self) -> Result<(), ArrayError> {
        let Self {
            ranges,
            matrix,
            running_max,
        } = self;
        let values: usize = matrix.iter().map(|axis| axis.values.len()).sum();
        if ranges.len().max(values) > PARTS_MAX || matrix.len() > AXES_MAX {
            return Err(ArrayError::TooComplex);
        }
        let mut names = BTreeSet::new();
        for MatrixAxis { name, values } in matrix {
            let has_valid_name = is_variable_name(name) && !name.starts_with("HOLDFAST_") && names.insert(name);
            if !has_valid_name || values.is_empty() || values.iter().any(|value| value.contains('\0')) {
                return Err(ArrayError::Axis(name.chars().take(64).collect()));
            }
        }
        let is_ordered = ranges.is_sorted_by(|one, next| one.last < next.first)
            && ranges.iter().all(|range| range.first <= range.last && range.step > 0);
        match self.count() {
            0 => Err(ArrayError::Empty),
            count if count > TASKS_MAX => Err(ArrayError::TooLarge),
            _ if !is_ordered || *running_max == Some(0) => Err(ArrayError::Syntax),
            _ if !matrix.is_empty() && *ranges != [matrix_range(matrix)] => Err(ArrayError::Ambiguous),
            _ => Ok(()),
        }
    }

    /// Returns the number of tasks.
    #[must_use]
    pub fn count(&self) -> u32 {
        u32::try_from(self.ranges.iter().map(IndexRange::count).sum::<u64>()).unwrap_or(u32::MAX)
    }

    /// Returns the indexes from `start` on, in ascending order.
    pub fn indexes_from(&self, start: u32) -> impl Iterator<Item = u32> {
        let first = self.ranges.partition_point(|range| range.last < start);
        self.ranges[first..].iter().flat_map(move |range| range.from(start))
    }

    /// Whether it has a task with this index.
    #[must_use]
    pub fn contains(&self, index: u32) -> bool {
        self.indexes_from(index).next() == Some(index)
    }

    /// Whether both describe the same tasks, whatever their limits.
    #[must_use]
    pub fn has_tasks_of(&self, other: &Self) -> bool {
        (&self.ranges, &self.matrix) == (&other.ranges, &other.matrix)
    }

    /// Returns a task's value of each matrix variable.
    #[must_use]
    pub fn variables(&self, index: u32) -> Vec<(String, String)> {
        let mut rest = index as usize;
        let mut chosen = Vec::from_iter(self.matrix.iter().rev().filter_map(|MatrixAxis { name, values }| {
            let value = &values[rest.checked_rem(values.len())?];
            rest /= values.len();
            Some((name.clone(), value.clone()))
        }));
        chosen.reverse();
        chosen
    }
}

/// Writes ascending indexes as `1-3,7`.
#[doc(hidden)]
#[must_use]
pub fn format_indexes(indexes: Vec<u32>) -> String {
    let ranges = indexes.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    let texts = ranges.map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        single => single[0].to_string(),
    });
    Vec::from_iter(texts).join(",")
}

/// Returns the index range with one task for each combination of the matrix's values.
fn matrix_range(matrix: &[MatrixAxis]) -> IndexRange {
    let count = matrix
        .iter()
        .map(|axis| axis.values.len())
        .fold(1, usize::saturating_mul);
    let last = u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    IndexRange {
        first: 0,
        last,
        step: 1,
    }
}

/// Parses a list of ranges into sorted, disjoint ones. Duplicate indexes count once.
fn parse_ranges(list: &str) -> Result<Vec<IndexRange>, ArrayError> {
    let (mut indexes, mut listed_count) = (BTreeSet::new(), 0);
    for part in list.strip_suffix(',').unwrap_or(list).split(',') {
        let range = IndexRange::parse(part)?;
        listed_count += range.count();
        // Bounds the cost of parsing, while allowing ranges to overlap.
        if listed_count > 2 * u64::from(TASKS_MAX) {
            return Err(ArrayError::TooLarge);
        }
        indexes.extend(range.from(0));
    }
    let (indexes, mut ranges) = (Vec::from_iter(indexes), Vec::new());
    let mut rest = &indexes[..];
    while let Some(&first) = rest.first() {
        let step = rest.get(1).map_or(1, |second| second - first);
        let steps = rest.windows(2).take_while(|pair| pair[1] - pair[0] == step).count();
        // `1,3` reads better than `1-3:2`.
        let (steps, step) = if steps == 1 && step > 1 { (0, 1) } else { (steps, step) };
        ranges.push(IndexRange {
            first,
            last: rest[steps],
            step,
        });
        rest = &rest[steps + 1..];
    }
    Ok(ranges)
}

impl fmt::Display for ArraySpec {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.ranges.iter().map(|&IndexRange { first, last, step }| match step {
            _ if first == last => first.to_string(),
            1 => format!("{first}-{last}"),
            _ => format!("{first}-{last}:{step}"),
        });
        out.write_str(&Vec::from_iter(parts).join(","))?;
        self.running_max.map_or(Ok(()), |limit| write!(out, "%{limit}"))
    }
}

/// An array's task counts and cost, across all its reruns.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ArrayProgress {
    /// All tasks: the sum of the next five.
    pub tasks: u32,
    /// Those that wait for their turn, for quota or for GPUs.
    pub waiting: u32,
    /// Those that have GPUs.
    pub running: u32,
    /// Those that exited with code 0.
    pub succeeded: u32,
    /// Those that failed, expired or reached the cap.
    pub failed: u32,
    /// Those that were released, or had not started when the array ended.
    pub cancelled: u32,
    /// The cost of all tasks' GPU time so far.
    pub cost_micros: u64,
}

#[cfg(test)]
mod tests;
