//! The delivery state machine for one webhook. It performs no IO.
//!
//! [`crate::dispatcher`] executes each [`Step`] and reports the result. The acknowledged position, attempt counts and
//! dead letters are committed to the log, so they survive failover. The position advances past an event only once it is
//! delivered, dead-lettered or filtered out.

use holdfast_proto::id::Cursor;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::webhook::{DEAD_LETTERS_MAX, Delivery, Undelivered};
use holdfast_storage::machine::state::{FailedDelivery, SubscriptionState, WebhookState};

use super::advice;

/// Attempts per event, which span about a day: the backoff starts at 1 s and doubles up to an hour.
pub const ATTEMPTS_MAX: u32 = 36;
const BACKOFF_MAX: Span = Span::seconds(3_600);

/// Interval between commits of the delivery position. A failover redelivers the events since the last one.
const COMMIT_INTERVAL: Span = Span::seconds(1);
/// Log entries without a matching event after which the position is committed anyway. Far fewer than a compaction
/// removes.
const SKIPPED_ENTRIES_MAX: u64 = 4_096;

/// Maximum length of a stored failure reason.
const REASON_CHARS: usize = 300;

/// The dispatcher's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Look for the next event strictly after a position.
    Find(Cursor),
    /// Post an event.
    Post(Cursor),
    /// Commit this delivery report to the log.
    Tell(Delivery),
    /// Wait until the log grows or this time is reached.
    Wait(Option<Timestamp>),
}

/// The leader's in-memory delivery state for one webhook.
#[derive(Debug, Default)]
pub struct DeliveryState {
    /// All events through this position are handled. The committed position may lag behind it.
    position: Cursor,
    next: Next,
    /// When to commit the position.
    commit_at: Option<Timestamp>,
    /// A report that must be committed before any other step.
    pending_report: Option<Delivery>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Next {
    #[default]
    Unknown,
    None,
    Event(Cursor),
}

impl DeliveryState {
    /// Returns the next step, given the webhook's committed state.
    pub fn step(&mut self, subscription: &SubscriptionState, hook: &WebhookState, now: Timestamp) -> Step {
        if subscription.acknowledged > self.position {
            (self.position, self.next) = (subscription.acknowledged, Next::Unknown);
        }
        if let Some(report) = &self.pending_report {
            return Step::Tell(report.clone());
        }
        // The deadline is this far ahead only after a rewind of cluster time.
        if self
            .commit_at
            .is_some_and(|at| at <= now || at.since(now).0 > 2 * COMMIT_INTERVAL.0)
        {
            return Step::Tell(Delivery::Through(self.position));
        }
        // `due` marks a dead letter whose retry was requested.
        if let Some(dead_letter) = hook.letters.iter().find(|dead_letter| dead_letter.due) {
            return Step::Post(dead_letter.event);
        }
        if hook
            .failing
            .as_ref()
            .is_some_and(|failing| failing.event > self.position && is_paused(failing))
        {
            return Step::Wait(self.commit_at);
        }
        match self.next {
            Next::Unknown => Step::Find(self.position),
            Next::None => Step::Wait(self.commit_at),
            Next::Event(event) => match failure_of(hook, event).and_then(next_try).filter(|at| *at > now) {
                Some(at) => Step::Wait(Some(self.commit_at.map_or(at, |commit| commit.min(at)))),
                None => Step::Post(event),
            },
        }
    }

    /// Records the next matching event.
    pub fn found(&mut self, event: Cursor) {
        self.next = Next::Event(event);
    }

    /// Records that no event through this position matches.
    pub fn passed(&mut self, through: Cursor, subscription: &SubscriptionState, now: Timestamp) {
        self.position = self.position.max(through);
        if self.position.index.saturating_sub(subscription.acknowledged.index) >= SKIPPED_ENTRIES_MAX {
            self.commit_at.get_or_insert(now);
        }
    }

