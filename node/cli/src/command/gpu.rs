//! `holdfast gpu quarantine` and `clear`: take a GPU out of service, and return it.

use std::time::Duration;

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::node::{GpuList, GradeOrder, NodeList};
use holdfast_proto::check::{CheckOutcome, KERNEL};
use holdfast_proto::device::Grade;
use holdfast_proto::id::DeviceId;
use holdfast_proto::node::NodeStatus;
use reqwest::Method;

use super::error::CliError;
use super::terminal::Console;

const POLL: Duration = Duration::from_millis(500);
/// Enough polls to slightly exceed the kernel check's default timeout.
const POLLS_MAX: usize = 300;

/// Arguments of `holdfast gpu clear`.
#[derive(Debug, Args)]
pub struct ClearArgs {
    /// The GPU's UUID, as `holdfast gpu list` lists it.
    uuid: DeviceId,
    /// What was done about the fault, for the event log.
    #[arg(short = 'm', long, default_value = "cleared by an operator")]
    reason: String,
}

/// Arguments of `holdfast gpu quarantine`.
#[derive(Debug, Args)]
pub struct QuarantineArgs {
    /// The GPU's UUID, as `holdfast gpu list` lists it.
    uuid: DeviceId,
    /// Description of the fault; tenants can read it.
    #[arg(short = 'm', long, default_value = "quarantined by an operator")]
    reason: String,
}

/// Sets a GPU's health status, which the API calls its grade.
async fn set_grade(client: &Client, gpu: DeviceId, grade: Grade, reason: String) -> Result<Applied, CliError> {
    let path = format!("/v1/gpus/{gpu}/grade");
    Ok(client
        .command(Method::POST, &path, &GradeOrder { grade, reason })
        .await?
        .body)
}

pub(super) async fn quarantine(
    args: QuarantineArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let done = set_grade(client, args.uuid, Grade::Quarantined, args.reason).await?;
    console.show(&done, |_, _| {
        "GPU quarantined; `holdfast gpu clear UUID` returns it to service".to_owned()
    })
}

pub(super) async fn clear(args: ClearArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let done = set_grade(client, args.uuid, Grade::Healthy, args.reason).await?;
    let message = wait_for_kernel_check(args.uuid, client, console).await?;
    console.show(&done, |_, _| message)
}

/// Waits for the kernel check of a cleared GPU, if its node runs one.
async fn wait_for_kernel_check(
    device: DeviceId,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<String, CliError> {
    let check_pending = |when: &str| {
        Ok(format!(
            "GPU cleared; it stays out of service until it passes the kernel check, {when}"
        ))
    };
    for poll in 0..POLLS_MAX {
        let gpus = client.get::<GpuList>("/v1/gpus").await?.body.gpus;
        let gpu = gpus.iter().find(|gpu| gpu.id == device);
        let kernel = gpu.and_then(|gpu| gpu.checks.iter().find(|check| check.name.as_str() == KERNEL));
        let Some((gpu, kernel)) = gpu
            .zip(kernel)
            .filter(|(_, kernel)| kernel.outcome != CheckOutcome::Passed)
        else {
            let retest = gpu.and_then(|gpu| {
                gpu.checks
                    .iter()
                    .find(|check| check.retest || check.outcome == CheckOutcome::Failed)
            });
            return Ok(match retest.map(|check| &check.name) {
                Some(name) => format!(
                    "GPU cleared; it stays out of service until it passes the {name} check; see `holdfast check list`"
                ),
                None => "GPU cleared; its node takes it out of service again if the fault persists".to_owned(),
            });
        };
        if kernel.outcome == CheckOutcome::Failed {
            return Err(CliError::NotTaken(format!(
                "the GPU stays out of service until it passes the kernel check, which failed: {}",
                kernel.detail
            )));
        }
        if gpu.leased {
            return check_pending("which runs when its lease has ended");
        }
        let nodes = client.get::<NodeList>("/v1/nodes").await?.body.nodes;
        let node = nodes
            .into_iter()
            .find(|node| node.id == gpu.node && node.status == NodeStatus::Ready);
        // A drained node has closed the driver.
        if node
            .is_none_or(|node| node.cordoned.is_some() && node.host.is_some_and(|host| host.driver_problem.is_some()))
        {
            return check_pending("which runs when its node is back in service");
        }
        if poll == 0 {
            console.note("Running the kernel check");
        }
        tokio::time::sleep(POLL).await;
    }
    check_pending("which has not finished; see `holdfast gpu list`")
}
