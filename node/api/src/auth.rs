//! Authentication and authorization: the token middleware, and the scope of each caller's reads.
//!
//! An error explains why a token is invalid only if its secret is correct, and never echoes any part of a secret.

pub(crate) mod cookie;
#[doc(hidden)]
pub mod grant;
mod owner;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_base::bearer::BearerToken;
use holdfast_base::share::Party;
use holdfast_client::wire::problem::code;
use holdfast_consensus::stamp::JUMP_MS_MAX;
use holdfast_proto::id::{ProjectId, TenantId, TokenId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::{Principal, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::state::{Access, Lease, State as Machine};

use crate::problem::Failure;
use crate::unauthenticated::ConnectionAuth;
use crate::{Api, worker};

/// The tokens that an endpoint accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthPolicy {
    /// No token: health probes, the OpenAPI document, and joins, which carry a join token in the body.
    Nothing,
    /// Any valid token but a metrics token.
    AnyToken,
    /// Any token except subscriber and metrics tokens.
    Reads,
    /// Tenant and operator tokens, and member tokens on routes that are open to members.
    Leases,
    /// Tokens that may change subscriptions: all except read-only, member and metrics tokens.
    Subscribes,
    /// Operator tokens only.
    Operator,
    /// For `/metrics`: metrics and operator tokens, and read-only or subscriber tokens that are not bound to a tenant.
    Everything,
    /// Like `Everything`, but without metrics tokens.
    Fleet,
}

/// An authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The token's public ID.
    pub token: TokenId,
    /// The token's role.
    pub role: Role,
    /// The tenant that the token is bound to.
    pub tenant: Option<TenantId>,
    /// The project for leases created with the token.
    pub project: Option<ProjectId>,
}

impl Caller {
    pub(crate) fn of(access: &Access) -> Self {
        Self {
            token: access.token.token,
            role: access.token.role,
            tenant: access.token.tenant.clone(),
            project: access.token.project.clone(),
        }
    }

    /// Returns the principal recorded in the caller's commands.
    pub fn principal(&self) -> Principal {
        Principal::Bearer {
            token: self.token,
            role: self.role,
            tenant: self.tenant.clone(),
        }
    }

    /// Whether the caller may see every tenant.
    pub fn sees_all(&self) -> bool {
        self.role == Role::Operator || (self.tenant.is_none() && matches!(self.role, Role::Subscriber | Role::ReadOnly))
    }

    /// Whether the caller may see all of `tenant`'s resources.
    ///
    /// False for a member, who sees only a part of the tenant.
    pub fn sees(&self, tenant: &TenantId) -> bool {
        !self.is_member() && self.sees_common(tenant)
    }

    /// Looks up a lease. One that the caller may not see is indistinguishable from one that does not exist.
    pub fn lease<'a>(&self, state: &'a Machine, text: &str) -> Result<&'a Lease, Failure> {
        let lease = text.parse()?;
        state
            .leases
            .get(&lease)
            .map(AsRef::as_ref)
            .filter(|found| self.sees_lease(state, &found.requested.tenant, lease))
            .ok_or_else(|| Failure::rejected(Rejection::LeaseUnknown { lease }, None))
    }

    pub(crate) fn check(&self, policy: AuthPolicy) -> Result<(), Failure> {
        match self.satisfies(policy) {
            true => Ok(()),
            false => Err(Failure::not_allowed(match policy {
                AuthPolicy::Operator => "permission denied: requires an operator token",
                AuthPolicy::Everything | AuthPolicy::Fleet => {
                    "permission denied: requires a token that is not bound to a tenant"
                }
                _ => "permission denied for this token's role",
            })),
        }
    }

    fn satisfies(&self, policy: AuthPolicy) -> bool {
        match policy {
            _ if self.role == Role::Metrics => policy == AuthPolicy::Everything,
            AuthPolicy::Nothing | AuthPolicy::AnyToken => true,
            AuthPolicy::Reads => self.role != Role::Subscriber,
            AuthPolicy::Leases => matches!(self.role, Role::Operator | Role::Tenant | Role::Member),
            AuthPolicy::Subscribes => !matches!(self.role, Role::ReadOnly | Role::Member),
            AuthPolicy::Operator => self.role == Role::Operator,
            AuthPolicy::Everything | AuthPolicy::Fleet => self.sees_all(),
        }
    }
}

impl FromRequestParts<Api> for Caller {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, Failure> {
        parts.extensions.get::<Self>().cloned().ok_or_else(missing)
    }
}

/// Middleware that enforces an endpoint's token policy and the tenant's request limits.
pub async fn require(
    State((api, policy)): State<(Api, AuthPolicy)>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let connection = request.extensions().get::<ConnectionAuth>().cloned();
    let mut party = match request.uri().path() {
        // Health checks return immediately, so they can use the reserve.
        "/healthz" | "/readyz" => Party::Node,
        _ => connection.as_ref().map_or(Party::Anonymous, ConnectionAuth::source),
    };
    if policy != AuthPolicy::Nothing {
        cookie::copy_to_bearer(&api, &mut request)?;
        let caller = match grant::take(&api, &request) {
            Some(token) => grant::caller(&api, token?).await?,
            None => authenticate(&api, &bearer_token(request.headers())?).await?,
        };
        caller.check(policy)?;
        party = api.party(&caller);
        if let Some(connection) = connection {
            connection.assign(&api.admission.connections, &party)?;
        }
        request.extensions_mut().insert(caller);
    }
    let permit = api.admit_requests(&party, 1)?;
    request.extensions_mut().insert(party);
    // Starting a session only sets a cookie, which must work without a leader.
    if policy != AuthPolicy::Nothing && request.uri().path() != "/v1/session" && worker::must_relay(&api, &request) {
        return worker::relay(&api, request).await;
    }
    let mut response = next.run(request).await;
    // HTTP/2 counts the request as open until its client has read the response.
    if axum::body::HttpBody::size_hint(response.body()).exact().is_some() {
        response.extensions_mut().insert(permit);
    }
    Ok(response)
}

