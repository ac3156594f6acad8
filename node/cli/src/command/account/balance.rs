//! `holdfast balance`: tenants' balances, spend and limits.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::account::{AccountList, AccountView, SpendLimitKind, SpendLimitView};
use holdfast_proto::billing::account::{Level, Status};
use holdfast_proto::billing::display;
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::id::ReservationId;

use super::{Tenant, payment};
use crate::command::error::CliError;
use crate::command::render::{self, variant_name};
use crate::command::show::money;
use crate::command::terminal::Console;

/// Arguments of `holdfast balance`. By default, it shows every tenant visible to the token.
#[derive(Debug, Args)]
#[command(mut_group("Tenant", |group| group.required(false)))]
pub struct BalanceArgs {
    #[command(flatten)]
    tenant: Tenant,
}

pub(in crate::command) async fn balance(
    args: BalanceArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if !args.tenant.name().is_empty() {
        let account: AccountView = client.get(&args.tenant.path("account")).await?.body;
        console.show(&account, details)?;
        suggest_top_up(&account, client, console).await;
        return Ok(());
    }
    let list: AccountList = client.get("/v1/accounts").await?.body;
    console.show(&list, |console, list| match &list.accounts[..] {
        [account] => details(console, account),
        accounts => overview(console, accounts),
    })?;
    if let [account] = &list.accounts[..] {
        suggest_top_up(account, client, console).await;
    }
    Ok(())
}

/// Says how to pay if funds are low or owed, and the cluster takes online payments.
async fn suggest_top_up(account: &AccountView, client: &Client, console: &mut Console<'_>) {
    let is_low = |limit: &SpendLimitView| limit.kind == SpendLimitKind::Funds && limit.level != Level::Ok;
    if !console.json
        && account.status != Status::Closed
        && (account.balance_micros < 0 || account.limits.iter().any(is_low))
        && payment::methods(client)
            .await
            .is_ok_and(|top_up| !top_up.methods.is_empty())
    {
        let tenant = &account.tenant;
        console.note(&format!(
            "An administrator can add funds with `holdfast top-up AMOUNT --tenant {tenant}`."
        ));
    }
}

fn overview(console: &Console<'_>, accounts: &[AccountView]) -> String {
    let rows = accounts.iter().map(|account| {
        let limits = account.limits.iter().map(|limit| {
            let (name, left) = (
                name(limit, &account.currency),
                spendable(limit.left_micros, &account.currency),
            );
            format!("{name}: {left} left ({})", variant_name(&limit.level))
        });
        vec![
            account.tenant.to_string(),
            variant_name(&account.status),
            balances(account) + &held(account).map(|held| format!(" ({held} held)")).unwrap_or_default(),
            display::amount(account.billed_micros.unwrap_or(account.spent_micros), &account.currency),
            money(account.micros_per_hour, &account.currency),
            format_time_left(account.lasts_ms),
            limits.collect::<Vec<_>>().join(", "),
        ]
    });
    let head = [
        "tenant",
        "status",
        "balance",
        "this month",
        "per hour",
        "lasts",
        "limits",
    ];
    render::table(console.width, &head, rows)
}

fn details(console: &Console<'_>, account: &AccountView) -> String {
    let currency = &account.currency;
    let spent = display::amount(account.billed_micros.unwrap_or(account.spent_micros), currency);
    let text = render::fields(&[
        ("tenant", account.tenant.to_string()),
        ("status", variant_name(&account.status)),
        ("address", account.address.replace('\n', ", ")),
        ("balance", balances(account)),
        (
            "held",
            held(account)
                .map(|held| format!("{held}, for reservations and running leases"))
                .unwrap_or_default(),
        ),
        ("spent", format!("{spent} in {}, before tax", account.month)),
        ("rate", rate(account)),
        ("lasts", format_time_left(account.lasts_ms)),
        ("limits", if account.limits.is_empty() { "none" } else { "" }.to_owned()),
        ("warning", blocked_reason(account).unwrap_or_default()),
        (
            "idle",
            listed(&account.idle_reservations, "while other leases pay for the same model"),
        ),
        (
            "suspended",
            listed(
                &account.suspended_reservations,
                "billed, but without GPUs until the funds cover it",
            ),
        ),
    ]);
    if account.limits.is_empty() {
        return text;
    }
    let rows = account.limits.iter().map(|limit| {
        vec![
            name(limit, currency),
            spendable(limit.left_micros, currency),
            format_time_left(limit.lasts_ms),
            variant_name(&limit.level),
            if limit.stop { "stops workloads" } else { "warns" }.to_owned(),
        ]
    });
    let head = ["limit", "left", "lasts", "level", "at zero"];
    format!("{text}\n{}", render::table(console.width, &head, rows))
}

fn held(account: &AccountView) -> Option<String> {
    (account.held_micros > 0).then(|| display::amount(account.held_micros, &account.currency))
}

