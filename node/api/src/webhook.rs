//! `/v1/webhooks`: subscriptions whose events the cluster posts to a URL.
//!
//! Whose they are follows the rules of [`crate::subscription`]; [`crate::delivery`] delivers. The one rule: the signing secret stands in the
//! answer that makes a webhook, in copies of that answer, and nowhere else.

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::webhook::{UndeliveredView, WebhookList, WebhookMade, WebhookOrder, WebhookView};
use holdfast_proto::command::Command;
use holdfast_proto::id::{Digest, Name, RequestId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::webhook::{CreateWebhook, RotateWebhook};
use holdfast_storage::machine::state::{Hooked, Refused, State as Machine};

use crate::Api;
use crate::auth::Caller;
use crate::body::{Named, Posted};
use crate::command::{Done, issue};
use crate::delivery::SigningSecret;
use crate::delivery::lifecycle::next_try;
use crate::dispatcher::{Hindrance, hindrance};
use crate::event::durable::Owner;
use crate::middleware::voters;
use crate::problem::Failure;
use crate::read::Reading;
use crate::subscription::{Meant, Order, behind, ordered};

/// Makes a webhook: the cluster posts events to a URL, in order, each at least once under a `webhook-id` that never changes.
///
/// A post is one CloudEvent, signed as the Standard Webhooks specification has it. Any status of 200 to 299 within 15 seconds takes the event;
/// otherwise it is tried again for a day, and becomes a dead letter then. What follows it waits meanwhile.
#[utoipa::path(post, path = "/v1/webhooks", tag = "events", request_body = WebhookOrder,
    params(("owner" = Option<String>, Query, description = "The tenant that it belongs to; for operators")),
    responses((status = 201, description = "It is delivered from now on", body = WebhookMade)))]
pub async fn create(
    State(api): State<Api>,
    caller: Caller,
    Named(request): Named,
    Query(owner): Query<Owner>,
    Posted(order): Posted<WebhookOrder>,
) -> Result<Response, Failure> {
    let parts = api.parts();
    parts.outlet.check(&order.url).map_err(Failure::bad_request)?;
    let subscription = ordered(&api, &caller, &owner, order.subscription)?;
    let name = subscription.key.subscription.clone();
    let (salt, secret) = drawn(&api, &caller, request)?;
    let command = Command::CreateWebhook(Box::new(CreateWebhook {
        subscription,
        url: order.url,
        salt,
        secret: secret.digest(),
    }));
    let done = issue(&api, &caller, request, command).await?;
    Ok(done.answer(StatusCode::CREATED, &made(&done, name, &secret)))
}

/// A new secret, and what it is derived with. Made of the request, so that a copy of it is answered with the same secret.
fn drawn(api: &Api, caller: &Caller, request: RequestId) -> Result<(Digest, SigningSecret), Failure> {
    let salt = blake3::hash(format!("{} {request}", caller.token).as_bytes());
    let salt = Digest(*salt.as_bytes());
    let secret = api.parts().signing.secret(&salt).ok_or_else(|| elsewhere(api))?;
    Ok((salt, secret))
}

fn made(done: &Done, name: Name, secret: &SigningSecret) -> WebhookMade {
    WebhookMade {
        index: done.index,
        name,
        secret: secret.reveal().expose().clone(),
    }
}

fn elsewhere(api: &Api) -> Failure {
    let state = api.parts().committed.state();
    let detail = format!(
        "this node does not hold the key that signing secrets are derived from; ask one of the voters: {}",
        voters(&state).collect::<Vec<_>>().join(", ")
    );
    Failure::new(StatusCode::MISDIRECTED_REQUEST, code::NOT_HERE, detail)
}

/// Lists webhooks: a tenant's its own, to whoever sees all tenants all.
#[utoipa::path(get, path = "/v1/webhooks", tag = "events",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Webhooks", body = WebhookList)))]
pub async fn list(State(api): State<Api>, caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    let seen = state.webhooks.iter().filter(|(key, _)| match &key.tenant {
        Some(tenant) => caller.sees(tenant),
        None => caller.sees_all(),
    });
    let webhooks = seen.filter_map(|(key, hook)| view(&api, state, key, hook)).collect();
    Ok(reading.answer(&WebhookList { webhooks }))
}

