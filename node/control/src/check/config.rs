//! The `[checks.NAME]` tables of the node's configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_base::duration;
use holdfast_proto::check::KERNEL;
use holdfast_proto::id::Name;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Keeps a node with 56 MIG instances within `RESULTS_MAX`.
const CHECKS_MAX: usize = 16;
/// CUDA can take tens of seconds to start on a large host without persistence mode.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(120);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Trigger {
    Fault,
    Stall,
    Maintenance,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Table {
    command: Option<String>,
    #[serde(deserialize_with = "span")]
    every: Option<Duration>,
    after: Vec<Trigger>,
    #[serde(deserialize_with = "span")]
    timeout: Option<Duration>,
    per_gpu: Option<bool>,
    enabled: Option<bool>,
}

fn span<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let span = duration::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    match Duration::from_millis(span.0) {
        span if (1..=366 * 86_400).contains(&span.as_secs()) => Ok(Some(span)),
        _ => Err(D::Error::custom("expected a duration from 1s to 366d")),
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) name: Name,
    /// `None` for the kernel check.
    pub(super) command: Option<String>,
    pub(super) every: Option<Duration>,
    pub(super) after: Vec<Trigger>,
    pub(super) timeout: Duration,
    pub(super) per_gpu: bool,
}

impl Check {
    fn new(name: Name, table: Table) -> Result<Self, String> {
        let is_kernel = name.as_str() == KERNEL;
        if is_kernel && (table.command.is_some() || table.per_gpu.is_some()) {
            return Err("the check `kernel` is built in, and takes no `command` or `per_gpu`".to_owned());
        }
        if !is_kernel && table.command.as_ref().is_none_or(|command| command.trim().is_empty()) {
            return Err(format!("the check `{name}` needs a `command`"));
        }
        if !is_kernel && table.every.is_none() && table.after.is_empty() {
            return Err(format!("the check `{name}` needs `every` or `after`"));
        }
        Ok(Self {
            name,
            command: table.command.as_deref().map(holdfast_base::text::with_lf),
            every: table.every,
            after: table.after,
            timeout: table
                .timeout
                .unwrap_or(if is_kernel { KERNEL_TIMEOUT } else { COMMAND_TIMEOUT }),
            per_gpu: table.per_gpu.unwrap_or(is_kernel),
        })
    }

    pub(super) fn is_kernel(&self) -> bool {
        self.command.is_none()
    }

    /// Hashes the settings that, if wrong, make healthy GPUs fail. A failed check reruns when the hash changes.
    pub(super) fn revision(&self) -> u32 {
        let text = |command| format!("{} {} {command}", self.timeout.as_millis(), self.per_gpu);
        self.command
            .as_ref()
            .map_or(0, |command| crc32c::crc32c(text(command).as_bytes()))
    }
}

/// The enabled checks, with the kernel check first.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "BTreeMap<Name, Table>")]
pub struct Config(pub(super) Vec<Check>);

impl TryFrom<BTreeMap<Name, Table>> for Config {
    type Error = String;

    fn try_from(mut tables: BTreeMap<Name, Table>) -> Result<Self, String> {
        tables.entry(KERNEL.parse().expect("a valid name")).or_default();
        tables.retain(|_, table| table.enabled != Some(false));
        if tables.len() > CHECKS_MAX {
            return Err(format!("a node runs at most {CHECKS_MAX} checks"));
        }
        let checks = tables.into_iter().map(|(name, table)| Check::new(name, table));
        let mut checks = checks.collect::<Result<Vec<_>, _>>()?;
        checks.sort_by_key(|check| !check.is_kernel());
        Ok(Self(checks))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self::try_from(BTreeMap::new()).expect("the kernel check's defaults are valid")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_tables_are_rejected_with_a_reason() {
        for (tables, message) in [
            (r#"{"a":{"every":"1d"}}"#, "`a` needs a `command`"),
            (r#"{"a":{"command":"x"}}"#, "`a` needs `every` or `after`"),
            (r#"{"a":{"command":"x","every":"1ms"}}"#, "from 1s"),
            (r#"{"a":{"command":"x","after":["lunch"]}}"#, "`stall`"),
            (r#"{"../a":{"command":"x","every":"1d"}}"#, "a name"),
            (r#"{"kernel":{"command":"x"}}"#, "built in"),
        ] {
            let error = serde_json::from_str::<Config>(tables).expect_err(tables).to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
