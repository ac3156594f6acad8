//! `/v1/tokens`: creates, lists and revokes tokens.
//!
//! A token's secret appears only in the response that creates it. The Raft log stores its digest.

pub(crate) mod own;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_base::bearer::BearerToken;
use holdfast_base::join::{JoinToken, role_word};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::token::{TokenList, TokenMade, TokenOrder, TokenRequest, TokenView};
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::TokenId;
use holdfast_proto::limits::{JOIN_TOKEN_MS_DEFAULT, JOIN_TOKEN_MS_MAX};
use holdfast_proto::node::NodeRole;
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::Span;
use holdfast_storage::machine::state::{Access, Join, State as Machine};

use crate::Api;
use crate::auth::{Caller, token_time};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::{AppliedCommand, issue};
use crate::problem::Failure;
use crate::read::Reading;

/// Creates a token. Its secret appears only in this response.
///
/// A tenant's token may create access tokens with no more rights than its own.
#[utoipa::path(post, path = "/v1/tokens", tag = "tokens", request_body = TokenOrder,
    responses((status = 201, description = "The token, with its secret", body = TokenMade)))]
pub async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(TokenRequest { order, uses }): JsonBody<TokenRequest>,
) -> Result<Response, Failure> {
    let parts = api.parts();
    match order {
        TokenOrder::Join { .. } if caller.role != Role::Operator => Err(Failure::not_allowed(own::ROLES)),
        TokenOrder::Join { role, life_ms } => {
            let token = JoinToken::generate(role, parts.authority, parts.entropy.as_ref());
            let life = Span(life_ms.unwrap_or(uses.map_or(JOIN_TOKEN_MS_DEFAULT, |_| JOIN_TOKEN_MS_MAX)));
            let mut fields = Fields::default();
            fields.uses = uses;
            let command = Command::CreateJoinToken {
                token: token.id,
                secret: token.digest(),
                role,
                life,
            };
            let done = issue(&api, &caller, request, command.with_fields(fields)).await?;
            let expires_ms = created_token_expiry(&done, token.id)?;
            let join_line = Some(join_line(&parts.committed.state(), parts.node, &token));
            let body = TokenMade {
                id: token.id,
                token: token.reveal(),
                expires_ms,
                join_line,
                invitation: None,
            };
            Ok(done.respond(StatusCode::CREATED, &body))
        }
        TokenOrder::Access { role: Role::Member, .. } if !caller.is_member() => {
            let detail = "a member's token belongs to a user; create it with `holdfast member invite USER --token`";
            Err(Failure::not_allowed(detail))
        }
        TokenOrder::Access { .. } if uses.is_some() => Err(Failure::bad_request("uses: applies only to join tokens")),
        TokenOrder::Access {
            role,
            tenant,
            project,
            note,
            life_ms,
        } => {
            let token = BearerToken::generate(parts.entropy.as_ref());
            let expires = life_ms.map(|life| token_time(&api).plus(Span(life)));
            let access = AccessToken {
                token: token.id,
                secret: token.digest(),
                role,
                tenant,
                project,
                note,
                expires,
            };
            let command = match caller.role {
                Role::Operator => Command::CreateAccessToken(access),
                _ => own::create(&api, &caller, access, life_ms.map(Span))?,
            };
            reveal(&api, &issue(&api, &caller, request, command).await?, &token)
        }
    }
}

/// Responds with a new access token's secret.
pub(crate) fn reveal(api: &Api, done: &AppliedCommand, token: &BearerToken) -> Result<Response, Failure> {
    let body = TokenMade {
        id: token.id,
        token: token.reveal().expose().clone(),
        expires_ms: created_token_expiry(done, token.id)?,
        join_line: None,
        invitation: Some(crate::invitation::line(api, Some(token))),
    };
    Ok(done.respond(StatusCode::CREATED, &body))
}

/// Returns the expiry of the token that this request created.
///
/// Fails if the request was deduplicated: an earlier attempt created a different token, whose secret cannot be
/// recovered.
fn created_token_expiry(done: &AppliedCommand, token: TokenId) -> Result<Option<u64>, Failure> {
    let expires = done.events.iter().find_map(|event| match event {
        Event::JoinTokenCreated(join) if join.token == token => Some(Some(join.expires.0)),
        Event::AccessTokenCreated(access) if access.token == token => Some(access.expires.map(|at| at.0)),
        _ => None,
    });
    expires.ok_or_else(|| {
        let detail = format!(
            "an earlier attempt of this request created the token at log index {}, and its secret was lost with that \
             response; revoke it and create a new one",
            done.index
        );
        Failure::new(StatusCode::CONFLICT, code::SECRET_LOST, detail)
    })
}

