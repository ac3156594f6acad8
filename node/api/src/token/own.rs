//! Validates the tokens that tenants create, and fills in defaults. The state machine enforces the same limits, but
//! these checks give specific errors.

use holdfast_proto::command::Command;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::{PERSONAL_TOKEN_LIFE_MAX, Setting};
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::{Span, Timestamp};

use crate::auth::{Caller, tenant_of};
use crate::problem::Failure;
use crate::{Api, peer};

pub(super) const ROLES: &str =
    "permission denied: a tenant can create only access tokens with the role tenant, read-only or subscriber";

/// Clock skew margin, subtracted from the maximum token lifetime because the leader enforces that limit with its own
/// clock.
const CLOCK_MARGIN_MS: u64 = 60_000;

/// Builds the command that creates a token. Defaults to the caller's tenant and project, and to the maximum lifetime.
pub(super) fn create(
    api: &Api,
    caller: &Caller,
    token: AccessToken,
    lifetime: Option<Span>,
) -> Result<Command, Failure> {
    match (caller.is_member(), token.role) {
        (true, Role::Member) | (false, Role::Tenant | Role::ReadOnly | Role::Subscriber) => {}
        (true, _) => {
            return Err(Failure::not_allowed(
                "permission denied: a member can create only tokens with the role member",
            ));
        }
        (false, _) => return Err(Failure::not_allowed(ROLES)),
    }
    let setting = Box::new(Setting::OwnToken(bounded(api, caller, token, lifetime)?));
    Ok(Command::Set { setting })
}

/// Limits a new token to its creator's tenant, project and lifetime.
pub(crate) fn bounded(
    api: &Api,
    caller: &Caller,
    mut token: AccessToken,
    lifetime: Option<Span>,
) -> Result<AccessToken, Failure> {
    let state = api.parts().committed.state();
    if let Some(parent) = state.parent_of(caller.token) {
        return Err(Failure::not_allowed(format!(
            "permission denied: this token was created by {parent} and cannot create others; sign in, or use a token from an operator"
        )));
    }
    token.tenant = Some(tenant_of(caller, token.tenant)?);
    token.project = token.project.or_else(|| caller.project.clone());
    if let Some(own) = caller.project.as_ref().filter(|_| token.project != caller.project) {
        return Err(Failure::not_allowed(format!(
            "permission denied: this token belongs to project {own} and cannot create tokens for another"
        )));
    }
    if state.person_of(caller.token).is_some() {
        if lifetime.is_some_and(|lifetime| lifetime > PERSONAL_TOKEN_LIFE_MAX) {
            return Err(too_long(lifetime, format!("at most {PERSONAL_TOKEN_LIFE_MAX}")));
        }
        let now = Timestamp(peer::cluster_ms(api).saturating_sub(CLOCK_MARGIN_MS));
        let latest = now.plus(PERSONAL_TOKEN_LIFE_MAX);
        token.expires = Some(token.expires.map_or(latest, |expires| expires.min(latest)));
    } else if let Some(latest) = state.access_tokens.get(&caller.token).and_then(|own| own.token.expires)
        && *token.expires.get_or_insert(latest) > latest
    {
        return Err(too_long(
            lifetime,
            format!("short enough to end by {latest}, when the creating token expires"),
        ));
    }
    Ok(token)
}

fn too_long(lifetime: Option<Span>, allowed: String) -> Failure {
    let (field, given) = (
        "life".to_owned(),
        lifetime.map(|lifetime| lifetime.to_string()).unwrap_or_default(),
    );
    Failure::rejected(Rejection::OutOfRange { field, given, allowed }, None)
}
