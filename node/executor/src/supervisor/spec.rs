//! The spec file, which describes one run to its supervisor.
//!
//! The daemon writes it to the run's directory before the launch, and it never changes. Deadlines are updated through
//! the control socket.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::cgroup::spec::{GroupChoice, GroupLimits};

/// How a workload is fenced when the node lease expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeadlinePolicy {
    /// Freeze it, preserving its memory. The default for stateful workloads.
    Freeze,
    /// Kill it immediately. A grace period could overlap with its start on another node.
    Stop,
    /// Keep it running. For stateless instances that may safely run twice.
    Keep,
}

/// Whether the workload gets its own PID namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NamespaceChoice {
    /// Directly when permitted, else inside a user namespace, else none.
    #[default]
    Auto,
    /// None: the supervisor is a subreaper and scans its descendants.
    Off,
}

/// Output retention. Disk use is bounded by `segment_bytes` × `segments`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputLimits {
    /// A segment file is closed when it reaches this size.
    pub segment_bytes: u64,
    /// Files kept, the open one included. At least 1.
    pub segments: u32,
}

impl Default for OutputLimits {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            segments: 4,
        }
    }
}

/// One attempt of one lease on this node, as the supervisor needs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spec {
    /// The file format version.
    pub version: u32,
    /// Names the attempt, for example `1-42-e3-a1`. Also the name of its cgroup: letters, digits, `-`, `_` and `.`.
    pub run: String,
    /// The cgroup under which this node keeps its leases, one path component.
    pub group_root: String,
    /// The program and its arguments; never empty.
    pub argv: Vec<String>,
    /// The workload's complete environment. Nothing is inherited from the daemon.
    pub env: BTreeMap<String, String>,
    /// The working directory. Defaults to `work` in the run's directory.
    pub cwd: Option<PathBuf>,
    /// How the workload is fenced at the deadline.
    pub policy: DeadlinePolicy,
    /// The node lease's deadline at the time of writing, on the boot clock.
    pub deadline_boot_ms: u64,
    /// When the lease expires or runs out of money, on the boot clock. Applies under every policy.
    pub run_until_boot_ms: Option<u64>,
    /// A workload that stays frozen for longer is killed.
    pub freeze_max_ms: u64,
    /// The freeze timeout (`STOP_BOUND_MS`). A workload that is not frozen by then is killed.
    pub freeze_bound_ms: u64,
    /// Time between SIGTERM and SIGKILL when the lease expires or the host shuts down.
    pub grace_ms: u64,
    /// How much output is kept.
    pub output: OutputLimits,
    /// Resource limits.
    pub limits: GroupLimits,
    /// Which cgroup interface to use.
    pub group: GroupChoice,
    /// Whether to use a PID namespace.
    pub namespace: NamespaceChoice,
}

/// Why a spec is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The format version is unsupported.
    #[error("spec has version {0}, this supervisor reads version {SPEC_VERSION}")]
    Version(u32),
    /// The name could escape the cgroup root or the executor's directory.
    #[error("name {0:?} is empty, too long or contains characters other than letters, digits, '-', '_' and '.'")]
    Name(String),
    /// There is nothing to run.
    #[error("the command is empty")]
    EmptyCommand,
    /// The kernel would truncate a value at a NUL byte.
    #[error("{0} contains a NUL byte")]
    Nul(&'static str),
    /// An environment variable's name is empty or contains `=` or NUL.
    #[error("environment variable name {0:?} is not valid")]
    EnvName(String),
}

/// The spec format version that this build writes and reads.
pub const SPEC_VERSION: u32 = 1;

/// Longest run or root name, well below NAME_MAX and leaving room for suffixes.
const NAME_MAX: usize = 120;

impl Spec {
    /// Whether it is a lease without GPUs. The daemon sets this variable, and a tenant cannot override it.
    pub(crate) fn is_cpu_only(&self) -> bool {
        self.env.get("HOLDFAST_LOCAL_DEVICES").is_some_and(|count| count == "0")
    }

    /// Creates a spec with the defaults: the freeze policy, at most 10 minutes frozen, a 250 ms freeze timeout and a 30
    /// s grace period.
    pub fn new(
        run: impl Into<String>,
        group_root: impl Into<String>,
        argv: Vec<String>,
        deadline_boot_ms: u64,
    ) -> Self {
        Self {
            version: SPEC_VERSION,
            run: run.into(),
            group_root: group_root.into(),
            argv,
            env: BTreeMap::new(),
            cwd: None,
            policy: DeadlinePolicy::Freeze,
            deadline_boot_ms,
            run_until_boot_ms: None,
            freeze_max_ms: 600_000,
            freeze_bound_ms: 250,
            grace_ms: 30_000,
            output: OutputLimits::default(),
            limits: GroupLimits::default(),
            group: GroupChoice::Auto,
            namespace: NamespaceChoice::Auto,
        }
    }

    /// Rejects a spec that could not be executed exactly as written.
    pub fn validate(&self) -> Result<(), SpecError> {
        if self.version != SPEC_VERSION {
            return Err(SpecError::Version(self.version));
        }
        for name in [&self.run, &self.group_root] {
            if !is_plain_name(name) {
                return Err(SpecError::Name(name.clone()));
            }
        }
        if self.argv.first().is_none_or(String::is_empty) {
            return Err(SpecError::EmptyCommand);
        }
        if self.argv.iter().any(|argument| argument.contains('\0')) {
            return Err(SpecError::Nul("the command"));
        }
        for (name, value) in &self.env {
            if name.is_empty() || name.contains('=') || name.contains('\0') {
                return Err(SpecError::EnvName(name.clone()));
            }
            if value.contains('\0') {
                return Err(SpecError::Nul("the environment"));
            }
        }
        Ok(())
    }
}

/// Whether a name is a single, safe path component.
fn is_plain_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(plain) && !name.starts_with('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_rejects_bad_versions_names_commands_and_variables() {
        let good = Spec::new("1-42-e3-a1", "holdfast-7f", vec!["true".into()], 1);
        assert_eq!(good.validate(), Ok(()));
        let check = |change: fn(&mut Spec), expected: SpecError| {
            let mut spec = good.clone();
            change(&mut spec);
            assert_eq!(spec.validate(), Err(expected));
        };
        check(|spec| spec.version = 2, SpecError::Version(2));
        check(|spec| spec.run = "../x".into(), SpecError::Name("../x".into()));
        check(|spec| spec.run = String::new(), SpecError::Name(String::new()));
        check(|spec| spec.group_root = "..".into(), SpecError::Name("..".into()));
        check(|spec| spec.argv.clear(), SpecError::EmptyCommand);
        check(|spec| spec.argv = vec![String::new()], SpecError::EmptyCommand);
        check(|spec| spec.argv.push("a\0b".into()), SpecError::Nul("the command"));
        check(
            |spec| drop(spec.env.insert("A=B".into(), "1".into())),
            SpecError::EnvName("A=B".into()),
        );
        check(
            |spec| drop(spec.env.insert("A".into(), "\0".into())),
            SpecError::Nul("the environment"),
        );
    }

    #[test]
    fn spec_round_trips_and_rejects_unknown_keys() {
        let spec = Spec::new("1-42-e3-a1", "holdfast-7f", vec!["true".into()], 1);
        let text = serde_json::to_string(&spec).expect("spec serializes");
        assert_eq!(serde_json::from_str::<Spec>(&text).expect("spec deserializes"), spec);
        assert!(serde_json::from_str::<Spec>(&text.replacen("version", "versiom", 1)).is_err());
    }
}
