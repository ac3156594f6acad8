//! Folds events of durable subscriptions.

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;

use super::super::state::{State, SubscriptionState};

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::SubscriptionCreated(subscription) => {
            let subscribed = SubscriptionState {
                filter: subscription.filter.clone(),
                created: record.at,
                acknowledged: subscription.after,
                acknowledged_at: record.at,
            };
            state
                .subscriptions
                .insert(subscription.key.clone(), Arc::new(subscribed));
        }
        Event::EventsAcknowledged { key, through } => {
            if let Some(subscribed) = state.subscriptions.get_mut(key).map(Arc::make_mut) {
                subscribed.acknowledged = *through;
                subscribed.acknowledged_at = record.at;
            }
            state.advance_webhook(key, *through);
        }
        Event::SubscriptionRemoved { key } => {
            state.subscriptions.remove(key);
            state.webhooks.remove(key);
            state.fields.remove(&Entity::Webhook(key.clone()));
        }
        _ => {}
    }
}
