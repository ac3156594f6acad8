//! Decides guarantees, each lease's share of them, and the reclaiming of borrowed GPUs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_proto::billing::account::{Cause, Notice};
use holdfast_proto::command::CreateLease;
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::device::ModelName;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::guarantee::{Gpus, RECLAIM_WAITS};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::TENANT_LIMITS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;

use super::super::draft::Draft;
use super::super::state::{Lease, State};
use super::attempt::wrong_state;
use super::{fees, fields, validate};

/// Checks that no GPU is guaranteed twice. Lowering a guarantee is always allowed, because GPUs may have left.
pub(super) fn check_tenant(state: &State, tenant: &TenantId, fields: &Fields) -> Result<(), Rejection> {
    validate::within("reclaim wait", Span(fields.reclaim_wait_ms.unwrap_or(0)), RECLAIM_WAITS)?;
    let changes = fields.guarantees.iter().flatten();
    validate::within("number of guarantees", changes.clone().count(), 0..=TENANT_LIMITS_MAX)?;
    for (model, wanted) in changes {
        let of = |tenant: &TenantId| state.guarantees_of(tenant).get(model).copied().unwrap_or(0);
        let on_nodes = state.index.shapes.iter().flat_map(|(shape, nodes)| {
            let same = shape.devices.iter().filter(|(other, _)| other == model);
            same.map(move |(_, each)| each.saturating_mul(*nodes))
        });
        let present = on_nodes.fold(0, u32::saturating_add);
        let others: u32 = state
            .lenders()
            .into_iter()
            .filter(|other| *other != tenant)
            .map(of)
            .sum();
        let most = present.saturating_sub(others).max(of(tenant));
        if *wanted > most {
            let allowed =
                format!("at most {most}: the cluster has {present}, and other tenants are guaranteed {others}");
            return Err(validate::out_of_range(
                &format!("guarantee of {model}"),
                wanted,
                &allowed,
            ));
        }
    }
    Ok(())
}

/// Turns a command's changes into the tenant's whole guarantee.
pub(super) fn merge(state: &State, tenant: &TenantId, changes: &mut Gpus) {
    let mut all = state.guarantees_of(tenant).clone();
    all.append(changes);
    all.retain(|_, count| *count > 0);
    *changes = all;
}

/// Rejects a request that refuses to borrow and could never start.
pub(super) fn check_refusal(state: &State, create: &CreateLease, conditions: &[Condition]) -> Result<(), Rejection> {
    if create.terms.plan == Plan::Spot {
        return Err(validate::out_of_range(
            "plan",
            "spot",
            "on-demand for a lease that does not borrow",
        ));
    }
    let (request, guarantees) = (&create.request, state.guarantees_of(&create.tenant));
    let most_of = |model: &ModelName| match state.lent_models().any(|lent| lent == model) {
        true => guarantees.get(model).copied().unwrap_or(0),
        false => u32::MAX,
    };
    let mut models = state.models();
    models.retain(|model| request.models.contains(model) || (request.models.is_empty() && !state.is_other(model)));
    models.retain(|model| state.suits(model, request, conditions));
    match models
        .iter()
        .map(most_of)
        .max()
        .filter(|_| condition::claimed(conditions).is_none())
    {
        Some(most) if most < request.devices_min => {
            let allowed = format!("at most {most}, the tenant's guarantee, for a lease that does not borrow");
            Err(validate::out_of_range("number of GPUs", request.devices_min, &allowed))
        }
        _ => Ok(()),
    }
}

