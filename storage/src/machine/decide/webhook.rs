//! Decides webhook creation, secret rotation, delivery reports and retries.
//!
//! A webhook is a subscription with a URL, and shares its name and position. An undeliverable event is dead-lettered
//! and acknowledged in the same log entry, so it cannot be lost in between.

use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Cursor, TokenId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::tenant::Principal;
use holdfast_proto::time::Span;
use holdfast_proto::webhook::{
    CreateWebhook, DEAD_LETTERS_MAX, Delivery, LEVEL, OVERLAP_MAX, RETIRED_SECRETS_MAX, RetiredSecret, RotateWebhook,
    URL_BYTES_MAX, Undelivered, Webhook,
};

use super::super::draft::Draft;
use super::super::state::WebhookState;
use super::{fields, subscription, validate};

pub(super) fn decide(
    draft: &mut Draft,
    principal: &Principal,
    command: &Command,
    fields: &Fields,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, LEVEL, "webhooks")?;
    match command {
        Command::CreateWebhook(args) => create(draft, principal, args),
        Command::RotateWebhook(args) => rotate(draft, principal, args, fields.overlap),
        Command::ReportDelivery { key, delivery } => report(draft, key, delivery),
        Command::TestWebhook { key } => {
            find(draft, key)?;
            draft.emit(Event::WebhookTested { key: key.clone() });
            Ok(())
        }
        Command::RetryDeliveries { key } => {
            find(draft, key)?;
            draft.emit(Event::DeliveriesRetried { key: key.clone() });
            Ok(())
        }
        _ => unreachable!("decide.rs routes webhook commands only"),
    }
}

/// Returns the ID of the caller's token.
fn token(principal: &Principal) -> TokenId {
    let Principal::Bearer { token, .. } = principal else {
        unreachable!("authorization lets only token holders create webhooks");
    };
    *token
}

fn create(draft: &mut Draft, principal: &Principal, args: &CreateWebhook) -> Result<(), Rejection> {
    check_url(&args.url)?;
    subscription::create(draft, &args.subscription)?;
    draft.emit(Event::WebhookCreated(Box::new(Webhook {
        key: args.subscription.key.clone(),
        url: args.url.clone(),
        salt: args.salt,
        secret: args.secret,
        token: token(principal),
    })));
    Ok(())
}

fn rotate(
    draft: &mut Draft,
    principal: &Principal,
    args: &RotateWebhook,
    overlap: Option<Span>,
) -> Result<(), Rejection> {
    let old = find(draft, &args.key)?;
    let span = overlap.unwrap_or(Span(0));
    validate::within("overlap", span, Span(0)..=OVERLAP_MAX)?;
    draft.emit(Event::WebhookRotated(Box::new(Webhook {
        key: args.key.clone(),
        url: old.url.clone(),
        salt: args.salt,
        secret: args.secret,
        token: token(principal),
    })));
    let entity = Entity::Webhook(args.key.clone());
    let earlier = draft.state().fields_of(&entity).retired_secrets.as_ref();
    if overlap.is_some() || earlier.is_some() {
        let (salt, secret, until) = (old.salt, old.secret, draft.at().plus(span));
        // A short overlap also cuts earlier ones short: it is how a leaked secret is withdrawn.
        let capped = earlier.into_iter().flatten().map(|retired| RetiredSecret {
            until: retired.until.min(until),
            ..retired.clone()
        });
        let all = [RetiredSecret { salt, secret, until }].into_iter().chain(capped);
        let signing = all.filter(|retired| retired.until > draft.at());
        let mut update = Fields::default();
        update.overlap = overlap;
        update.retired_secrets = Some(signing.take(RETIRED_SECRETS_MAX).collect());
        fields::set(draft, entity, update);
    }
    Ok(())
}

/// Checks a URL's syntax. Its destination is checked by the node that delivers to it.
fn check_url(given: &str) -> Result<(), Rejection> {
    let is_printable = given.bytes().all(|byte| byte.is_ascii_graphic());
    let is_http = given.starts_with("https://") || given.starts_with("http://");
    match is_printable && is_http && given.len() <= URL_BYTES_MAX {
        true => Ok(()),
        false => {
            let allowed = format!("https://HOST/…, at most {URL_BYTES_MAX} printable characters");
            Err(validate::out_of_range("URL", given, &allowed))
        }
    }
}

/// Records a delivery result. A late report from a former leader is for an acknowledged event, and changes nothing.
fn report(draft: &mut Draft, key: &SubscriptionKey, delivery: &Delivery) -> Result<(), Rejection> {
    let hook = find(draft, key)?;
    let is_dead_letter = |event: Cursor| hook.letters.iter().any(|letter| letter.event == event);
    let acknowledged = subscription::find(draft, key)?.acknowledged;
    match delivery {
        Delivery::Through(position) => return subscription::acknowledge(draft, key, *position),
        Delivery::Recovered(event) if is_dead_letter(*event) => draft.emit(Event::DeliveryRecovered {
            key: key.clone(),
            event: *event,
        }),
        Delivery::Failed(undelivered) if undelivered.event > acknowledged => {
            let (event, attempts, reason) = check_failure(draft, undelivered)?;
            draft.emit(Event::DeliveryFailed {
                key: key.clone(),
                event,
                attempts,
                reason,
            });
        }
        // Delivery was abandoned, so the event becomes a dead letter.
        Delivery::GivenUp(undelivered) if undelivered.event > acknowledged || is_dead_letter(undelivered.event) => {
            let (event, attempts, reason) = check_failure(draft, undelivered)?;
            if hook.letters.len() >= DEAD_LETTERS_MAX && !is_dead_letter(event) {
                return Err(validate::out_of_range(
                    "number of dead letters",
                    DEAD_LETTERS_MAX + 1,
                    &format!("at most {DEAD_LETTERS_MAX}"),
                ));
            }
            let key = key.clone();
            draft.emit(Event::DeliveryGivenUp {
                key: key.clone(),
                event,
                attempts,
                reason,
            });
            if event > acknowledged {
                draft.emit(Event::EventsAcknowledged { key, through: event });
            }
        }
        Delivery::Recovered(_) | Delivery::Failed(_) | Delivery::GivenUp(_) => {}
    }
    Ok(())
}

fn check_failure(draft: &Draft, undelivered: &Undelivered) -> Result<(Cursor, u32, String), Rejection> {
    subscription::check_position(draft, undelivered.event)?;
    validate::text("reason", &undelivered.reason)?;
    Ok((undelivered.event, undelivered.attempts, undelivered.reason.clone()))
}

fn find(draft: &Draft, key: &SubscriptionKey) -> Result<Arc<WebhookState>, Rejection> {
    let unknown = || Rejection::WebhookUnknown {
        webhook: key.subscription.clone(),
    };
    draft.state().webhooks.get(key).cloned().ok_or_else(unknown)
}
