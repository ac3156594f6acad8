//! Delivers webhooks while this node is the leader, with one task and one [`DeliveryState`] per webhook.
//!
//! If two nodes briefly both act as leader, a receiver gets duplicates with the same IDs. A partitioned leader stops
//! within a second, because it blocks on committing its position. As on a stream, the creating token and the owner's
//! permissions are rechecked for every event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::wire::event::{CloudEventRef, source};
use holdfast_consensus::Outcome;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Cursor, Digest};
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::{State, SubscriptionState, WebhookState};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::auth::Caller;
use crate::backend::HistoryError;
use crate::delivery::lifecycle::{DeliveryState, Step};
use crate::delivery::sign::message_id;
use crate::delivery::{Message, SigningSecret, fragment};
use crate::event::filter::Filter;
use crate::source::before;
use crate::{Api, Parts};

/// Events scanned per batch.
const BATCH_EVENTS: usize = 128;
/// Delay after the log grows, to batch events that arrive close together.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying after a local failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a webhook's delivery is blocked, regardless of its receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockReason {
    /// The token that created it was revoked or has expired.
    TokenEnded,
    /// Its secret was derived from a CA key that a restore has replaced.
    SecretLost,
}

/// Returns why a webhook is blocked, if it is.
pub fn block_reason(parts: &Parts, state: &State, hook: &WebhookState) -> Option<BlockReason> {
    if !is_token_valid(state, hook, parts.standing.time()) {
        return Some(BlockReason::TokenEnded);
    }
    let secret = parts.signing.secret(&hook.salt);
    secret
        .is_some_and(|secret| secret.digest() != hook.secret)
        .then_some(BlockReason::SecretLost)
}

fn is_token_valid(state: &State, hook: &WebhookState, now: Timestamp) -> bool {
    let access = state.access_tokens.get(&hook.token);
    access.is_some_and(|access| !access.revoked && access.token.expires.is_none_or(|expires| expires > now))
}

/// Starts the dispatcher, which is active whenever this node is the leader.
pub fn start(api: &Api) {
    tokio::spawn(supervise(api.clone()));
}

async fn supervise(api: Api) {
    let mut tasks: BTreeMap<SubscriptionKey, JoinHandle<()>> = BTreeMap::new();
    loop {
        let state = api.parts().committed.state();
        let is_leading = is_leader(api.parts());
        tasks.retain(|key, task| {
            let keep = is_leading && state.webhooks.contains_key(key) && !task.is_finished();
            if !keep {
                task.abort();
            }
            keep
        });
        for (key, hook) in state.webhooks.iter().filter(|_| is_leading) {
            let spawn_task = || tokio::spawn(deliver(api.clone(), key.clone(), hook.salt));
            tasks.entry(key.clone()).or_insert_with(spawn_task);
        }
        let applied = state.applied.index;
        // Leadership can change without a log entry, so poll for it if there are webhooks.
        let poll_interval = if state.webhooks.is_empty() {
            Duration::MAX
        } else {
            RETRY_DELAY
        };
        drop(state);
        let _ = timeout(poll_interval, api.parts().committed.advanced(applied)).await;
        sleep(BATCH_DELAY).await;
    }
}

fn is_leader(parts: &Parts) -> bool {
    parts.standing.leadership().leader == Some(parts.node)
}

/// Delivers one webhook until it is deleted or this node loses leadership.
async fn deliver(api: Api, key: SubscriptionKey, salt: Digest) {
    let parts = api.parts();
    let secret = loop {
        match parts.signing.secret(&salt) {
            Some(secret) => break secret,
            // A new voter receives the CA key shortly.
            None => sleep(RETRY_DELAY).await,
        }
    };
    let mut task = DeliveryTask {
        parts,
        filter: None,
        secret,
        delivery: DeliveryState::default(),
        key,
    };
    while is_leader(parts) {
        let state = parts.committed.state();
        let hook = state.webhooks.get(&task.key).filter(|hook| hook.salt == salt).cloned();
        let (Some(hook), Some(subscription)) = (hook, state.subscriptions.get(&task.key).cloned()) else {
            return;
        };
        let can_deliver = task.secret.digest() == hook.secret && is_token_valid(&state, &hook, parts.standing.time());
        let applied = state.applied.index;
        // Do not pin an old state in memory during a slow request.
        drop(state);
        match can_deliver {
            true => task.step(&subscription, &hook, applied).await,
            false => parts.committed.advanced(applied).await,
        }
    }
}

/// The delivery task for one webhook.
struct DeliveryTask<'a> {
    parts: &'a Parts,
    key: SubscriptionKey,
    /// Created at the first event and reused, because it tracks the tenant's leases.
    filter: Option<Filter>,
    secret: SigningSecret,
    delivery: DeliveryState,
}

