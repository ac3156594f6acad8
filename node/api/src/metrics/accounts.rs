//! The series of tenants' accounts, in whole currency units.

use holdfast_base::exposition::{Exposition, Kind};
use holdfast_client::wire::account::{AccountView, SpendLimitKind, SpendLimitView};
use holdfast_proto::billing::account::{Level, Status};
use holdfast_proto::id::Name;

pub(super) fn write(out: &mut Exposition, accounts: &[AccountView]) {
    let units = |micros: i64| micros as f64 / 1e6;
    let help = "A tenant's payments less its charges and tax; negative when it owes money.";
    by_tenant(out, accounts, "holdfast_tenant_balance", help, |account| {
        units(account.balance_micros)
    });
    let help = "A tenant's charges in the open month, before tax.";
    by_tenant(out, accounts, "holdfast_tenant_month_spend", help, |account| {
        units(account.spent_micros)
    });
    let help = "What is left of an active tenant's funds or monthly budget.";
    by_limit(out, accounts, "holdfast_tenant_limit_remaining", help, |limit| {
        units(limit.left_micros)
    });
    let help = "1 if an active tenant's funds or monthly budget are exhausted, otherwise 0.";
    by_limit(out, accounts, "holdfast_tenant_limit_exhausted", help, |limit| {
        f64::from(limit.level == Level::Exhausted)
    });
}

fn by_tenant(out: &mut Exposition, all: &[AccountView], name: &str, help: &str, value: impl Fn(&AccountView) -> f64) {
    out.family(name, Kind::Gauge, help);
    for account in all {
        let labels = [("tenant", account.tenant.as_str()), ("currency", &account.currency)];
        out.sample(&labels, value(account));
    }
}

fn by_limit(out: &mut Exposition, all: &[AccountView], name: &str, help: &str, value: impl Fn(&SpendLimitView) -> f64) {
    out.family(name, Kind::Gauge, help);
    // Suspending or closing a tenant that will not pay ends the alert about it.
    for account in all.iter().filter(|account| account.status == Status::Active) {
        // Members' budgets are the tenant's own concern.
        for limit in account.limits.iter().filter(|limit| limit.user.is_none()) {
            let kind = match limit.kind {
                SpendLimitKind::Funds => "funds",
                SpendLimitKind::Budget => "budget",
            };
            let labels = [
                ("tenant", account.tenant.as_str()),
                ("currency", &account.currency),
                ("limit", kind),
                ("project", limit.project.as_ref().map_or("", Name::as_str)),
            ];
            out.sample(&labels, value(limit));
        }
    }
}
