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
use crate::body::{Named, Posted};
use crate::command::{Done, issue, issue_again};
use crate::event::Beginning;
use crate::event::durable::found;
#[doc(hidden)]
pub use crate::event::durable::{Owner, opened};
use crate::event::filter::{Wishes, filter};
use crate::parameter::Kind;
use crate::problem::Failure;
use crate::read::Reading;

/// Extracts a subscription's key from the path and `?owner=`, and checks that the caller may access it.
pub struct Meant(pub SubscriptionKey);

impl FromRequestParts<Api> for Meant {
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
pub struct Order {
    /// Shared API state.
    pub api: Api,
    /// The authenticated caller.
    pub caller: Caller,
    /// The idempotency key.
    pub request: RequestId,
    /// The target subscription or webhook.
    pub key: SubscriptionKey,
}

impl FromRequestParts<Api> for Order {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        let Meant(key) = Meant::from_request_parts(parts, api).await?;
        let Named(request) = Named::from_request_parts(parts, api).await?;
        Ok(Self {
            api: api.clone(),
            caller: Caller::from_request_parts(parts, api).await?,
            request,
            key,
        })
    }
}

impl Order {
    /// Builds the command from the key and proposes it.
    pub async fn issue(self, command: impl FnOnce(SubscriptionKey) -> Command) -> Result<Done, Failure> {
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
    Named(request): Named,
    Query(owner): Query<Owner>,
    Posted(order): Posted<SubscriptionOrder>,
) -> Result<Response, Failure> {
    let made = ordered(&api, &caller, &owner, order)?;
    let done = issue(&api, &caller, request, Command::CreateSubscription(Box::new(made))).await?;
    Ok(done.answer(StatusCode::CREATED, &Applied { index: done.index }))
}

/// Validates a creation request and builds its subscription.
pub fn ordered(api: &Api, caller: &Caller, owner: &Owner, order: SubscriptionOrder) -> Result<Subscription, Failure> {
    let key = owner.key(caller, order.name.as_str())?;
    let members = [
        ("from", &order.from),
        ("lease", &order.lease),
        ("tenant", &order.tenant),
        ("node", &order.node),
    ];
    for (name, text) in members {
        if let Some((kind, text)) = Kind::of("/v1/subscriptions", name).zip(text.as_ref()) {
            kind.parse("field", name, text)?;
        }
    }
    let wishes = Wishes {
        topic: order.topic,
        kind: order.kind,
        lease: order.lease,
        tenant: order.tenant,
        node: order.node,
    };
    let filter = filter(caller, &wishes)?;
    // On a lagging replica, `now` resolves to an earlier cursor. That delivers extra events but misses none.
    let beginning = Beginning::from_word(order.from.as_deref().unwrap_or("now"))?;
    let after = beginning.resolve(api, false);
    Ok(Subscription { key, filter, after })
}

/// Lists subscriptions. A tenant token sees only its own.
#[utoipa::path(get, path = "/v1/subscriptions", tag = "events",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Subscriptions", body = SubscriptionList)))]
pub async fn list(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    let seen = state.subscriptions.iter().filter(|(key, _)| match &key.tenant {
        Some(tenant) => caller.sees(tenant),
        None => caller.sees_all(),
    });
    let subscriptions = seen.map(|(key, one)| view(state, key, one)).collect();
    Ok(reading.answer(&SubscriptionList { subscriptions }))
}

/// Shows a subscription.
#[utoipa::path(get, path = "/v1/subscriptions/{name}", tag = "events",
    params(("name" = String, Path, description = "Subscription name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The subscription", body = SubscriptionView)))]
pub async fn show(Meant(key): Meant, reading: Reading) -> Result<Response, Failure> {
    let one = found(&reading.state, &key)?;
    Ok(reading.answer(&view(&reading.state, &key, one)))
}

/// Acknowledges all events up to a position. Repeating the last position is accepted; an earlier one is rejected.
#[utoipa::path(put, path = "/v1/subscriptions/{name}/cursor", tag = "events", request_body = Acknowledgement,
    params(("name" = String, Path, description = "Subscription name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Events acknowledged; they are not redelivered", body = Applied)))]
pub async fn acknowledge(
    order: Order,
    Posted(Acknowledgement { through }): Posted<Acknowledgement>,
) -> Result<Response, Failure> {
    let command = Command::AcknowledgeEvents {
        key: order.key,
        through,
    };
    let done = issue_again(&order.api, &order.caller, order.request, command).await?;
    Ok(done.applied())
}

/// Deletes a subscription.
#[utoipa::path(delete, path = "/v1/subscriptions/{name}", tag = "events",
    params(("name" = String, Path, description = "Subscription name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Subscription deleted", body = Applied)))]
pub async fn remove(order: Order) -> Result<Response, Failure> {
    let done = order.issue(|key| Command::RemoveSubscription { key }).await?;
    Ok(done.applied())
}

fn view(state: &Machine, key: &SubscriptionKey, one: &SubscriptionState) -> SubscriptionView {
    SubscriptionView {
        name: key.subscription.clone(),
        owner: key.tenant.clone(),
        filter: one.filter.clone(),
        acknowledged: one.acknowledged,
        behind: behind(state, one),
        created_ms: one.created.0,
        acknowledged_ms: one.acknowledged_at.0,
    }
}

/// Returns the number of log entries after a subscription's acknowledged cursor.
pub fn behind(state: &Machine, one: &SubscriptionState) -> u64 {
    state.cluster.cursor.index.saturating_sub(one.acknowledged.index)
}