    /// Records that the search reached the end of the log without a match.
    pub fn ended(&mut self) {
        self.next = Next::None;
    }

    /// Records that the log may have new events.
    pub fn grown(&mut self) {
        if self.next == Next::None {
            self.next = Next::Unknown;
        }
    }

    /// Records undelivered events that were compacted as a dead letter, so that the loss is visible.
    pub fn lost(&mut self, through: Cursor, reason: String) {
        self.pending_report = Some(Delivery::GivenUp(Box::new(Undelivered {
            event: through,
            attempts: 0,
            reason,
        })));
    }

    /// Records the result of a delivery attempt.
    pub fn posted(&mut self, event: Cursor, result: Result<(), String>, hook: &WebhookState, now: Timestamp) {
        let is_dead_letter = hook.letters.iter().any(|letter| letter.event == event);
        match result {
            Ok(()) if is_dead_letter => self.pending_report = Some(Delivery::Recovered(event)),
            Ok(()) => {
                (self.position, self.next) = (event, Next::Unknown);
                self.commit_at.get_or_insert(now.plus(COMMIT_INTERVAL));
            }
            Err(reason) => {
                let attempts = failure_of(hook, event)
                    .map_or(0, |failure| failure.attempts)
                    .saturating_add(1);
                let undelivered = Box::new(Undelivered {
                    event,
                    attempts,
                    reason: shortened(&reason),
                });
                // If the dead-letter queue is full, keep retrying.
                let exhausted = attempts >= ATTEMPTS_MAX && !advice::is_gone(&reason);
                let gives_up = is_dead_letter || (exhausted && hook.letters.len() < DEAD_LETTERS_MAX);
                self.pending_report = Some(match gives_up {
                    true => Delivery::GivenUp(undelivered),
                    false => Delivery::Failed(undelivered),
                });
            }
        }
    }

    /// Records that the last report was applied or rejected.
    pub fn reported(&mut self) {
        if self.pending_report.take().is_none() {
            self.commit_at = None;
        }
    }
}

/// Returns the committed record of an event's failed attempts.
fn failure_of(hook: &WebhookState, event: Cursor) -> Option<&FailedDelivery> {
    let mut all = hook.failing.iter().chain(&hook.letters);
    all.find(|failure| failure.event == event)
}

/// Whether the receiver returned 410 Gone and no retry has been requested since.
pub(crate) fn is_paused(failure: &FailedDelivery) -> bool {
    advice::is_gone(&failure.reason) && !failure.due
}

/// Returns when to retry a failed event, or `None` to retry immediately.
pub fn next_try(failure: &FailedDelivery) -> Option<Timestamp> {
    let doubled = 1_u64
        .checked_shl(failure.attempts.saturating_sub(1))
        .unwrap_or(u64::MAX);
    let backoff = Span::seconds(doubled).min(BACKOFF_MAX);
    let backoff = backoff.max(advice::retry_after(&failure.reason).unwrap_or(Span(0)));
    (!failure.due).then(|| failure.at.plus(backoff))
}

/// Reduces a reason to one line of bounded length, as the state machine requires.
fn shortened(reason: &str) -> String {
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    reason.chars().take(REASON_CHARS).map(plain).collect()
}

released_names!(delivery::lifecycle);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::{Digest, TokenId};
    use holdfast_proto::subscription::EventFilter;

    use super::*;

    fn at(index: u64) -> Cursor {
        Cursor { index, sub: 0 }
    }

    /// A fake log that applies delivery reports as the state machine does.
    struct Log {
        subscription: SubscriptionState,
        hook: WebhookState,
        now: Timestamp,
    }

