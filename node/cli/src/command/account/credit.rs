//! `holdfast credit`: payments, corrections and credit limits.

use clap::{ArgGroup, Args, Subcommand};
use holdfast_client::Client;
use holdfast_client::wire::account::{AccountView, CreditLimitOrder, TransactionKind, TransactionOrder};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::options::{TransactionOptions, WithOptions};
use holdfast_proto::billing::display;
use holdfast_proto::billing::month::Month;
use reqwest::Method;

use super::{Tenant, TenantAmount, balance, parse_amount};
use crate::command::error::CliError;
use crate::command::lease_ref::{self, LeaseRef};
use crate::command::terminal::Console;
use crate::command::{amount, tariff};

const LIMIT_HELP: &str = "\
AMOUNT may also be `prepaid` (the same as 0) or `none` (the default for a new tenant).
Charges from before the limit was set count against the balance.";

/// Subcommands of `holdfast credit`.
#[derive(Debug, Subcommand)]
pub enum CreditCommand {
    /// Record a payment from a tenant.
    Add(TransactionArgs),
    /// Credit a tenant for the charges of a lease or a month, up to their total.
    #[command(group = ArgGroup::new("against").required(true))]
    Refund {
        #[command(flatten)]
        transaction: TransactionArgs,
        /// Lease to refund, by ID or name.
        #[arg(long, group = "against", value_parser = lease_ref::parse)]
        lease: Option<LeaseRef>,
        /// Month to refund, such as 2027-01.
        #[arg(long, group = "against")]
        month: Option<Month>,
        /// Refund only the month's charges at this tax rate, such as 13%.
        #[arg(long, conflicts_with = "lease", value_name = "PERCENT", value_parser = tariff::tax_rate)]
        tax_rate: Option<u32>,
    },
    /// Add a charge to a tenant's current invoice.
    Charge(TransactionArgs),
    /// Record money paid back to a tenant, up to its balance.
    Withdraw(TransactionArgs),
    /// Set how far a tenant's balance may go below zero before its workloads stop.
    #[command(after_help = LIMIT_HELP)]
    Limit(TenantAmount),
}

/// A payment or correction.
#[derive(Debug, Args)]
pub struct TransactionArgs {
    #[command(flatten)]
    target: TenantAmount,
    /// Unique reference, such as a bank transfer's ID; a second use is rejected and changes nothing.
    #[arg(long)]
    reference: String,
    /// Text for the invoice.
    #[arg(long)]
    note: Option<String>,
    /// Currency of an earlier tariff, to settle what was billed in it.
    #[arg(long, value_name = "CODE")]
    currency: Option<String>,
}

pub(in crate::command) async fn credit(
    command: CreditCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let mut options = TransactionOptions::default();
    let (kind, args, lease, month) = match command {
        CreditCommand::Add(args) => (TransactionKind::Payment, args, None, None),
        CreditCommand::Charge(args) => (TransactionKind::Adjustment, args, None, None),
        CreditCommand::Withdraw(args) => (TransactionKind::Payout, args, None, None),
        CreditCommand::Refund {
            transaction,
            lease,
            month,
            tax_rate,
        } => {
            options.tax_ppm = tax_rate;
            (TransactionKind::Refund, transaction, lease, month)
        }
        CreditCommand::Limit(target) => return set_limit(target, client, console).await,
    };
    let currency = args.currency.map(|code| code.to_ascii_uppercase());
    let (tenant, amount) = args.target.split()?;
    let body = TransactionOrder {
        kind,
        amount_micros: parse_amount(&amount, currency.as_deref(), client).await?,
        currency,
        reference: args.reference,
        note: args.note.unwrap_or_default(),
        lease: match lease {
            Some(lease) => Some(lease.find(client).await?),
            None => None,
        },
        month,
    };
    let path = tenant.path("transactions");
    let request = WithOptions::new(body.clone(), options);
    let done: Applied = client.command(Method::POST, &path, &request).await?.body;
    let what = match kind {
        TransactionKind::Payment => "payment",
        TransactionKind::Payout => "payout",
        TransactionKind::Adjustment => "charge",
        TransactionKind::Refund => "refund",
    };
    let currency = match body.currency {
        Some(currency) => currency,
        None => amount::currency(client).await,
    };
    let text = format!("{what} of {} recorded", display::exact(body.amount_micros, &currency));
    report(&done, &text, &tenant, client, console).await
}

async fn set_limit(target: TenantAmount, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (tenant, amount) = target.split()?;
    let limit = match amount.to_ascii_lowercase().as_str() {
        "prepaid" => Some(0),
        "none" | "any" | "unlimited" => None,
        _ => Some(parse_amount(&amount, None, client).await?),
    };
    let body = limit.map(|amount_micros| CreditLimitOrder { amount_micros });
    let done = tenant.set("credit-limit", body, client).await?;
    let text = match limit {
        None => "credit limit removed".to_owned(),
        Some(0) => "account set to prepaid".to_owned(),
        Some(limit) => format!(
            "credit limit set to {}",
            display::exact(limit, &amount::currency(client).await)
        ),
    };
    report(&done, &text, &tenant, client, console).await
}

/// Prints what was done and the balance that results. The command succeeds even if the balance cannot be read.
async fn report(
    done: &Applied,
    text: &str,
    tenant: &Tenant,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let mut text = format!("tenant {}: {text}", tenant.name());
    if !console.json
        && let Ok(account) = client.get::<AccountView>(&tenant.path("account")).await
    {
        text += &format!("; balance {}", balance::balances(&account.body));
        text.extend(balance::blocked_reason(&account.body).map(|reason| format!("\n{reason}")));
    }
    console.show(done, |_, _| text)
}
