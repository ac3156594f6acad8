//! Converts a cluster's GPU offers for sizing, and applies the chosen configuration to a lease.

use holdfast_client::Client;
use holdfast_client::wire::offer::OfferList;
use holdfast_client::wire::preview::Preview;
use holdfast_model::architecture::Basis;
use holdfast_model::market::{Choice, Market, Stock};
use holdfast_model::sizing::{GIB, Gpu, Verdict};

use crate::command::error::CliError;
use crate::command::lease::LeaseArgs;
use crate::command::shape::ShapeArgs;

/// Lease duration in previews. Kept short, so that only the requested resources can cause a rejection.
const PREVIEW_MS: u64 = 60_000;

pub(in crate::command) fn from_offers(list: OfferList) -> Market {
    let stocks = list.offers.into_iter().map(|offer| Stock {
        model: offer.model,
        gpu: Gpu {
            memory_mib: offer.memory_mib,
            compute_capability: offer.compute_capability,
        },
        node_gpus: offer.node_gpus,
        total: offer.total,
        share_milli: None,
        free: Some(offer.free),
        micros_per_hour: offer.on_demand_micros,
        is_simulated: offer.simulated,
    });
    Market::of_cluster(list.currency, stocks.collect())
}

fn shape_for(choice: &Choice<'_>, mut shape: ShapeArgs) -> ShapeArgs {
    let devices = &mut shape.place.devices;
    (devices.count, devices.models) = (choice.gpus(), vec![choice.stock.model.clone()]);
    shape.nodes = shape.nodes.or(Some(choice.nodes()));
    shape
}

/// Returns the first choice that the lease's other constraints allow. If none is allowed, returns the first rejection.
pub(in crate::command) async fn first_allowed<'a>(
    choices: Vec<Choice<'a>>,
    lease: &LeaseArgs,
    client: &Client,
) -> Result<Option<Choice<'a>>, CliError> {
    let mut rejection = None;
    for choice in choices {
        let preview = async {
            let request = shape_for(&choice, lease.shape.clone()).order(PREVIEW_MS, vec!["true".to_owned()])?;
            Ok::<_, CliError>(client.query::<Preview>("/v1/previews", &request).await?)
        };
        match preview.await {
            Ok(_) => return Ok(Some(choice)),
            Err(error) => rejection = rejection.or(Some(error)),
        }
    }
    rejection.map_or(Ok(None), Err)
}

/// Sets the lease's GPUs to `choice`, and fails if the model does not fit. Returns a summary line for the user.
pub(in crate::command) fn apply(choice: &Choice<'_>, lease: &mut LeaseArgs) -> Result<String, CliError> {
    let estimate = choice.case.estimate();
    let (needed, usable) = (estimate.memory.total() / GIB, estimate.usable_bytes as f64 / GIB);
    let line = format!("{}: needs {needed:.1} of {usable:.1} GiB on each GPU", choice.devices());
    lease.shape = shape_for(choice, lease.shape.clone());
    let basis = choice.case.model.basis;
    if let Some(caveat) = basis.caveat() {
        let doubt = if estimate.verdict == Verdict::Fits {
            ""
        } else {
            ", so it may not fit"
        };
        return Ok(format!("warning: {line}{doubt}; this is {caveat}"));
    }
    match estimate.verdict {
        _ if basis == Basis::Unknown => Ok(format!("{}: not checked against the model's size", choice.devices())),
        Verdict::Fits => Ok(line),
        Verdict::Borderline => Ok(format!("warning: {line}, which is borderline")),
        Verdict::No => Err(CliError::Usage(format!(
            "{line}; lower --context-length, or see `holdfast fit MODEL`"
        ))),
    }
}