    impl Log {
        fn new() -> Self {
            let subscription = SubscriptionState {
                filter: EventFilter::default(),
                created: Timestamp(0),
                acknowledged: at(10),
                acknowledged_at: Timestamp(0),
            };
            let hook = WebhookState {
                url: String::new(),
                salt: Digest::default(),
                secret: Digest::default(),
                token: TokenId(1),
                failing: None,
                letters: Vec::new(),
            };
            let now = Timestamp(1_000_000);
            Self {
                subscription,
                hook,
                now,
            }
        }

        fn apply(&mut self, delivery: Delivery) {
            let failure = |undelivered: Undelivered, now| FailedDelivery {
                event: undelivered.event,
                attempts: undelivered.attempts,
                reason: undelivered.reason,
                at: now,
                due: false,
            };
            match delivery {
                Delivery::Through(position) => self.subscription.acknowledged = position,
                Delivery::Failed(undelivered) => self.hook.failing = Some(failure(*undelivered, self.now)),
                Delivery::GivenUp(undelivered) => {
                    self.hook.letters.retain(|letter| letter.event != undelivered.event);
                    self.subscription.acknowledged = self.subscription.acknowledged.max(undelivered.event);
                    self.hook.letters.push(failure(*undelivered, self.now));
                    self.hook.failing = None;
                }
                Delivery::Recovered(event) => self.hook.letters.retain(|letter| letter.event != event),
            }
        }

        /// Runs delivery over `events` until it waits, and returns the posted ones. Can advance the clock through timed
        /// waits.
        fn run(
            &mut self,
            state: &mut DeliveryState,
            events: &[u64],
            advance_clock: bool,
            accepts: impl Fn(u64) -> bool,
        ) -> Vec<u64> {
            let mut posted = Vec::new();
            loop {
                match state.step(&self.subscription, &self.hook, self.now) {
                    Step::Find(after) => match events.iter().find(|event| at(**event) > after) {
                        Some(event) => state.found(at(*event)),
                        None => state.ended(),
                    },
                    Step::Post(event) => {
                        posted.push(event.index);
                        let result = if accepts(event.index) {
                            Ok(())
                        } else {
                            Err("no\nroom".to_owned())
                        };
                        state.posted(event, result, &self.hook, self.now);
                    }
                    Step::Tell(delivery) => {
                        self.apply(delivery);
                        state.reported();
                    }
                    Step::Wait(Some(until)) if advance_clock => self.now = until,
                    Step::Wait(_) => return posted,
                }
            }
        }
    }

    #[test]
    fn posts_in_order_and_batches_position_commits() {
        let mut log = Log::new();
        let mut state = DeliveryState::default();
        assert_eq!(log.run(&mut state, &[5, 11, 12, 14], false, |_| true), [11, 12, 14]);
        assert_eq!(log.subscription.acknowledged, at(10), "a second has not passed");
        assert_eq!(log.run(&mut state, &[11, 12, 14], true, |_| true), [0; 0]);
        assert_eq!(log.subscription.acknowledged, at(14));
        // A new leader resumes from the committed position.
        assert_eq!(
            log.run(&mut DeliveryState::default(), &[11, 12, 14, 15], true, |_| true),
            [15]
        );
    }

    #[test]
    fn failed_event_is_retried_for_a_day_then_dead_lettered() {
        let mut log = Log::new();
        let start = log.now;
        let posted = log.run(&mut DeliveryState::default(), &[11, 12], true, |event| event != 11);
        assert_eq!(
            posted.iter().filter(|event| **event == 11).count(),
            ATTEMPTS_MAX as usize
        );
        assert_eq!(posted.last(), Some(&12));
        let hours = log.now.since(start).0 / 3_600_000;
        assert!((24..27).contains(&hours), "{hours} hours");
        assert_eq!(log.hook.letters[0].reason, "no room");
        // Manual retries: the first fails, the second succeeds.
        for (accepts, left) in [(false, 1), (true, 0)] {
            log.hook.letters[0].due = true;
            assert_eq!(
                log.run(&mut DeliveryState::default(), &[11, 12], true, |_| accepts),
                [11]
            );
            assert_eq!(log.hook.letters.len(), left);
        }
    }

