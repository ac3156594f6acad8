//! Checks for problems that would otherwise fail a model's workload after billing has started.

use holdfast_client::Client;
use holdfast_client::wire::job::{ImageList, SecretList};
use holdfast_client::wire::node::NodeList;
use holdfast_model::engine::{TRANSFORMERS, TooOld, can_train, too_old};
use holdfast_model::market::Choice;

use super::{Model, Weights, hub};
use crate::command::error::CliError;
use crate::command::lease::LeaseArgs;
use crate::command::terminal::Console;

/// Passes the tenant's `HF_TOKEN` secret to the workload if the model is gated or private. Fails if that secret is
/// missing.
pub(in crate::command) async fn token(
    model: &Model,
    lease: &mut LeaseArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let Weights::Hub(name) = &model.weights else {
        return Ok(());
    };
    let has_variable = lease
        .env
        .iter()
        .any(|(name, value)| name == hub::TOKEN && !value.is_empty());
    if has_variable || super::is_offline(lease) || !hub::is_gated(name, console).await {
        return Ok(());
    }
    let query = lease
        .shape
        .place
        .tenant
        .as_ref()
        .map(|tenant| format!("?tenant={tenant}"));
    let stored: SecretList = client
        .get(&format!("/v1/secrets{}", query.unwrap_or_default()))
        .await?
        .body;
    if !stored.secrets.iter().any(|secret| secret == hub::TOKEN) {
        return Err(CliError::Usage(format!(
            "{name} is gated or private, and your local token does not reach the cluster; run `holdfast secret set HF_TOKEN`"
        )));
    }
    if !lease.job.secret.iter().any(|secret| secret == hub::TOKEN) {
        console.note(&format!("{name} is gated or private, so it gets your secret HF_TOKEN"));
        lease.job.secret.push(hub::TOKEN.to_owned());
    }
    Ok(())
}

/// The references that an image resolves to for these GPUs, one for each node's driver.
async fn references(image: &str, choice: &Choice<'_>, client: &Client) -> Result<Vec<String>, CliError> {
    let catalog: ImageList = client.get("/v1/images").await?.body;
    let Some(listed) = catalog
        .images
        .iter()
        .find(|listed| listed.name.as_str().eq_ignore_ascii_case(image))
    else {
        return Ok(vec![image.to_owned()]);
    };
    let nodes = client.get::<NodeList>("/v1/nodes").await?.body.nodes;
    let resolved = nodes.iter().filter(|node| node.devices > 0).filter_map(|node| {
        let cuda = node.host.as_ref().and_then(|host| host.cuda_version.as_deref());
        listed
            .variants
            .iter()
            .find(|variant| variant.fits_gpu(choice.stock.gpu.compute_capability) && variant.fits_driver(cuda))
    });
    Ok(resolved.map(|variant| variant.reference.clone()).collect())
}

/// Fails if the libraries that `finetune` installs do not support the model. Only warns if the lease may provide its
/// own libraries.
pub(in crate::command) async fn trainer(
    model: &Model,
    choice: &Choice<'_>,
    lease: &LeaseArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if can_train(&model.config) {
        return Ok(());
    }
    let references = match &lease.job.image {
        Some(image) => references(image, choice, client).await?,
        None => Vec::new(),
    };
    let line = format!(
        "transformers {TRANSFORMERS} has no causal language model of type {}",
        model.config["model_type"]
    );
    let is_stock = |reference: &String| reference.contains("pytorch/pytorch:") || reference.contains("nvidia/pytorch:");
    if !references.is_empty() && references.iter().all(is_stock) {
        return Err(CliError::Usage(format!(
            "{line}; name an --image with peft and a transformers that has it, or see `holdfast recipe copy finetune`"
        )));
    }
    console.note(&format!(
        "warning: {line}; the job fails unless its Python has peft and a transformers that has it"
    ));
    Ok(())
}

/// Fails if the lease's vLLM is too old on every node, and warns if it may be.
pub(in crate::command) async fn engine(
    model: &Model,
    choice: &Choice<'_>,
    lease: &LeaseArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let Some(image) = &lease.job.image else {
        return Ok(());
    };
    let references = references(image, choice, client).await?;
    let version_problem = |reference: &String| too_old(reference, &model.config, lease.shape.nodes.unwrap_or(1));
    let Some((reference, why)) = references
        .iter()
        .find_map(|reference| Some((reference, version_problem(reference)?)))
    else {
        return Ok(());
    };
    // vLLM can fall back to transformers for an architecture that it does not implement.
    let has_fallback = lease.command.iter().any(|flag| flag.starts_with("--model-impl"));
    let is_fatal = |why| why == TooOld::Nodes || (why == TooOld::Architecture && !has_fallback);
    let line = format!(
        "{reference} {why}; name a newer --image, or see `holdfast image list` for the GPUs and drivers that get one"
    );
    if references
        .iter()
        .all(|reference| version_problem(reference).is_some_and(is_fatal))
    {
        return Err(CliError::Usage(line));
    }
    console.note(&format!("warning: {line}"));
    Ok(())
}
