//! Chooses the messages to send next: round-robin among tenants, with exponential backoff for the server and for each message.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::customer::mail::MailId;
use holdfast_proto::id::TenantId;

use super::smtp::Fault;

/// Messages per connection, which bounds the duplicates after a leader crash.
const BATCH_MAX: usize = 20;
const SERVER_BACKOFF_MS_MAX: u64 = 5 * 60_000;
const MESSAGE_BACKOFF_MS_MAX: u64 = 30 * 60_000;
/// How long a recipient must be rejected without a clear reason; RFC 5321 suggests giving up after four to five days.
const AMBIGUOUS_REJECTION_MS_MAX: u64 = 5 * 86_400_000;
/// An unexplained rejection most likely means an unknown address, and servers block senders that keep trying those. It
/// may also be a server that denies relaying, so the operator has this long to react to the alert.
const UNEXPLAINED_REJECTION_MS_MAX: u64 = 6 * 3_600_000;

#[derive(Default)]
struct Backoff {
    is_unexplained: bool,
    delay_ms: u64,
    failed_ms: u64,
}

impl Backoff {
    fn fail(&mut self, now_ms: u64, max_ms: u64) {
        (self.failed_ms, self.delay_ms) = (now_ms, (self.delay_ms * 2).clamp(1_000, max_ms));
    }

    fn has_elapsed(&self, now_ms: u64) -> bool {
        now_ms >= self.failed_ms + self.delay_ms
    }
}

/// The current leader's retry state. Times are on the boot clock.
#[derive(Default)]
pub(super) struct Schedule {
    server: Backoff,
    deferred: BTreeMap<MailId, Backoff>,
    last_tenant: Option<TenantId>,
    /// When the server last accepted a message.
    accepted_ms: u64,
    /// Delivered or abandoned, but not yet recorded in the log.
    pub(super) done: BTreeSet<MailId>,
}

impl Schedule {
    /// `outbox` has each tenant's messages oldest first.
    pub(super) fn next<'a, T>(
        &self,
        outbox: impl Iterator<Item = (&'a MailId, T)>,
        now_ms: u64,
    ) -> Vec<(&'a MailId, T)> {
        if !self.server.has_elapsed(now_ms) {
            return Vec::new();
        }
        let (mut queued_per_tenant, mut due) = (BTreeMap::new(), BTreeMap::new());
        for (id, mail) in outbox.filter(|(id, _)| !self.done.contains(id)) {
            let backoff = self.deferred.get(id);
            // Once the server has accepted another message, one more attempt settles an unexplained rejection.
            let is_due = |backoff: &Backoff| {
                backoff.has_elapsed(now_ms) || (backoff.is_unexplained && self.accepted_ms > backoff.failed_ms)
            };
            if backoff.is_none_or(is_due) {
                let round = *queued_per_tenant
                    .entry(&id.tenant)
                    .and_modify(|round| *round += 1)
                    .or_insert(0_usize);
                let was_served = Some(&id.tenant) <= self.last_tenant.as_ref();
                // Retries go last, so that a message that breaks the connection blocks no other.
                due.insert((backoff.map(|backoff| backoff.failed_ms), round, was_served, id), mail);
            }
        }
        due.into_iter()
            .take(BATCH_MAX)
            .map(|((.., id), mail)| (id, mail))
            .collect()
    }

    pub(super) fn server_failed(&mut self, now_ms: u64) {
        self.server.fail(now_ms, SERVER_BACKOFF_MS_MAX);
    }

    /// Records an attempt at a message that was queued `age_ms` ago, and returns whether it was the last.
    pub(super) fn attempted(&mut self, id: &MailId, fault: Option<Fault>, age_ms: u64, now_ms: u64) -> bool {
        self.last_tenant = Some(id.tenant.clone());
        let earlier = self.deferred.remove(id);
        // Rule out a configuration error only if another message was accepted since this one last failed.
        let others_accepted = earlier
            .as_ref()
            .is_some_and(|earlier| self.accepted_ms > earlier.failed_ms);
        match fault {
            None => (self.server, self.accepted_ms) = (Backoff::default(), now_ms),
            Some(Fault::Unexplained) if others_accepted || age_ms > UNEXPLAINED_REJECTION_MS_MAX => {}
            Some(Fault::Recipient) => {}
            Some(Fault::Unclear | Fault::Message) if age_ms > AMBIGUOUS_REJECTION_MS_MAX && others_accepted => {}
            Some(fault) => {
                if fault == Fault::Server {
                    self.server_failed(now_ms);
                }
                let mut backoff = earlier.unwrap_or_default();
                backoff.is_unexplained = fault == Fault::Unexplained;
                if backoff.is_unexplained {
                    backoff.delay_ms = MESSAGE_BACKOFF_MS_MAX;
                }
                backoff.fail(now_ms, MESSAGE_BACKOFF_MS_MAX);
                self.deferred.insert(id.clone(), backoff);
                return false;
            }
        }
        self.done.insert(id.clone());
        true
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::Cursor;

    use super::*;

    fn id(tenant: &str, index: u64) -> MailId {
        MailId {
            tenant: tenant.parse().unwrap(),
            cursor: Cursor { index, sub: 0 },
        }
    }

    #[test]
    fn a_backlog_does_not_delay_another_tenant() {
        let outbox = Vec::from_iter((0..100).map(|index| id("blue", index)).chain([id("red", 100)]));
        let batch = Schedule::default().next(outbox.iter().map(|id| (id, ())), 0);
        assert_eq!(
            (batch.len(), batch[0].0, batch[1].0),
            (BATCH_MAX, &outbox[0], &outbox[100])
        );
    }

    #[test]
    fn an_unexplained_rejection_is_retried_rarely_and_only_until_other_messages_pass() {
        let (mut schedule, unknown) = (Schedule::default(), id("blue", 1));
        let is_due = |schedule: &Schedule, now_ms| !schedule.next([(&unknown, ())].into_iter(), now_ms).is_empty();
        assert!(schedule.attempted(&id("red", 1), None, 0, 1));
        assert!(!schedule.attempted(&unknown, Some(Fault::Unexplained), 0, 1));
        assert_eq!(
            [60_000, MESSAGE_BACKOFF_MS_MAX + 1].map(|now_ms| is_due(&schedule, now_ms)),
            [false, true]
        );
        assert!(schedule.attempted(&id("red", 2), None, 0, 2));
        assert!(is_due(&schedule, 3) && schedule.attempted(&unknown, Some(Fault::Unexplained), 0, 3));
        let old = UNEXPLAINED_REJECTION_MS_MAX + 1;
        assert!(Schedule::default().attempted(&unknown, Some(Fault::Unexplained), old, 1));
    }

    #[test]
    fn an_unclear_rejection_is_final_only_after_days_and_while_other_messages_pass() {
        let (mut schedule, rejected, old) = (Schedule::default(), id("blue", 1), AMBIGUOUS_REJECTION_MS_MAX + 1);
        assert!(!schedule.attempted(&rejected, Some(Fault::Unclear), old, 1));
        assert!(!schedule.attempted(&rejected, Some(Fault::Unclear), old, 2));
        for (now_ms, fault, age_ms, is_last) in [
            (10, Fault::Unclear, 0, false),
            (20, Fault::Server, old, false),
            (30, Fault::Unclear, old, true),
        ] {
            assert!(schedule.attempted(&id("red", now_ms), None, 0, now_ms));
            assert_eq!(schedule.attempted(&rejected, Some(fault), age_ms, now_ms), is_last);
        }
    }
}