    #[test]
    fn new_leader_keeps_attempt_count_and_backoff() {
        let mut log = Log::new();
        for attempts in 1..6 {
            assert_eq!(log.run(&mut DeliveryState::default(), &[11], false, |_| false), [11]);
            let failing = log.hook.failing.clone().unwrap();
            assert_eq!(failing.attempts, attempts);
            assert_eq!(
                log.run(&mut DeliveryState::default(), &[11], false, |_| false),
                [0; 0],
                "too early"
            );
            log.now = next_try(&failing).unwrap();
        }
        log.hook.failing.as_mut().unwrap().due = true;
        log.now = Timestamp(log.now.0 - 5);
        assert_eq!(
            log.run(&mut DeliveryState::default(), &[11], false, |_| true),
            [11],
            "a manual retry skips the backoff"
        );
    }

    #[test]
    fn a_receiver_can_postpone_or_stop_delivery() {
        let mut log = Log::new();
        let fail = |log: &mut Log, status: u16, retry_after| {
            let (mut state, status) = (DeliveryState::default(), status.try_into().unwrap());
            state.posted(at(11), Err(advice::reason(status, retry_after, 0)), &log.hook, log.now);
            assert_eq!(log.run(&mut state, &[11], false, |_| true), [0; 0]);
        };
        fail(&mut log, 503, Some("7200"));
        let start = log.now;
        assert_eq!(
            next_try(log.hook.failing.as_ref().unwrap()),
            Some(start.plus(Span::seconds(7_200)))
        );

        log.hook.failing.as_mut().unwrap().attempts = ATTEMPTS_MAX;
        fail(&mut log, 410, None);
        log.now = start.plus(Span::seconds(30 * 86_400));
        assert_eq!(
            log.run(&mut DeliveryState::default(), &[11, 12], true, |_| true),
            [0; 0]
        );
        assert!(log.hook.letters.is_empty());
        log.hook.failing.as_mut().unwrap().due = true;
        assert_eq!(
            log.run(&mut DeliveryState::default(), &[11, 12], false, |_| true),
            [11, 12]
        );
    }

    #[test]
    fn full_dead_letter_queue_drops_no_event() {
        let mut log = Log::new();
        for index in 0..DEAD_LETTERS_MAX as u64 {
            let event = Cursor {
                index: 1,
                sub: index as u32,
            };
            log.hook.letters.push(FailedDelivery {
                event,
                attempts: 1,
                reason: String::new(),
                at: log.now,
                due: false,
            });
        }
        log.hook.failing = Some(FailedDelivery {
            event: at(11),
            attempts: ATTEMPTS_MAX + 3,
            reason: String::new(),
            at: Timestamp(0),
            due: true,
        });
        log.run(&mut DeliveryState::default(), &[11], false, |_| false);
        assert_eq!(
            (log.hook.letters.len(), log.subscription.acknowledged),
            (DEAD_LETTERS_MAX, at(10))
        );
    }

    #[test]
    fn commits_long_skips_and_dead_letters_compacted_events() {
        let mut log = Log::new();
        let mut state = DeliveryState::default();
        state.passed(at(11), &log.subscription, log.now);
        assert_eq!(log.run(&mut state, &[], false, |_| true), [0; 0]);
        assert_eq!(log.subscription.acknowledged, at(10));
        state.passed(at(10 + SKIPPED_ENTRIES_MAX), &log.subscription, log.now);
        log.run(&mut state, &[], false, |_| true);
        assert_eq!(log.subscription.acknowledged, at(10 + SKIPPED_ENTRIES_MAX));
        state.lost(at(9_000), "gone".to_owned());
        log.run(&mut state, &[], false, |_| true);
        assert_eq!(
            (log.subscription.acknowledged, log.hook.letters[0].event),
            (at(9_000), at(9_000))
        );
    }
}
