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
const TELL_EVERY: Span = Span::seconds(1);
/// Log entries without a matching event after which the position is committed anyway. Far fewer than a compaction
/// removes.
const PASSED_ENTRIES: u64 = 4_096;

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
pub struct Course {
    /// All events through this position are handled. The committed position may lag behind it.
    done: Cursor,
    next: Next,
    /// When to commit the position.
    tell_at: Option<Timestamp>,
    /// A report that must be committed before any other step.
    untold: Option<Delivery>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Next {
    #[default]
    Unknown,
    None,
    Event(Cursor),
}

impl Course {
    /// Returns the next step, given the webhook's committed state.
    pub fn step(&mut self, logged: &SubscriptionState, hook: &WebhookState, now: Timestamp) -> Step {
        if logged.acknowledged > self.done {
            (self.done, self.next) = (logged.acknowledged, Next::Unknown);
        }
        if let Some(untold) = &self.untold {
            return Step::Tell(untold.clone());
        }
        // The deadline is this far ahead only after a rewind of cluster time.
        if self
            .tell_at
            .is_some_and(|at| at <= now || at.since(now).0 > 2 * TELL_EVERY.0)
        {
            return Step::Tell(Delivery::Through(self.done));
        }
        if let Some(letter) = hook.letters.iter().find(|letter| letter.due) {
            return Step::Post(letter.event);
        }
        if hook
            .failing
            .as_ref()
            .is_some_and(|failing| failing.event > self.done && is_paused(failing))
        {
            return Step::Wait(self.tell_at);
        }
        match self.next {
            Next::Unknown => Step::Find(self.done),
            Next::None => Step::Wait(self.tell_at),
            Next::Event(event) => match tried(hook, event).and_then(next_try).filter(|at| *at > now) {
                Some(at) => Step::Wait(Some(self.tell_at.map_or(at, |tell| tell.min(at)))),
                None => Step::Post(event),
            },
        }
    }

    /// Records the next matching event.
    pub fn found(&mut self, event: Cursor) {
        self.next = Next::Event(event);
    }

    /// Records that no event through this position matches.
    pub fn passed(&mut self, through: Cursor, logged: &SubscriptionState, now: Timestamp) {
        self.done = self.done.max(through);
        if self.done.index.saturating_sub(logged.acknowledged.index) >= PASSED_ENTRIES {
            self.tell_at.get_or_insert(now);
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
        self.untold = Some(Delivery::GivenUp(Box::new(Undelivered {
            event: through,
            attempts: 0,
            reason,
        })));
    }

    /// Records the result of a delivery attempt.
    pub fn posted(&mut self, event: Cursor, result: Result<(), String>, hook: &WebhookState, now: Timestamp) {
        let is_letter = hook.letters.iter().any(|letter| letter.event == event);
        match result {
            Ok(()) if is_letter => self.untold = Some(Delivery::Recovered(event)),
            Ok(()) => {
                (self.done, self.next) = (event, Next::Unknown);
                self.tell_at.get_or_insert(now.plus(TELL_EVERY));
            }
            Err(reason) => {
                let attempts = tried(hook, event)
                    .map_or(0, |refused| refused.attempts)
                    .saturating_add(1);
                let undelivered = Box::new(Undelivered {
                    event,
                    attempts,
                    reason: shortened(&reason),
                });
                // If the dead-letter queue is full, keep retrying.
                let exhausted = attempts >= ATTEMPTS_MAX && !advice::is_gone(&reason);
                let gives_up = is_letter || (exhausted && hook.letters.len() < DEAD_LETTERS_MAX);
                self.untold = Some(match gives_up {
                    true => Delivery::GivenUp(undelivered),
                    false => Delivery::Failed(undelivered),
                });
            }
        }
    }

    /// Records that the last report was applied or rejected.
    pub fn told(&mut self) {
        if self.untold.take().is_none() {
            self.tell_at = None;
        }
    }
}

/// Returns the committed record of an event's failed attempts.
fn tried(hook: &WebhookState, event: Cursor) -> Option<&FailedDelivery> {
    let mut all = hook.failing.iter().chain(&hook.letters);
    all.find(|refused| refused.event == event)
}

/// Whether the receiver returned 410 Gone and no retry has been requested since.
pub(crate) fn is_paused(refused: &FailedDelivery) -> bool {
    advice::is_gone(&refused.reason) && !refused.due
}

/// Returns when to retry a failed event, or `None` to retry immediately.
pub fn next_try(refused: &FailedDelivery) -> Option<Timestamp> {
    let doubled = 1_u64
        .checked_shl(refused.attempts.saturating_sub(1))
        .unwrap_or(u64::MAX);
    let backoff = Span::seconds(doubled).min(BACKOFF_MAX);
    let backoff = backoff.max(advice::retry_after(&refused.reason).unwrap_or(Span(0)));
    (!refused.due).then(|| refused.at.plus(backoff))
}

/// Reduces a reason to one line of bounded length, as the state machine requires.
fn shortened(reason: &str) -> String {
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    reason.chars().take(REASON_CHARS).map(plain).collect()
}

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
        logged: SubscriptionState,
        hook: WebhookState,
        now: Timestamp,
    }

