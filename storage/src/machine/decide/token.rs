//! Decides join tokens and access tokens, including those of sessions and those that tenants create themselves.
//!
//! A join token's `life` is its time to live, and `draft.level()` is the cluster version.

use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Digest, TokenId};
use holdfast_proto::limits::{JOIN_TOKEN_MS_MAX, JOIN_TOKEN_USES_MAX, REUSABLE_JOIN_TOKEN_MS_MAX};
use holdfast_proto::node::NodeRole;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::PERSONAL_TOKEN_LIFE_MAX;
use holdfast_proto::tenant::{AccessToken, JoinToken, Principal, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{FLEETS, SIGN_IN};

use super::super::draft::Draft;
use super::{account, fields, ssh, validate};

/// The longest email address.
const PERSON_BYTES_MAX: usize = 254;
/// Maximum number of valid tokens that a tenant can create with its own tokens.
const OWN_TOKENS_MAX: usize = 1_000;
/// The limit including expired and revoked tokens that are still stored. A job that creates one every ten minutes stays
/// below it.
const OWN_TOKENS_KEPT_MAX: usize = 20_000;
/// The limit for a self-service tenant before its first payment, because every sign-in scans all tokens.
const TRIAL_TOKENS_MAX: usize = 50;
/// Maximum number of stored sessions per person, so that a script cannot grow the state by signing in.
const SESSIONS_KEPT_MAX: usize = 2_000;

pub(super) fn check_unused(draft: &Draft, token: TokenId) -> Result<(), Rejection> {
    let state = draft.state();
    match state.access_tokens.contains_key(&token) || state.join_tokens.contains_key(&token) {
        true => Err(Rejection::TokenExists { token }),
        false => Ok(()),
    }
}

pub(super) fn create_join_token(
    draft: &mut Draft,
    token: TokenId,
    secret: Digest,
    role: NodeRole,
    life: Span,
    uses: Option<u32>,
) -> Result<(), Rejection> {
    check_unused(draft, token)?;
    if let Some(uses) = uses {
        validate::within("uses", uses, 1..=JOIN_TOKEN_USES_MAX)?;
        validate::within("life", life, Span(1)..=Span(REUSABLE_JOIN_TOKEN_MS_MAX))?;
    } else if life == Span(0) || life > Span(JOIN_TOKEN_MS_MAX) {
        return Err(validate::out_of_range("life", life, "more than 0s and at most 24h"));
    }
    draft.emit(Event::JoinTokenCreated(JoinToken {
        token,
        secret,
        role,
        expires: draft.at().plus(life),
    }));
    Ok(())
}

pub(super) fn create_access_token(draft: &mut Draft, token: &AccessToken) -> Result<(), Rejection> {
    check_unused(draft, token.token)?;
    validate::text("note", &token.note)?;
    if let Some(project) = &token.project {
        validate::name(draft.level(), "project", project)?;
    }
    if token.role == Role::Metrics {
        validate::cluster_version(draft.level(), FLEETS, "the metrics role")?;
    }
    match &token.tenant {
        Some(tenant) if token.role == Role::Metrics => {
            return Err(validate::out_of_range("tenant", tenant, "absent for a metrics token"));
        }
        Some(tenant) => draft.tenant(tenant)?,
        None if token.role == Role::Tenant => {
            return Err(validate::out_of_range("tenant", "absent", "named for a tenant's token"));
        }
        None => {}
    }
    if let Some(expires) = token.expires.filter(|expires| *expires <= draft.at()) {
        let allowed = format!("after {}", draft.at());
        return Err(validate::out_of_range("expires", expires, &allowed));
    }
    draft.emit(Event::AccessTokenCreated(token.clone()));
    Ok(())
}

pub(super) fn revoke(draft: &mut Draft, token: TokenId) -> Result<(), Rejection> {
    let state = draft.state();
    let access = state.access_tokens.get(&token).map(|access| access.revoked);
    let join = state.join_tokens.get(&token).map(|join| join.revoked);
    match access.or(join) {
        None => Err(Rejection::TokenUnknown { token }),
        // An attacker with a leaked session may have added a key and signed out.
        Some(true) if state.ssh_keys().any(|(.., key)| key.token == Some(token)) => {
            ssh::remove_keys_of(draft, &[token]);
            Ok(())
        }
        Some(true) => Err(Rejection::TokenRevoked { token }),
        Some(false) => {
            // Also revoke the tokens that this one created, in case it leaked. Tokens created in a person's session
            // outlive the session.
            let children = state
                .children_of(token)
                .filter(|child| !child.revoked && state.person_of(token).is_none());
            let revoked: Vec<_> = [token]
                .into_iter()
                .chain(children.map(|child| child.token.token))
                .collect();
            for token in &revoked {
                draft.emit(Event::TokenRevoked { token: *token });
            }
            ssh::remove_keys_of(draft, &revoked);
            Ok(())
        }
    }
}

pub(super) fn check_person(person: &str) -> Result<(), Rejection> {
    validate::within("bytes of the person's name", person.len(), 1..=PERSON_BYTES_MAX)?;
    validate::text("person", person)
}

pub(super) fn sign_in(draft: &mut Draft, token: &AccessToken, person: &str) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), SIGN_IN, "signing in")?;
    check_person(person)?;
    check_expiry(token, Some(draft.at().plus(PERSONAL_TOKEN_LIFE_MAX)))?;
    let kept = draft.state().kept_tokens(draft.at()).map(|other| other.token.token);
    let sessions =
        kept.filter(|id| draft.state().person_of(*id) == Some(person) && draft.state().parent_of(*id).is_none());
    validate::within(
        "number of the person's recent sign-ins",
        sessions.count() + 1,
        1..=SESSIONS_KEPT_MAX,
    )?;
    if let Some(tenant) = token.tenant.as_ref().filter(|_| token.role != Role::Operator) {
        account::check_open(draft, tenant)?;
    }
    create_access_token(draft, token)?;
    let mut fields = Fields::default();
    fields.person = Some(person.to_owned());
    fields::set(draft, Entity::Token(token.token), fields);
    Ok(())
}

