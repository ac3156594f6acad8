//! What happens to a job as its time runs out, and when it is interrupted.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::time::Span;

/// What follows a preemption, a drain or the loss of a node. By default, a job restarts with the time that it has left.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Restart {
    /// Each start gets the whole duration, as after a requeue in Slurm.
    Requeue,
    /// The job ends.
    Never,
}

/// Linux's signals from number 1 on, on both of the architectures that nodes run on.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];

/// A signal, by its number on Linux. In JSON it is a name such as `USR1`.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(value_type = String))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Signal(u8);

impl Signal {
    /// SIGUSR1.
    pub const USR1: Self = Self(10);

    /// Returns its number.
    #[must_use]
    pub fn number(self) -> i32 {
        self.0.into()
    }
}

impl FromStr for Signal {
    type Err = String;

    /// Accepts `USR1`, `sigusr1` and `10`.
    fn from_str(text: &str) -> Result<Self, String> {
        let upper = text.trim().to_ascii_uppercase();
        let name = upper.strip_prefix("SIG").unwrap_or(&upper);
        let mut known = (1..).zip(SIGNALS);
        let found = known.find(|(number, known): &(u8, _)| *known == name || name.parse() == Ok(*number));
        found
            .map(|(number, _)| Self(number))
            .ok_or_else(|| "expected a signal such as USR1 or 10".to_owned())
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(SIGNALS[usize::from(self.0) - 1])
    }
}

impl TryFrom<String> for Signal {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Signal> for String {
    fn from(signal: Signal) -> Self {
        signal.to_string()
    }
}

/// A signal that warns each rank's main process before its lease expires.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExpirySignal {
    /// The signal.
    pub signal: Signal,
    /// How long before the expiry it is sent.
    pub before_ms: u64,
}

impl ExpirySignal {
    /// Sends `signal` this long `before` the expiry.
    #[must_use]
    pub fn new(signal: Signal, before: Span) -> Self {
        let before_ms = before.0;
        Self { signal, before_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_parse_by_name_or_number() {
        for text in ["USR2", "sigusr2", " 12"] {
            let signal: Signal = text.parse().unwrap();
            assert_eq!((signal.number(), signal.to_string().as_str()), (12, "USR2"));
        }
        assert!(
            ["", "0", "32", "SIG", "USR3"]
                .iter()
                .all(|text| text.parse::<Signal>().is_err())
        );
    }
}
