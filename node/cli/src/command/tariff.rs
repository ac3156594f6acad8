//! `holdfast tariff`: prints, applies and cancels tariff files.

mod file;
mod settings;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use holdfast_base::moment::{self, Moment};
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::pricing::{PricingOrder, PricingView, ScheduledTariff};
use holdfast_proto::time::{Span, Timestamp};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use self::file::{Change, Terms};
pub(super) use self::settings::tax_rate;
use super::error::CliError;
use super::job::text;
use super::resource;
use super::terminal::Console;

const APPLY_HELP: &str = "\
Start from `holdfast tariff show > tariff.toml`. A key that the file omits keeps its value, and \"none\" removes a price,
a commitment, an SLA tier, or a tenant's discount, tax rate or tax ID. Existing leases and reservations keep their
prices and tax rate. Time that a renewal adds has the new ones, and so has a service after billing.service_notice.

At most one tariff is scheduled: applying a change drops the one that was scheduled before.";

/// Subcommands of `holdfast tariff`.
#[derive(Debug, Subcommand)]
pub enum TariffCommand {
    /// Print the tariff in force as a tariff file, with any scheduled changes as comments.
    Show {
        /// Print the scheduled tariff instead.
        #[arg(long)]
        scheduled: bool,
    },
    /// Print what a tariff file changes, and apply it.
    #[command(after_help = APPLY_HELP)]
    Apply(ApplyArgs),
    /// Cancel the scheduled tariff.
    Cancel,
}

/// A tariff file, and when it applies.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Tariff file in TOML.
    file: PathBuf,
    /// Check the file and print the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    /// When it applies, in the billing time zone unless an offset is given: now, 2027-02-01 or a delay such as 30d; overrides the file's date.
    #[arg(long, value_name = "DATE", value_parser = moment::parse)]
    effective: Option<Moment>,
    /// Remove the prices, commitments and tenants' terms that the file omits, and reset the other omitted keys to their defaults.
    #[arg(long)]
    replace: bool,
}

/// The result of `tariff apply`.
#[derive(Debug, Serialize)]
struct Outcome {
    changes: Vec<Change>,
    /// When the changes take effect; `None` means immediately.
    effective_ms: Option<u64>,
    /// The effective date of the scheduled tariff that the changes replace.
    drops_scheduled_ms: Option<u64>,
    /// Whether anything was written.
    applied: bool,
}

pub(super) async fn tariff(command: TariffCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let read = async || Ok::<PricingView, CliError>(client.get("/v1/pricing").await?.body);
    match command {
        TariffCommand::Show { scheduled: false } => console.show(&read().await?, |_, view| in_force(view)),
        TariffCommand::Show { scheduled: true } => console.show(&scheduled(read().await?)?, |_, next| {
            format!("effective = {}\n{}", Timestamp(next.effective_ms), terms_of(next))
        }),
        TariffCommand::Apply(args) => apply(args, read().await?, client, console).await,
        TariffCommand::Cancel => {
            scheduled(read().await?)?;
            let done: Applied = client
                .command(Method::DELETE, "/v1/pricing/scheduled", &json!({}))
                .await?
                .body;
            console.show(&done, |_, _| "scheduled tariff cancelled".to_owned())
        }
    }
}

fn scheduled(view: PricingView) -> Result<ScheduledTariff, CliError> {
    view.scheduled
        .ok_or_else(|| CliError::Usage("no tariff is scheduled".to_owned()))
}

fn terms_of(next: &ScheduledTariff) -> Terms {
    Terms::new(&next.tariff, &next.policy)
}

fn in_force(view: &PricingView) -> String {
    let terms = Terms::new(&view.tariff, &view.policy);
    let mut text = format!("# Tariff version {}.\n{terms}", view.tariff.version);
    if let Some(next) = &view.scheduled {
        text += &format!("\n# Scheduled for {}:\n", Timestamp(next.effective_ms));
        text.extend(terms.diff(&terms_of(next)).iter().map(|change| format!("# {change}\n")));
    }
    text
}

async fn apply(args: ApplyArgs, view: PricingView, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let invalid = |why: &dyn std::fmt::Display| CliError::Usage(format!("{}: {why}", args.file.display()));
    let (old, cluster_models) = (Terms::new(&view.tariff, &view.policy), resource::present(client).await?);
    let read = file::read(&text::read(&args.file)?, &old, &cluster_models, args.replace);
    let (new, file_effective) = read.map_err(|error| invalid(&error))?;
    new.check_against(&old, args.replace).map_err(|why| invalid(&why))?;
    let effective_ms = match args.effective.or(file_effective) {
        None | Some(Moment::After(Span(0))) => None,
        Some(moment) => {
            // Never the local zone: a file must mean the same on every machine.
            let zone = settings::zone(new.policy.time_zone.as_deref().unwrap_or_default()).map_err(CliError::Usage)?;
            let ms = moment.ms(console.clock.wall_ms(), &zone);
            Some(ms.ok_or_else(|| CliError::Usage("the effective date is out of range".to_owned()))?)
        }
    };
    let changes = old.diff(&new);
    let is_scheduled = |next: &ScheduledTariff| Some(next.effective_ms) == effective_ms && terms_of(next) == new;
    let is_unchanged = changes.is_empty() || view.scheduled.as_ref().is_some_and(is_scheduled);
    if !is_unchanged {
        resource::warn_absent(
            new.models()
                .filter(|model| old.models().all(|old_model| old_model != *model)),
            &cluster_models,
            console,
        );
        let request = PricingOrder {
            tariff: new.tariff(view.tariff.version.saturating_add(1)),
            policy: new.policy,
            effective_ms,
            dry_run: args.dry_run,
        };
        client
            .command::<Applied>(Method::PUT, "/v1/pricing", &request.replacing(&view.policy))
            .await?;
    }
    let outcome = Outcome {
        changes: if is_unchanged { Vec::new() } else { changes },
        effective_ms,
        drops_scheduled_ms: view.scheduled.filter(|_| !is_unchanged).map(|next| next.effective_ms),
        applied: !is_unchanged && !args.dry_run,
    };
    console.show(&outcome, |_, outcome| report(outcome))
}

fn report(outcome: &Outcome) -> String {
    if outcome.changes.is_empty() {
        return "no changes".to_owned();
    }
    let mut text: String = outcome.changes.iter().map(|change| format!("{change}\n")).collect();
    if let Some(ms) = outcome.drops_scheduled_ms {
        text += &format!("- the tariff scheduled for {}\n", Timestamp(ms));
    }
    if outcome.changes.iter().any(Change::is_about_invoices) {
        text += "invoice settings apply to the whole open month; closed invoices do not change\n";
    }
    text + &match (outcome.applied, outcome.effective_ms.map(Timestamp)) {
        (true, None) => "applied to leases and reservations requested from now on, to renewals and volumes, and to services after their notice".to_owned(),
        (true, Some(at)) => format!("scheduled for {at}"),
        (false, None) => "dry run: would apply now".to_owned(),
        (false, Some(at)) => format!("dry run: would apply at {at}"),
    }
}
