//! What the cluster records about a job that was submitted with Slurm's commands.
//!
//! Stored as an optional field (see [`crate::fields`]): append members only, and skip them while unset.

use serde::{Deserialize, Serialize};

use crate::id::Name;
use crate::limits::NAME_BYTES_MAX;

/// Slurm's commands that `holdfast slurm` provides.
pub const COMMANDS: [&str; 8] = [
    "sacct", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun",
];
/// The hidden verb of `holdfast slurm` that runs on each node of such a job.
pub const AGENT: &str = "agent";
/// Holds the key by which the ranks of one lease recognise each other.
pub const KEY_VARIABLE: &str = "HOLDFAST_MPI_KEY";
/// Holds the directory of Slurm's commands, and of a script named [`AGENT_PROGRAM`].
pub const PROGRAMS_VARIABLE: &str = "HOLDFAST_SLURM_PROGRAMS";
/// Runs the [`AGENT`] verb.
pub const AGENT_PROGRAM: &str = "holdfast-slurm-agent";
/// Holds a directory that is private to one rank of one attempt.
pub const DIRECTORY_VARIABLE: &str = "HOLDFAST_SLURM_DIR";
/// Holds a [`SlurmRank`], as JSON.
pub const RANK_VARIABLE: &str = "HOLDFAST_SLURM_RANK";
/// Appears beside the notice file before a stop after which the lease is placed again.
pub const REQUEUED_FILE: &str = "requeued";
/// The partition of all GPU models, in a cluster that has several.
pub const ANY_PARTITION: &str = "all";
/// Maximum number of partition aliases, and of models in one.
pub const PARTITIONS_MAX: usize = 256;

/// Returns the command that a program's path names, if it is a link under one of Slurm's names.
#[doc(hidden)]
#[must_use]
pub fn command_of(program: &std::ffi::OsStr) -> Option<&'static str> {
    let stem = std::path::Path::new(program).file_stem()?;
    COMMANDS.into_iter().find(|name| stem == *name)
}

/// A job as Slurm's commands show it. Its script and environment are in the lease's secret environment.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SlurmJob {
    /// Any text, unlike a lease's name.
    pub name: String,
    /// A GPU model or an alias.
    pub partition: String,
    /// The submitter's login name, which is not verified.
    pub user: String,
    /// The working directory.
    pub directory: String,
    /// The pattern of the output file's name; empty for an interactive job.
    pub output: String,
    /// The same for standard error, if it has its own file.
    pub error: String,
    /// The same for standard input, if it has any.
    pub input: String,
    /// The text of `--comment`.
    pub comment: String,
    /// The number of Slurm tasks, which are processes, on all nodes.
    pub tasks: u32,
    /// The CPUs of all tasks.
    pub cpus: u32,
    /// The memory of each node, if it was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// The only nodes that it may run on; any if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodelist: Vec<Name>,
    /// The nodes that it may not run on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<Name>,
}

impl SlurmJob {
    /// Whether it may run on the node of this name.
    #[must_use]
    pub fn accepts(&self, node: &Name) -> bool {
        (self.nodelist.is_empty() || self.nodelist.contains(node)) && !self.exclude.contains(node)
    }

    /// Returns all its text.
    #[must_use]
    pub fn texts(&self) -> [&str; 8] {
        [
            &self.name,
            &self.partition,
            &self.user,
            &self.directory,
            &self.output,
            &self.error,
            &self.input,
            &self.comment,
        ]
    }
}

/// What a node tells the agent of one rank.
#[doc(hidden)]
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SlurmRank {
    /// The name by which all ranks reach this one.
    pub node: String,
    /// The whole cores that it may use.
    pub cores: u32,
    /// How often the job has started before.
    pub restarts: u32,
    pub duration_ms: u64,
}

/// Returns the name that stands for a job name or an account, which may be any text. It leaves room for a task's index.
#[must_use]
pub fn name_for(text: &str) -> Option<Name> {
    let is_kept = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let replaced = String::from_iter(text.chars().map(|c| if is_kept(c) { c } else { '-' }));
    let trimmed = replaced.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let short = &trimmed[..trimmed.len().min(NAME_BYTES_MAX - "_4294967295".len())];
    short
        .trim_end_matches(|c: char| !c.is_ascii_alphanumeric())
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_becomes_a_name_or_none() {
        for (text, name) in [
            ("train.sh", Some("train.sh")),
            ("six@gpu", Some("six-gpu")),
            ("_a b/", Some("a-b")),
            ("训练", None),
        ] {
            assert_eq!(name_for(text).as_ref().map(Name::as_str), name);
        }
        assert_eq!(name_for(&"x".repeat(200)).unwrap().as_str().len(), 52);
    }
}
