//! What to do next about one webhook: a machine without IO.
//!
//! [`crate::dispatcher`] carries out each [`Step`] and says what came of it. What has to outlive a node is in the log: how far the receiver is,
//! how often the next event was tried, what was given up. The one rule: an event is passed only when the receiver has taken it, the log has it
//! as a dead letter, or it is not for the receiver.

use holdfast_proto::id::Cursor;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::webhook::{Delivery, LETTERS_MAX, Undelivered};
use holdfast_storage::machine::state::{Hooked, Refused, Subscribed};

use super::advice;

/// Tries of one event, a day's worth: 1 s after the first, twice as long after each further one, at most an hour.
pub const ATTEMPTS_MAX: u32 = 36;
const BACKOFF_MAX: Span = Span::seconds(3_600);

/// Time between two notes in the log of how far the receiver is. A node that is lost leaves so much to be told again.
const TELL_EVERY: Span = Span::seconds(1);
/// Entries without an event for the receiver that are worth a note: far fewer than are ever compacted at once.
const PASSED_ENTRIES: u64 = 4_096;

/// Longest reason that goes into the log.
const REASON_CHARS: usize = 300;

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Look for the next event strictly after a position.
    Find(Cursor),
    /// Post an event.
    Post(Cursor),
    /// Put this into the log.
    Tell(Delivery),
    /// Nothing, until the log has grown or it is this time.
    Wait(Option<Timestamp>),
}

/// How one webhook's delivery goes on, on the node that delivers.
#[derive(Debug, Default)]
pub struct Course {
    /// The receiver is done with everything up to here; the log may be told of it a little later.
    done: Cursor,
    next: Next,
    /// When the log is told how far it is.
    tell_at: Option<Timestamp>,
    /// What the log has to be told first.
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
    /// What to do now, as the log has the webhook.
    pub fn step(&mut self, logged: &Subscribed, hook: &Hooked, now: Timestamp) -> Step {
        if logged.acknowledged > self.done {
            (self.done, self.next) = (logged.acknowledged, Next::Unknown);
        }
        if let Some(untold) = &self.untold {
            return Step::Tell(untold.clone());
        }
        // It is further ahead only after a rewind of cluster time.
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

    /// The next event for the receiver was found.
    pub fn found(&mut self, event: Cursor) {
        self.next = Next::Event(event);
    }

    /// Nothing up to a position is for the receiver.
    pub fn passed(&mut self, through: Cursor, logged: &Subscribed, now: Timestamp) {
        self.done = self.done.max(through);
        if self.done.index.saturating_sub(logged.acknowledged.index) >= PASSED_ENTRIES {
            self.tell_at.get_or_insert(now);
        }
    }

    /// The log ends before an event for the receiver.
    pub fn ended(&mut self) {
        self.next = Next::None;
    }

    /// There may be more in the log.
    pub fn grown(&mut self) {
        if self.next == Next::None {
            self.next = Next::Unknown;
        }
    }

    /// Events up to a position are gone from this node before the receiver was told of them: that is a dead letter, and never silence.
    pub fn lost(&mut self, through: Cursor, reason: String) {
        self.untold = Some(Delivery::GivenUp(Box::new(Undelivered {
            event: through,
            attempts: 0,
            reason,
        })));
    }

    /// What a post came to.
    pub fn posted(&mut self, event: Cursor, result: Result<(), String>, hook: &Hooked, now: Timestamp) {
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
                // Without a place for another dead letter the event goes on being tried.
                let exhausted = attempts >= ATTEMPTS_MAX && !advice::is_gone(&reason);
                let gives_up = is_letter || (exhausted && hook.letters.len() < LETTERS_MAX);
                self.untold = Some(match gives_up {
                    true => Delivery::GivenUp(undelivered),
                    false => Delivery::Failed(undelivered),
                });
            }
        }
    }

    /// The log has taken what it was told, or will not.
    pub fn told(&mut self) {
        if self.untold.take().is_none() {
            self.tell_at = None;
        }
    }
}

