//! GPU requests on the command line, and the models that the cluster has.

use std::collections::BTreeSet;

pub use holdfast_base::gpus::{Devices, model, percent};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::node::GpuList;
use holdfast_client::wire::offer::OfferList;
use holdfast_client::{Client, segment};
use holdfast_proto::catalog;
use holdfast_proto::id::Name;
use holdfast_proto::lease::Plan;

use super::error::CliError;
use super::terminal::Console;

/// Writes `8xh100`, or `no GPU`.
pub(super) fn shape_name(devices: u32, models: impl std::fmt::Display) -> String {
    match devices {
        0 => "no GPU".to_owned(),
        _ => format!("{devices}x{models}"),
    }
}

/// The models that some node has.
pub(super) async fn present(client: &Client) -> Result<Vec<Name>, CliError> {
    let list: GpuList = client.get("/v1/gpus").await?.body;
    let models: BTreeSet<Name> = list.gpus.into_iter().map(|gpu| gpu.model).collect();
    Ok(models.into_iter().collect())
}

/// The cluster's GPU models, at a tenant's prices.
pub(super) async fn offers(tenant: Option<&Name>, client: &Client) -> Result<OfferList, CliError> {
    let query = tenant.map(|tenant| format!("?tenant={}", segment(tenant.as_str())));
    Ok(client
        .get(&format!("/v1/offers{}", query.unwrap_or_default()))
        .await?
        .body)
}

/// With `--fp64`, ranks the requested models using the cluster's prices.
pub(super) async fn rank_by_fp64(request: &mut LeaseOrder, fp64: Option<u32>, client: &Client) -> Result<(), CliError> {
    if fp64.is_some() {
        let (list, is_spot) = (
            offers(request.tenant.as_ref(), client).await?,
            request.plan == Plan::Spot,
        );
        catalog::rank_by_fp64(&mut request.models, |model| {
            let offer = list.offers.iter().find(|offer| offer.model == *model)?;
            if is_spot {
                offer.spot_micros
            } else {
                offer.on_demand_micros
            }
        });
    }
    Ok(())
}

/// Warns of those among `models` that no node has.
pub(super) fn warn_absent<'a>(models: impl IntoIterator<Item = &'a Name>, present: &[Name], console: &mut Console<'_>) {
    let resolved = models.into_iter().map(|model| catalog::resolve(model, present));
    let has = match present {
        [] => "no GPUs".to_owned(),
        _ => present.iter().map(Name::as_str).collect::<Vec<_>>().join(", "),
    };
    for absent in resolved
        .filter(|model| !present.contains(model))
        .collect::<BTreeSet<_>>()
    {
        console.note(&format!("warning: no node has {absent}; the cluster has {has}"));
    }
}

/// Preferred and alternative GPU models from the command line. The cluster would not report that they are absent, so
/// the CLI warns.
pub(super) struct OptionalModels(pub(super) Vec<Name>);

impl OptionalModels {
    pub(super) async fn warn(self, client: &Client, console: &mut Console<'_>) {
        // Errors are ignored: if the cluster is unreachable, the request itself fails with a better message.
        if !self.0.is_empty()
            && !console.json
            && let Ok(present) = present(client).await
        {
            warn_absent(&self.0, &present, console);
        }
    }
}
