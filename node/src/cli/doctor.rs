//! `holdfast doctor`: runs the machine checks and prints the report.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

pub use holdfast_cli::command::doctor::DoctorArgs;
use holdfast_client::credentials::{Credentials, CredentialsError};
use holdfast_device::nvml;
use serde::Serialize;

use super::error::CliError;
use super::init::NodeFlags;
use super::interrupt::{Interrupts, interrupted};
use super::render;
use super::terminal::Console;
use crate::doctor::{Check, Status, cluster, containers, driver, framework, gpu, host, node, peers, protection, rdma};

#[derive(Serialize)]
struct Report {
    /// The most severe status of any check.
    status: Status,
    checks: Vec<Check>,
}

/// Prints the report and returns the exit code.
pub(super) fn doctor(args: DoctorArgs, console: &mut Console<'_>) -> Result<u8, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let checks = runtime.map_err(CliError::Io)?.block_on(run(args, console))?;
    let status = checks.iter().map(|check| check.status).max().unwrap_or(Status::Ok);
    console.show(&Report { status, checks }, |_, report| {
        report.checks.iter().map(format_check).collect()
    })?;
    Ok(u8::from(status == Status::Error))
}

async fn run(args: DoctorArgs, console: &mut Console<'_>) -> Result<Vec<Check>, CliError> {
    if args.gpu && !matches!(console.view, holdfast_client::View::Fresh) {
        return Err(CliError::Usage("--gpu cannot be used with --stale or --at".to_owned()));
    }
    if !args.sysfs.is_dir() {
        return Err(CliError::Usage(format!(
            "--sysfs: {} is not a directory",
            args.sysfs.display()
        )));
    }
    let flags = NodeFlags {
        config: args.config,
        data: args.data,
        bind: args.bind,
        port: args.port,
        lease_port: args.lease_port,
        bulk_port: args.bulk_port,
        ..NodeFlags::default()
    };
    let config = flags.config(console.env, nix::unistd::geteuid().is_root())?;
    let timeout = Duration::from_millis(args.timeout.0);
    let daemon_pid = node::running(&config.data);
    let rdma_ports = rdma::ports(&args.sysfs);

    let gpus = nvml::query(timeout);
    let mut checks = driver::checks(&gpus, driver::has_pci_gpu(&args.sysfs));
    checks.extend(framework::checks(&args.python, timeout, !gpus.devices.is_empty()).await);
    checks.extend(rdma::checks(&rdma_ports));
    checks.extend([host::cgroups(), host::memlock(daemon_pid, !rdma_ports.is_empty())]);
    checks.extend(containers::checks(
        &config,
        &gpus,
        daemon_pid.is_some(),
        &*console.clock,
        args.timeout.0,
    ));
    checks.extend(node::ports(&config, daemon_pid.is_some()));
    checks.extend(peers::checks(&config.data).await);
    checks.extend(protection::checks(&config.data, daemon_pid, &args.sysfs));
    checks.extend([host::disk(&config.data), host::clock()]);
    let credentials = credentials(console).map(|found| Ok(found?));
    checks.extend(cluster::checks(credentials, &*console.clock, timeout).await);
    if args.gpu {
        let clock = console.clock.clone();
        let test = gpu::Test {
            driver: &gpus,
            data: &config.data,
            sysfs: &args.sysfs,
            python: &args.python,
            image: args.image.as_deref(),
            timeout,
            clock: &*clock,
            interrupted: &Cell::new(false),
        };
        checks.extend(test_gpus(&test, console).await?);
    }
    Ok(checks)
}

/// Runs the GPU test. The first signal lets the test release its leases; a second returns without waiting.
async fn test_gpus(test: &gpu::Test<'_>, console: &mut Console<'_>) -> Result<Vec<Check>, CliError> {
    let mut interrupts = Interrupts::listen();
    let client = console.client().map_err(|error| error.message());
    let mut progress = |step: &str| {
        if !test.interrupted.get() {
            console.note(step);
        }
    };
    let mut running = pin!(test.run(client, &mut progress));
    let exit_code = tokio::select! {
        checks = &mut running => return Ok(checks),
        exit_code = interrupts.next() => exit_code,
    };
    test.interrupted.set(true);
    let outcome = tokio::select! {
        checks = running => match checks.into_iter().find(|check| check.name == "cleanup") {
            Some(check) => format!("{}; {}", check.detail, check.fix.unwrap_or_default()),
            None => "the test's leases have ended".to_owned(),
        },
        _ = interrupts.next() => "the test's leases will expire; `holdfast lease list` lists them".to_owned(),
    };
    Err(interrupted(exit_code, outcome))
}

/// Missing credentials are an error only if the user has named a cluster.
fn credentials(console: &Console<'_>) -> Option<Result<Credentials, CliError>> {
    let is_named = console.address.is_some() || (console.env)("HOLDFAST_ADDRESS").is_some_and(|text| !text.is_empty());
    match console.credentials() {
        Err(CliError::Credentials(CredentialsError::Absent | CredentialsError::NoFolder)) if !is_named => None,
        found => Some(found),
    }
}

fn format_check(check: &Check) -> String {
    let line = |status: &str, name: &str, text: &str| format!("{status:<8} {name:<13} {}\n", render::plain(text));
    let fix = check.fix.as_ref().map(|fix| line("", "", &format!("fix: {fix}")));
    line(&render::variant_name(&check.status), check.name, &check.detail) + &fix.unwrap_or_default()
}
