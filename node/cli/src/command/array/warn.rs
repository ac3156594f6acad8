//! Warnings about an array or a dependent job that is valid, but probably not what was meant.

use std::collections::BTreeSet;

use holdfast_client::Client;
use holdfast_client::wire::account::{AccountView, SpendLimitKind};
use holdfast_client::wire::lease::{LeaseOrder, Quote};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_proto::billing::display;
use holdfast_proto::gate::GateFailure;
use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::lease::EndReason;

use crate::command::job::sweep::paying_tenant;
use crate::command::terminal::Console;

/// Variables that a node sets regardless of the request, apart from `HOLDFAST_*`, which a matrix rejects.
const OVERRIDDEN: [&str; 2] = ["CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"];

pub(in crate::command) async fn request(
    request: &LeaseOrder,
    options: &LeaseOptions,
    client: &Client,
    console: &mut Console<'_>,
) {
    for axis in options.matrix.iter().flatten() {
        let name = &axis.name;
        if OVERRIDDEN.contains(&name.as_str()) {
            console.note(&format!(
                "warning: Holdfast overrides {name}, because it assigns each task's GPUs; remove it from the matrix"
            ));
        } else if let Some(value) = axis.values.iter().find(|value| is_sweep_expression(value)) {
            console.note(&format!(
                "warning: {name}={value:.60} is one value and is not expanded; list the values, such as {name}=1,2,3"
            ));
        }
    }
    let mentions = |text: &str| request.command.iter().any(|word| word.contains(text));
    if options.array.is_some() && mentions("SLURM_ARRAY_TASK_ID") && !mentions("HOLDFAST_ARRAY_INDEX") {
        console.note("warning: Holdfast does not set SLURM_ARRAY_TASK_ID; use HOLDFAST_ARRAY_INDEX");
    }
    dependencies(options, client, console).await;
}

/// Whether Hydra or a shell would expand `value` into several values.
fn is_sweep_expression(value: &str) -> bool {
    let function = value.strip_suffix(')').and_then(|call| call.split_once('('));
    let mut bounds = value.trim_matches(['{', '}']).split("..");
    matches!(function, Some(("range" | "choice" | "interval" | "glob", _)))
        || (value.contains("..") && bounds.all(|bound| bound.parse::<f64>().is_ok()))
}

/// Warns about the first dependency whose failure already prevents the lease from starting.
async fn dependencies(options: &LeaseOptions, client: &Client, console: &mut Console<'_>) {
    let after = options.after.as_deref().unwrap_or_default();
    let may_fail = |id: &LeaseId| options.after_any.iter().flatten().any(|any| any == id);
    let sources = options.lease_inputs.iter().flatten().map(|input| input.lease);
    for lease in BTreeSet::from_iter(sources.chain(after.iter().copied())) {
        let Ok(Some(view)) = super::lookup(lease, client).await else {
            continue;
        };
        let Some(reason) = view.end_reason.filter(|reason| *reason != EndReason::Completed) else {
            continue;
        };
        let advice = match after.contains(&lease) {
            true => "use --after-any in place of --after to start regardless",
            false if may_fail(&lease) || view.array.iter().flat_map(|array| &array.runs).any(may_fail) => continue,
            false => "the source of an --input must succeed, unless it is also in --after-any",
        };
        let failure = GateFailure::Dependency {
            lease,
            label: view.label,
            reason,
        };
        return console.note(&format!(
            "warning: this lease cannot start, because {failure}; {advice}"
        ));
    }
}

/// Compares a quote with the tenant's funds, if the caller may read them.
pub(in crate::command) async fn funds(
    quote: &Quote,
    tenant: Option<&Name>,
    client: &Client,
    console: &mut Console<'_>,
) {
    if let Ok(Some(tenant)) = paying_tenant(tenant, client).await
        && let Ok(account) = client
            .get::<AccountView>(&format!("/v1/tenants/{tenant}/account"))
            .await
        && let Some(funds) = account
            .body
            .limits
            .iter()
            .find(|limit| limit.kind == SpendLimitKind::Funds)
    {
        let left = funds.left_micros.max(0).unsigned_abs();
        if left < quote.most_micros.saturating_add(quote.tax_micros) {
            console.note(&format!(
                "warning: the tenant has only {} left, and tasks are stopped when its funds run out; see `holdfast balance`",
                display::amount(left, &quote.currency)
            ));
        }
    }
}
