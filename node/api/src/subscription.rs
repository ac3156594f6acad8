//! `/v1/subscriptions`: durable, named cursors into the event stream.
//!
//! A subscription belongs to the caller's tenant, or to the cluster if the caller sees all tenants. An operator may
//! specify the owner. Acknowledgements are explicit and idempotent.

use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::subscription::{Acknowledgement, SubscriptionList, SubscriptionOrder, SubscriptionView};
use holdfast_proto::command::Command;
use holdfast_proto::id::RequestId;
use holdfast_proto::subscription::{Subscription, SubscriptionKey};
use holdfast_storage::machine::state::{State as Machine, SubscriptionState};

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::{AppliedCommand, issue, issue_idempotent};
use crate::event::StartPosition;
use crate::event::durable::find;
#[doc(hidden)]
pub use crate::event::durable::{Owner, load};
use crate::event::filter::{FilterQuery, filter};
use crate::parameter::Kind;
use crate::problem::Failure;
use crate::read::Reading;

/// Extracts a subscription's key from the path and `?owner=`, and checks that the caller may access it.
pub struct SubscriptionTarget(pub SubscriptionKey);

impl FromRequestParts<Api> for SubscriptionTarget {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        let caller = Caller::from_request_parts(parts, api).await?;
        let name = Path::<String>::from_request_parts(parts, api).await;
        let Path(name) = name.map_err(|rejection| Failure::bad_request(rejection.body_text()))?;
        let Query(owner) = Query::<Owner>::try_from_uri(&parts.uri)?;
        owner.key(&caller, &name).map(Self)
    }
}

/// The request context needed to issue a command on a subscription or webhook.
pub struct SubscriptionContext {
    /// Shared API state.
    pub api: Api,
    /// The authenticated caller.
    pub caller: Caller,
    /// The idempotency key.
    pub request: RequestId,
    /// The target subscription or webhook.
    pub key: SubscriptionKey,
}

impl FromRequestParts<Api> for SubscriptionContext {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        let SubscriptionTarget(key) = SubscriptionTarget::from_request_parts(parts, api).await?;
        let IdempotencyKey(request) = IdempotencyKey::from_request_parts(parts, api).await?;
        Ok(Self {
            api: api.clone(),
            caller: Caller::from_request_parts(parts, api).await?,
            request,
            key,
        })
    }
}

impl SubscriptionContext {
    /// Builds the command from the key and proposes it.
    pub async fn issue(self, command: impl FnOnce(SubscriptionKey) -> Command) -> Result<AppliedCommand, Failure> {
        issue(&self.api, &self.caller, self.request, command(self.key)).await
    }
}

/// Creates a durable subscription. Its consumer reads `/v1/events?subscription=NAME` and acknowledges processed events.
#[utoipa::path(post, path = "/v1/subscriptions", tag = "events", request_body = SubscriptionOrder,
    params(("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 201, description = "Subscription created", body = Applied)))]
pub async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(owner): Query<Owner>,
    JsonBody(order): JsonBody<SubscriptionOrder>,
) -> Result<Response, Failure> {
    let subscription = build_subscription(&api, &caller, &owner, order)?;
    let done = issue(
        &api,
        &caller,
        request,
        Command::CreateSubscription(Box::new(subscription)),
    )
    .await?;
    Ok(done.respond(StatusCode::CREATED, &Applied { index: done.index }))
}

/// Validates a creation request and builds its subscription.
pub fn build_subscription(
    api: &Api,
    caller: &Caller,
    owner: &Owner,
    order: SubscriptionOrder,
) -> Result<Subscription, Failure> {
    let key = owner.key(caller, order.name.as_str())?;
    let fields = [
        ("from", &order.from),
        ("lease", &order.lease),
        ("tenant", &order.tenant),
        ("node", &order.node),
    ];
    for (name, text) in fields {
        if let Some((kind, text)) = Kind::of("/v1/subscriptions", name).zip(text.as_ref()) {
            kind.parse("field", name, text)?;
        }
    }
    let parameters = FilterQuery {
        topic: order.topic,
        kind: order.kind,
        lease: order.lease,
        tenant: order.tenant,
        node: order.node,
    };
    let filter = filter(caller, &parameters)?;
    // On a lagging replica, `now` resolves to an earlier cursor. That delivers extra events but misses none.
    let beginning = StartPosition::from_word(order.from.as_deref().unwrap_or("now"))?;
    let after = beginning.resolve(api, false);
    Ok(Subscription { key, filter, after })
}

/// Lists subscriptions. A tenant token sees only its own.
#[utoipa::path(get, path = "/v1/subscriptions", tag = "events",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Subscriptions", body = SubscriptionList)))]
pub async fn list(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    let visible = state.subscriptions.iter().filter(|(key, _)| match &key.tenant {
        Some(tenant) => caller.sees(tenant),
        None => caller.sees_all(),
    });
    let subscriptions = visible.map(|(key, stored)| view(state, key, stored)).collect();
    Ok(reading.respond(&SubscriptionList { subscriptions }))
}

/// Shows a subscription.
#[utoipa::path(get, path = "/v1/subscriptions/{name}", tag = "events",
    params(("name" = String, Path, description = "Subscription name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The subscription", body = SubscriptionView)))]
pub async fn show(SubscriptionTarget(key): SubscriptionTarget, reading: Reading) -> Result<Response, Failure> {
    let stored = find(&reading.state, &key)?;
    Ok(reading.respond(&view(&reading.state, &key, stored)))
}

/// Acknowledges all events up to a position. Repeating the last position is accepted; an earlier one is rejected.
#[utoipa::path(put, path = "/v1/subscriptions/{name}/cursor", tag = "events", request_body = Acknowledgement,
    params(("name" = String, Path, description = "Subscription name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Events acknowledged; they are not redelivered", body = Applied)))]
pub async fn acknowledge(
    context: SubscriptionContext,
    JsonBody(Acknowledgement { through }): JsonBody<Acknowledgement>,
) -> Result<Response, Failure> {
    let command = Command::AcknowledgeEvents {
        key: context.key,
        through,
    };
    let done = issue_idempotent(&context.api, &context.caller, context.request, command).await?;
    Ok(done.applied())
}

/// Deletes a subscription.
#[utoipa::path(delete, path = "/v1/subscriptions/{name}", tag = "events",
    params(("name" = String, Path, description = "Subscription name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Subscription deleted", body = Applied)))]
pub async fn remove(context: SubscriptionContext) -> Result<Response, Failure> {
    let done = context.issue(|key| Command::RemoveSubscription { key }).await?;
    Ok(done.applied())
}

fn view(state: &Machine, key: &SubscriptionKey, stored: &SubscriptionState) -> SubscriptionView {
    SubscriptionView {
        name: key.subscription.clone(),
        owner: key.tenant.clone(),
        filter: stored.filter.clone(),
        acknowledged: stored.acknowledged,
        behind: lag_entries(state, stored),
        created_ms: stored.created.0,
        acknowledged_ms: stored.acknowledged_at.0,
    }
}

/// Returns the number of log entries after a subscription's acknowledged cursor.
pub fn lag_entries(state: &Machine, stored: &SubscriptionState) -> u64 {
    state.cluster.cursor.index.saturating_sub(stored.acknowledged.index)
}

released_names!(subscription);
