//! Launches the supervisor of a run.
//!
//! A launch blocks, so the executor gives each one a thread. It is idempotent, even across a crash: a run's directory
//! can be claimed only once, and a repeated launch attaches to the result of the first.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_storage::planted;

use crate::assignment::RUN_DIR_PREFIX;
use crate::attach::{AttachError, AttachOutcome, attach};
use crate::cgroup::delegation;
use crate::supervisor::record;
use crate::supervisor::record::{CLAIM_FILE, SPEC_FILE};
use crate::supervisor::spec::{Spec, SpecError};

/// Receives the supervisor's standard error.
const LOG_FILE: &str = "supervisor.log";
/// Characters of that log to include in an error.
const LOG_EXCERPT_CHARS: usize = 2_000;

/// Launches supervisors, each in a subdirectory of the executor's directory.
#[derive(Debug, Clone)]
pub struct Launcher {
    program: PathBuf,
    dir: PathBuf,
}

/// Why no supervisor was started.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The spec is invalid.
    #[error("invalid run spec")]
    Spec(#[source] SpecError),
    /// The run's directory or spec could not be written.
    #[error("could not prepare the directory {0}")]
    Folder(PathBuf, #[source] io::Error),
    /// The supervisor's program could not be executed.
    #[error("could not start the supervisor {0}")]
    Program(PathBuf, #[source] io::Error),
    /// The supervisor exited during startup.
    #[error("the supervisor failed to start: {0}")]
    GaveUp(String),
    /// The supervisor started, but attaching to it failed.
    #[error("could not attach to the supervisor")]
    Attach(#[source] AttachError),
}

impl Launcher {
    /// Takes the path of the `holdfast` binary and the executor's directory, which is created if missing.
    pub fn new(program: PathBuf, dir: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // The path must be canonical: supervisors run from `/`, and are found by this path in their arguments.
        Ok(Self {
            program,
            dir: fs::canonicalize(dir)?,
        })
    }

    /// The absolute path of the executor's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A run's directory.
    pub fn run_dir(&self, run: &str) -> PathBuf {
        self.dir.join(format!("{RUN_DIR_PREFIX}{run}"))
    }

    /// Whether no supervisor has claimed a run. Its directory may still exist, because preparation precedes the launch.
    pub fn is_unclaimed(&self, run: &str) -> bool {
        !self.run_dir(run).join(CLAIM_FILE).exists()
    }

    /// Launches a run and waits until its program has started or failed to, but only a second for runc. If it was
    /// already launched, returns its state.
    pub fn launch(&self, spec: &Spec) -> Result<AttachOutcome, LaunchError> {
        spec.validate().map_err(LaunchError::Spec)?;
        let dir = self.run_dir(&spec.run);
        if self.is_unclaimed(&spec.run) {
            prepare(&dir, spec).map_err(|error| LaunchError::Folder(dir.clone(), error))?;
            self.start(&dir)?;
        }
        attach(&dir).map_err(LaunchError::Attach)
    }

    fn start(&self, dir: &Path) -> Result<(), LaunchError> {
        let log_path = dir.join(LOG_FILE);
        let stderr = File::create(&log_path).map_err(|error| LaunchError::Folder(dir.to_owned(), error))?;
        let mut command = Command::new(&self.program);
        command
            .arg("supervise")
            .arg(dir)
            .env_clear()
            // Passes on the bug that a test has injected, if any.
            .envs(planted::chosen().map(|plant| (planted::VARIABLE, plant.name())))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr);
        let status = delegation::assign(&mut command)
            .and_then(|_| command.status())
            .map_err(|error| LaunchError::Program(self.program.clone(), error))?;
        // A supervisor that wrote its identity may have run the workload before dying. `attach` determines that.
        if status.success() || dir.join(CLAIM_FILE).exists() && record_exists(dir) {
            return Ok(());
        }
        let mut text = fs::read_to_string(&log_path).unwrap_or_default();
        if text.len() > LOG_EXCERPT_CHARS {
            text = text.chars().take(LOG_EXCERPT_CHARS).collect();
        }
        Err(LaunchError::GaveUp(if text.is_empty() {
            status.to_string()
        } else {
            text.trim().to_owned()
        }))
    }
}

fn record_exists(dir: &Path) -> bool {
    dir.join(record::IDENTITY_FILE).exists()
}

fn prepare(dir: &Path, spec: &Spec) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(dir) {
        // Preparation may have left it world-readable, and the spec contains the tenant's environment.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        }
        result => result?,
    }
    record::write_atomic(dir, SPEC_FILE, spec)
}

released_names!(launch);
