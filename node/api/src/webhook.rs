//! `/v1/webhooks`: subscriptions whose events the cluster posts to a URL.
//!
//! Ownership works as in [`crate::subscription`], and [`crate::delivery`] sends the events. A signing secret appears
//! only in the response to the request that creates or rotates it, and to retries of that request.

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::history::wording;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::webhook::{
    UndeliveredView, WebhookList, WebhookMade, WebhookOrder, WebhookRotated, WebhookView,
};
use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Digest, Name, RequestId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::time::Span;
use holdfast_proto::version;
use holdfast_proto::webhook::{CreateWebhook, RotateWebhook};
use holdfast_storage::machine::state::{FailedDelivery, State as Machine, WebhookState};

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::{AppliedCommand, issue};
use crate::delivery::lifecycle::{is_paused, next_try};
use crate::delivery::{SigningSecret, fragment};
use crate::dispatcher::{BlockReason, block_reason};
use crate::event::durable::Owner;
use crate::middleware::voters;
use crate::problem::Failure;
use crate::read::Reading;
use crate::subscription::{SubscriptionContext, SubscriptionTarget, build_subscription, lag_entries};

/// Creates a webhook. Events are posted to its URL in order, at least once, each with a stable `webhook-id`.
///
/// Each request is one CloudEvent, signed per the Standard Webhooks specification. A 2xx response within 15 seconds
/// acknowledges it; otherwise it is retried for a day, blocking later events, and then dead-lettered. `Retry-After` is
/// honoured, and 410 pauses delivery until the webhook is tested or retried.
///
/// A URL that ends in `#version=N` gets the events that `GET /v1/events?version=N` returns.
#[utoipa::path(post, path = "/v1/webhooks", tag = "events", request_body = WebhookOrder,
    params(("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 201, description = "Webhook created", body = WebhookMade)))]
pub async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(owner): Query<Owner>,
    JsonBody(order): JsonBody<WebhookOrder>,
) -> Result<Response, Failure> {
    let parts = api.parts();
    parts.outlet.check(&order.url).map_err(Failure::bad_request)?;
    fragment::version(&order.url).map_err(Failure::bad_request)?;
    let subscription = build_subscription(&api, &caller, &owner, order.subscription)?;
    let name = subscription.key.subscription.clone();
    let (salt, secret) = derive_secret(&api, &caller, request)?;
    let command = Command::CreateWebhook(Box::new(CreateWebhook {
        subscription,
        url: order.url,
        salt,
        secret: secret.digest(),
    }));
    let done = issue(&api, &caller, request, command).await?;
    Ok(done.respond(StatusCode::CREATED, &secret_response(&done, name, &secret)))
}

/// Derives a salt and a signing secret. The salt depends only on the token and request IDs, so a retry gets the same
/// secret.
fn derive_secret(api: &Api, caller: &Caller, request: RequestId) -> Result<(Digest, SigningSecret), Failure> {
    let salt = blake3::hash(format!("{} {request}", caller.token).as_bytes());
    let salt = Digest(*salt.as_bytes());
    let secret = api.parts().signing.secret(&salt).ok_or_else(|| misdirected(api))?;
    Ok((salt, secret))
}

fn secret_response(done: &AppliedCommand, name: Name, secret: &SigningSecret) -> WebhookMade {
    WebhookMade {
        index: done.index,
        name,
        secret: secret.reveal().expose().clone(),
    }
}

fn misdirected(api: &Api) -> Failure {
    let state = api.parts().committed.state();
    let detail = format!(
        "this node lacks the key from which signing secrets are derived; send the request to a voter: {}",
        voters(&state).collect::<Vec<_>>().join(", ")
    );
    Failure::new(StatusCode::MISDIRECTED_REQUEST, code::NOT_HERE, detail)
}

/// Lists webhooks. A tenant token sees only its own.
#[utoipa::path(get, path = "/v1/webhooks", tag = "events",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Webhooks", body = WebhookList)))]
pub async fn list(State(api): State<Api>, caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    let visible = state.webhooks.iter().filter(|(key, _)| match &key.tenant {
        Some(tenant) => caller.sees(tenant),
        None => caller.sees_all(),
    });
    let webhooks = visible.filter_map(|(key, hook)| view(&api, state, key, hook)).collect();
    Ok(reading.respond(&WebhookList { webhooks }))
}

/// Returns a webhook's delivery position, backlog and dead letters.
#[utoipa::path(get, path = "/v1/webhooks/{webhook}", tag = "events",
    params(("webhook" = String, Path, description = "Webhook name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The webhook", body = WebhookView)))]
pub async fn show(
    State(api): State<Api>,
    SubscriptionTarget(key): SubscriptionTarget,
    reading: Reading,
) -> Result<Response, Failure> {
    let hook = find(&reading.state, &key)?;
    let view = view(&api, &reading.state, &key, hook).ok_or_else(|| unknown(&key))?;
    Ok(reading.respond(&view))
}

/// Deletes a webhook and its delivery position.
#[utoipa::path(delete, path = "/v1/webhooks/{webhook}", tag = "events",
    params(("webhook" = String, Path, description = "Webhook name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Webhook deleted", body = Applied)))]
