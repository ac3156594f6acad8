//! `holdfast invoice show`, `usage` and `sla`. The node renders each format, so the API returns the same bytes.

use std::io::{IsTerminal, Write};

use clap::{Args, ValueEnum};
use holdfast_client::wire::problem::code;
use holdfast_client::wire::report::Period;
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::Name;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef};
use super::page::parameter;
use super::render;
use super::terminal::Console;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum InvoiceFormat {
    #[value(alias = "text")]
    Table,
    Json,
    Csv,
    Html,
    Pdf,
    Focus,
    #[value(alias = "journal")]
    Hledger,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    #[value(alias = "text")]
    Table,
    Json,
    Csv,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Grouping {
    Month,
    Tenant,
    Project,
    Model,
    Plan,
    Lease,
    User,
    Day,
    Resource,
    Name,
}

/// Arguments of `holdfast invoice show`.
#[derive(Debug, Args)]
pub struct InvoiceArgs {
    /// Tenant [default: the token's].
    #[arg(long)]
    tenant: Option<Name>,
    /// Billing month, such as 2027-01, or `last`; the current one is a draft.
    #[arg(long, value_parser = month, default_value = "current")]
    month: Period,
    /// Select one invoice of a month that has several currencies.
    #[arg(long, value_name = "CODE", value_parser = currency)]
    currency: Option<String>,
    /// Show the ledger entries and events behind each line (table and JSON).
    #[arg(long)]
    explain: bool,
    /// Output format; `focus` is FOCUS 1.2 CSV [default: table].
    #[arg(long, ignore_case = true)]
    format: Option<InvoiceFormat>,
}

/// Arguments of `holdfast invoice list`.
#[derive(Debug, Args)]
pub struct InvoicesArgs {
    /// Filter by tenant.
    #[arg(long)]
    tenant: Option<Name>,
    /// Filter by month, such as 2027-01, `current` or `last`.
    #[arg(long, value_parser = month)]
    month: Option<Period>,
    /// Output format [default: table].
    #[arg(long, ignore_case = true)]
    format: Option<Format>,
}

/// Arguments of `holdfast usage`.
#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Filter by tenant.
    #[arg(long)]
    tenant: Option<Name>,
    /// Filter by project.
    #[arg(long)]
    project: Option<Name>,
    /// Billing month, such as 2027-01 or `last`, or a range such as 2027-01..2027-03.
    #[arg(long, value_name = "MONTHS", value_parser = months, default_value = "current")]
    month: (Period, Period),
    /// Group by these, comma-separated.
    #[arg(
        long,
        value_name = "GROUPS",
        value_delimiter = ',',
        ignore_case = true,
        default_value = "tenant"
    )]
    by: Vec<Grouping>,
    /// Output format [default: table].
    #[arg(long, ignore_case = true)]
    format: Option<Format>,
}

/// Arguments of `holdfast sla`.
#[derive(Debug, Args)]
pub struct SlaArgs {
    /// Lease ID or name [default: all leases].
    #[arg(value_parser = lease_ref::parse)]
    lease: Option<LeaseRef>,
    /// Filter by tenant.
    #[arg(long)]
    tenant: Option<Name>,
    /// Billing month, such as 2027-01 or `last` [default: the current one, or all months of LEASE].
    #[arg(long, value_parser = month)]
    month: Option<Period>,
    /// Output format [default: table].
    #[arg(long, ignore_case = true)]
    format: Option<Format>,
}

fn month(text: &str) -> Result<Period, &'static str> {
    text.trim().to_ascii_lowercase().replace('/', "-").parse()
}

/// A range without an end lasts until now.
fn months(text: &str) -> Result<(Period, Period), &'static str> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    Ok((month(first)?, month(if last.is_empty() { "current" } else { last })?))
}

fn currency(text: &str) -> Result<String, &'static str> {
    let is_code = text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_alphabetic());
    is_code
        .then(|| text.to_ascii_uppercase())
        .ok_or("expected a currency code such as USD")
}

/// Prints an invoice.
pub(super) async fn invoice(args: InvoiceArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.explain && !matches!(args.format, None | Some(InvoiceFormat::Table | InvoiceFormat::Json)) {
        return Err(CliError::Usage("--explain requires --format table or json".to_owned()));
    }
    if args.format == Some(InvoiceFormat::Pdf) && std::io::stdout().is_terminal() {
        let advice = "a PDF cannot be printed to a terminal; redirect it, such as `> invoice.pdf`";
        return Err(CliError::Usage(advice.to_owned()));
    }
    let query = [
        parameter("tenant", args.tenant),
        parameter("currency", args.currency),
        parameter("explain", Some(args.explain)),
    ];
    print(
        &format!("/v1/invoices/{}", args.month),
        &query,
        args.format,
        client,
        console,
    )
    .await
}

/// Lists monthly totals.
pub(super) async fn invoices(args: InvoicesArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let query = [parameter("tenant", args.tenant), parameter("month", args.month)];
    print("/v1/invoices", &query, args.format, client, console).await
}

/// Prints GPU hours and cost.
pub(super) async fn usage(args: UsageArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let by: Vec<String> = args.by.iter().map(render::flag_value).collect();
    let query = [
        parameter("tenant", args.tenant),
        parameter("project", args.project),
        parameter("month", Some(args.month.0)),
        parameter("through", Some(args.month.1)),
        parameter("by", Some(by.join(","))),
    ];
    print("/v1/usage", &query, args.format, client, console).await
}

/// Prints availability.
pub(super) async fn sla(args: SlaArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = match args.lease {
        Some(lease) => Some(lease.find(client).await?),
        None => None,
    };
    let query = [
        parameter("tenant", args.tenant),
        parameter("lease", lease),
        parameter("month", args.month),
    ];
    print("/v1/sla", &query, args.format, client, console).await
}

async fn print(
    path: &str,
    query: &[String],
    format: Option<impl ValueEnum>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let format = match (format.as_ref().map(render::flag_value), console.json) {
        (Some(other), true) if other != "json" => {
            return Err(CliError::Usage(format!("--json conflicts with --format {other}")));
        }
        (Some(format), _) => format,
        (None, json) => if json { "json" } else { "table" }.to_owned(),
    };
    // Buffered, so that a broken download never leaves half an invoice in a file.
    let mut body = Vec::new();
    let path = format!("{path}?format={format}{}", query.concat());
    let mut fetched = client.fetch(&path, |chunk| body.write_all(chunk)).await;
    if let Err(ClientError::Refused { problem }) = &mut fetched
        && problem.code == code::NO_SUCH_PATH
    {
        "this node's version has no billing reports; upgrade every node first".clone_into(&mut problem.detail);
    }
    fetched?;
    console.print_bytes(&body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_months_and_month_ranges() {
        for (text, first, last) in [
            ("2027-01", "2027-01", "2027-01"),
            ("2027/1", "2027-01", "2027-01"),
            ("Last", "last", "last"),
            ("2027-01 .. 2027-12", "2027-01", "2027-12"),
            ("2027-01..", "2027-01", "current"),
        ] {
            let parsed = months(text).map(|(first, last)| [first.to_string(), last.to_string()]);
            assert_eq!(parsed, Ok([first, last].map(str::to_owned)));
        }
        for text in [
            "",
            "..",
            "2027",
            "27-01",
            "01/2027",
            "2027-13",
            "2027-01-15",
            "1999-12",
            "2027-001",
        ] {
            assert!(months(text).is_err(), "{text}");
        }
    }
}
