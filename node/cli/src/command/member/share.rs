//! `holdfast share` and `unshare`.

use clap::{Args, ValueEnum};
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::member::{ShareKind, ShareOrder};
use reqwest::Method;

use super::TenantFlag;
use crate::command::error::CliError;
use crate::command::terminal::Console;
use crate::command::{lease_ref, render};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    Lease,
    Workspace,
    Volume,
    Image,
    Service,
    Secret,
}

/// The resource whose sharing changes.
#[derive(Debug, Args)]
pub struct ShareArgs {
    /// Kind of resource.
    #[arg(ignore_case = true)]
    kind: Kind,
    /// Its name, or a lease's ID.
    name: String,
    #[command(flatten)]
    of: TenantFlag,
}

pub(super) async fn set(
    args: ShareArgs,
    shared: bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let mut name = args.name;
    let kind = match args.kind {
        Kind::Lease => {
            let lease = lease_ref::parse(&name).map_err(CliError::Usage)?;
            name = lease.find(client).await?.to_string();
            ShareKind::Lease
        }
        Kind::Workspace => ShareKind::Workspace,
        Kind::Volume => ShareKind::Volume,
        Kind::Image => ShareKind::Image,
        Kind::Service => ShareKind::Service,
        Kind::Secret => ShareKind::Secret,
    };
    let request = ShareOrder { kind, name, shared };
    let done: Applied = client
        .command(Method::PUT, &args.of.path("shares"), &request)
        .await?
        .body;
    let state = if shared { "shared with all members" } else { "private" };
    console.show(&done, |_, _| format!("{} is {state}", render::plain(&request.name)))
}