/// Shows a webhook: how far its receiver is, what waits, and its dead letters.
#[utoipa::path(get, path = "/v1/webhooks/{webhook}", tag = "events",
    params(("webhook" = String, Path, description = "Its name"),
        ("owner" = Option<String>, Query, description = "The tenant that it belongs to; for operators"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The webhook", body = WebhookView)))]
pub async fn show(State(api): State<Api>, Meant(key): Meant, reading: Reading) -> Result<Response, Failure> {
    let hook = found(&reading.state, &key)?;
    let view = view(&api, &reading.state, &key, hook).ok_or_else(|| unknown(&key))?;
    Ok(reading.answer(&view))
}

/// Takes a webhook away, with its position.
#[utoipa::path(delete, path = "/v1/webhooks/{webhook}", tag = "events",
    params(("webhook" = String, Path, description = "Its name"),
        ("owner" = Option<String>, Query, description = "The tenant that it belongs to; for operators")),
    responses((status = 200, description = "Nothing is posted any more", body = Applied)))]
pub async fn remove(order: Order) -> Result<Response, Failure> {
    found(&order.api.parts().committed.state(), &order.key)?;
    let done = order.issue(|key| Command::RemoveSubscription { key }).await?;
    Ok(done.applied())
}

/// Gives a webhook another signing secret. Its position, its filter and what waits stay.
///
/// Events are signed with it at once. What a receiver refuses until it knows the new secret is tried again for a day, so none is lost. Events
/// are posted for as long as the token of this request works: it mends `token-ended` and `secret-lost` too.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}/rotate", tag = "events",
    params(("webhook" = String, Path, description = "Its name"),
        ("owner" = Option<String>, Query, description = "The tenant that it belongs to; for operators")),
    responses((status = 200, description = "The old secret signs nothing any more", body = WebhookMade)))]
pub async fn rotate(order: Order) -> Result<Response, Failure> {
    let (salt, secret) = drawn(&order.api, &order.caller, order.request)?;
    let name = order.key.subscription.clone();
    let digest = secret.digest();
    let command = |key| {
        Command::RotateWebhook(Box::new(RotateWebhook {
            key,
            salt,
            secret: digest,
        }))
    };
    let done = order.issue(command).await?;
    Ok(done.answer(StatusCode::OK, &made(&done, name, &secret)))
}

/// Has an event posted that says nothing (`webhook-tested`), behind what waits; what waits to be tried again is tried at once. The webhook's
/// `acknowledged` reaches this answer's index when the receiver has taken it.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}/test", tag = "events",
    params(("webhook" = String, Path, description = "Its name"),
        ("owner" = Option<String>, Query, description = "The tenant that it belongs to; for operators")),
    responses((status = 200, description = "It is on its way", body = Applied)))]
pub async fn test(order: Order) -> Result<Response, Failure> {
    Ok(order.issue(|key| Command::TestWebhook { key }).await?.applied())
}

/// Has every dead letter tried once more, and what waits to be tried again at once.
#[utoipa::path(post, path = "/v1/webhooks/{webhook}/retry", tag = "events",
    params(("webhook" = String, Path, description = "Its name"),
        ("owner" = Option<String>, Query, description = "The tenant that it belongs to; for operators")),
    responses((status = 200, description = "They are on their way", body = Applied)))]
pub async fn retry(order: Order) -> Result<Response, Failure> {
    Ok(order.issue(|key| Command::RetryDeliveries { key }).await?.applied())
}

fn found<'a>(state: &'a Machine, key: &SubscriptionKey) -> Result<&'a Hooked, Failure> {
    state.webhooks.get(key).map(AsRef::as_ref).ok_or_else(|| unknown(key))
}

fn unknown(key: &SubscriptionKey) -> Failure {
    let webhook = key.subscription.clone();
    Failure::refused(Rejection::WebhookUnknown { webhook }, None)
}

fn view(api: &Api, state: &Machine, key: &SubscriptionKey, hook: &Hooked) -> Option<WebhookView> {
    let subscribed = state.subscriptions.get(key)?;
    let status = match hindrance(api.parts(), state, hook) {
        Some(Hindrance::TokenEnded) => "token-ended",
        Some(Hindrance::SecretLost) => "secret-lost",
        None if hook.failing.is_some() => "retrying",
        None => "delivering",
    };
    let waiting = hook.failing.as_ref().map(|failing| UndeliveredView {
        next_ms: next_try(failing).map(|at| at.0),
        ..undelivered(failing)
    });
    Some(WebhookView {
        name: key.subscription.clone(),
        owner: key.tenant.clone(),
        url: hook.url.clone(),
        filter: subscribed.filter.clone(),
        status: status.to_owned(),
        acknowledged: subscribed.acknowledged,
        behind: behind(state, subscribed),
        token: hook.token,
        created_ms: subscribed.created.0,
        waiting,
        dead_letters: hook.letters.iter().map(undelivered).collect(),
    })
}

fn undelivered(refused: &Refused) -> UndeliveredView {
    UndeliveredView {
        event: refused.event,
        attempts: refused.attempts,
        reason: refused.reason.clone(),
        at_ms: refused.at.0,
        next_ms: None,
    }
}