/// Returns the `holdfast join` command to run on a new node.
pub fn join_line(state: &Machine, node: holdfast_proto::id::NodeId, token: &JoinToken) -> String {
    let address = state
        .nodes
        .get(&node)
        .map(|node| node.spec.address.to_string())
        .unwrap_or_else(|| "HOST:PORT".to_owned());
    format!("holdfast join {address} --token {}", token.reveal())
}

/// Lists tokens, without their secrets. A tenant sees those that its token or its user created.
#[utoipa::path(get, path = "/v1/tokens", tag = "tokens",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Tokens", body = TokenList)))]
pub(crate) async fn list_managed(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
) -> Result<Response, Failure> {
    if caller.role == Role::Operator {
        return list(State(api), reading).await;
    }
    let (state, now) = (&reading.state, token_time(&api).0);
    let all = state.access_tokens.values();
    let managed = all.filter(|other| state.manages_token(caller.token, other.token.token) && is_listed(state, other));
    let tokens = managed.map(|token| access_token_view(state, token, now)).collect();
    Ok(reading.respond(&newest_first(tokens)))
}

/// Lists every token, for an operator.
pub async fn list(State(api): State<Api>, reading: Reading) -> Result<Response, Failure> {
    let now = token_time(&api).0;
    let state = &reading.state;
    let mut tokens: Vec<TokenView> = state
        .access_tokens
        .values()
        .filter(|token| is_listed(state, token))
        .map(|token| access_token_view(state, token, now))
        .collect();
    tokens.extend(
        state
            .join_tokens
            .values()
            .map(|token| join_token_view(state, token, now)),
    );
    Ok(reading.respond(&newest_first(tokens)))
}

/// The tokens of ended leases would crowd out all others.
fn is_listed(state: &holdfast_storage::machine::State, access: &holdfast_storage::machine::state::Access) -> bool {
    !access.revoked || state.lease_of_token(access.token.token).is_none()
}

fn newest_first(mut tokens: Vec<TokenView>) -> TokenList {
    tokens.sort_by_key(|token| (std::cmp::Reverse(token.created_ms), token.id));
    TokenList { tokens }
}

/// Revokes a token. A tenant may revoke those that it can list.
#[utoipa::path(delete, path = "/v1/tokens/{token}", tag = "tokens",
    params(("token" = String, Path, description = "Token ID (its public part)")),
    responses((status = 200, description = "Token revoked", body = Applied)))]
pub async fn revoke(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let token = id.parse()?;
    let command = match caller.role {
        Role::Operator => Command::RevokeToken { token },
        _ => Command::Set {
            setting: Box::new(Setting::RevokeOwn(token)),
        },
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Returns a role's name in the API.
pub fn access_role_word(role: Role) -> &'static str {
    match role {
        Role::Operator => "operator",
        Role::Tenant => "tenant",
        Role::Subscriber => "subscriber",
        Role::ReadOnly => "read-only",
        Role::Metrics => "metrics",
        Role::Member => "member",
    }
}

fn access_token_view(state: &Machine, access: &Access, now: u64) -> TokenView {
    let token = &access.token;
    TokenView {
        owner: state.user_of(token.token).map(str::to_owned),
        id: token.token,
        kind: "access".to_owned(),
        role: access_role_word(token.role).to_owned(),
        tenant: token.tenant.clone(),
        project: token.project.clone(),
        note: token.note.clone(),
        created_ms: access.created.0,
        expires_ms: token.expires.map(|at| at.0),
        state: token_status(access.revoked, false, token.expires.map(|at| at.0), now),
        used_by: None,
        uses_left: None,
        person: state.person_of(token.token).map(str::to_owned),
        parent: state.parent_of(token.token),
    }
}

fn join_token_view(state: &Machine, join: &Join, now: u64) -> TokenView {
    // A fleet token is a reusable join token.
    let uses_left = state.fleet_token(join.token.token).map(|(used, uses)| uses - used);
    let used = uses_left.map_or(join.used_by.is_some(), |left| left == 0);
    let role: NodeRole = join.token.role;
    TokenView {
        owner: None,
        id: join.token.token,
        kind: "join".to_owned(),
        role: role_word(role).to_owned(),
        tenant: None,
        project: None,
        note: String::new(),
        created_ms: join.created.0,
        expires_ms: Some(join.token.expires.0),
        state: token_status(join.revoked, used, Some(join.token.expires.0), now),
        used_by: join.used_by,
        uses_left,
        person: None,
        parent: None,
    }
}

fn token_status(revoked: bool, used: bool, expires_ms: Option<u64>, now: u64) -> String {
    let status = match (revoked, used, expires_ms.is_some_and(|at| at <= now)) {
        (true, _, _) => "revoked",
        (_, true, _) => "used",
        (_, _, true) => "expired",
        _ => "valid",
    };
    status.to_owned()
}
