//! Container and network checks for `holdfast doctor` and `join`, which run outside the daemon and do not modify the node.

mod ports;

use std::io;
use std::path::{Path, PathBuf};

use holdfast_base::env::{Clock, OsEntropy};
use holdfast_base::tool::Tool;
use holdfast_executor::cgroup::{self, spec::GroupChoice};
use holdfast_executor::supervisor::record;
use holdfast_proto::host::{Containers, HostReport};
use serde::{Deserialize, Serialize};

pub(crate) use self::ports::record_peers;
pub use self::ports::{Reachability, peers, reach};
use crate::cdi::generate::generate;
use crate::cdi::{Edits, Specs};
use crate::context::{Config, Host, JobContext, TRIAL_TIMEOUT_MS, printable};
use crate::devices::{self, CDI_DIR};
use crate::trial::{self, Trial};
use crate::{failed, tool};

const STATUS_FILE: &str = "containers.json";

/// The result of the daemon's last probe.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The node has started a container with its GPUs, so tenants may depend on that.
    pub has_worked: bool,
    /// The node has also started an image with its GPUs, which needs the CDI hooks.
    pub has_run_images: bool,
    /// Why it cannot run sandboxes or images.
    pub problem: Option<String>,
    /// Why it cannot run sandboxes that span nodes or use RDMA.
    pub network_problem: Option<String>,
    cdi_directories: Option<Vec<PathBuf>>,
}

impl Status {
    /// Reads it from a data directory.
    pub fn read(data: &Path) -> Self {
        record::read(data, STATUS_FILE).ok().flatten().unwrap_or_default()
    }
}

pub(crate) fn record(context: &JobContext, host: &HostReport, found: &Containers, network_problem: Option<String>) {
    let before = Status::read(&context.data);
    let works = found.sandbox_problem.is_none() || found.image_problem.is_none();
    let has_gpus = devices::listed(host).next().is_some();
    let status = Status {
        has_worked: before.has_worked || (works && has_gpus),
        has_run_images: before.has_run_images || (found.image_problem.is_none() && has_gpus),
        problem: found.sandbox_problem.clone().or(found.image_problem.clone()),
        network_problem,
        cdi_directories: Some(context.config.cdi_directories.clone()),
    };
    if status != before {
        // The next probe tries again.
        let _ = record::write_atomic(&context.data, STATUS_FILE, &status);
    }
}

/// Returns the line in which a tool prints its version. A tool of which any version works is only looked up.
pub fn version(program: Tool, clock: &dyn Clock, timeout_ms: u64) -> io::Result<String> {
    let mut command = tool::command(&program.find()?, "/".as_ref());
    let Some(minimum) = program.requirement().minimum else {
        return Ok(String::new());
    };
    let output = tool::run(command.arg(minimum.flag), tool::timeout(clock, timeout_ms));
    let output = output.map_err(|error| failed(format!("{} does not run", program.name()), &error))?;
    Ok(String::from_utf8_lossy(&output)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned())
}

/// A CDI spec that matches the host.
pub struct Cdi {
    /// Says which spec it is.
    pub summary: &'static str,
    /// Why an operator's spec is not applied.
    pub ignored: Option<String>,
    edits: Edits,
}

/// Says which CDI spec the daemon would use for the host's GPUs.
pub fn cdi(config: &Config, data: &Path, host: &HostReport, clock: &dyn Clock, timeout_ms: u64) -> io::Result<Cdi> {
    let verify = |directories: &[PathBuf]| devices::verify(&Specs::load(directories), host);
    // Maintenance runs `doctor` without the daemon's configuration file.
    let is_default = config.cdi_directories == Config::default().cdi_directories;
    let recorded = Status::read(data).cdi_directories.filter(|_| is_default);
    let specs = Specs::load(recorded.as_ref().unwrap_or(&config.cdi_directories));
    let installed = devices::verify(&specs, host);
    let ignored = specs.ignored(installed.as_ref().err());
    let (gpus, summary) = match (installed, verify(&[data.join(CDI_DIR)])) {
        (Ok(gpus), _) => (gpus, "the installed spec matches the driver"),
        (_, Ok(gpus)) => (gpus, "the node's own spec matches the driver"),
        (Err(operator_error), Err(generated_error)) => {
            let scratch = tempfile::tempdir()?;
            generate(scratch.path(), clock, timeout_ms)
                .map_err(|failure| devices::explain(operator_error, generated_error, Some(&failure.to_string())))?;
            (
                verify(&[scratch.path().to_owned()])?,
                "the node will generate a spec with nvidia-ctk",
            )
        }
    };
    let mut edits = Edits::default();
    gpus.values().for_each(|more| edits.add(more));
    Ok(Cdi {
        summary,
        ignored,
        edits,
    })
}

impl Cdi {
    /// Whether it has hooks.
    pub fn has_hooks(&self) -> bool {
        !self.edits.hooks.is_empty()
    }

    /// Runs the hooks in trial containers, and returns their failure. An error means that no container starts even without the spec.
    pub fn try_hooks(
        &self,
        config: &Config,
        data: &Path,
        clock: &dyn Clock,
        timeout_ms: u64,
    ) -> io::Result<Option<String>> {
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::other("only root can start a container"));
        }
        // Not every file system can hold an overlay's writable layer, so that of the runs is preferred.
        let scratch = tempfile::tempdir_in(data.join("executor")).or_else(|_| tempfile::tempdir())?;
        let host = Host {
            config,
            clock,
            entropy: &OsEntropy,
            program: &std::env::current_exe()?,
            data,
            runs: scratch.path(),
            shared_roots: Vec::new(),
            trial_root: format!("holdfast-doctor-{}-trial", std::process::id()),
            trial_timeout_ms: timeout_ms.min(TRIAL_TIMEOUT_MS),
        };
        let failure = |sandboxed| {
            let start = |edits| trial::run(&host, Trial::Hooks { sandboxed }, edits);
            let none = Edits::default();
            match start(&self.edits) {
                Ok(()) => Ok(None),
                Err(error) => start(&none).map(|()| Some(printable(&error.to_string()))),
            }
        };
        // A host without user namespaces still runs the images of trusted tenants.
        let found = failure(false).map(|trusted| trusted.or_else(|| failure(true).ok()?));
        cgroup::remove_all(GroupChoice::Auto, &host.trial_root);
        found
    }
}
