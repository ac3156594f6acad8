//! The release and commit of this program, and of the daemons that nodes run.

use std::sync::OnceLock;

/// The version of this build.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");
/// Stands for the release of a node that has not reported one.
pub const UNKNOWN: &str = "unknown";

/// The first three releases all report 0.1.0 and no commit. The highest cluster version of each tells them apart.
const UNNUMBERED: [(&str, &str); 3] = [("8", "0.1.0"), ("17", "0.2.0"), ("24", "0.3.0")];

static COMMIT: OnceLock<Option<&str>> = OnceLock::new();

/// Records this program's commit. Only `main` knows it, so that a new commit recompiles no library.
pub fn set_commit(commit: Option<&'static str>) {
    COMMIT.get_or_init(|| commit);
}

fn commit() -> Option<&'static str> {
    COMMIT.get().copied().flatten()
}

/// Describes this program, as in `0.4.0 (1a2b3c4d5)`.
pub fn current() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| describe(NUMBER, commit()))
}

/// Formats a release and its commit.
pub fn describe(release: &str, commit: Option<&str>) -> String {
    commit.map_or_else(|| release.to_owned(), |commit| format!("{release} ({commit})"))
}

/// Builds the version in this node's inventory, as in `0.4.0+rules.25.commit.1a2b3c4d5`.
///
/// Nodes of every release store it as it is, and read only the word after `rules`.
pub fn inventory_version(cluster_version: u32, simulated: bool) -> String {
    let commit = commit().map(|commit| format!(".commit.{commit}")).unwrap_or_default();
    let simulate = if simulated { ".simulate" } else { "" };
    format!("{NUMBER}+rules.{cluster_version}{commit}{simulate}")
}

/// Returns the release and the commit that the version in an inventory stands for.
pub fn parse(version: &str) -> (&str, Option<&str>) {
    let (number, build) = version.split_once('+').unwrap_or((version, ""));
    let value = |key: &str| build.split('.').skip_while(|word| *word != key).nth(1);
    match (number, value("commit")) {
        ("0.1.0", None) => {
            let known = UNNUMBERED.iter().find(|(rules, _)| Some(*rules) == value("rules"));
            (known.map_or(UNKNOWN, |(_, release)| release), None)
        }
        reported => reported,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inventorys_version_names_a_release() {
        for (version, expected) in [
            ("0.1.0+rules.8", "0.1.0"),
            ("0.1.0+rules.17.simulate", "0.2.0"),
            ("0.1.0+rules.24", "0.3.0"),
            // With `--hold-upgrade`, a node reports the cluster's version instead of its own.
            ("0.1.0+rules.1", "unknown"),
            ("0.4.0+rules.17", "0.4.0"),
            ("0.4.0+rules.24.commit.1a2b3c4d5.simulate", "0.4.0 (1a2b3c4d5)"),
            ("0.5.0-rc.1+rules.26.commit.012345678", "0.5.0-rc.1 (012345678)"),
        ] {
            let (release, commit) = parse(version);
            assert_eq!(describe(release, commit), expected, "{version}");
        }
    }

    #[test]
    fn the_python_client_has_the_same_version() {
        let manifest = include_str!("../python/pyproject.toml");
        let version = manifest.lines().find_map(|line| line.strip_prefix("version = "));
        assert_eq!(version, Some(&*format!("\"{NUMBER}\"")));
    }
}
