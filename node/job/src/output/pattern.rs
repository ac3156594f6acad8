//! Outputs that are shell patterns, such as `out/*.pt`.

use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobMatcher};
use holdfast_proto::job::relative_parts;

/// The daemon compiles each leading part of a pattern, so a longer path is a plain one.
const PARTS_MAX: usize = 16;

/// Selects entries below a directory.
pub(super) struct Pattern {
    /// The components before the first wildcard.
    pub(super) root: String,
    /// A matcher for each leading part of the pattern, and last the whole.
    prefixes: Vec<GlobMatcher>,
}

impl Pattern {
    /// `None` for a plain path, and for one that is no valid pattern.
    pub(super) fn of(path: &str) -> Option<Self> {
        let parts = relative_parts(path).filter(|parts| parts.len() <= PARTS_MAX)?;
        let first = parts.iter().position(|part| part.contains(['*', '?', '[', '{']))?;
        let matcher = |count| {
            let glob = GlobBuilder::new(&parts[..count].join("/"))
                .literal_separator(true)
                .build();
            Some(glob.ok()?.compile_matcher())
        };
        Some(Self {
            root: if first == 0 {
                ".".to_owned()
            } else {
                parts[..first].join("/")
            },
            prefixes: (1..=parts.len()).map(matcher).collect::<Option<_>>()?,
        })
    }

    /// Whether an entry matches, or is inside a directory that does.
    pub(super) fn matches(&self, path: &Path) -> bool {
        let whole = self.prefixes.last();
        whole.is_some_and(|whole| {
            path.ancestors()
                .any(|path| path != PathBuf::new() && whole.is_match(path))
        })
    }

    /// Whether a directory may contain matches.
    pub(super) fn leads_through(&self, directory: &Path) -> bool {
        self.prefixes.iter().any(|prefix| prefix.is_match(directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_a_shell() {
        for (pattern, root, matching, other) in [
            ("out/*.pt", "out", "out/a.pt", "out/old/a.pt"),
            ("./*.csv", ".", "a.csv", "data/a.csv"),
            ("runs/**/best.pt", "runs", "runs/a/b/best.pt", "runs/a/last.pt"),
            ("step-[0-9]?", ".", "step-10/model.pt", "step-x0"),
        ] {
            let pattern = Pattern::of(pattern).unwrap();
            assert_eq!(pattern.root, root);
            assert!(pattern.matches(matching.as_ref()) && !pattern.matches(other.as_ref()));
        }
        assert!(Pattern::of("out/a.pt").is_none() && Pattern::of("out/[").is_none());
        assert!(Pattern::of("{a,b}.pt").is_some() && Pattern::of(&"*/".repeat(600)).is_none());
    }
}
