//! Decides the creation, acknowledgement and removal of durable subscriptions.
//!
//! Ownership is checked earlier, during authorization. An acknowledged position never moves backwards or past the last
//! event.

use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::Cursor;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::subscription::{EventFilter, LEVEL, SUBSCRIPTIONS_MAX, Subscription, SubscriptionKey, TYPES_MAX};

use super::super::draft::Draft;
use super::super::state::SubscriptionState;
use super::validate;

pub(super) fn decide(draft: &mut Draft, command: &Command) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, LEVEL, "subscriptions")?;
    match command {
        Command::CreateSubscription(args) => create(draft, args),
        Command::AcknowledgeEvents { key, through } => acknowledge(draft, key, *through),
        Command::RemoveSubscription { key } => {
            find(draft, key)?;
            draft.emit(Event::SubscriptionRemoved { key: key.clone() });
            Ok(())
        }
        _ => unreachable!("decide.rs routes subscription commands only"),
    }
}

pub(super) fn create(draft: &mut Draft, args: &Subscription) -> Result<(), Rejection> {
    let Subscription { key, filter, after } = args;
    validate::name(draft.level(), "subscription", &key.subscription)?;
    if let Some(tenant) = &key.tenant {
        draft.tenant(tenant)?;
    }
    check_filter(draft, filter)?;
    check_position(draft, *after)?;
    let state = draft.state();
    if state.subscriptions.contains_key(key) {
        return Err(Rejection::SubscriptionExists {
            subscription: key.subscription.clone(),
        });
    }
    let own = state.subscriptions.keys().filter(|other| other.tenant == key.tenant);
    if own.count() >= SUBSCRIPTIONS_MAX {
        return Err(Rejection::SubscriptionsFull {
            most: SUBSCRIPTIONS_MAX as u32,
        });
    }
    draft.emit(Event::SubscriptionCreated(Box::new(args.clone())));
    Ok(())
}

/// Idempotent, so a retry needs no request ID.
pub(super) fn acknowledge(draft: &mut Draft, key: &SubscriptionKey, through: Cursor) -> Result<(), Rejection> {
    let acknowledged = find(draft, key)?.acknowledged;
    check_position(draft, through)?;
    if through < acknowledged {
        return Err(Rejection::AcknowledgedBeyond {
            given: through,
            acknowledged,
        });
    }
    if through > acknowledged {
        draft.emit(Event::EventsAcknowledged {
            key: key.clone(),
            through,
        });
    }
    Ok(())
}

pub(super) fn find(draft: &Draft, key: &SubscriptionKey) -> Result<Arc<SubscriptionState>, Rejection> {
    let unknown = || Rejection::SubscriptionUnknown {
        subscription: key.subscription.clone(),
    };
    draft.state().subscriptions.get(key).cloned().ok_or_else(unknown)
}

/// Checks that a position is not past the last event.
pub(super) fn check_position(draft: &Draft, position: Cursor) -> Result<(), Rejection> {
    let last = draft.state().cluster.cursor;
    match position > last {
        true => Err(validate::out_of_range("position", position, &format!("at most {last}"))),
        false => Ok(()),
    }
}

/// Validates a filter. The types, leases and nodes that it names need not exist yet.
fn check_filter(draft: &Draft, filter: &EventFilter) -> Result<(), Rejection> {
    if !filter.topics.is_sorted_by(|a, b| a < b) {
        return Err(validate::out_of_range(
            "topics",
            filter.topics.len(),
            "in order, each once",
        ));
    }
    validate::within("number of types", filter.types.len(), 0..=TYPES_MAX)?;
    filter
        .types
        .iter()
        .try_for_each(|kind| validate::dns_label("type", kind))?;
    if !filter.types.is_sorted_by(|a, b| a < b) {
        return Err(validate::out_of_range(
            "types",
            filter.types.len(),
            "in order, each once",
        ));
    }
    filter
        .tenant
        .iter()
        .try_for_each(|tenant| validate::name(draft.level(), "tenant", tenant))
}
