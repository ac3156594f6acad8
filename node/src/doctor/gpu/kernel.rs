//! The kernel test, as a plain process and in sandboxes.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::node::{GpuView, NodeView};
use holdfast_device::cuda::Report;
use holdfast_proto::device::Grade;
use holdfast_proto::node::NodeStatus;

use super::lease::{self, Failure, Output, Runner};
use crate::doctor::Check;

pub(super) fn reports(output: &Output) -> impl Iterator<Item = Report> {
    output.text.lines().filter_map(|line| serde_json::from_str(line).ok())
}

/// Returns a lease's last report, if the kernel passed on exactly these GPUs.
pub(super) fn verify(output: &Output, gpus: &[&GpuView]) -> Result<Report, Failure> {
    let report = reports(output).last().ok_or_else(|| output.failure())?;
    let problems = report.gpus.iter().filter_map(|tested| match (&tested.problem, gpus) {
        _ if gpus.iter().all(|gpu| gpu.id != tested.uuid) => {
            Some(format!("CUDA sees {}, which is not in the lease", tested.uuid))
        }
        (problem, [_]) => problem.clone(),
        (problem, _) => Some(format!("{}: {}", tested.uuid, problem.as_ref()?)),
    });
    match report
        .problem
        .clone()
        .or(problems.reduce(|all, next| format!("{all}; {next}")))
    {
        Some(problem) => Err(Failure::Failed(problem)),
        None if report.gpus.len() != gpus.len() => Err(Failure::failed("CUDA does not see all of the lease's GPUs")),
        // The driver can still crash while it destroys the contexts.
        None if report.passed() && output.lease.exit_code.is_some_and(|code| code != 0) => Err(output.failure()),
        None => Ok(report),
    }
}

/// Runs `gpu-check` in a lease, verifies its report, and quarantines the GPUs that corrupt data.
pub(super) async fn test(runner: &Runner<'_>, request: LeaseOrder, gpus: &[&GpuView]) -> Result<Report, Failure> {
    let output = runner.run(request).await?;
    for tested in reports(&output).flat_map(|report| report.gpus) {
        if tested.corrupts && gpus.iter().any(|gpu| gpu.id == tested.uuid) {
            runner.quarantine(tested.uuid, output.lease.id).await?;
        }
    }
    verify(&output, gpus)
}

pub(super) async fn run(runner: &Runner<'_>, gpu: &GpuView) -> Result<Report, Failure> {
    test(runner, runner.gpu_check(runner.request(&[gpu]), None), &[gpu]).await
}

/// Tests a GPU if it is idle and its health (`grade`) allows it.
pub(super) async fn on_gpu(runner: &Runner<'_>, node: &NodeView, gpu: &GpuView) -> Result<Report, Failure> {
    match (gpu.grade, &node.cordoned) {
        _ if node.status != NodeStatus::Ready => Err(Failure::Failed(format!("{} is not ready", node.label))),
        (Grade::Healthy, Some(_)) => Err(Failure::Skipped(format!("{} is cordoned", node.label))),
        (Grade::Healthy, None) if lease::is_idle(gpu) => run(runner, gpu).await,
        (Grade::Healthy, None) => Err(Failure::skipped("in use by a lease")),
        (Grade::Dirty, _) => Err(Failure::skipped(&gpu.reason)),
        _ => Err(Failure::Failed(format!("not healthy: {}", gpu.reason))),
    }
}

pub(super) async fn in_sandboxes(
    runner: &Runner<'_>,
    node: &NodeView,
    gpus: &[&GpuView],
    image: Option<&str>,
) -> [Check; 2] {
    let check = async |name, image, fix| match in_sandbox(runner, node, gpus, image).await {
        Ok(detail) => Check::ok(name, detail),
        Err(failure) => failure.check(name, fix),
    };
    let plain = check("sandbox", None, "check `holdfast node list` and the CDI spec").await;
    let fix = "check the CDI spec, and that tenants can pull the image; it needs a glibc as new as this machine's";
    match image {
        Some(_) => [plain, check("sandbox-image", image, fix).await],
        None => [
            plain,
            Check::skipped("sandbox-image", "pass --image, such as `--image ubuntu:24.04`"),
        ],
    }
}

async fn in_sandbox(
    runner: &Runner<'_>,
    node: &NodeView,
    gpus: &[&GpuView],
    image: Option<&str>,
) -> Result<String, Failure> {
    // Use the last GPU: GPU 0 has the same index inside and outside the sandbox, which would hide a wrong mapping.
    let idle = runner.idle(gpus).await?;
    let gpu = idle[idle.len() - 1];
    let mut request = runner.request(&[gpu]);
    lease::sandbox(&mut request, node, image)?;
    // First with the CUDA_VISIBLE_DEVICES that tenants get, then without it.
    for flag in [None, Some("--isolated")] {
        test(runner, runner.gpu_check(request.clone(), flag), &[gpu]).await?;
    }
    let place = image.map(|image| format!(" in {image}")).unwrap_or_default();
    let others = match node.devices {
        1 => "there is no other GPU to hide",
        _ if lease::is_mig(gpu) => "isolation is not tested with MIG",
        _ => "no other GPU is visible",
    };
    Ok(format!("{} works{place}; {others}", lease::name(gpu)))
}