/// Parses the bearer token in the `Authorization` header.
pub fn bearer_token(headers: &HeaderMap) -> Result<BearerToken, Failure> {
    let value = headers.get(AUTHORIZATION).ok_or_else(missing)?;
    let text = value.to_str().ok().and_then(|text| {
        let (scheme, token) = text.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token)
    });
    let malformed = |detail: String| Failure::new(StatusCode::UNAUTHORIZED, code::TOKEN_MALFORMED, detail);
    let token = text.ok_or_else(|| malformed("malformed Authorization header; expected `Bearer TOKEN`".to_owned()))?;
    token
        .parse()
        .map_err(|error: holdfast_base::bearer::BearerError| malformed(error.to_string()))
}

fn missing() -> Failure {
    let detail =
        "access token required: run `holdfast login`, set HOLDFAST_TOKEN, or send `Authorization: Bearer TOKEN`";
    Failure::new(StatusCode::UNAUTHORIZED, code::TOKEN_MISSING, detail)
}

/// The time by which tokens expire: the wall clock, unless it has jumped far ahead of cluster time.
pub(crate) fn token_time(api: &Api) -> Timestamp {
    let wall_time = Timestamp(api.parts().clock.wall_ms());
    // `standing` is the consensus status. It has no time until a leader has set it since the daemon started.
    let cluster_time = api.parts().standing.live_time();
    cluster_time
        .filter(|cluster_time| wall_time.since(*cluster_time).0 > JUMP_MS_MAX)
        .unwrap_or(wall_time)
}

/// Authenticates a bearer token.
pub(crate) async fn authenticate(api: &Api, bearer: &BearerToken) -> Result<Caller, Failure> {
    let now = token_time(api);
    verify(&*state_with(api, bearer.id).await, bearer, now)
}

/// Returns the state to verify a token against. An unknown token triggers a linearizable read, so that a new token
/// works on every node as soon as its creation is acknowledged.
async fn state_with(api: &Api, token: TokenId) -> Arc<Machine> {
    let parts = api.parts();
    if !parts.committed.state().access_tokens.contains_key(&token) {
        // Without a leader, fall back to the local state.
        let _ = tokio::time::timeout(parts.limits.propose_timeout, parts.linearize.linearize()).await;
    }
    parts.committed.state()
}

/// Verifies a token. An unknown ID and a wrong secret take the same time and return the same error.
pub fn verify(state: &Machine, bearer: &BearerToken, now: Timestamp) -> Result<Caller, Failure> {
    let reject = |code: &str, detail: String| Err(Failure::new(StatusCode::UNAUTHORIZED, code, detail));
    let access: Option<&Access> = state.access_tokens.get(&bearer.id).map(AsRef::as_ref);
    let digest = access.map(|access| access.token.secret).unwrap_or_default();
    let secret_matches = bearer.matches_digest(&digest);
    let Some(access) = access.filter(|_| secret_matches) else {
        let detail = format!(
            "token {} is not valid for this cluster; copy the whole token again, or ask an operator for one",
            bearer.id
        );
        return reject("token-unknown", detail);
    };
    if access.revoked {
        return reject(
            "token-revoked",
            format!("token {} was revoked; ask an operator for a new one", bearer.id),
        );
    }
    if let Some(expired) = access.token.expires.filter(|expires| *expires <= now) {
        let detail = format!(
            "token {} expired {} ago, at {expired}; ask an operator for a new one (`holdfast token create`)",
            bearer.id,
            Span::seconds(now.since(expired).0 / 1_000)
        );
        return reject("token-expired", detail);
    }
    Ok(Caller::of(access))
}

/// Returns how long the caller's token remains valid, or `None` if it was revoked, has expired, or has a different role
/// or tenant now.
pub fn remaining_validity(state: &Machine, caller: &Caller, now: Timestamp) -> Option<Duration> {
    let access = state.access_tokens.get(&caller.token)?;
    if access.revoked || access.token.role != caller.role || access.token.tenant != caller.tenant {
        return None;
    }
    match access.token.expires {
        None => Some(Duration::MAX),
        Some(expires) => (expires > now).then(|| Duration::from_millis(expires.0 - now.0)),
    }
}

/// The `?tenant=` query parameter.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfTenant {
    pub(crate) tenant: Option<TenantId>,
}

/// Resolves a request's tenant: the named one, else the token's, else `default`. Only an operator may override its
/// token's tenant.
#[doc(hidden)]
pub fn tenant_of(caller: &Caller, named: Option<TenantId>) -> Result<TenantId, Failure> {
    match (&caller.tenant, named) {
        (Some(own), Some(named)) if *own != named && caller.role != Role::Operator => Err(Failure::not_allowed(
            format!("this token belongs to tenant {own} and cannot make requests for {named}"),
        )),
        (_, Some(named)) => Ok(named),
        (Some(own), None) => Ok(own.clone()),
        (None, None) => "default".parse().map_err(Failure::from),
    }
}

released_names!(auth);