    impl Log {
        fn new() -> Self {
            let logged = SubscriptionState {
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
            Self { logged, hook, now }
        }

        fn take(&mut self, delivery: Delivery) {
            let refused = |undelivered: Undelivered, now| FailedDelivery {
                event: undelivered.event,
                attempts: undelivered.attempts,
                reason: undelivered.reason,
                at: now,
                due: false,
            };
            match delivery {
                Delivery::Through(position) => self.logged.acknowledged = position,
                Delivery::Failed(undelivered) => self.hook.failing = Some(refused(*undelivered, self.now)),
                Delivery::GivenUp(undelivered) => {
                    self.hook.letters.retain(|letter| letter.event != undelivered.event);
                    self.logged.acknowledged = self.logged.acknowledged.max(undelivered.event);
                    self.hook.letters.push(refused(*undelivered, self.now));
                    self.hook.failing = None;
                }
                Delivery::Recovered(event) => self.hook.letters.retain(|letter| letter.event != event),
            }
        }

        /// Runs delivery over `events` until it waits, and returns the posted ones. Can advance the clock through timed
        /// waits.
        fn run(&mut self, course: &mut Course, events: &[u64], patient: bool, takes: impl Fn(u64) -> bool) -> Vec<u64> {
            let mut posted = Vec::new();
            loop {
                match course.step(&self.logged, &self.hook, self.now) {
                    Step::Find(after) => match events.iter().find(|event| at(**event) > after) {
                        Some(event) => course.found(at(*event)),
                        None => course.ended(),
                    },
                    Step::Post(event) => {
                        posted.push(event.index);
                        let result = if takes(event.index) {
                            Ok(())
                        } else {
                            Err("no\nroom".to_owned())
                        };
                        course.posted(event, result, &self.hook, self.now);
                    }
                    Step::Tell(delivery) => {
                        self.take(delivery);
                        course.told();
                    }
                    Step::Wait(Some(until)) if patient => self.now = until,
                    Step::Wait(_) => return posted,
                }
            }
        }
    }

    #[test]
    fn posts_in_order_and_batches_position_commits() {
        let mut log = Log::new();
        let mut course = Course::default();
        assert_eq!(log.run(&mut course, &[5, 11, 12, 14], false, |_| true), [11, 12, 14]);
        assert_eq!(log.logged.acknowledged, at(10), "a second has not passed");
        assert_eq!(log.run(&mut course, &[11, 12, 14], true, |_| true), [0; 0]);
        assert_eq!(log.logged.acknowledged, at(14));
        // A new leader resumes from the committed position.
        assert_eq!(log.run(&mut Course::default(), &[11, 12, 14, 15], true, |_| true), [15]);
    }

