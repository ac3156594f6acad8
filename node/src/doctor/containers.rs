//! runc, the CDI spec, and the daemon's trial containers.

use std::io;

use holdfast_base::env::Clock;
use holdfast_device::nvml::view::View;
use holdfast_job::diagnosis::{self, Status};
use holdfast_proto::host::HostReport;

use super::Check;
use crate::config::Config;

const REPAIR_SPEC: &str = "install or repair the NVIDIA Container Toolkit and the driver, or put the output of \
    `nvidia-ctk cdi generate --device-name-strategy=uuid` into /etc/cdi/nvidia.yaml";

pub(crate) fn checks(config: &Config, gpus: &View, is_running: bool, clock: &dyn Clock, timeout_ms: u64) -> Vec<Check> {
    let status = Status::read(&config.data);
    // A node that runs only plain processes needs neither runc nor a spec.
    let grade = |name, found: io::Result<String>, fix| match found {
        Ok(detail) => Check::ok(name, detail),
        Err(error) if status.has_worked => Check::error(name, error.to_string(), fix),
        Err(error) => Check::warning(name, error.to_string(), format!("for sandboxes and images, {fix}")),
    };
    let mut checks = vec![grade("runc", diagnosis::runc(clock, timeout_ms), "install runc")];
    if !gpus.devices.is_empty() {
        let mut host = HostReport::default();
        gpus.fill(&mut host);
        let found = diagnosis::cdi(&config.workloads, &config.data, &host, clock, timeout_ms);
        checks.push(grade("cdi", found.map(str::to_owned), REPAIR_SPEC));
    }
    if let Some(problem) = status
        .problem
        .filter(|_| is_running && checks.iter().all(|check| check.fix.is_none()))
    {
        checks.push(Check::warning(
            "containers",
            problem,
            "for sandboxes and images, resolve this; the node notices by itself",
        ));
    }
    checks
}
