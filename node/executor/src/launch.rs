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

use crate::assignment::FOLDER_PREFIX;
use crate::attach::{AttachError, Found, attach};
use crate::cgroup::delegation;
use crate::supervisor::record;
use crate::supervisor::record::{CLAIM_FILE, SPEC_FILE};
use crate::supervisor::spec::{Spec, SpecError};

/// Receives the supervisor's standard error.
const COMPLAINTS_FILE: &str = "supervisor.log";
/// Characters of that log to include in an error.
const COMPLAINTS_SHOWN: usize = 2_000;

/// Launches supervisors, each in a subdirectory of the executor's directory.
#[derive(Debug, Clone)]
pub struct Launcher {
    program: PathBuf,
    folder: PathBuf,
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
    pub fn new(program: PathBuf, folder: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        // The path must be canonical: supervisors run from `/`, and are found by this path in their arguments.
        Ok(Self {
            program,
            folder: fs::canonicalize(folder)?,
        })
    }

    /// The absolute path of the executor's directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// A run's directory.
    pub fn folder_of(&self, run: &str) -> PathBuf {
        self.folder.join(format!("{FOLDER_PREFIX}{run}"))
    }

    /// Whether no supervisor has claimed a run. Its directory may still exist, because preparation precedes the launch.
    pub fn is_unclaimed(&self, run: &str) -> bool {
        !self.folder_of(run).join(CLAIM_FILE).exists()
    }

    /// Launches a run and waits until its program has started or failed to. If it was already launched, returns its
    /// state.
    pub fn launch(&self, spec: &Spec) -> Result<Found, LaunchError> {
        spec.validate().map_err(LaunchError::Spec)?;
        let folder = self.folder_of(&spec.run);
        if self.is_unclaimed(&spec.run) {
            prepare(&folder, spec).map_err(|error| LaunchError::Folder(folder.clone(), error))?;
            self.start(&folder)?;
        }
        attach(&folder).map_err(LaunchError::Attach)
    }

    fn start(&self, folder: &Path) -> Result<(), LaunchError> {
        let complaints = folder.join(COMPLAINTS_FILE);
        let stderr = File::create(&complaints).map_err(|error| LaunchError::Folder(folder.to_owned(), error))?;
        let mut command = Command::new(&self.program);
        command
            .arg("supervise")
            .arg(folder)
            .env_clear()
            .envs(planted::chosen().map(|plant| (planted::VARIABLE, plant.name())))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr);
        let status = delegation::assign(&mut command)
            .and_then(|_| command.status())
            .map_err(|error| LaunchError::Program(self.program.clone(), error))?;
        // A supervisor that wrote its identity may have run the workload before dying. `attach` determines that.
        if status.success() || folder.join(CLAIM_FILE).exists() && record_exists(folder) {
            return Ok(());
        }
        let mut text = fs::read_to_string(&complaints).unwrap_or_default();
        if text.len() > COMPLAINTS_SHOWN {
            text = text.chars().take(COMPLAINTS_SHOWN).collect();
        }
        Err(LaunchError::GaveUp(if text.is_empty() {
            status.to_string()
        } else {
            text.trim().to_owned()
        }))
    }
}

fn record_exists(folder: &Path) -> bool {
    folder.join(record::IDENTITY_FILE).exists()
}

fn prepare(folder: &Path, spec: &Spec) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(folder) {
        // Preparation may have left it world-readable, and the spec contains the tenant's environment.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
        }
        result => result?,
    }
    record::write_atomic(folder, SPEC_FILE, spec)
}