/// Warns a borrower that `by` needs its GPUs, and returns whether it stops now. The scheduler asks again when it is due.
pub(super) fn reclaim(draft: &mut Draft, lease: &Lease, by: LeaseId) -> Result<bool, Rejection> {
    let (by, state, now) = (draft.lease(by)?, draft.state(), draft.at());
    if by.queue_key().is_none() || !state.is_guaranteed(&by) {
        return Err(wrong_state(
            &by,
            "only a queued lease within its guarantee reclaims GPUs",
        ));
    }
    if state.borrowed(lease).is_empty() {
        return Err(wrong_state(lease, "only borrowed GPUs are reclaimed"));
    }
    let is_due = state.is_reclaim_due(lease, &by, now);
    let stop = if is_due {
        now
    } else {
        state.reclaim_deadline(lease, &by.requested.tenant, now)
    };
    fees::warn(draft, lease, Cause::Reclaimed, stop);
    Ok(is_due)
}

/// Allots the guarantees of the tenants whose leases or guarantees this decision has changed.
pub(super) fn follow(draft: &mut Draft) {
    let changed = draft.events().find_map(|event| match event {
        Event::FieldsSet(set) if let (Entity::Tenant(tenant), Some(_)) = (&set.entity, &set.fields.guarantees) => {
            Some(tenant.clone())
        }
        _ => None,
    });
    let tenants = match changed {
        Some(tenant) => update_lenders(draft, tenant),
        None if draft.state().lent_models().next().is_none() => return,
        None => affected_lenders(draft),
    };
    for tenant in &tenants {
        for (lease, share) in draft.state().allot(tenant) {
            fields::change(draft, Entity::Lease(lease), |fields| fields.guaranteed = Some(share));
        }
    }
    if !tenants.is_empty() {
        withdraw_notices(draft);
    }
}

fn affected_lenders(draft: &Draft) -> BTreeSet<TenantId> {
    let state = draft.state();
    let leases = draft.events().filter_map(|event| match event {
        Event::FieldsSet(set) => set.fields.gate.and(set.lease()),
        Event::LeaseRequested(_)
        | Event::LeaseConditioned { .. }
        | Event::PlacementCommitted { .. }
        | Event::LeaseMigrating { .. }
        | Event::LeaseThawed { .. }
        | Event::LeaseEnding { .. } => event.lease(),
        _ => None,
    });
    // A lease that was deep in the queue may have kept a share of a guarantee that is gone.
    let is_lenders =
        |lease: &&Arc<Lease>| !state.guarantees_of(&lease.requested.tenant).is_empty() || state.is_guaranteed(lease);
    let leases = leases.filter_map(|lease| state.leases.get(&lease)).filter(is_lenders);
    leases.map(|lease| lease.requested.tenant.clone()).collect()
}

/// Indexes a tenant's new guarantee. Returns it and all lenders, whose leases may now be on other lent models.
fn update_lenders(draft: &mut Draft, tenant: TenantId) -> BTreeSet<TenantId> {
    let tenants = BTreeSet::from_iter(draft.state().lenders().into_iter().cloned().chain([tenant]));
    let mut lenders = BTreeMap::<ModelName, Vec<TenantId>>::new();
    for tenant in &tenants {
        for model in draft.state().guarantees_of(tenant).keys() {
            lenders.entry(model.clone()).or_default().push(tenant.clone());
        }
    }
    fields::change(draft, Entity::Cluster, |fields| fields.lenders = Some(lenders));
    tenants
}

/// Withdraws the warnings of leases that no longer borrow, and all of them once no lease is left to reclaim. The account
/// review withdraws any other when its time has passed.
fn withdraw_notices(draft: &mut Draft) {
    let state = draft.state();
    let is_warned = |lease: &&Arc<Lease>| {
        lease.keeps_placement() && lease.requested.terms.plan != Plan::Spot && state.reclaim_notice(lease).is_some()
    };
    let mut warned = Vec::from_iter(state.placed_leases().filter(is_warned).cloned());
    if !warned.is_empty() && !state.guaranteed_waiters().is_empty() {
        warned.retain(|lease| state.borrowed(lease).is_empty());
    }
    for lease in warned {
        let (epoch, cause, stop) = (lease.epoch, None, draft.at());
        fees::notify(draft, lease.id(), Notice { epoch, cause, stop });
    }
}
