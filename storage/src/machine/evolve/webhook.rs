//! Folds webhook events: creation, secret rotation, delivery failures and retries.

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::Cursor;
use holdfast_proto::subscription::SubscriptionKey;

use super::super::state::{FailedDelivery, State, WebhookState};

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::WebhookCreated(webhook) => {
            let hook = WebhookState {
                url: webhook.url.clone(),
                salt: webhook.salt,
                secret: webhook.secret,
                token: webhook.token,
                failing: None,
                letters: Vec::new(),
            };
            state.webhooks.insert(webhook.key.clone(), Arc::new(hook));
        }
        Event::WebhookRotated(webhook) => state.change_webhook(&webhook.key, |hook| {
            (hook.salt, hook.secret, hook.token) = (webhook.salt, webhook.secret, webhook.token);
        }),
        Event::DeliveryFailed { key, .. } => {
            state.change_webhook(key, |hook| hook.failing = delivery_failure(record));
        }
        Event::DeliveryGivenUp { key, event, .. } => state.change_webhook(key, |hook| {
            hook.clear_failure(*event);
            hook.letters.extend(delivery_failure(record));
            hook.letters.sort_by_key(|letter| letter.event);
        }),
        Event::DeliveryRecovered { key, event } => state.change_webhook(key, |hook| hook.clear_failure(*event)),
        Event::WebhookTested { key } => state.change_webhook(key, WebhookState::skip_backoff),
        Event::DeliveriesRetried { key } => state.change_webhook(key, |hook| {
            hook.skip_backoff();
            hook.letters.iter_mut().for_each(|letter| letter.due = true);
        }),
        _ => {}
    }
}

/// Returns the delivery failure that an event reports, if any.
fn delivery_failure(record: &EventRecord) -> Option<FailedDelivery> {
    match &record.event {
        Event::DeliveryFailed {
            event,
            attempts,
            reason,
            ..
        }
        | Event::DeliveryGivenUp {
            event,
            attempts,
            reason,
            ..
        } => Some(FailedDelivery {
            event: *event,
            attempts: *attempts,
            reason: reason.clone(),
            at: record.at,
            due: false,
        }),
        _ => None,
    }
}

impl WebhookState {
    /// Clears the failure or dead letter recorded for an event.
    fn clear_failure(&mut self, event: Cursor) {
        self.letters.retain(|letter| letter.event != event);
        self.failing = self.failing.take().filter(|failing| failing.event != event);
    }

    fn skip_backoff(&mut self) {
        if let Some(failing) = &mut self.failing {
            failing.due = true;
        }
    }
}

impl State {
    /// Updates a webhook, if it exists.
    fn change_webhook(&mut self, key: &SubscriptionKey, change: impl FnOnce(&mut WebhookState)) {
        if let Some(hook) = self.webhooks.get_mut(key) {
            change(Arc::make_mut(hook));
        }
    }

    /// Clears a webhook's current failure once that event is acknowledged.
    pub(super) fn advance_webhook(&mut self, key: &SubscriptionKey, through: Cursor) {
        let is_acknowledged =
            |hook: &Arc<WebhookState>| hook.failing.as_ref().is_some_and(|failing| failing.event <= through);
        if self.webhooks.get(key).is_some_and(is_acknowledged) {
            self.change_webhook(key, |hook| hook.failing = None);
        }
    }
}
