//! Issues, limits and revokes the tokens with which workloads submit and release their owners' leases.

use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::gate::GateAction;
use holdfast_proto::id::{LeaseId, TokenId};
use holdfast_proto::lease_token::ENVIRONMENT_BYTES_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::volume::VolumeAction;

use super::super::State;
use super::super::draft::Draft;
use super::{fields, token, validate};

pub(super) fn check(draft: &Draft, fields: &Fields) -> Result<(), Rejection> {
    let token = fields.token.as_deref();
    let sealed = token.map(|token| &token.sealed).into_iter();
    for sealed in sealed.chain(fields.sealed_environment.as_deref()) {
        // Base64 and the nonce add less than half.
        let bytes = sealed.key.len() + sealed.data.len();
        validate::within("bytes of encrypted variables", bytes, 1..=ENVIRONMENT_BYTES_MAX * 3 / 2)?;
    }
    token.map_or(Ok(()), |token| token::check_unused(draft, token.id))
}

/// Whether a lease belongs to `user` alone. Whoever may use a lease can read its token.
fn is_private_to(state: &State, lease: LeaseId, user: Option<&str>) -> bool {
    let ownership = state.ownership(&Entity::Lease(lease));
    ownership.owner == user && !ownership.is_shared
}

/// Creates the token of a new lease whose fields are stored.
pub(super) fn issue(draft: &mut Draft, lease: LeaseId) {
    let (state, owner) = (draft.state(), draft.owner.clone());
    let Some((token, found)) = state.lease_fields(lease).token.as_ref().zip(state.leases.get(&lease)) else {
        return;
    };
    let access = AccessToken {
        token: token.id,
        secret: token.digest,
        role: Role::Member,
        tenant: Some(found.requested.tenant.clone()),
        project: found.requested.project.clone(),
        expires: None,
        note: format!("the workload of {lease}"),
    };
    // An administrator may start a removed member's workspace, or rerun their array.
    let tenant = &found.requested.tenant;
    let is_removed = |user: &str| state.membership(tenant, user).is_some() && !state.is_member(tenant, user);
    if is_private_to(state, lease, owner.as_deref()) && !owner.as_deref().is_some_and(is_removed) {
        let entity = Entity::Token(access.token);
        draft.emit(Event::AccessTokenCreated(access));
        fields::change(draft, entity, |fields| {
            (fields.owner, fields.token_of) = (owner, Some(lease))
        });
    }
}

/// Revokes a lease's token, if it has a valid one.
pub(super) fn revoke(draft: &mut Draft, lease: LeaseId) {
    if let Some(token) = draft.state().valid_token_of(lease).map(|token| token.id) {
        draft.emit(Event::TokenRevoked { token });
    }
}

/// Revokes the tokens of the leases that a command has shared or transferred.
pub(super) fn follow(draft: &mut Draft, command: &Command) {
    if !matches!(command, Command::Set { setting } if matches!(**setting, Setting::Customer(_))) {
        return;
    }
    let state = draft.state();
    let is_exposed = |lease: &LeaseId| {
        let token = state.valid_token_of(*lease);
        token.is_some_and(|token| !is_private_to(state, *lease, state.user_of(token.id)))
    };
    for lease in Vec::from_iter(state.live_leases().map(|lease| lease.id()).filter(is_exposed)) {
        revoke(draft, lease);
    }
}

/// Checks that a workload's command concerns only its owner's leases. `owner` is that of the leases that it creates.
pub(super) fn authorize(
    state: &State,
    token: TokenId,
    command: &Command,
    owner: Option<&str>,
) -> Result<(), Rejection> {
    let forbidden = || Rejection::OriginNotAllowed {
        who: format!("the workload that holds {token}"),
        command: command.name().to_owned(),
    };
    let is_allowed = match command {
        Command::CreateLease(_) | Command::CreateLeaseWith(_) => owner == state.user_of(token),
        Command::ReleaseLease { lease } | Command::MigrateLease { lease, .. } => state.may_control(token, *lease),
        Command::Set { setting } => match &**setting {
            Setting::Gate(GateAction::ReleaseTask(task)) => state.may_control(token, task.array),
            Setting::ReleaseTasks(array, _) => state.may_control(token, *array),
            // A lease that reads a volume in use begins with a snapshot of it.
            Setting::Volume(_, action) if matches!(**action, VolumeAction::RequestSnapshot) => return Ok(()),
            _ => return Err(forbidden()),
        },
        _ => return Err(forbidden()),
    };
    match is_allowed {
        true => Ok(()),
        false => Err(CustomerProblem::OwnerOnly.into()),
    }
}