pub async fn remove(context: SubscriptionContext) -> Result<Response, Failure> {
    find(&context.api.parts().committed.state(), &context.key)?;
    let done = context.issue(|key| Command::RemoveSubscription { key }).await?;
    Ok(done.applied())
}

/// How long a replaced secret keeps signing by default.
const OVERLAP_DEFAULT: Span = Span::seconds(86_400);

/// The query of a rotation.
#[derive(Debug, serde::Deserialize)]
pub struct Rotation {
    pub(crate) overlap_ms: Option<u64>,
}

/// Rotates a webhook's signing secret, keeping its position, filter and backlog.
///
/// The new secret applies immediately. During the overlap each request also carries a signature made with the old one.
/// Delivery continues while this request's token is valid, so rotation also clears `token-ended` and `secret-lost`.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}/rotate", tag = "events",
    params(("webhook" = String, Path, description = "Webhook name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)"),
        ("overlap_ms" = Option<u64>, Query, maximum = 2_592_000_000_u64, description = "How long old secrets keep signing (default: a day)")),
    responses((status = 200, description = "Secret rotated", body = WebhookRotated)))]
pub async fn rotate(Query(rotation): Query<Rotation>, context: SubscriptionContext) -> Result<Response, Failure> {
    let overlaps = context.api.parts().committed.state().cluster.level >= version::FLEETS;
    let mut fields = Fields::default();
    // Without the field there is no overlap, at any cluster version.
    let overlap_ms = rotation
        .overlap_ms
        .unwrap_or(if overlaps { OVERLAP_DEFAULT.0 } else { 0 });
    fields.overlap = (overlap_ms > 0).then_some(Span(overlap_ms));
    let (salt, secret) = derive_secret(&context.api, &context.caller, context.request)?;
    let name = context.key.subscription.clone();
    let digest = secret.digest();
    let command = |key| {
        Command::RotateWebhook(Box::new(RotateWebhook {
            key,
            salt,
            secret: digest,
        }))
        .with_fields(fields)
    };
    let done = context.issue(command).await?;
    let made = secret_response(&done, name, &secret);
    Ok(done.respond(StatusCode::OK, &WebhookRotated { made, overlap_ms }))
}

/// Queues a `webhook-tested` event after the backlog and runs any pending retry immediately. The webhook's
/// `acknowledged` reaches this response's index once the event is delivered.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}/test", tag = "events",
    params(("webhook" = String, Path, description = "Webhook name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Test event queued", body = Applied)))]
pub async fn test(context: SubscriptionContext) -> Result<Response, Failure> {
    Ok(context.issue(|key| Command::TestWebhook { key }).await?.applied())
}

/// Retries every dead letter once, and runs any pending retry immediately.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}/retry", tag = "events",
    params(("webhook" = String, Path, description = "Webhook name"),
        ("owner" = Option<String>, Query, description = "Owning tenant (for operators)")),
    responses((status = 200, description = "Dead letters queued for redelivery", body = Applied)))]
pub async fn retry(context: SubscriptionContext) -> Result<Response, Failure> {
    Ok(context.issue(|key| Command::RetryDeliveries { key }).await?.applied())
}

fn find<'a>(state: &'a Machine, key: &SubscriptionKey) -> Result<&'a WebhookState, Failure> {
    state.webhooks.get(key).map(AsRef::as_ref).ok_or_else(|| unknown(key))
}

fn unknown(key: &SubscriptionKey) -> Failure {
    let webhook = key.subscription.clone();
    Failure::rejected(Rejection::WebhookUnknown { webhook }, None)
}

fn view(api: &Api, state: &Machine, key: &SubscriptionKey, hook: &WebhookState) -> Option<WebhookView> {
    let subscribed = state.subscriptions.get(key)?;
    let status = match block_reason(api.parts(), state, hook) {
        Some(BlockReason::TokenEnded) => "token-ended",
        Some(BlockReason::SecretLost) => "secret-lost",
        None if hook.failing.as_ref().is_some_and(is_paused) => "gone",
        None if hook.failing.is_some() => "retrying",
        None => "delivering",
    };
    let waiting = hook.failing.as_ref().map(|failing| UndeliveredView {
        next_ms: next_try(failing).filter(|_| !is_paused(failing)).map(|at| at.0),
        ..undelivered(failing)
    });
    Some(WebhookView {
        name: key.subscription.clone(),
        owner: key.tenant.clone(),
        url: hook.url.clone(),
        filter: subscribed.filter.clone(),
        status: status.to_owned(),
        acknowledged: subscribed.acknowledged,
        behind: lag_entries(state, subscribed),
        token: hook.token,
        created_ms: subscribed.created.0,
        waiting,
        dead_letters: hook.letters.iter().map(undelivered).collect(),
    })
}

fn undelivered(failure: &FailedDelivery) -> UndeliveredView {
    UndeliveredView {
        event: failure.event,
        attempts: failure.attempts,
        reason: wording::reason(&failure.reason),
        at_ms: failure.at.0,
        next_ms: None,
    }
}
