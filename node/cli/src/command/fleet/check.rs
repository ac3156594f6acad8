//! `holdfast check`: the results of active checks.

use clap::Subcommand;
use holdfast_client::wire::node::{CheckView, GpuList, GpuView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::{DeviceId, Name};

use crate::command::error::CliError;
use crate::command::render::{self, variant_name};
use crate::command::terminal::Console;

/// Subcommands of `holdfast check`.
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// List the latest result of each check on each GPU.
    #[command(alias = "ls")]
    List,
    /// Print the latest result of a check on a GPU, and its output.
    #[command(alias = "logs")]
    Show {
        /// The check's name.
        name: Name,
        /// The GPU's UUID.
        gpu: DeviceId,
    },
}

pub(super) async fn check(command: CheckCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let CheckCommand::Show { name, gpu } = command else {
        let mut list: GpuList = client.get("/v1/gpus").await?.body;
        list.gpus.retain(|gpu| !gpu.checks.is_empty());
        return console.show(&list, table);
    };
    let path = format!("/v1/gpus/{gpu}/checks/{}", segment(name.as_str()));
    let view: CheckView = client.get(&path).await?.body;
    console.show(&view, |console, view| {
        let when = |ms| render::timestamp(ms, &console.zone);
        let summary = render::fields(&[
            ("outcome", variant_name(&view.outcome)),
            ("detail", view.detail.clone()),
            ("time", when(view.at_ms)),
            ("last passed", view.passed_ms.map_or("never".to_owned(), when)),
        ]);
        let output = view
            .output
            .as_deref()
            .unwrap_or("No output: the check has not finished, or the node is unreachable.");
        let lines: Vec<_> = output
            .lines()
            .map(|line| render::plain(&line.replace('\t', "    ")))
            .collect();
        format!("{summary}\n{}", lines.join("\n"))
    })
}

fn table(console: &Console<'_>, list: &GpuList) -> String {
    if list.gpus.is_empty() {
        return "No check has run. Add commands under `[checks.NAME]` in a node's configuration.".to_owned();
    }
    let row = |gpu: &GpuView, check: &CheckView| {
        vec![
            gpu.label.clone(),
            check.name.to_string(),
            gpu.uuid.clone().unwrap_or_else(|| gpu.id.to_string()),
            variant_name(&check.outcome),
            render::timestamp(check.at_ms, &console.zone),
            check.detail.clone(),
        ]
    };
    let rows = list
        .gpus
        .iter()
        .flat_map(|gpu| gpu.checks.iter().map(|check| row(gpu, check)));
    render::table(
        console.width,
        &["node", "check", "gpu", "outcome", "time", "detail"],
        rows,
    )
}
