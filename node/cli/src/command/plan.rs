//! `holdfast plan`: a scheduling dry run that shows where a lease would be placed, or why it would wait.

use clap::Args;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::options::LeaseRequest;
use holdfast_client::wire::preview::Preview;
use holdfast_proto::id::Name;
use holdfast_proto::time::Span;

use super::error::CliError;
use super::lease::plan::PlanChoice;
use super::lease::{PlanArg, spot};
use super::render;
use super::shape::{SchedulingArgs, ShapeArgs};
use super::terminal::Console;

/// Arguments of `holdfast plan`.
#[derive(Debug, Args)]
#[command(arg = spot())]
pub struct PlanArgs {
    /// Resources and placement constraints.
    #[command(flatten)]
    pub shape: ShapeArgs,
    /// The network level, and whether to borrow.
    #[command(flatten)]
    pub scheduling: SchedulingArgs,
    /// Lease duration; a short lease may backfill ahead of a reservation or a waiting lease.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse, default_value = "1h")]
    pub length: Span,
    /// Whether the plan was given.
    // Before `plan`, because clap removes each value from the matches as it fills a field.
    #[command(flatten)]
    pub plan_choice: PlanChoice,
    /// Pricing plan; if omitted, the lease uses a commitment that has room.
    #[arg(
        long,
        value_enum,
        default_value = "on-demand",
        default_value_if("spot", "true", "spot")
    )]
    pub plan: PlanArg,
}

/// Prints a placement preview.
///
/// # Errors
/// Fails if the cluster is unreachable or the lease can never be placed.
pub async fn plan(args: PlanArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    args.shape.place.optional_models().warn(client, console).await;
    let (fp64, options) = (args.shape.place.fp64, args.scheduling.options());
    let mut request = args.shape.order(args.length.0, vec!["true".to_owned()])?;
    super::resource::rank_by_fp64(&mut request, fp64, client).await?;
    request.plan = args.plan.into();
    let preview: Preview = client
        .query(
            "/v1/previews",
            &args.plan_choice.body(&LeaseRequest::new(request, options)),
        )
        .await?
        .body;
    console.show(&preview, |console, preview| format_preview(console, preview))
}

/// Formats a placement preview.
pub fn format_preview(console: &Console<'_>, preview: &Preview) -> String {
    let mut text = String::new();
    if preview.fits {
        text.push_str("would be placed now on\n");
        let row = |member: &holdfast_client::wire::preview::PreviewMember| {
            let models: Vec<&str> = member.models.iter().map(Name::as_str).collect();
            vec![
                member.node.clone(),
                member.zone.to_string(),
                super::resource::shape_name(member.devices, models.join("+")),
            ]
        };
        text.push_str(&render::table(
            console.width,
            &["node", "zone", "devices"],
            preview.members.iter().map(row),
        ));
        return text;
    }
    if let Some(reason) = &preview.reason {
        text.push_str(&format!("would wait\n  {}\n", render::plain(reason)));
    }
    let left = preview
        .removed
        .iter()
        .fold(preview.nodes, |left, one| left.saturating_sub(one.nodes));
    let noun = if preview.nodes == 1 { "node" } else { "nodes" };
    text.push_str(&format!("of {} {noun}\n", preview.nodes));
    for removed in &preview.removed {
        let what = conjugate(removed.nodes, &removed.what);
        text.push_str(&format!("  {:>5}  {}\n", removed.nodes, render::plain(&what)));
    }
    text.push_str(&format!("  {left:>5}  can fit part of the request\n"));
    text.push_str(&format!("largest that fits now: {} devices\n", preview.largest));
    if let Some(ms) = preview.earliest_ms {
        text.push_str(&format!(
            "expected to start by {}, if other leases end on schedule; it may start sooner\n",
            render::timestamp(ms, &console.zone)
        ));
    }
    // `give_way` counts the leases that would be preempted, and `before` those ahead in the queue.
    if preview.give_way > 0 {
        text.push_str(&format!(
            "would preempt once first in the queue: {} leases\n",
            preview.give_way
        ));
    }
    if preview.before > 0 {
        text.push_str(&format!("ahead in the queue: {}\n", preview.before));
    }
    text
}

/// Makes the API's plural predicate agree with a node count.
fn conjugate(nodes: u32, predicate: &str) -> String {
    match (nodes, predicate.split_once(' ')) {
        (1, Some(("are", rest))) => format!("is {rest}"),
        (1, Some(("have", rest))) => format!("has {rest}"),
        (1, Some(("lack", rest))) => format!("lacks {rest}"),
        _ => predicate.to_owned(),
    }
}

released_names!(cli::plan);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predicates_agree_with_the_node_count() {
        assert_eq!(conjugate(1, "are cordoned"), "is cordoned");
        assert_eq!(conjugate(2, "are cordoned"), "are cordoned");
        assert_eq!(conjugate(1, "have insufficient CPU"), "has insufficient CPU");
        assert_eq!(conjugate(1, "lack a required label"), "lacks a required label");
    }
}
