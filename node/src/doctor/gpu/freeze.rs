//! Freezes, thaws and kills a workload that holds a CUDA context.
//!
//! A supervisor freezes workloads only when its node is partitioned, which would stop tenants too. The test therefore
//! freezes its own lease's cgroup directly.

use std::path::Path;
use std::time::Duration;

use holdfast_base::error::chain;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::node::GpuView;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::cgroup::Group;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::supervisor::record::{self, IDENTITY_FILE, Identity};
use holdfast_proto::id::{Attempt, Epoch, LeaseId};
use holdfast_proto::limits::STOP_BOUND_MS;

use super::kernel;
use super::lease::{Failure, Runner, name};
use crate::doctor::Check;

const FROZEN_MS: u64 = 2000;

pub(super) async fn check(runner: &Runner<'_>, data: &Path, gpus: &[&GpuView]) -> Result<Check, Failure> {
    let gpu = runner.idle(gpus).await?[0];
    let mut request = runner.gpu_check(runner.request(&[gpu]), Some("--hold"));
    request.duration_ms += FROZEN_MS;
    // Releasing the lease kills the workload while its CUDA context is open.
    runner
        .with_lease(request, async |lease| freeze_and_thaw(runner, data, lease, gpu).await)
        .await?;
    // A node launches only on a GPU that it has just found free of processes and memory.
    kernel::run(runner, gpu).await?;
    Ok(Check::ok(
        "freeze",
        format!(
            "{}: a CUDA context survived a freeze, and the GPU was clean after a kill",
            name(gpu)
        ),
    ))
}

async fn freeze_and_thaw(runner: &Runner<'_>, data: &Path, lease: LeaseId, gpu: &GpuView) -> Result<(), Failure> {
    let group = cgroup(data, &await_kernels(runner, lease, gpu, 1).await?, gpu)?;
    let frozen = group.freeze(STOP_BOUND_MS);
    tokio::time::sleep(Duration::from_millis(FROZEN_MS)).await;
    let thawed = group.thaw();
    frozen.map_err(|error| Failure::Failed(format!("cannot freeze {lease}: {}", chain(&error))))?;
    thawed.map_err(|error| Failure::Failed(format!("cannot thaw {lease}: {error}")))?;
    // The next result may have been computed before the freeze.
    let count = kernel::reports(&runner.output(lease).await?).count() + 2;
    await_kernels(runner, lease, gpu, count).await.map(drop)
}

/// Waits until the kernel has passed `count` times.
async fn await_kernels(runner: &Runner<'_>, lease: LeaseId, gpu: &GpuView, count: usize) -> Result<LeaseView, Failure> {
    loop {
        let has_ended = runner.poll(lease).await?.end_reason.is_some();
        let output = runner.output(lease).await?;
        if has_ended || kernel::reports(&output).count() >= count {
            kernel::verify(&output, &[gpu])?;
            return if has_ended {
                Err(output.failure())
            } else {
                Ok(output.lease)
            };
        }
    }
}

fn cgroup(data: &Path, lease: &LeaseView, gpu: &GpuView) -> Result<Group, Failure> {
    let run = RunKey {
        lease: lease.id,
        epoch: Epoch(lease.epoch),
        attempt: Attempt(lease.attempt),
    };
    let directory = data.join(format!("executor/lease-{run}"));
    let identity = record::read::<Identity>(&directory, IDENTITY_FILE).ok().flatten();
    // The data directory of another cluster could have a lease with the same ID.
    let root = LaunchConfig::group_root_of(gpu.node);
    // `seats` holds the group's directory in each cgroup hierarchy.
    let is_own = |group: &Group| {
        group
            .seats
            .values()
            .all(|seat| seat.dir.iter().any(|part| *part == *root))
    };
    match identity.map(|identity| identity.group).filter(is_own) {
        Some(group) if group.can_freeze() => Ok(group),
        Some(_) => Err(Failure::skipped("the node has no cgroup freezer")),
        None => Err(Failure::Skipped(format!(
            "cannot find {} in {}; run as the node's user, with its --data",
            lease.id,
            data.display()
        ))),
    }
}
