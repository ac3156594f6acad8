//! Node labels, such as `cooling=liquid`.
//!
//! A node reports the labels in its configuration, and leases select nodes by them. Operators choose the keys and
//! values. A node has at most one value per key.

use std::fmt;
use std::str::FromStr;

use crate::id::{Name, ParseIdError};

/// The cluster version that introduced labels.
pub const LEVEL: u32 = crate::version::LABELS;

/// Maximum labels per node, and per node selector.
pub const LABELS_MAX: usize = 32;

/// One label; `interconnect=nvlink` in text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Label {
    /// The key, such as `interconnect`.
    pub key: Name,
    /// The value, such as `nvlink`.
    pub value: Name,
}

impl fmt::Display for Label {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}={}", self.key, self.value)
    }
}

impl FromStr for Label {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let printable = |c: char| if c.is_control() { '\u{fffd}' } else { c };
        let invalid = || ParseIdError {
            what: "a label such as cooling=liquid: two names of letters, digits, `_`, `-` and `.`",
            text: text.chars().take(64).map(printable).collect(),
        };
        let (key, value) = text.split_once('=').ok_or_else(invalid)?;
        Ok(Self {
            key: key.parse().map_err(|_| invalid())?,
            value: value.parse().map_err(|_| invalid())?,
        })
    }
}
text_serde!(Label);

/// Whether a node's labels include all the required ones.
#[must_use]
pub fn has_all(labels: &[Label], required: &[Label]) -> bool {
    required.iter().all(|label| labels.contains(label))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_round_trip_through_text() {
        let label: Label = "cooling=liquid".parse().expect("a label");
        assert_eq!((label.key.as_str(), label.value.as_str()), ("cooling", "liquid"));
        assert_eq!(label.to_string(), "cooling=liquid");
        for text in ["cuda=12.4", "rack=R7", "机房=北京"] {
            assert_eq!(text.parse::<Label>().expect("a label").to_string(), text);
        }
        for text in ["", "cooling", "cooling=", "=liquid", "cooling=a=b", "a=b c"] {
            assert!(text.parse::<Label>().is_err(), "{text}");
        }
    }
}
