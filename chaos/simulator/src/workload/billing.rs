//! Commands of cluster version 13: tariffs with fees, payments, refunds, credit limits and budgets.

use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{AccountChange, Budget, Movement, Status, Transaction};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{Policy, TariffChange};
use holdfast_proto::billing::zone::UtcOffset;
use holdfast_proto::command::Command;
use holdfast_proto::time::{Span, Timestamp};

use super::setup;

/// Maps a random number below 1,000 to a command.
pub(super) fn command(number: u64, client_ms: u64) -> Command {
    let tenant = setup::name(setup::TENANT);
    let set = |change| Action::SetAccount {
        tenant: tenant.clone(),
        change,
    };
    let post = |movement| {
        Action::Post(Transaction {
            tenant: tenant.clone(),
            movement,
            micros: 1 + number * 50,
            currency: "USD".to_owned(),
            // Use few distinct references, so that some transactions are duplicates.
            reference: format!("payment-{}", number % 31),
            note: String::new(),
        })
    };
    let budget = Budget {
        micros: number * 400,
        stop: number.is_multiple_of(3),
    };
    let action = match number % 16 {
        0..=4 => Action::SetTariff(Box::new(tariff(number, client_ms))),
        5..=8 => post(Movement::Payment),
        9 => post(Movement::RefundMonth(Month::of(Timestamp(client_ms)))),
        10 => set(AccountChange::CreditLimit(Some(number * 400))),
        11 => set(AccountChange::Budget {
            project: None,
            budget: Some(budget),
        }),
        12 if number < 300 => set(AccountChange::Status(Status::Suspended)),
        _ => return reopen().swap_remove(usize::try_from(number / 16 % 3).unwrap_or(0)),
    };
    action.into()
}

/// Returns the commands that lift all billing restrictions on the tenant.
pub(crate) fn reopen() -> Vec<Command> {
    let changes = [
        AccountChange::Status(Status::Active),
        AccountChange::CreditLimit(None),
        AccountChange::Budget {
            project: None,
            budget: None,
        },
    ];
    let set = |change| {
        Action::SetAccount {
            tenant: setup::name(setup::TENANT),
            change,
        }
        .into()
    };
    changes.map(set).into()
}

fn tariff(number: u64, client_ms: u64) -> TariffChange {
    let mut policy = Policy::default();
    policy
        .discounts
        .insert(setup::name(setup::TENANT), u32::try_from(number * 100).unwrap_or(0));
    (policy.minimum, policy.stop_notice) = (Span(number), Span::seconds(2));
    (policy.spot_floating, policy.spot_notice, policy.reclaim_notice) = (true, Span::seconds(1), Span(number));
    (policy.storage_micros_per_gb_month, policy.transfer_micros_per_gb) = (1 << 39, 1 << 30);
    (policy.sla_credits, policy.free_first_hour, policy.tax_ppm) = (true, true, 190_000);
    if number % 2 == 1 {
        policy.cpu.core_micros_per_hour = Some(number * 1_001);
        (policy.tax_ppm, policy.tax_included) = (60_000, number.is_multiple_of(3));
        // The offset is small enough to move a month's end within a run.
        let seconds = i32::try_from(number % 7).unwrap_or(0) - 3;
        policy.utc_offsets = vec![UtcOffset {
            from: Timestamp(0),
            seconds,
        }];
        (policy.time_zone, policy.first_invoice_number) = (Some("Simulated".to_owned()), Some("INV-01".to_owned()));
    }
    policy.lost_work_max = Some(Span::seconds(2));
    TariffChange {
        // The client does not know the current version, so many of these are rejected.
        tariff: setup::tariff(2 + u32::from(number.is_multiple_of(5))),
        policy,
        effective: number.is_multiple_of(4).then_some(Timestamp(client_ms + 3 * number)),
    }
}
