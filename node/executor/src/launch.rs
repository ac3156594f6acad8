//! Launches the supervisor of a run.
//!
//! A launch blocks, so the executor gives each one a thread. It is idempotent, even across a crash: a run's directory
//! can be claimed only once, and a repeated launch attaches to the result of the first.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use holdfast_storage::planted;

use crate::assignment::RUN_DIR_PREFIX;
use crate::attach::{AttachError, AttachOutcome, attach};
use crate::cgroup::delegation;
use crate::supervisor::fork_server::{self, ForkServer};
use crate::supervisor::record::{CLAIM_FILE, SPEC_FILE};
use crate::supervisor::spec::{Spec, SpecError};
use crate::supervisor::{clock, record};

/// Receives the supervisor's standard error.
const LOG_FILE: &str = "supervisor.log";
/// Characters of that log to include in an error.
const LOG_EXCERPT_CHARS: usize = 2_000;
/// Launches this close together share a fork server. Less than its idle timeout, so that no request meets its exit.
const BURST_GAP_MS: u64 = fork_server::IDLE_MS as u64 / 2;

#[derive(Debug, Default)]
struct Burst {
    last_ms: u64,
    server: Option<Arc<ForkServer>>,
}

/// Launches supervisors, each in a subdirectory of the executor's directory.
#[derive(Debug, Clone)]
pub struct Launcher {
    program: PathBuf,
    dir: PathBuf,
    /// By the command of their server.
    bursts: Arc<Mutex<BTreeMap<String, Burst>>>,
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
            bursts: Arc::default(),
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

    /// The command `holdfast supervise ARGUMENT`.
    fn command(&self, argument: impl AsRef<OsStr>) -> io::Result<Command> {
        let mut command = Command::new(&self.program);
        command
            .arg("supervise")
            .arg(argument)
            .env_clear()
            // Passes on the bug that a test has injected, if any.
            .envs(planted::chosen().map(|plant| (planted::VARIABLE, plant.name())))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        delegation::assign(&mut command)?;
        Ok(command)
    }

    /// Starts a supervisor through a fork server, if this launch closely follows a similar one. Returns whether it became
    /// ready, or `None` if none was started.
    fn fork(&self, dir: &Path, stderr: &File) -> Option<bool> {
        let command = self.command(fork_server::placeholder(dir)).ok()?;
        let bursts = || self.bursts.lock().unwrap_or_else(PoisonError::into_inner);
        // The environment names the cgroup, which can change.
        let (key, now_ms) = (format!("{command:?}"), clock::boot_ms());
        let server = {
            let mut bursts = bursts();
            bursts.retain(|_, burst| now_ms < burst.last_ms + BURST_GAP_MS);
            let is_first = !bursts.contains_key(&key);
            let burst = bursts.entry(key.clone()).or_default();
            burst.last_ms = now_ms;
            if !is_first && burst.server.is_none() {
                burst.server = ForkServer::spawn(command).ok().map(Arc::new);
            }
            burst.server.clone()?
        };
        // The server may have been killed, or the binary replaced by a release without one.
        server
            .start(dir, stderr)
            .inspect_err(|_| drop(bursts().remove(&key)))
            .ok()
    }

    fn start(&self, dir: &Path) -> Result<(), LaunchError> {
        let log_path = dir.join(LOG_FILE);
        let stderr = File::create(&log_path).map_err(|error| LaunchError::Folder(dir.to_owned(), error))?;
        let (is_ready, status) = match self.fork(dir, &stderr) {
            Some(is_ready) => (is_ready, "it exited without a message".to_owned()),
            None => self
                .command(dir)
                .and_then(|mut command| command.stderr(stderr).status())
                .map(|status| (status.success(), status.to_string()))
                .map_err(|error| LaunchError::Program(self.program.clone(), error))?,
        };
        // A supervisor that wrote its identity may have run the workload before dying. `attach` determines that.
        if is_ready || dir.join(CLAIM_FILE).exists() && record_exists(dir) {
            return Ok(());
        }
        let mut text = fs::read_to_string(&log_path).unwrap_or_default();
        if text.len() > LOG_EXCERPT_CHARS {
            text = text.chars().take(LOG_EXCERPT_CHARS).collect();
        }
        Err(LaunchError::GaveUp(if text.is_empty() {
            status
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
