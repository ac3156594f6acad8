//! Who calls: the holder of a service's API key, or of a tenant's or an operator's access token.

use holdfast_base::bearer::Bearer;
use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::id::{TenantId, TokenId};
use holdfast_proto::service::ServiceName;
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_storage::machine::State;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;

use crate::error::Error;

/// What a caller may call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Scope {
    Service(ServiceName),
    Tenant(TenantId),
    All,
}

#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) key: TokenId,
    pub(crate) scope: Scope,
}

impl Caller {
    pub(crate) fn may_call(&self, service: &ServiceName) -> bool {
        match &self.scope {
            Scope::Service(own) => own == service,
            Scope::Tenant(tenant) => *tenant == service.tenant,
            Scope::All => true,
        }
    }

    /// The tenant among whose services `model` chooses; `default` for an operator, as in the API.
    pub(crate) fn tenant(&self) -> &str {
        match &self.scope {
            Scope::Service(ServiceName { tenant, .. }) | Scope::Tenant(tenant) => tenant.as_str(),
            Scope::All => "default",
        }
    }
}

pub(crate) const INVALID: Error = Error::Unauthorized("the API key or token is wrong, revoked or expired");

pub(crate) fn bearer(headers: &HeaderMap) -> Result<Bearer, Error> {
    let missing = Error::Unauthorized("send an API key or access token as `Authorization: Bearer KEY`");
    let value = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.to_str().ok()?.split_once(' '));
    let (_, text) = value
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .ok_or(missing)?;
    Bearer::from_key_or_token(text).map_err(|_| INVALID)
}

/// Returns an access token that is neither revoked nor expired.
pub(crate) fn valid_token(state: &State, id: TokenId) -> Option<&AccessToken> {
    let access = state.access_tokens.get(&id).filter(|access| !access.revoked)?;
    Some(&access.token).filter(|token| token.expires.is_none_or(|expires| expires.0 > OsClock.wall_ms()))
}

pub(crate) fn judge_token(state: &State, bearer: &Bearer) -> Result<Caller, Error> {
    let token = valid_token(state, bearer.id)
        .filter(|token| bearer.proves(&token.secret))
        .ok_or(INVALID)?;
    let scope = match (token.role, &token.tenant) {
        (Role::Operator, _) => Scope::All,
        (Role::Tenant, Some(tenant)) => Scope::Tenant(tenant.clone()),
        _ => return Err(Error::Forbidden),
    };
    Ok(Caller { key: bearer.id, scope })
}
