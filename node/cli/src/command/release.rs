//! `holdfast release`.

use clap::Args;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::service::ServiceView;
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::Name;
use holdfast_proto::lease::LeaseKind;
use reqwest::Method;
use serde_json::json;

use super::array;
use super::error::{CliError, code};
use super::lease_ref::{self, LeaseRef, LeaseTarget};
use super::show::{self, ShowArgs};
use super::terminal::Console;

/// The leases to release.
#[derive(Debug, Args)]
pub struct ReleaseArgs {
    /// Lease IDs, such as lease-12, or names set with `lease create --name`.
    #[arg(value_name = "LEASE", value_parser = lease_ref::parse, required = true)]
    leases: Vec<LeaseRef>,
}

/// Releases every lease that it can, and returns the exit code of the first failure.
pub(super) async fn release(args: ReleaseArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    if let [lease] = &args.leases[..] {
        show::release(ShowArgs { lease: lease.clone() }, client, console).await?;
        return Ok(code::DONE);
    }
    // Look all names up first: a release changes what a name refers to.
    let mut found: Vec<Result<LeaseTarget, CliError>> = Vec::new();
    for which in &args.leases {
        match which.locate(client).await {
            Err(error) if is_unreachable(&error) => return Err(error),
            result => found.push(result),
        }
    }
    let (mut seen, mut failure) = (std::collections::BTreeSet::new(), None);
    for (which, found) in args.leases.iter().zip(found) {
        let released = match found {
            Ok(lease) if !seen.insert(lease.to_string()) => continue,
            Ok(lease) => request(&lease, client, console).await.map(|done| (lease, done)),
            Err(error) => Err(error),
        };
        match released {
            Ok((lease, done)) => console
                .show(&json!({ "lease": lease.to_string(), "index": done.index }), |_, _| {
                    message(&lease)
                })?,
            Err(error) if is_unreachable(&error) => return Err(error),
            Err(error) => {
                failure = failure.or(Some(error.exit_code()));
                let mut line = error.json();
                line["lease"] = json!(which.to_string());
                match console.json {
                    true => console.print_json(&line)?,
                    false => console.note(&format!("holdfast: cannot release {which}: {}", error.message())),
                }
            }
        }
    }
    Ok(failure.unwrap_or(code::DONE))
}

/// An unreachable cluster aborts the whole command, because each further request would hit the same timeout.
fn is_unreachable(error: &CliError) -> bool {
    matches!(error, CliError::Client(ClientError::Unreachable { .. }))
}

pub(super) async fn request(
    lease: &LeaseTarget,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Applied, CliError> {
    let path = match lease {
        LeaseTarget::Lease(lease) => format!("/v1/leases/{lease}"),
        LeaseTarget::Task(array, task) => format!("/v1/leases/{array}/tasks/{}", task.index),
    };
    let done: Applied = client.command(Method::DELETE, &path, &json!({})).await?.body;
    if !console.json
        && let Some(name) = replacing_service(lease, client).await
    {
        console.note(&format!(
            "warning: service {name} replaces released instances, so billing continues; \
             stop it with `holdfast service scale {name} 0` or `holdfast service delete {name}`"
        ));
    }
    Ok(done)
}

/// Returns the service that replaces a released instance. A failed lookup must not fail the release.
async fn replacing_service(lease: &LeaseTarget, client: &Client) -> Option<Name> {
    let view = array::lookup(lease.lease().ok()?, client).await.ok()??;
    let name = view.label.as_ref().filter(|_| view.kind == LeaseKind::Service)?;
    let path = format!("/v1/services/{name}?tenant={}", view.tenant);
    let service: ServiceView = client.get(&path).await.ok()?.body;
    (service.desired > 0).then_some(service.name)
}

pub(super) fn message(lease: &LeaseTarget) -> String {
    format!("{lease} released; any running workload is being stopped, and time used is billed")
}
