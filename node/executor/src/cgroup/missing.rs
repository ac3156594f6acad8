//! Format of the entries of `Group::missing` and `Isolation::missing`: `CONTROLLER[ SETTING]: CAUSE`.
//!
//! Both structs are released and pass between processes, so the text is the only place for the controller's name.

use std::fmt::Display;

/// Swap accounting, which can be missing although the memory controller works.
pub(crate) const SWAP: &str = "swap";

pub(crate) fn entry(subject: &str, cause: impl Display) -> String {
    format!("{subject}: {cause}")
}

/// Whether any entry is about `controller`.
pub(crate) fn includes(entries: &[String], controller: &str) -> bool {
    entries.iter().any(|entry| entry.starts_with(controller))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_start_with_their_controller() {
        let entries = [entry(SWAP, "absent"), entry("cpu limit", "no memory")];
        assert_eq!(entries, ["swap: absent", "cpu limit: no memory"]);
        assert!(includes(&entries, SWAP) && includes(&entries, "cpu"));
        assert!(!includes(&entries, "memory"));
    }
}
