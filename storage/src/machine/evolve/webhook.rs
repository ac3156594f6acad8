//! Folds webhook events: creation, secret rotation, delivery failures and retries.

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::Cursor;
use holdfast_proto::subscription::SubscriptionKey;

use super::super::state::{Hooked, Refused, State};

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    match &record.event {
        Event::WebhookCreated(made) => {
            let hooked = Hooked {
                url: made.url.clone(),
                salt: made.salt,
                secret: made.secret,
                token: made.token,
                failing: None,
                letters: Vec::new(),
            };
            state.webhooks.insert(made.key.clone(), Arc::new(hooked));
        }
        Event::WebhookRotated(made) => state.change_webhook(&made.key, |hook| {
            (hook.salt, hook.secret, hook.token) = (made.salt, made.secret, made.token);
        }),
        Event::DeliveryFailed { key, .. } => {
            state.change_webhook(key, |hook| hook.failing = refused(record));
        }
        Event::DeliveryGivenUp { key, event, .. } => state.change_webhook(key, |hook| {
            hook.settle(*event);
            hook.letters.extend(refused(record));
            hook.letters.sort_by_key(|letter| letter.event);
        }),
        Event::DeliveryRecovered { key, event } => state.change_webhook(key, |hook| hook.settle(*event)),
        Event::WebhookTested { key } => state.change_webhook(key, Hooked::hurry),
        Event::DeliveriesRetried { key } => state.change_webhook(key, |hook| {
            hook.hurry();
            hook.letters.iter_mut().for_each(|letter| letter.due = true);
        }),
        _ => {}
    }
}

/// Returns the delivery failure that an event reports, if any.
fn refused(record: &EventRecord) -> Option<Refused> {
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
        } => Some(Refused {
            event: *event,
            attempts: *attempts,
            reason: reason.clone(),
            at: record.at,
            due: false,
        }),
        _ => None,
    }
}

impl Hooked {
    /// Clears the failure or dead letter recorded for an event.
    fn settle(&mut self, event: Cursor) {
        self.letters.retain(|letter| letter.event != event);
        self.failing = self.failing.take().filter(|failing| failing.event != event);
    }

    fn hurry(&mut self) {
        if let Some(failing) = &mut self.failing {
            failing.due = true;
        }
    }
}

impl State {
    /// Updates a webhook, if it exists.
    fn change_webhook(&mut self, key: &SubscriptionKey, change: impl FnOnce(&mut Hooked)) {
        if let Some(hook) = self.webhooks.get_mut(key) {
            change(Arc::make_mut(hook));
        }
    }

    /// Clears a webhook's current failure once that event is acknowledged.
    pub(super) fn pass_webhook(&mut self, key: &SubscriptionKey, through: Cursor) {
        let passed = |hook: &Arc<Hooked>| hook.failing.as_ref().is_some_and(|failing| failing.event <= through);
        if self.webhooks.get(key).is_some_and(passed) {
            self.change_webhook(key, |hook| hook.failing = None);
        }
    }
}
