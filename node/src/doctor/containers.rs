//! runc and the other tools, the CDI spec and its hooks, and the daemon's trial containers.

use std::io;

use holdfast_base::env::Clock;
use holdfast_base::tool::Tool;
use holdfast_device::nvml::view::View;
use holdfast_job::diagnosis::{self, Status};
use holdfast_proto::host::HostReport;

use super::{Check, tools};
use crate::config::Config;

const REPAIR_SPEC: &str = "install or repair the NVIDIA Container Toolkit and the driver, or put the output of \
    `nvidia-ctk cdi generate --device-name-strategy=uuid` into /etc/cdi/nvidia.yaml";
const REPAIR_INSTALLED: &str = "containers lack any custom edits in it; correct it, delete it, or replace it with the output of \
    `nvidia-ctk cdi generate --device-name-strategy=uuid`";

pub(crate) fn checks(config: &Config, gpus: &View, is_running: bool, clock: &dyn Clock, timeout_ms: u64) -> Vec<Check> {
    let status = Status::read(&config.data);
    // A node that runs only plain processes needs neither runc nor a spec.
    let to_check = |name, found: io::Result<String>, fix| match found {
        Ok(detail) => Check::ok(name, detail),
        Err(error) if status.has_worked => Check::error(name, error.to_string(), fix),
        Err(error) => Check::warning(name, error.to_string(), format!("for sandboxes and images, {fix}")),
    };
    let (runc, install) = (
        diagnosis::version(Tool::Runc, clock, timeout_ms),
        tools::install(Tool::Runc),
    );
    let mut checks = vec![to_check("runc", runc, &*install)];
    // Whether a check already reports the cause, which makes the daemon's own report of the problem redundant.
    let mut is_explained = checks[0].fix.is_some();
    checks.extend(tools::checks(!is_explained, clock, timeout_ms));
    if !gpus.devices.is_empty() {
        let mut host = HostReport::default();
        gpus.fill(&mut host);
        let found = diagnosis::cdi(&config.workloads, &config.data, &host, clock, timeout_ms);
        let with_hooks = found.as_ref().ok().filter(|cdi| cdi.has_hooks() && !is_explained);
        let hook_result = with_hooks.map(|cdi| cdi.try_hooks(&config.workloads, &config.data, clock, timeout_ms));
        is_explained |= found.is_err() || matches!(hook_result, Some(Ok(Some(_))));
        checks.push(match found.map(|cdi| (cdi.summary, cdi.ignored)) {
            Ok((summary, Some(reason))) => Check::warning(
                "cdi",
                format!("an installed spec is ignored: {reason}; {summary}"),
                REPAIR_INSTALLED,
            ),
            found => to_check("cdi", found.map(|(summary, _)| summary.to_owned()), REPAIR_SPEC),
        });
        checks.extend(hook_result.map(|hook_result| hooks(hook_result, &status)));
    }
    if let Some(problem) = status.problem.filter(|_| is_running && !is_explained) {
        checks.push(Check::warning(
            "containers",
            problem,
            "for sandboxes and images, resolve this; the node notices by itself",
        ));
    }
    if let Some(problem) = status.network_problem.filter(|_| is_running) {
        checks.push(Check::warning(
            "network",
            problem,
            "for sandboxes that span nodes or use RDMA, resolve this; the node notices by itself",
        ));
    }
    checks
}

fn hooks(hook_result: io::Result<Option<String>>, status: &Status) -> Check {
    let fix = "for images, repair the NVIDIA Container Toolkit or the hook in your CDI spec";
    match hook_result {
        Ok(None) => Check::ok("cdi-hooks", "they succeed in a trial container"),
        Ok(Some(failure)) if status.has_run_images => Check::error("cdi-hooks", failure, fix),
        Ok(Some(failure)) => Check::warning("cdi-hooks", failure, fix),
        Err(error) => Check::warning(
            "cdi-hooks",
            format!("not tested: {error}"),
            "for images, resolve this and run `holdfast doctor` as root",
        ),
    }
}
