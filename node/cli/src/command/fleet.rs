//! `holdfast health`, `check`, `utilization` and `maintenance`.

mod check;
mod gpu_hours;
mod health;
mod maintenance;

use clap::Subcommand;
use holdfast_client::Client;

use super::error::{CliError, code};
use super::terminal::Console;

/// The commands of fleet health.
#[derive(Debug, Subcommand)]
pub enum FleetCommand {
    /// Show each GPU's risk of failing, with the evidence.
    Health(health::HealthArgs),
    /// Show allocated against busy GPU hours, energy, and the lost hours by cause.
    #[command(alias = "utilisation")]
    Utilization(gpu_hours::UtilizationArgs),
    /// Update nodes a few at a time: drain, run a command, reboot, check and uncordon.
    #[command(subcommand)]
    Maintenance(maintenance::MaintenanceCommand),
    /// Show the results and output of the checks that nodes run on idle GPUs.
    #[command(subcommand, alias = "checks")]
    Check(check::CheckCommand),
}

impl FleetCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Health(health::HealthArgs { command: None, .. })
                | Self::Maintenance(maintenance::MaintenanceCommand::Status)
                | Self::Check(_)
        )
    }

    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
        match self {
            Self::Health(args) => health::health(args, client, console).await?,
            Self::Check(command) => check::check(command, client, console).await?,
            Self::Utilization(args) => gpu_hours::utilization(args, client, console).await?,
            Self::Maintenance(command) => return maintenance::maintenance(command, client, console).await,
        }
        Ok(code::DONE)
    }
}
