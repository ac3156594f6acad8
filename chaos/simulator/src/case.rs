//! Case files: all inputs of a simulation run, saved for replay and shrinking.
//!
//! A case records its format version and trace hash, so a replay that diverges from the original run is detected.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::fault::{Plan, PlanError};
use crate::mutant::Mutant;
use crate::report::Report;
use crate::world::{self, Options};

/// The only supported case file format.
pub const FORMAT: u32 = 1;

const REPLICAS_MAX: u8 = 9;
const CLIENTS_MAX: u64 = 64;

/// Returns whether `replicas` is a supported cluster size: 3, 5, 7 or 9. Fewer than three tolerate no failure.
#[must_use]
pub fn is_valid_replica_count(replicas: u8) -> bool {
    (3..=REPLICAS_MAX).contains(&replicas) && !replicas.is_multiple_of(2)
}

/// The inputs and result of one run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Case {
    /// Format of this file: [`FORMAT`].
    pub format: u32,
    /// Version of the program that wrote the file.
    pub program: String,
    /// Determines task order, delays and client requests.
    pub seed: u64,
    /// Number of clients.
    pub clients: u64,
    /// The injected bug, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mutant: Option<Mutant>,
    /// Whether to force a lossy crash or a leader change after the plan, if the run has had none.
    pub make_up: bool,
    /// The first checker that reported a violation, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checker: Option<String>,
    /// Trace hash, as 16 hex digits.
    pub trace: String,
    /// The faults to inject.
    pub plan: Plan,
}

/// Failure to read or write a case file.
#[derive(Debug, thiserror::Error)]
pub enum CaseError {
    /// The file cannot be read or written.
    #[error("{verb} the case {}", path.display())]
    File {
        /// `read` or `write`.
        verb: &'static str,
        /// The case file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The file does not parse as a case.
    #[error("{} is not a case file; create one with `holdfast-chaos run --keep FILE`", path.display())]
    Text {
        /// The case file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The format version is unsupported.
    #[error(
        "{} has format {format} and was written by version {program}; this is version {}, which reads format {FORMAT}",
        path.display(),
        env!("CARGO_PKG_VERSION")
    )]
    Format {
        /// The case file.
        path: PathBuf,
        /// Its format.
        format: u32,
        /// The version that wrote it.
        program: String,
    },
    /// The fault plan is invalid.
    #[error("invalid fault plan in {}", path.display())]
    Plan {
        /// The case file.
        path: PathBuf,
        /// The validation error.
        #[source]
        source: PlanError,
    },
    /// The number of replicas or clients is unsupported.
    #[error(
        "{} is for {replicas} replicas and {clients} clients: a run has 3, 5, 7 or 9 replicas and at most {CLIENTS_MAX} clients",
        path.display()
    )]
    Size {
        /// The case file.
        path: PathBuf,
        /// Number of replicas.
        replicas: u8,
        /// Number of clients.
        clients: u64,
    },
}

/// Fields common to all format versions.
#[derive(Deserialize)]
struct Header {
    format: u32,
    program: String,
}

impl Case {
    /// Builds a case from a finished run.
    pub fn of(report: &Report, options: &Options) -> Self {
        Self {
            format: FORMAT,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            seed: report.seed,
            clients: options.clients,
            mutant: options.mutant,
            make_up: options.make_up,
            checker: report.violations.first().map(|violation| violation.checker.to_owned()),
            trace: format!("{:016x}", report.trace),
            plan: report.plan.clone(),
        }
    }

    /// Returns the options that reproduce the run.
    pub fn options(&self, complete_trace: bool) -> Options {
        Options {
            replicas: self.plan.replicas,
            clients: self.clients,
            span_ms: self.plan.span_ms,
            plan: Some(self.plan.clone()),
            make_up: self.make_up,
            mutant: self.mutant,
            complete_trace,
        }
    }

    /// Runs the case.
    pub fn run(&self, complete_trace: bool) -> Report {
        world::run(self.seed, &self.options(complete_trace))
    }

    /// Reruns the case and returns a copy with the new result.
    pub fn rerun(&self) -> Self {
        Self::of(&self.run(false), &self.options(false))
    }

    /// Reads a case.
    ///
    /// # Errors
    /// The file is unreadable or malformed, or its format version, size or plan is invalid.
    pub fn read(path: &Path) -> Result<Self, CaseError> {
        let parse_error = |source| CaseError::Text {
            path: path.to_owned(),
            source,
        };
        let text = std::fs::read_to_string(path).map_err(|source| CaseError::File {
            verb: "read",
            path: path.to_owned(),
            source,
        })?;
        let Header { format, program } = serde_json::from_str(&text).map_err(parse_error)?;
        if format != FORMAT {
            return Err(CaseError::Format {
                path: path.to_owned(),
                format,
                program,
            });
        }
        let case: Self = serde_json::from_str(&text).map_err(parse_error)?;
        let (replicas, clients) = (case.plan.replicas, case.clients);
        if !is_valid_replica_count(replicas) || clients > CLIENTS_MAX {
            return Err(CaseError::Size {
                path: path.to_owned(),
                replicas,
                clients,
            });
        }
        case.plan.check().map_err(|source| CaseError::Plan {
            path: path.to_owned(),
            source,
        })?;
        Ok(case)
    }

    /// Writes the case to a temporary file and renames it, so an interrupted write leaves no partial case.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), CaseError> {
        let text = serde_json::to_string_pretty(self).expect("plain data serialises");
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".part");
        let write = || {
            let mut file = std::fs::File::create(&temporary)?;
            writeln!(file, "{text}")?;
            std::fs::rename(&temporary, path)
        };
        write().map_err(|source| CaseError::File {
            verb: "write",
            path: path.to_owned(),
            source,
        })
    }
}

released_names!(case);

#[cfg(test)]
mod tests {
    use super::*;

    fn case() -> Case {
        Case {
            format: FORMAT,
            program: "0.1.0".to_owned(),
            seed: 7,
            clients: 2,
            mutant: Some(Mutant::LyingSync),
            make_up: false,
            checker: Some("agreement".to_owned()),
            trace: "00000000000000ab".to_owned(),
            plan: Plan::without_faults(3, 5_000),
        }
    }

    fn read_error(text: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("case.json");
        std::fs::write(&path, text).unwrap();
        Case::read(&path).unwrap_err().to_string()
    }

    #[test]
    fn case_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("case.json");
        case().write(&path).unwrap();
        assert_eq!(Case::read(&path).unwrap(), case());
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            1,
            "temporary file was left behind"
        );
    }

    #[test]
    fn format_is_checked_before_other_fields() {
        let text = r#"{"format":9,"program":"4.2.0","what":"nobody knows"}"#;
        let error = read_error(text);
        assert!(
            error.contains("has format 9 and was written by version 4.2.0"),
            "{error}"
        );
        assert!(error.contains("reads format 1"), "{error}");
    }

    #[test]
    fn parse_error_explains_how_to_create_a_case() {
        assert!(read_error("{}").contains("holdfast-chaos run --keep FILE"));
        assert!(read_error("seed 7").contains("is not a case file"));
    }

    #[test]
    fn unsupported_size_is_rejected() {
        for (replicas, clients) in [(0, 4), (4, 4), (11, 4), (3, 65)] {
            let mut case = case();
            case.plan.replicas = replicas;
            case.clients = clients;
            let error = read_error(&serde_json::to_string(&case).unwrap());
            assert!(
                error.contains("3, 5, 7 or 9 replicas and at most 64 clients"),
                "{error}"
            );
        }
    }
}
