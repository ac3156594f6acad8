//! `holdfast node clear-gpu`: returns a GPU to service.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::node::GradeOrder;
use holdfast_proto::device::Grade;
use holdfast_proto::id::DeviceId;
use reqwest::Method;

use super::console::Console;
use super::error::CliError;

/// Arguments of `node clear-gpu`.
#[derive(Debug, Args)]
pub struct ClearArgs {
    /// The GPU's UUID, as `holdfast gpus` lists it.
    uuid: DeviceId,
    /// What was done about the fault, for the event log.
    #[arg(short = 'm', long, default_value = "cleared by an operator")]
    reason: String,
}

pub(super) async fn clear(args: ClearArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let path = format!("/v1/gpus/{}/grade", args.uuid);
    let order = GradeOrder {
        grade: Grade::Healthy,
        reason: args.reason,
    };
    let done: Applied = client.command(Method::POST, &path, &order).await?.body;
    console.show(&done, |_, _| {
        "GPU cleared; its node takes it out of service again if the fault persists".to_owned()
    })
}