impl DeliveryTask<'_> {
    async fn step(&mut self, subscription: &SubscriptionState, hook: &WebhookState, applied: u64) {
        let now = self.parts.standing.time();
        match self.delivery.step(subscription, hook, now) {
            Step::Find(after) => self.find(after, subscription, hook, now).await,
            Step::Post(event) => {
                let result = self.post(event, hook).await;
                self.delivery.posted(event, result, hook, self.parts.standing.time());
            }
            Step::Tell(delivery) => {
                let key = self.key.clone();
                let command = Command::ReportDelivery { key, delivery };
                let proposing = self.parts.propose.propose(by_node(self.parts.node, command));
                match timeout(self.parts.limits.propose_timeout, proposing).await {
                    Ok(Outcome::Applied { .. } | Outcome::Refused { .. }) => self.delivery.reported(),
                    Ok(Outcome::Unknown { .. }) | Err(_) => sleep(RETRY_DELAY).await,
                }
            }
            Step::Wait(until) => {
                let left = until.map_or(Duration::MAX, |until| Duration::from_millis(until.since(now).0));
                tokio::select! {
                    () = self.parts.committed.advanced(applied) => sleep(BATCH_DELAY).await,
                    () = sleep(left) => {}
                }
                self.delivery.grown();
            }
        }
    }

    /// Scans the next batch for a matching event.
    async fn find(&mut self, after: Cursor, subscription: &SubscriptionState, hook: &WebhookState, now: Timestamp) {
        let records = match self.parts.committed.events(after, BATCH_EVENTS).await {
            Ok(records) => records,
            Err(error @ HistoryError::Compacted { through }) => {
                return self.delivery.lost(through, error.to_string());
            }
            // This node is backfilling the events from its peers.
            Err(HistoryError::Reset { .. }) => return sleep(RETRY_DELAY).await,
            Err(error) => {
                tracing::warn!(%error, "webhook delivery stalled; retrying");
                return sleep(RETRY_DELAY).await;
            }
        };
        let Some(last) = records.last().map(|record| record.cursor) else {
            return self.delivery.ended();
        };
        let state = self.parts.committed.state();
        let found = records
            .iter()
            .find(|record| self.wants(&state, record, subscription, hook));
        let reached = Some(found.map_or(last, |record| record.cursor));
        let floor = self.parts.committed.telemetry_floor();
        if let Some(floor) = self.filter(subscription, hook).lost_telemetry(floor, after, reached) {
            return self
                .delivery
                .lost(floor, format!("telemetry up to {floor} has expired"));
        }
        match found {
            Some(record) => self.delivery.found(record.cursor),
            None => {
                self.delivery.passed(last, subscription, now);
                // Yield between batches of a long scan.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Whether an event is visible to the owner and matches the filter. Of a webhook's own events only tests are
    /// delivered, or each failure would produce another event to deliver.
    fn wants(
        &mut self,
        state: &State,
        record: &EventRecord,
        subscription: &SubscriptionState,
        hook: &WebhookState,
    ) -> bool {
        if record.event.subscription() == Some(&self.key) {
            return matches!(record.event, Event::WebhookTested { .. });
        }
        self.filter(subscription, hook).passes(state, record)
    }

    fn filter(&mut self, subscription: &SubscriptionState, hook: &WebhookState) -> &mut Filter {
        self.filter.get_or_insert_with(|| {
            let caller = Caller {
                token: hook.token,
                // Use the owner's permissions, even if an operator created the webhook.
                role: Role::Subscriber,
                tenant: self.key.tenant.clone(),
                project: None,
            };
            Filter::of_subscription(caller, &subscription.filter)
                .for_reader(fragment::version(&hook.url).unwrap_or_default())
        })
    }

    /// Signs with the current secret, then with each rotated-out secret that is still within its overlap period.
    fn signatures(&self, id: &str, at_s: u64, body: &[u8]) -> String {
        let (state, now) = (self.parts.committed.state(), self.parts.standing.time());
        let fields = state.fields_of(&Entity::Webhook(self.key.clone()));
        let retired = fields.retired_secrets.iter().flatten().filter_map(|retired| {
            let secret = self.parts.signing.secret(&retired.salt)?;
            (retired.until > now && secret.digest() == retired.secret).then_some(secret)
        });
        let secrets = [self.secret.clone()].into_iter().chain(retired);
        Vec::from_iter(secrets.map(|secret| secret.sign(id, at_s, body))).join(" ")
    }

    async fn post(&self, event: Cursor, hook: &WebhookState) -> Result<(), String> {
        let found = self.parts.committed.events(before(event), 1).await;
        let found = found.map_err(|error| error.to_string())?;
        let record: &Arc<EventRecord> = found
            .first()
            .filter(|record| record.cursor == event)
            .ok_or("the event is no longer in the log")?;
        let cluster = self.parts.committed.state().cluster.id;
        let redacted = crate::event::redact::redacted(record, None);
        let record = redacted.as_ref().unwrap_or(record);
        let source = source(cluster);
        let cloud_event = CloudEventRef::of(&source, record).strict(fragment::is_strict(&hook.url));
        let body = serde_json::to_vec(&cloud_event).map_err(|error| error.to_string())?;
        let (id, at_s) = (message_id(cluster, event), self.parts.clock.wall_ms() / 1_000);
        let message = Message {
            signature: self.signatures(&id, at_s, &body),
            id,
            at_s,
            body: body.into(),
        };
        self.parts.outlet.post(hook.url.clone(), message).await
    }
}

released_names!(dispatcher);
