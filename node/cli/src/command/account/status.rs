//! The `holdfast tenant` commands that change an account: its status and its billing address.

use clap::Subcommand;
use holdfast_client::Client;
use holdfast_client::wire::account::{AddressOrder, StatusOrder};
use holdfast_proto::billing::account::Status;

use super::Tenant;
use crate::command::error::CliError;
use crate::command::terminal::Console;

/// The `holdfast tenant` subcommands that change an account.
#[derive(Debug, Subcommand)]
pub enum AccountCommand {
    /// Stop a tenant's workloads, hold its queued leases and reject new ones; it can still read and download.
    Suspend(Tenant),
    /// Let a suspended or closed tenant run workloads again.
    Resume(Tenant),
    /// Close a tenant that has no leases or reservations, and delete its data.
    ///
    /// Revokes its tokens and deletes its services, checkpoints, outputs, workspaces, volumes and saved images.
    Close {
        #[command(flatten)]
        tenant: Tenant,
        /// Skip the confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Set a tenant's name and address on invoices.
    #[command(allow_missing_positional = true)]
    Address {
        #[command(flatten)]
        tenant: Tenant,
        /// The lines, separated by newlines or `\n`; '' removes the address.
        #[arg(value_name = "ADDRESS")]
        lines: String,
    },
}

pub(in crate::command) async fn change(
    command: AccountCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let (tenant, status, text) = match command {
        AccountCommand::Suspend(tenant) => (tenant, Status::Suspended, "is suspended; its workloads are stopping"),
        AccountCommand::Resume(tenant) => (tenant, Status::Active, "is active"),
        AccountCommand::Close { tenant, yes } => {
            if !yes {
                confirm_close(&tenant, console)?;
            }
            (tenant, Status::Closed, "is closed; its invoices and balance remain")
        }
        AccountCommand::Address { tenant, lines } => {
            let address = lines.replace("\\n", "\n");
            let address = address.trim().lines().map(str::trim).collect::<Vec<_>>().join("\n");
            let done = tenant.set("address", Some(AddressOrder { address }), client).await?;
            return console.show(&done, |_, _| format!("address of tenant {} updated", tenant.name()));
        }
    };
    let done = tenant.set("status", Some(StatusOrder { status }), client).await?;
    console.show(&done, |_, _| format!("tenant {} {text}", tenant.name()))
}

fn confirm_close(tenant: &Tenant, console: &mut Console<'_>) -> Result<(), CliError> {
    let effect = format!(
        "closing tenant {} revokes its tokens and permanently deletes its services, checkpoints, outputs, workspaces, \
         volumes and saved images",
        tenant.name()
    );
    if console.json || !console.is_terminal {
        return Err(CliError::Usage(format!("{effect}; pass --yes to confirm")));
    }
    console.note(&effect);
    match console.confirm("close?")? {
        true => Ok(()),
        false => Err(CliError::Usage("nothing was changed".to_owned())),
    }
}