/// What the log says of an event that was tried in vain.
fn tried(hook: &Hooked, event: Cursor) -> Option<&Refused> {
    let mut all = hook.failing.iter().chain(&hook.letters);
    all.find(|refused| refused.event == event)
}

/// Whether the receiver answered 410 Gone, and nobody has asked for another attempt since.
pub(crate) fn is_paused(refused: &Refused) -> bool {
    advice::is_gone(&refused.reason) && !refused.due
}

/// When an event that was not taken is tried again; `None` for now.
pub fn next_try(refused: &Refused) -> Option<Timestamp> {
    let doubled = 1_u64
        .checked_shl(refused.attempts.saturating_sub(1))
        .unwrap_or(u64::MAX);
    let backoff = Span::seconds(doubled).min(BACKOFF_MAX);
    let backoff = backoff.max(advice::retry_after(&refused.reason).unwrap_or(Span(0)));
    (!refused.due).then(|| refused.at.plus(backoff))
}

/// A reason as the log takes it: of one line, and bounded.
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

    /// The log's side: takes what it is told as the machine would.
    struct Log {
        logged: Subscribed,
        hook: Hooked,
        now: Timestamp,
    }

    impl Log {
        fn new() -> Self {
            let logged = Subscribed {
                filter: EventFilter::default(),
                created: Timestamp(0),
                acknowledged: at(10),
                acknowledged_at: Timestamp(0),
            };
            let hook = Hooked {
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
            let refused = |undelivered: Undelivered, now| Refused {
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

        /// Lets the course go on over these events until it waits; gives what was posted. Waits are not waited for when `patient` is not set.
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
    fn events_are_posted_in_order_and_the_log_is_told_once_for_many() {
        let mut log = Log::new();
        let mut course = Course::default();
        assert_eq!(log.run(&mut course, &[5, 11, 12, 14], false, |_| true), [11, 12, 14]);
        assert_eq!(log.logged.acknowledged, at(10), "a second has not passed");
        assert_eq!(log.run(&mut course, &[11, 12, 14], true, |_| true), [0; 0]);
        assert_eq!(log.logged.acknowledged, at(14));
        // Another node knows what the log knows.
        assert_eq!(log.run(&mut Course::default(), &[11, 12, 14, 15], true, |_| true), [15]);
    }

    #[test]
    fn an_event_that_is_not_taken_is_tried_for_a_day_and_then_a_dead_letter() {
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
        // Somebody asks for another try: it fails, then succeeds.
        for (takes, left) in [(false, 1), (true, 0)] {
            log.hook.letters[0].due = true;
            assert_eq!(log.run(&mut Course::default(), &[11, 12], true, |_| takes), [11]);
            assert_eq!(log.hook.letters.len(), left);
        }
    }

    #[test]
    fn another_node_goes_on_with_the_tries_of_the_one_before() {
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
            "tried when it was asked for"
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
    fn with_no_place_for_a_dead_letter_nothing_is_given_up() {
        let mut log = Log::new();
        for index in 0..LETTERS_MAX as u64 {
            let event = Cursor {
                index: 1,
                sub: index as u32,
            };
            log.hook.letters.push(Refused {
                event,
                attempts: 1,
                reason: String::new(),
                at: log.now,
                due: false,
            });
        }
        log.hook.failing = Some(Refused {
            event: at(11),
            attempts: ATTEMPTS_MAX + 3,
            reason: String::new(),
            at: Timestamp(0),
            due: true,
        });
        log.run(&mut Course::default(), &[11], false, |_| false);
        assert_eq!((log.hook.letters.len(), log.logged.acknowledged), (LETTERS_MAX, at(10)));
    }

    #[test]
    fn long_stretches_without_an_event_are_noted_and_lost_ones_are_told() {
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
