//! `/v1/mail`: email to tenants. The state machine queues it, and the leader hands it to the operator's SMTP server.

mod config;
mod message;
mod schedule;
mod sender;
mod smtp;
mod text;

use std::sync::OnceLock;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_base::exposition::Exposition;
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::cluster::Applied;
pub use holdfast_client::wire::mail as wire;
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::mail::{Contact, Mail, MailId};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State as Machine;
use lettre::Address;
use tokio::sync::watch;

pub use self::config::Config;
use self::smtp::{SendError, Session};
use self::text::Writer;
use self::wire::{ContactOrder, MailStatus, MailTestOrder, MailTested};
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{self, Reading};
use crate::{Api, worker};

/// Time for each reply during a test, so that the cause arrives before the request times out.
const TEST_TIMEOUT: Duration = Duration::from_secs(8);

/// This node's email delivery state.
#[derive(Default)]
pub(crate) struct Mailer {
    config: OnceLock<Config>,
    /// Why the last attempt failed, until the outbox is empty.
    problem: watch::Sender<Option<String>>,
}

/// Delivers email whenever this node is the leader.
pub fn start(api: &Api, config: Option<&Config>) {
    if let Some(config) = config {
        api.mail.config.get_or_init(|| config.clone());
        tokio::spawn(sender::run(api.clone(), config.clone()));
    }
}

fn is_enabled(state: &Machine) -> bool {
    state.storefront().is_some_and(|settings| settings.email)
}

fn is_leader(api: &Api) -> bool {
    api.parts().standing.leadership().leader == Some(api.parts().node)
}

/// Returns every undelivered message. One about a pending sign-up names a tenant that does not exist yet.
fn outbox(state: &Machine) -> impl Iterator<Item = (&MailId, &Mail)> {
    // Messages sort after all payments.
    let after_payments = state.fields.iter_from(&Entity::Payment(char::MAX.to_string()));
    after_payments.filter_map(|(entity, fields)| match entity {
        Entity::Mail(id) => Some((id, fields.mail.as_deref()?)),
        _ => None,
    })
}

fn oldest(state: &Machine) -> Option<Timestamp> {
    outbox(state).map(|(_, mail)| mail.created).min()
}

fn command(action: CustomerAction) -> Command {
    let setting = Box::new(Setting::Customer(Box::new(action)));
    Command::Set { setting }
}

fn node_name(api: &Api) -> String {
    let (state, node) = (api.parts().committed.state(), api.parts().node);
    state
        .nodes
        .get(&node)
        .map_or_else(|| node.to_string(), |found| found.spec.label.to_string())
}

fn config_of(api: &Api) -> Result<&Config, String> {
    let missing = || {
        format!(
            "node {} has no [email] section in holdfast.toml; add it on every voter",
            node_name(api)
        )
    };
    api.mail.config.get().ok_or_else(missing)
}

fn address(field: &str, text: &str) -> Result<Address, Failure> {
    let invalid = || {
        Failure::bad_request(format!(
            "invalid field `{field}`: expected one email address, such as name@example.com"
        ))
    };
    config::mailbox(text).map(|mailbox| mailbox.email).ok_or_else(invalid)
}

/// Reports the queued email, and what blocks its delivery.
#[utoipa::path(get, path = "/v1/mail", tag = "accounts", operation_id = "show_mail",
    responses((status = 200, description = "The outbox", body = MailStatus)))]
pub(crate) async fn show(State(api): State<Api>, request: Request) -> Response {
    // Only the leader knows why delivery fails.
    if !is_leader(&api)
        && !request.headers().contains_key(FORWARDED)
        && let Ok(Ok(response)) = tokio::time::timeout(api.limits().read_timeout, worker::relay(&api, request)).await
    {
        return response;
    }
    let reading = read::fresh(&api).await.unwrap_or_else(|_| read::stale(&api));
    let (enabled, queued) = (is_enabled(&reading.state), outbox(&reading.state).count() as u64);
    let problem = match is_leader(&api) {
        true => config_of(&api)
            .err()
            .or_else(|| api.mail.problem.borrow().clone().filter(|_| queued > 0)),
        false => Some("the leader is unreachable".to_owned()),
    };
    reading.respond(&MailStatus {
        enabled,
        queued,
        oldest_ms: oldest(&reading.state).map(|created| created.0),
        problem: problem.filter(|_| enabled),
    })
}

/// Sends a test message with this node's settings, even while email is off.
#[utoipa::path(post, path = "/v1/mail/test", tag = "accounts", operation_id = "test_mail", request_body = MailTestOrder,
    responses((status = 200, description = "The SMTP server accepted it", body = MailTested)))]
pub(crate) async fn test(
    State(api): State<Api>,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(order): JsonBody<MailTestOrder>,
) -> Result<Json<MailTested>, Failure> {
    let to = address("to", &order.to)?;
    let config =
        config_of(&api).map_err(|detail| Failure::new(StatusCode::CONFLICT, "email-not-configured", detail))?;
    let (config, state, node) = (config.clone(), api.parts().committed.state(), node_name(&api));
    let rendered = Writer::new(&state, order.language).test(&node, Timestamp(api.parts().clock.wall_ms()));
    let failed = |error: SendError| Failure::new(StatusCode::CONFLICT, "email-failed", format!("node {node}: {error}"));
    let message = message::build(&config, &state, &request.to_string(), to, rendered).map_err(failed)?;
    let sent = smtp::detached(move || Session::open(&config, TEST_TIMEOUT)?.send(&message)).await;
    sent.map_err(failed)?;
    Ok(Json(MailTested { node }))
}

/// Returns the address that gets a tenant's email, beside its administrators.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/contact", tag = "accounts", operation_id = "show_contact",
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "The contact", body = Contact)))]
pub(crate) async fn contact(reading: Reading, Path(tenant): Path<TenantId>) -> Result<Response, Failure> {
    if !reading.state.tenants.contains_key(&tenant) {
        return Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None));
    }
    Ok(reading.respond(&reading.state.tenant_fields(&tenant).contact.clone().unwrap_or_default()))
}

/// Sets or removes the address that gets a tenant's email, beside its administrators.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/contact", tag = "accounts", operation_id = "set_contact", request_body = ContactOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Contact set", body = Applied)))]
pub(crate) async fn set_contact(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(tenant): Path<TenantId>,
    JsonBody(order): JsonBody<ContactOrder>,
) -> Result<Response, Failure> {
    let email = order.email.map(|text| address("email", &text)).transpose()?;
    let state = read::fresh(&api).await?.state;
    let previous_language = state
        .tenant_fields(&tenant)
        .contact
        .as_ref()
        .map(|contact| contact.language);
    let contact = Contact {
        email: email.map(|email| email.to_string()),
        language: order
            .language
            .or(previous_language)
            .or(state.current_policy().language)
            .unwrap_or_default(),
    };
    let command = command(CustomerAction::SetContact(tenant, contact));
    Ok(issue(&api, &caller, request, command).await?.applied())
}

pub(crate) fn write_metrics(out: &mut Exposition, reading: &Reading) {
    out.gauge(
        "holdfast_email_queued",
        "Email messages that wait for delivery.",
        outbox(&reading.state).count(),
    );
    let waiting = oldest(&reading.state).filter(|_| is_enabled(&reading.state));
    out.gauge(
        "holdfast_email_delay_seconds",
        "Age of the oldest undelivered email message; 0 while email is off.",
        waiting.map_or(0, |created| reading.now.0.saturating_sub(created.0) / 1_000),
    );
}
