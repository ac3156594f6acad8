//! Decides tenants, their limits, and prices.
//!
//! `books` is the billing state, and `draft.level()` is the cluster version.

use holdfast_proto::billing::account::AccountChange;
use holdfast_proto::command::Command;
use holdfast_proto::condition::LEVEL;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::limits::{CAP_MICROS_MAX, TENANT_LIMITS_MAX};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tariff::Tariff;
use holdfast_proto::tenant::{Limit, Role};

use super::super::draft::Draft;
use super::{account, token, validate};

/// Maximum number of prices in a tariff.
const PRICES_MAX: usize = 1024;

/// Maximum price per device-hour: a million currency units. Together with the limits on device counts and durations,
/// this keeps every amount below 2^64.
pub(super) const PRICE_MICROS_MAX: u64 = 1_000_000 * 1_000_000;

pub(super) fn decide(draft: &mut Draft, command: &Command, fields: &Fields) -> Result<(), Rejection> {
    match command {
        Command::CreateJoinToken {
            token,
            secret,
            role,
            life,
        } => token::create_join_token(draft, *token, *secret, *role, *life, fields.uses),
        Command::CreateAccessToken(token) if token.role == Role::Member => Err(CustomerProblem::MemberUnknown.into()),
        Command::CreateAccessToken(token) => token::create_access_token(draft, token),
        Command::RevokeToken { token } => token::revoke(draft, *token),
        Command::SetTenant { tenant, quota } => {
            validate::name(draft.level(), "tenant", tenant)?;
            let is_new = !draft.state().tenants.contains_key(tenant);
            draft.emit(Event::TenantSet {
                tenant: tenant.clone(),
                quota: *quota,
            });
            if is_new && fields.storage_bytes_max.is_none() {
                set_initial_storage(draft, tenant);
            }
            match draft.state().current_policy().new_tenant_credit_limit_micros {
                Some(limit) if is_new => account::set(draft, tenant, &AccountChange::CreditLimit(Some(limit))),
                _ => Ok(()),
            }
        }
        Command::SetLimits { tenant, limits } => set_limits(draft, tenant, limits),
        Command::SetTariff(tariff) => {
            check_tariff(tariff)?;
            let next = draft.state().cluster.tariff.saturating_add(1);
            validate::within("version", tariff.version, next..=next)?;
            super::tariff::check_currency(draft, tariff, draft.state().books.scheduled().is_some())?;
            let policy = draft.state().current_policy().clone();
            super::tariff::post_volumes(draft, tariff, &policy, draft.at());
            draft.emit(Event::TariffSet(tariff.clone()));
            Ok(())
        }
        _ => unreachable!("decide.rs routes tenant commands only"),
    }
}

pub(super) fn set_initial_storage(draft: &mut Draft, tenant: &TenantId) {
    if let Some(bytes) = draft.state().current_policy().new_tenant_storage_bytes_max {
        super::fields::change(draft, Entity::Tenant(tenant.clone()), |fields| {
            fields.storage_bytes_max = Some(bytes)
        });
    }
}

/// Merges `limits` into the tenant's existing ones, so that operators who set different limits do not overwrite each
/// other.
fn set_limits(draft: &mut Draft, tenant: &TenantId, limits: &[Limit]) -> Result<(), Rejection> {
    draft.tenant(tenant)?;
    validate::cluster_version(draft.state().cluster.level, LEVEL, "limits")?;
    validate::within("number of limits", limits.len(), 1..=TENANT_LIMITS_MAX)?;
    for (index, limit) in limits.iter().enumerate() {
        validate::cluster_version(draft.state().cluster.level, limit.level(), "this limit")?;
        if limits[..index].iter().any(|other| other.has_same_target(limit)) {
            return Err(validate::out_of_range(
                "limits",
                "the same one twice",
                "each named once",
            ));
        }
        match limit {
            Limit::Model(limit) => validate::dns_label("model", &limit.model)?,
            Limit::Spend(limit) => {
                let most = limit.micros_per_hour_max.unwrap_or(0);
                validate::within("micro-units for one hour", most, 0..=CAP_MICROS_MAX)?;
            }
            Limit::Priority(_) => {}
        }
    }
    let mut all = draft.state().limits_of(tenant).to_vec();
    all.retain(|old| !limits.iter().any(|new| new.has_same_target(old)));
    all.extend(limits.iter().filter(|limit| limit.is_bounded()).cloned());
    all.sort_by(|one, other| sort_key(one).cmp(&sort_key(other)));
    validate::within("number of limits in all", all.len(), 0..=TENANT_LIMITS_MAX)?;
    draft.emit(Event::LimitsSet {
        tenant: tenant.clone(),
        limits: all,
    });
    Ok(())
}

/// Orders a tenant's limits: models by name, then spend, then priority.
fn sort_key(limit: &Limit) -> (u8, Option<&Name>) {
    match limit {
        Limit::Model(limit) => (0, Some(&limit.model)),
        Limit::Spend(_) => (1, None),
        Limit::Priority(_) => (2, None),
    }
}

/// Validates a tariff. Prices must be in range, and sorted by model and plan without duplicates.
pub(super) fn check_tariff(tariff: &Tariff) -> Result<(), Rejection> {
    let currency = tariff.currency.as_bytes();
    if currency.len() != 3 || !currency.iter().all(u8::is_ascii_uppercase) {
        return Err(validate::out_of_range(
            "currency",
            &tariff.currency,
            "a code of three capitals such as USD",
        ));
    }
    validate::within("version", tariff.version, 1..=u32::MAX)?;
    validate::within("number of prices", tariff.prices.len(), 0..=PRICES_MAX)?;
    for price in &tariff.prices {
        validate::dns_label("model", &price.model)?;
        validate::within(
            "price in micro-units",
            price.micros_per_device_hour,
            0..=PRICE_MICROS_MAX,
        )?;
    }
    let in_order =
        |pair: &[holdfast_proto::tariff::Price]| (&pair[0].model, pair[0].plan) < (&pair[1].model, pair[1].plan);
    match tariff.prices.windows(2).find(|pair| !in_order(pair)) {
        Some(pair) => Err(validate::out_of_range(
            "prices",
            &pair[1].model,
            "in order of model and plan, each once",
        )),
        None => Ok(()),
    }
}
