//! The commands for tenants' accounts.

pub mod balance;
pub mod budget;
pub mod credit;
pub mod payment;
pub(super) mod status;

use clap::Args;
use holdfast_base::money::Money;
use holdfast_client::wire::cluster::{Applied, TariffView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use reqwest::Method;
use serde::Serialize;

use super::error::CliError;

/// A tenant, named by position or with `--tenant`.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Tenant {
    /// Tenant name.
    #[arg(value_name = "TENANT")]
    name: Option<Name>,
    /// Tenant name, as an option.
    #[arg(long)]
    tenant: Option<Name>,
}

impl Tenant {
    fn name(&self) -> &str {
        self.name.as_ref().or(self.tenant.as_ref()).map_or("", Name::as_str)
    }

    fn path(&self, resource: &str) -> String {
        format!("/v1/tenants/{}/{resource}", segment(self.name()))
    }

    /// Sets a tenant setting, or deletes it if `body` is `None`.
    async fn set(&self, resource: &str, body: Option<impl Serialize>, client: &Client) -> Result<Applied, CliError> {
        let method = if body.is_some() { Method::PUT } else { Method::DELETE };
        Ok(client.command(method, &self.path(resource), &body).await?.body)
    }
}

/// `TENANT AMOUNT`, or `AMOUNT --tenant TENANT`. clap's `allow_missing_positional` fails on an option between the two.
#[derive(Debug, Clone, Args)]
#[command(allow_negative_numbers = true)]
pub struct TenantAmount {
    /// Tenant name, unless `--tenant` gives it.
    #[arg(value_name = "TENANT")]
    first: Option<String>,
    /// Amount, such as 500 or '19.90 USD'.
    #[arg(value_name = "AMOUNT")]
    second: Option<String>,
    /// Tenant name, as an option.
    #[arg(long)]
    tenant: Option<Name>,
}

impl TenantAmount {
    fn split(self) -> Result<(Tenant, String), CliError> {
        let (name, amount) = match (self.first, self.second, &self.tenant) {
            (Some(name), Some(amount), None) => (Some(name.parse::<Name>()), amount),
            (Some(amount), None, Some(_)) => (None, amount),
            _ => {
                let expected = "expected TENANT AMOUNT, or AMOUNT with --tenant TENANT";
                return Err(CliError::Usage(expected.to_owned()));
            }
        };
        let name = name.transpose().map_err(|error| CliError::Usage(error.to_string()))?;
        let tenant = self.tenant;
        Ok((Tenant { name, tenant }, amount))
    }
}

/// Parses an amount into micro-units of `currency`, which defaults to the tariff's currency.
async fn parse_amount(text: &str, currency: Option<&str>, client: &Client) -> Result<u64, CliError> {
    let invalid = |why| CliError::Usage(format!("invalid amount `{text}`: {why}"));
    let money: Money = text.parse().map_err(invalid)?;
    match currency {
        Some(currency) => money.check(currency),
        None if money.names_currency() => {
            let view: TariffView = client.get("/v1/tariff").await?.body;
            money.check(&view.tariff.currency)
        }
        None => Ok(()),
    }
    .map_err(invalid)?;
    Ok(money.micros)
}
