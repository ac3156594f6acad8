//! The facts about containers for `holdfast doctor`, which runs outside the daemon and changes nothing of the node's.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_base::env::Clock;
use holdfast_executor::supervisor::record;
use holdfast_proto::host::{Containers, HostReport};
use serde::{Deserialize, Serialize};

use crate::cdi::Specs;
use crate::cdi::generate::generate;
use crate::context::{Config, Parts};
use crate::devices::{self, CDI_DIR};
use crate::{failed, tool};

const STATUS_FILE: &str = "containers.json";

/// What the daemon's probe last found.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The node has started a container with its GPUs, so tenants may depend on that.
    pub has_worked: bool,
    /// Why it cannot run sandboxes or images.
    pub problem: Option<String>,
    cdi_directories: Option<Vec<PathBuf>>,
}

impl Status {
    /// Reads it from a data directory.
    pub fn read(data: &Path) -> Self {
        record::read(data, STATUS_FILE).ok().flatten().unwrap_or_default()
    }
}

pub(crate) fn record(parts: &Parts, host: &HostReport, found: &Containers) {
    let before = Status::read(&parts.data);
    let works = found.sandbox_problem.is_none() || found.image_problem.is_none();
    let status = Status {
        has_worked: before.has_worked || (works && devices::listed(host).next().is_some()),
        problem: found.sandbox_problem.clone().or(found.image_problem.clone()),
        cdi_directories: Some(parts.config.cdi_directories.clone()),
    };
    if status != before {
        // The next probe tries again.
        let _ = record::write_atomic(&parts.data, STATUS_FILE, &status);
    }
}

/// Returns runc's version.
pub fn runc(clock: &dyn Clock, timeout_ms: u64) -> io::Result<String> {
    let mut command = tool::command(&tool::find("runc")?, "/".as_ref());
    let output = tool::run(command.arg("--version"), tool::timeout(clock, timeout_ms));
    let output = output.map_err(|error| failed("runc does not run", &error))?;
    Ok(String::from_utf8_lossy(&output)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned())
}

/// Says which CDI spec the daemon would use for the host's GPUs.
pub fn cdi(
    config: &Config,
    data: &Path,
    host: &HostReport,
    clock: &dyn Clock,
    timeout_ms: u64,
) -> io::Result<&'static str> {
    let verify = |directories: &[PathBuf]| devices::verify(&Specs::load(directories), host);
    // Maintenance runs `doctor` without the daemon's configuration file.
    let is_default = config.cdi_directories == Config::default().cdi_directories;
    let recorded = Status::read(data).cdi_directories.filter(|_| is_default);
    let Err(operators) = verify(recorded.as_ref().unwrap_or(&config.cdi_directories)) else {
        return Ok("the installed spec matches the driver");
    };
    let Err(own) = verify(&[data.join(CDI_DIR)]) else {
        return Ok("the node's own spec matches the driver");
    };
    let scratch = tempfile::tempdir()?;
    generate(scratch.path(), clock, timeout_ms)
        .map_err(|failure| devices::explain(operators, own, Some(&failure.to_string())))?;
    verify(&[scratch.path().to_owned()]).map(|_| "the node will generate a spec with nvidia-ctk")
}
