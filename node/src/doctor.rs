//! The checks behind `holdfast doctor`.
//!
//! Each module reads facts about the machine and evaluates them in pure functions. A probe that fails becomes a result,
//! so it never hides the other checks.

pub(crate) mod cluster;
pub(crate) mod containers;
pub(crate) mod driver;
pub(crate) mod framework;
pub(crate) mod gpu;
pub(crate) mod host;
pub(crate) mod node;
pub(crate) mod peers;
pub(crate) mod protection;
pub(crate) mod rdma;
mod tools;

use serde::Serialize;

/// Ordered by severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Skipped,
    Ok,
    Warning,
    Error,
}

/// One line of the report.
#[derive(Debug, Serialize)]
pub(crate) struct Check {
    pub(crate) name: &'static str,
    pub(crate) status: Status,
    pub(crate) detail: String,
    /// Present for a warning or an error.
    pub(crate) fix: Option<String>,
}

impl Check {
    fn ok(name: &'static str, detail: impl Into<String>) -> Self {
        Self {
            name,
            status: Status::Ok,
            detail: detail.into(),
            fix: None,
        }
    }

    fn skipped(name: &'static str, reason: impl Into<String>) -> Self {
        Self {
            status: Status::Skipped,
            ..Self::ok(name, reason)
        }
    }

    fn warning(name: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            status: Status::Warning,
            fix: Some(fix.into()),
            ..Self::ok(name, detail)
        }
    }

    fn error(name: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            status: Status::Error,
            ..Self::warning(name, detail, fix)
        }
    }

    /// Compares a version such as `2.1.0a0+git7bcf7da` with the oldest supported one.
    fn version(name: &'static str, version: &str, minimum: (u32, u32), fix: &str) -> Self {
        let (major, minor) = minimum;
        match major_minor(version) {
            Some(found) if found >= minimum => Self::ok(name, version),
            Some(_) => Self::error(name, format!("{version} is older than {major}.{minor}"), fix),
            None => Self::warning(
                name,
                format!("cannot compare version {version:?} with {major}.{minor}"),
                fix,
            ),
        }
    }
}

fn major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    pub(super) fn assert_check(check: &Check, status: Status, detail: &str) {
        assert!(
            check.status == status && check.detail.contains(detail),
            "expected {status:?} {detail:?}: {check:?}"
        );
    }

    #[test]
    fn versions_compare_as_numbers() {
        for (version, status) in [
            ("2.13.0", Status::Ok),
            ("2.13rc1", Status::Ok),
            ("2.16.0a0+git7bcf7da", Status::Ok),
            ("10.0", Status::Ok),
            ("2.9.3", Status::Error),
            ("1.15.5", Status::Error),
            ("unknown", Status::Warning),
            ("", Status::Warning),
        ] {
            assert_check(&Check::version("test", version, (2, 13), "upgrade"), status, version);
        }
    }
}
