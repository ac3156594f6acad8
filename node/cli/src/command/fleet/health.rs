//! `holdfast health`: GPUs' risks, and the policy.

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::fleet::FleetHealth;
use holdfast_proto::fleet::HealthPolicy;
use reqwest::Method;

use crate::command::error::CliError;
use crate::command::render;
use crate::command::terminal::Console;

/// Arguments of `holdfast health`.
#[derive(Debug, Args)]
pub struct HealthArgs {
    /// Also list GPUs whose risk score is 0 out of 100; --json always does.
    #[arg(long, short)]
    all: bool,
    #[command(subcommand)]
    pub(super) command: Option<HealthCommand>,
}

#[derive(Debug, Subcommand)]
pub(super) enum HealthCommand {
    /// Show or change what is done about GPUs at risk and idle leases; an option that is left out keeps its value.
    Policy {
        /// Move checkpointed leases off GPUs that have a warning: on or off.
        #[arg(long, value_name = "SWITCH", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
        migrate: Option<bool>,
        /// Warn about a lease whose GPUs have been idle this long, or `off`.
        #[arg(long, value_name = "DURATION", value_parser = time_or_off)]
        idle_warn: Option<TimeOrOff>,
        /// End a lease whose GPUs are still idle this long after the --idle-warn warning, or `off`.
        #[arg(long, value_name = "DURATION", value_parser = time_or_off)]
        idle_release: Option<TimeOrOff>,
    },
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TimeOrOff(Option<u64>);

fn time_or_off(text: &str) -> Result<TimeOrOff, String> {
    match &*text.to_lowercase() {
        "off" | "none" | "never" => Ok(TimeOrOff(None)),
        _ => duration::parse(text)
            .map(|span| TimeOrOff(Some(span.0)))
            .map_err(|error| error.to_string()),
    }
}

pub(super) async fn health(args: HealthArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let health: FleetHealth = client.get("/v1/health").await?.body;
    let Some(HealthCommand::Policy {
        migrate,
        idle_warn,
        idle_release,
    }) = args.command
    else {
        return console.show(&health, |console, health| format_health(console, health, args.all));
    };
    let idle_warn_ms = idle_warn.map_or(health.policy.idle_warn_ms, |time| time.0);
    let policy = HealthPolicy {
        migrate: migrate.unwrap_or(health.policy.migrate),
        idle_warn_ms,
        idle_release_ms: idle_release.map_or(idle_warn_ms.and(health.policy.idle_release_ms), |time| time.0),
    };
    if policy != health.policy {
        client
            .command::<Applied>(Method::PUT, "/v1/health/policy", &policy)
            .await?;
    }
    console.show(&policy, |_, policy| {
        let time = |ms: Option<u64>| ms.map_or("off".to_owned(), render::duration);
        let migrate = if policy.migrate { "on" } else { "off" };
        render::fields(&[
            ("migrate", migrate.to_owned()),
            ("idle-warn", time(policy.idle_warn_ms)),
            ("idle-release", time(policy.idle_release_ms)),
        ])
    })
}

fn format_health(console: &Console<'_>, health: &FleetHealth, all: bool) -> String {
    let shown: Vec<_> = health.gpus.iter().filter(|gpu| all || gpu.score > 0).collect();
    let rows = shown.iter().map(|gpu| {
        // `grade` is the GPU's health status; `ends_work` means that it is quarantined or missing.
        let status = if gpu.warned_ms.is_some() && !gpu.grade.ends_work() {
            "at risk".to_owned()
        } else {
            render::variant_name(&gpu.grade)
        };
        vec![
            gpu.node.to_string(),
            gpu.gpu.to_string(),
            gpu.model.to_string(),
            status,
            gpu.score.to_string(),
            gpu.evidence.join("; "),
        ]
    });
    let mut text = match shown.is_empty() {
        true => String::new(),
        false => {
            render::table(
                console.width,
                &["NODE", "GPU", "MODEL", "STATUS", "SCORE", "EVIDENCE"],
                rows,
            ) + "\n"
        }
    };
    let fault_free = health.gpus.iter().filter(|gpu| gpu.score == 0).count();
    text += &format!(
        "{fault_free} of {} GPUs show no sign of a fault. Most failures give no warning.\n",
        health.gpus.len()
    );
    if !health.idle_leases.is_empty() {
        text += &format!(
            "Idle: {}",
            health
                .idle_leases
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
    text
}