/// Creates a token for the caller or, if the caller is an administrator, for `member`.
pub(super) fn create_own(
    draft: &mut Draft,
    principal: &Principal,
    token: &AccessToken,
    member: Option<&str>,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), SIGN_IN, "a tenant's own tokens")?;
    let (state, creator) = (draft.state(), caller_token(draft, principal)?);
    let mut fields = Fields::default();
    (fields.parent, fields.person) = (Some(creator.token), state.person_of(creator.token).map(str::to_owned));
    let is_role_within = match (creator.role, member) {
        (Role::Tenant, None) => matches!(token.role, Role::Tenant | Role::ReadOnly | Role::Subscriber),
        // The other roles see the whole tenant.
        (Role::Tenant, Some(_)) | (Role::Member, None) => token.role == Role::Member,
        _ => false,
    };
    let is_within_scope = is_role_within
        && state.parent_of(creator.token).is_none()
        && token.tenant == creator.tenant
        && (creator.project.is_none() || token.project == creator.project);
    if !is_within_scope {
        let (who, command) = (creator.token.to_string(), "create-access-token".to_owned());
        return Err(Rejection::OriginNotAllowed { who, command });
    }
    let personal = fields.person.as_ref().map(|_| draft.at().plus(PERSONAL_TOKEN_LIFE_MAX));
    check_expiry(token, personal.or(creator.expires))?;
    fields.owner = member
        .map(str::to_owned)
        .or_else(|| state.fields_of(&Entity::Token(creator.token)).owner.clone());
    fields.person.take_if(|_| member.is_some());
    let kept = state.kept_tokens(draft.at());
    let derived_tokens =
        kept.filter(|other| other.token.tenant == token.tenant && state.parent_of(other.token.token).is_some());
    let derived_tokens: Vec<_> = derived_tokens.collect();
    if token.tenant.as_ref().is_some_and(|tenant| state.is_on_trial(tenant)) {
        validate::within(
            "number of tokens before the first payment",
            derived_tokens.len() + 1,
            1..=TRIAL_TOKENS_MAX,
        )?;
    }
    let valid = derived_tokens
        .iter()
        .filter(|other| !other.revoked && other.token.expires.is_none_or(|at| at > draft.at()));
    validate::within(
        "number of the tenant's valid tokens",
        valid.count() + 1,
        1..=OWN_TOKENS_MAX,
    )?;
    validate::within(
        "number of the tenant's recent tokens",
        derived_tokens.len() + 1,
        1..=OWN_TOKENS_KEPT_MAX,
    )?;
    create_access_token(draft, token)?;
    fields::set(draft, Entity::Token(token.token), fields);
    Ok(())
}

pub(super) fn revoke_own(draft: &mut Draft, principal: &Principal, token: TokenId) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), SIGN_IN, "a tenant's own tokens")?;
    let caller = caller_token(draft, principal)?.token;
    match draft.state().manages_token(caller, token) {
        // A person who signs out keeps their SSH keys for the next session.
        true if caller == token => {
            draft.emit(Event::TokenRevoked { token });
            Ok(())
        }
        true => revoke(draft, token),
        false => Err(Rejection::TokenUnknown { token }),
    }
}

pub(super) fn caller_token(draft: &Draft, principal: &Principal) -> Result<AccessToken, Rejection> {
    let Principal::Bearer { token, .. } = principal else {
        unreachable!("authorization admits only token holders");
    };
    let access = draft.state().access_tokens.get(token);
    access
        .map(|access| access.token.clone())
        .ok_or(Rejection::TokenUnknown { token: *token })
}

fn check_expiry(token: &AccessToken, latest: Option<Timestamp>) -> Result<(), Rejection> {
    match latest.filter(|latest| token.expires.is_none_or(|expires| expires > *latest)) {
        Some(latest) => {
            let given = token.expires.map_or("absent".to_owned(), |at| at.to_string());
            Err(validate::out_of_range("expires", given, &format!("at most {latest}")))
        }
        None => Ok(()),
    }
}