fn rate(account: &AccountView) -> String {
    let [all, storage] =
        [account.micros_per_hour, account.storage_micros_per_hour].map(|rate| money(rate, &account.currency));
    match account.storage_micros_per_hour {
        0 => format!("{all} per hour"),
        _ => format!("{all} per hour, of which {storage} for storage"),
    }
}

fn listed(reservations: &[ReservationId], remark: &str) -> String {
    match Vec::from_iter(reservations.iter().map(ToString::to_string)).join(", ") {
        names if names.is_empty() => names,
        names => format!("{names}, {remark}"),
    }
}

fn name(limit: &SpendLimitView, currency: &str) -> String {
    let amount = money(limit.limit_micros, currency);
    match (limit.kind, &limit.project) {
        (SpendLimitKind::Funds, _) if limit.limit_micros == 0 => "prepaid".to_owned(),
        (SpendLimitKind::Funds, _) => format!("credit limit of {amount}"),
        (SpendLimitKind::Budget, _) if let Some(user) = &limit.user => format!("budget of {amount} for {user}"),
        (SpendLimitKind::Budget, None) if limit.own => format!("own budget of {amount}"),
        (SpendLimitKind::Budget, None) => format!("budget of {amount}"),
        (SpendLimitKind::Budget, Some(project)) => format!("budget of {amount} for {project}"),
    }
}

fn format_time_left(ms: Option<u64>) -> String {
    const YEAR_MS: u64 = 365 * 86_400_000;
    match ms {
        Some(ms) if ms > YEAR_MS => "over a year".to_owned(),
        ms => ms.map(render::duration).unwrap_or_default(),
    }
}

/// Formats the unspent part of a limit. A positive amount is rounded down, so that all of it can be spent. A negative
/// one is rounded to the nearest cent.
fn spendable(micros: i64, currency: &str) -> String {
    display::amount(micros - micros.max(0) % minor_unit(currency), currency)
}

/// Formats a balance, rounded to the nearest cent (the currency's minor unit) as on an invoice. A positive balance
/// below one cent is shown exactly; a negative one is rounded like any other.
fn balance_amount(micros: i64, currency: &str) -> String {
    if (0..minor_unit(currency)).contains(&micros) {
        return display::price(micros, currency);
    }
    display::amount(micros, currency)
}

/// Formats the balance, followed by any balances in previous currencies.
pub(super) fn balances(account: &AccountView) -> String {
    let all = std::iter::once((&account.currency, &account.balance_micros)).chain(&account.other_balances_micros);
    let amounts: Vec<_> = all
        .map(|(currency, micros)| balance_amount(*micros, currency))
        .collect();
    amounts.join(" and ")
}

/// Why the tenant cannot run workloads, if it cannot.
pub(super) fn blocked_reason(account: &AccountView) -> Option<String> {
    let blocks = |limit: &&SpendLimitView| {
        limit.stop && limit.project.is_none() && limit.user.is_none() && limit.level == Level::Exhausted
    };
    let cause = match (
        account.status,
        account.limits.iter().find(blocks).map(|limit| limit.kind),
    ) {
        (Status::Suspended | Status::Closed, _) => "`holdfast tenant resume TENANT`",
        (Status::Active, Some(SpendLimitKind::Funds)) => {
            "a payment or a higher credit limit; ask an operator, or use `holdfast top-up` if online payments are on"
        }
        (Status::Active, Some(SpendLimitKind::Budget)) => "a higher budget or the next month",
        (Status::Active, None) => return None,
    };
    let has_reserved = account.status == Status::Active && account.held_micros > 0 && account.balance_micros > 0;
    let which = if has_reserved && account.suspended_reservations.is_empty() {
        " outside a reservation"
    } else {
        ""
    };
    let storage = match !which.is_empty() && account.storage_micros_per_hour > 0 {
        true => ". Storage is using up what is held, and reservations are suspended when the balance is gone",
        false => "",
    };
    Some(format!("workloads{which} cannot run until {cause}{storage}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_positive_fraction_of_a_cent_is_not_shown_as_a_cent() {
        // An amount, and how it is shown as a balance and as the unspent part of a limit.
        for (micros, currency, balance, left) in [
            (6_700, "USD", "0.0067 USD", "0.00 USD"),
            (10_000, "USD", "0.01 USD", "0.01 USD"),
            (1_006_700, "USD", "1.01 USD", "1.00 USD"),
            // A negative amount is rounded to the nearest cent.
            (-6_700, "USD", "-0.01 USD", "-0.01 USD"),
            (670_000, "JPY", "0.67 JPY", "0 JPY"),
        ] {
            assert_eq!(balance_amount(micros, currency), balance);
            assert_eq!(spendable(micros, currency), left);
        }
    }
}
