//! Authenticates callers by a service's API key, or by a tenant's or an operator's access token.

use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{TenantId, TokenId};
use holdfast_proto::service::{KeyLimits, ServiceName};
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proxy::headers::API_KEY;
use holdfast_storage::machine::State;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;

use crate::anonymous::Permit;
use crate::error::Error;

/// The services that a caller may call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Scope {
    Service(ServiceName),
    Tenant(TenantId),
    /// The services that a member of this tenant owns, and shared ones.
    Member(TenantId),
    All,
}

#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) key: TokenId,
    pub(crate) scope: Scope,
}

impl Caller {
    pub(crate) fn may_call(&self, state: &State, service: &ServiceName) -> bool {
        match &self.scope {
            Scope::Service(own) => own == service,
            Scope::Tenant(tenant) => *tenant == service.tenant,
            Scope::Member(_) => may_use_service(state, self.key, service),
            Scope::All => true,
        }
    }

    /// The tenant among whose services `model` chooses; `default` for an operator, as in the API.
    pub(crate) fn tenant(&self) -> &str {
        match &self.scope {
            Scope::Service(ServiceName { tenant, .. }) | Scope::Tenant(tenant) | Scope::Member(tenant) => {
                tenant.as_str()
            }
            Scope::All => "default",
        }
    }
}

/// The identity under which a request was admitted.
pub(crate) enum Principal {
    /// It carries this key or token.
    Key(TokenId),
    /// A browser session that was signed in with this token.
    Browser(TokenId),
    Anonymous {
        _permit: Permit,
    },
}

impl Principal {
    pub(crate) fn id(&self) -> Option<TokenId> {
        match self {
            Self::Key(id) | Self::Browser(id) => Some(*id),
            Self::Anonymous { .. } => None,
        }
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.id().is_none()
    }
}

pub(crate) const INVALID: Error = Error::Unauthorized("the API key or token is wrong, revoked or expired");

/// Returns the first credential that has Holdfast's format. The other header may hold a placeholder, or the app's own key.
pub(crate) fn bearer(headers: &HeaderMap) -> Result<BearerToken, Error> {
    let mut error =
        Error::Unauthorized("send an API key or access token as `Authorization: Bearer KEY` or `x-api-key: KEY`");
    let token = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.to_str().ok()?.split_once(' '))
        .and_then(|(scheme, text)| scheme.eq_ignore_ascii_case("bearer").then_some(text));
    let keys = headers.get_all(API_KEY).iter().filter_map(|value| value.to_str().ok());
    for text in token.into_iter().chain(keys) {
        match BearerToken::from_key_or_token(text) {
            Ok(bearer) => return Ok(bearer),
            Err(_) => error = INVALID,
        }
    }
    Err(error)
}

/// Whether an access token may use a tenant's lease or service.
pub(crate) fn may_use(state: &State, id: TokenId, tenant: &TenantId, entity: impl FnOnce() -> Entity) -> bool {
    valid_token(state, id).is_some_and(|token| match token.role {
        Role::Operator => true,
        _ if token.tenant.as_ref() != Some(tenant) => false,
        Role::Member => state
            .user_of(id)
            .is_some_and(|user| state.ownership(&entity()).admits(user)),
        role => role == Role::Tenant,
    })
}

fn entity_of(service: &ServiceName) -> Entity {
    Entity::Service(service.tenant.clone(), service.name.clone())
}

pub(crate) fn may_use_service(state: &State, id: TokenId, service: &ServiceName) -> bool {
    may_use(state, id, &service.tenant, || entity_of(service))
}

/// Returns the API keys that members created for a service that is no longer shared with them.
pub(crate) fn suspended_keys(state: &State, service: &ServiceName) -> Vec<TokenId> {
    let entity = entity_of(service);
    let is_denied = |user: &str| !state.ownership(&entity).admits(user) && state.is_restricted(&service.tenant, user);
    let owners = state.fields_of(&entity).key_owners.iter().flatten();
    owners
        .filter(|(_, user)| is_denied(user))
        .map(|(key, _)| *key)
        .collect()
}

pub(crate) fn key_limits<'a>(state: &'a State, service: &ServiceName) -> &'a [(TokenId, KeyLimits)] {
    state
        .fields_of(&entity_of(service))
        .key_limits
        .as_deref()
        .unwrap_or_default()
}

/// Returns an access token that is neither revoked nor expired.
pub(crate) fn valid_token(state: &State, id: TokenId) -> Option<&AccessToken> {
    let access = state.access_tokens.get(&id).filter(|access| !access.revoked)?;
    Some(&access.token).filter(|token| token.expires.is_none_or(|expires| expires.0 > OsClock.wall_ms()))
}

pub(crate) fn authenticate_token(state: &State, bearer: &BearerToken) -> Result<Caller, Error> {
    let token = valid_token(state, bearer.id)
        .filter(|token| bearer.matches_digest(&token.secret))
        .ok_or(INVALID)?;
    let scope = match (token.role, &token.tenant) {
        (Role::Operator, _) => Scope::All,
        (Role::Tenant, Some(tenant)) => Scope::Tenant(tenant.clone()),
        (Role::Member, Some(tenant)) => Scope::Member(tenant.clone()),
        _ => return Err(Error::Forbidden),
    };
    Ok(Caller { key: bearer.id, scope })
}
