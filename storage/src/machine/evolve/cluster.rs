//! Folds cluster-wide events: identity, voters, tokens, tenants, prices and the cluster version.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::condition::LEVEL;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TokenId;
use holdfast_proto::limits::JOIN_TOKEN_MS_MAX;
use holdfast_proto::tariff::Tariff;
use holdfast_proto::tenant::JoinToken;
use holdfast_proto::time::{Span, Timestamp};

use super::super::meter;
use super::super::state::{Access, Join, Lease, State, StateHash, Tenant};

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::ClusterInitialized { cluster, era } => {
            state.cluster.id = Some(*cluster);
            state.cluster.era = *era;
            // A restored cluster keeps the cluster version of its backup.
            state.cluster.level = state.cluster.level.max(1);
        }
        Event::VotersChanged { voters } => state.cluster.voters.clone_from(voters),
        Event::JoinTokenCreated(token) => join_token(state, token, record.at),
        Event::AccessTokenCreated(token) => {
            let access = Access {
                token: token.clone(),
                created: record.at,
                revoked: false,
            };
            // The scan would make a sweep of leases with tokens quadratic.
            let lease = holdfast_proto::id::LeaseId::from_index(record.cursor.index);
            if state.lease_fields(lease).token.is_none() {
                state.forget_old_tokens(record.at);
            }
            state.access_tokens.insert(token.token, Arc::new(access));
        }
        Event::TokenRevoked { token } => revoke(state, *token),
        Event::TenantSet { tenant, quota } => match state.tenants.get_mut(tenant) {
            Some(known) => known.quota = *quota,
            None => {
                let tenant_state = Tenant { quota: *quota, held: 0 };
                state.tenants.insert(tenant.clone(), tenant_state);
            }
        },
        Event::LimitsSet { tenant, limits } => {
            if limits.is_empty() {
                state.limits.remove(tenant);
            } else if state.tenants.contains_key(tenant) {
                state.limits.insert(tenant.clone(), Arc::new(limits.clone()));
            }
        }
        Event::TariffSet(tariff) => tariff_set(state, tariff),
        Event::StateHashRecorded { at, hash } => {
            state.cluster.hashed = Some(StateHash { at: *at, hash: *hash });
        }
        Event::MachineLevelRaised { level } => version_raised(state, *level, record.at),
        Event::PreemptionSet { preemption } => state.preemption = *preemption,
        Event::TimeSet { time } if *time < record.at => super::rewind::fold(state, record.at, *time),
        Event::TimeSet { time } => state.cluster.time_floor = *time,
        // The cluster had no quorum from `since` until now, which is not billed.
        Event::SilenceEnded { since } => {
            let running = state.live_leases().filter(|lease| lease.meter.runs());
            let running: Vec<_> = running.map(|lease| lease.id()).collect();
            for lease in running {
                let downtime = state.pause_end(lease, record.at).since(*since);
                state.change_lease(lease, |lease| meter::exclude_downtime(lease, downtime));
            }
        }
        _ => {}
    }
}

/// Raises the cluster version. Fair-share usage is tracked from [`LEVEL`] on, starting with the current placements.
fn version_raised(state: &mut State, level: u32, at: Timestamp) {
    let starts_tracking = state.cluster.level < LEVEL && level >= LEVEL;
    state.cluster.level = level;
    if !starts_tracking {
        return;
    }
    let placed_devices =
        |lease: &Arc<Lease>| Some((lease.requested.tenant.clone(), lease.placement.as_ref()?.devices()));
    let placed: Vec<_> = state.live_leases().filter_map(placed_devices).collect();
    for (tenant, devices) in placed {
        super::lease::update_fair_share(state, &tenant, 0, devices, at);
    }
}

fn join_token(state: &mut State, token: &JoinToken, at: Timestamp) {
    // Prune tokens that expired long ago. They are then rejected as unknown instead of expired.
    let retention = Span(JOIN_TOKEN_MS_MAX);
    let old = |join: &Join| join.token.expires.plus(retention) < at;
    let expired: Vec<TokenId> = state
        .join_tokens
        .values()
        .filter(|join| old(join))
        .map(|join| join.token.token)
        .collect();
    for token in expired {
        state.join_tokens.remove(&token);
        state.fields.remove(&Entity::Token(token));
    }
    let join = Join {
        token: token.clone(),
        created: at,
        used_by: None,
        revoked: false,
    };
    state.join_tokens.insert(token.token, Arc::new(join));
}

fn revoke(state: &mut State, token: TokenId) {
    if let Some(access) = state.access_tokens.get_mut(&token) {
        Arc::make_mut(access).revoked = true;
    }
    if let Some(join) = state.join_tokens.get_mut(&token) {
        Arc::make_mut(join).revoked = true;
    }
}

/// Installs a new tariff, and drops old ones that no lease refers to.
fn tariff_set(state: &mut State, tariff: &Tariff) {
    state.cluster.tariff = tariff.version;
    state.tariffs.insert(tariff.version, Arc::new(tariff.clone()));
    let mut used: BTreeSet<u32> = state.leases.values().map(|lease| lease.requested.tariff).collect();
    let repricings = state.live_leases().flat_map(|lease| state.repricings(lease));
    used.extend(repricings.map(|change| change.tariff()));
    used.insert(tariff.version);
    let unused: Vec<u32> = state
        .tariffs
        .keys()
        .copied()
        .filter(|version| !used.contains(version))
        .collect();
    for version in unused {
        state.tariffs.remove(&version);
    }
}
