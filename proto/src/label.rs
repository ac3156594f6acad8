//! Labels of nodes: what operators say of their machines beyond zone and devices, such as `cooling=liquid`.
//!
//! A node declares its own, from its configuration; a lease may ask for some. Keys and values are whatever operators name.
//! The rule: a key has one value on a node, and a cluster takes labels only at [`LEVEL`], when every replica knows them.

use std::fmt;
use std::str::FromStr;

use crate::id::{Name, ParseIdError};

/// Level of the machine's rules from which on nodes have labels.
pub const LEVEL: u32 = crate::version::LABELS;

/// Most labels of one node, and most that one lease asks for.
pub const LABELS_MAX: usize = 32;

/// One label; `interconnect=nvlink` in text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Label {
    /// What is said of the node.
    pub key: Name,
    /// How it is there.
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
        let plain = |c: char| if c.is_control() { '\u{fffd}' } else { c };
        let wrong = || ParseIdError {
            what: "a label such as cooling=liquid: two names of letters, digits, `_`, `-` and `.`",
            text: text.chars().take(64).map(plain).collect(),
        };
        let (key, value) = text.split_once('=').ok_or_else(wrong)?;
        Ok(Self {
            key: key.parse().map_err(|_| wrong())?,
            value: value.parse().map_err(|_| wrong())?,
        })
    }
}
text_serde!(Label);

/// Reports whether a node with these labels has all that are asked for.
#[must_use]
pub fn has_all(has: &[Label], asked: &[Label]) -> bool {
    asked.iter().all(|label| has.contains(label))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_read_back_as_they_are_written() {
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