    #[test]
    fn failed_event_is_retried_for_a_day_then_dead_lettered() {
        let mut log = Log::new();
        let began = log.now;
        let posted = log.run(&mut Course::default(), &[11, 12], true, |event| event != 11);
        assert_eq!(
            posted.iter().filter(|event| **event == 11).count(),
            ATTEMPTS_MAX as usize
        );
        assert_eq!(posted.last(), Some(&12));
        let hours = log.now.since(began).0 / 3_600_000;
        assert!((24..27).contains(&hours), "{hours} hours");
        assert_eq!(log.hook.letters[0].reason, "no room");
        // Manual retries: the first fails, the second succeeds.
        for (takes, left) in [(false, 1), (true, 0)] {
            log.hook.letters[0].due = true;
            assert_eq!(log.run(&mut Course::default(), &[11, 12], true, |_| takes), [11]);
            assert_eq!(log.hook.letters.len(), left);
        }
    }

    #[test]
    fn new_leader_keeps_attempt_count_and_backoff() {
        let mut log = Log::new();
        for attempts in 1..6 {
            assert_eq!(log.run(&mut Course::default(), &[11], false, |_| false), [11]);
            let failing = log.hook.failing.clone().unwrap();
            assert_eq!(failing.attempts, attempts);
            assert_eq!(
                log.run(&mut Course::default(), &[11], false, |_| false),
                [0; 0],
                "too early"
            );
            log.now = next_try(&failing).unwrap();
        }
        log.hook.failing.as_mut().unwrap().due = true;
        log.now = Timestamp(log.now.0 - 5);
        assert_eq!(
            log.run(&mut Course::default(), &[11], false, |_| true),
            [11],
            "a manual retry skips the backoff"
        );
    }

    #[test]
    fn a_receiver_can_postpone_or_stop_delivery() {
        let mut log = Log::new();
        let fail = |log: &mut Log, status: u16, retry_after| {
            let (mut course, status) = (Course::default(), status.try_into().unwrap());
            course.posted(at(11), Err(advice::reason(status, retry_after, 0)), &log.hook, log.now);
            assert_eq!(log.run(&mut course, &[11], false, |_| true), [0; 0]);
        };
        fail(&mut log, 503, Some("7200"));
        let began = log.now;
        assert_eq!(
            next_try(log.hook.failing.as_ref().unwrap()),
            Some(began.plus(Span::seconds(7_200)))
        );

        log.hook.failing.as_mut().unwrap().attempts = ATTEMPTS_MAX;
        fail(&mut log, 410, None);
        log.now = began.plus(Span::seconds(30 * 86_400));
        assert_eq!(log.run(&mut Course::default(), &[11, 12], true, |_| true), [0; 0]);
        assert!(log.hook.letters.is_empty());
        log.hook.failing.as_mut().unwrap().due = true;
        assert_eq!(log.run(&mut Course::default(), &[11, 12], false, |_| true), [11, 12]);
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
        log.run(&mut Course::default(), &[11], false, |_| false);
        assert_eq!(
            (log.hook.letters.len(), log.logged.acknowledged),
            (DEAD_LETTERS_MAX, at(10))
        );
    }

    #[test]
    fn commits_long_skips_and_dead_letters_compacted_events() {
        let mut log = Log::new();
        let mut course = Course::default();
        course.passed(at(11), &log.logged, log.now);
        assert_eq!(log.run(&mut course, &[], false, |_| true), [0; 0]);
        assert_eq!(log.logged.acknowledged, at(10));
        course.passed(at(10 + PASSED_ENTRIES), &log.logged, log.now);
        log.run(&mut course, &[], false, |_| true);
        assert_eq!(log.logged.acknowledged, at(10 + PASSED_ENTRIES));
        course.lost(at(9_000), "gone".to_owned());
        log.run(&mut course, &[], false, |_| true);
        assert_eq!(
            (log.logged.acknowledged, log.hook.letters[0].event),
            (at(9_000), at(9_000))
        );
    }
}
