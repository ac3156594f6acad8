//! A simulation's trace: a running hash of all events, and a buffer of the most recent ones.
//!
//! Everything that could differ between two runs must be recorded here (polls, timers, messages, writes, fsyncs and
//! faults), so that equal hashes imply equal runs. Most events are never read, so they are stored as integers and
//! formatted on demand.

use std::collections::VecDeque;
use std::fmt;

use crate::random::mix;

/// The number of events retained for a failure report.
pub const RECENT_EVENTS: usize = 200;

/// The type of an event. Its discriminant is hashed. Each variant lists its [`Event::words`] after the colon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u64)]
pub enum Kind {
    /// A task was polled: task.
    Poll = 1,
    /// A timer fired: local deadline.
    Timer = 2,
    /// A host was killed: number of tasks dropped.
    Kill = 3,
    /// A host was paused: end of the pause.
    Pause = 4,
    /// A host's clock changed its rate: parts per million.
    Rate = 5,
    /// A message was sent: receiver, serial, digest.
    Send = 6,
    /// A message arrived: sender, serial, digest.
    Deliver = 7,
    /// A message was dropped by packet loss or a partition: receiver, serial, reason.
    Drop = 8,
    /// Bytes were written: file, offset, digest.
    Write = 9,
    /// A file was synced: file, bytes made durable.
    Sync = 10,
    /// A disk lost unsynced writes: operations, bytes.
    Lose = 11,
    /// A client request finished: request ID, outcome, log index.
    Operation = 12,
    /// A replica applied an entry: index, entry digest, state hash.
    Apply = 13,
    /// A fault was injected: its index in the plan.
    Fault = 14,
    /// A replica became leader: term.
    Lead = 15,
    /// Any other data to include in the hash: label, value.
    Note = 16,
    /// A lease entered a phase: lease, index into [`LEASE_PHASES`].
    Lease = 17,
    /// A workload started or stopped executing: lease, epoch and attempt, 1 if executing.
    Execute = 18,
}

/// Names of the lease phases in [`Kind::Lease`] events.
pub const LEASE_PHASES: [&str; 5] = ["waits", "placed", "runs", "frozen", "ended"];

/// One event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// Virtual time, in nanoseconds.
    pub at_ns: u64,
    /// The host concerned; 0 is the simulation itself.
    pub host: u64,
    /// The event type.
    pub kind: Kind,
    /// The payload, whose meaning depends on [`Kind`].
    pub words: [u64; 3],
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, third] = self.words;
        let (millis, nanos) = (self.at_ns / 1_000_000, self.at_ns % 1_000_000);
        write!(
            out,
            "{millis:>8}.{nanos:06} host {:<4x} {:?} {first:x} {second:x} {third:x}",
            self.host, self.kind
        )
    }
}

/// A running hash over events.
#[derive(Debug, Clone)]
pub struct Trace {
    hash: u64,
    events: u64,
    recent: VecDeque<Event>,
    capacity: usize,
}

impl Default for Trace {
    fn default() -> Self {
        Self {
            hash: 0,
            events: 0,
            recent: VecDeque::new(),
            capacity: RECENT_EVENTS,
        }
    }
}

impl Trace {
    /// A trace that keeps every event, to find the first one in which two runs differ.
    pub fn complete() -> Self {
        Self {
            capacity: usize::MAX,
            ..Self::default()
        }
    }

    /// Records an event.
    pub fn note(&mut self, event: Event) {
        let Event {
            at_ns,
            host,
            kind,
            words,
        } = event;
        for word in [at_ns, host, kind as u64, words[0], words[1], words[2]] {
            self.hash = mix(self.hash.rotate_left(5) ^ word);
        }
        self.events += 1;
        // Polls would crowd out the useful events, so only a complete trace retains them.
        if kind == Kind::Poll && self.capacity != usize::MAX {
            return;
        }
        if self.recent.len() >= self.capacity {
            self.recent.pop_front();
        }
        self.recent.push_back(event);
    }

    /// Returns the hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the number of recorded events.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// The last events, oldest first.
    pub fn recent(&self) -> impl ExactSizeIterator<Item = &Event> {
        self.recent.iter()
    }
}

/// Returns a portable, non-cryptographic hash of `bytes`.
pub fn digest(bytes: &[u8]) -> u64 {
    let mut hash = bytes.len() as u64;
    let (words, rest) = bytes.as_chunks();
    for word in words {
        hash = mix(hash.rotate_left(5) ^ u64::from_le_bytes(*word));
    }
    rest.iter()
        .fold(hash, |hash, byte| mix(hash.rotate_left(5) ^ u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(host: u64, first: u64) -> Event {
        Event {
            at_ns: 5,
            host,
            kind: Kind::Note,
            words: [first, 0, 0],
        }
    }

    fn hash_of(events: &[Event]) -> u64 {
        let mut trace = Trace::default();
        events.iter().for_each(|event| trace.note(*event));
        trace.hash()
    }

    #[test]
    fn hash_covers_order_host_and_payload() {
        let base = hash_of(&[event(1, 1), event(1, 2)]);
        assert_eq!(base, hash_of(&[event(1, 1), event(1, 2)]));
        assert_ne!(base, hash_of(&[event(1, 2), event(1, 1)]));
        assert_ne!(base, hash_of(&[event(2, 1), event(1, 2)]));
        assert_ne!(base, hash_of(&[event(1, 1)]));
    }

    #[test]
    fn only_the_last_events_are_kept() {
        let mut trace = Trace::default();
        (0..1_000).for_each(|n| trace.note(event(1, n)));
        assert_eq!(trace.recent().len(), RECENT_EVENTS);
        assert_eq!(trace.recent().last().map(|event| event.words[0]), Some(999));
        assert_eq!(trace.events(), 1_000);
    }

    #[test]
    fn digest_covers_every_byte() {
        let bytes: Vec<u8> = (0..21).collect();
        for at in 0..bytes.len() {
            let mut other = bytes.clone();
            other[at] ^= 1;
            assert_ne!(digest(&bytes), digest(&other), "byte {at}");
        }
        assert_ne!(digest(&[0]), digest(&[0, 0]));
    }
}
