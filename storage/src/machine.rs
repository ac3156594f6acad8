//! The replicated state machine: a pure function from the committed log to the state and its events.
//!
//! The same entries must produce the same state, events and responses on every replica and in every future build.
//! Nothing here may depend on clocks, randomness, I/O or hash map order.

pub mod array;
mod auto_top_up;
pub mod billing;
pub mod calendar;
mod check;
mod checkpoints;
mod claim;
mod clock;
mod commitment;
mod cpu_only;
mod customer;
mod decide;
mod disk_wait;
pub mod download;
mod draft;
mod encode;
mod evolve;
mod failover;
mod fields;
mod fleet;
pub mod gate;
mod guarantee;
mod hash;
pub mod invariant;
mod job;
mod launch;
pub mod map;
pub mod meter;
mod node_lease;
pub mod owner;
mod paths;
mod precedence;
pub mod queue;
pub mod quota;
mod replicas;
mod restore;
pub mod service;
mod share;
mod ssh;
pub mod state;
pub mod subscribed;
pub mod tenancy;
mod token;
mod topology;
pub mod view;
pub mod volume;
mod voters;

use std::sync::Arc;

#[doc(hidden)]
pub use decide::LEASE_FIELDS;
use draft::Draft;
pub use encode::DecodeError;
use holdfast_proto::command::Envelope;
use holdfast_proto::event::{Event, EventRecord, RequestKey};
use holdfast_proto::id::LeaseId;
use holdfast_proto::limits::{REQUEST_AHEAD_MS_MAX, REQUEST_MEMORY_MS};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version;
#[doc(hidden)]
pub use job::{HostNeeds, Unfit};
pub use precedence::Precedence;
pub use state::State;
use state::{RequestName, RequestOutcome};

/// The highest cluster version ([`state::ClusterState::level`]) that this build supports. A replica that reaches a
/// higher one must stop, or it would diverge.
pub const LEVEL_MAX: u32 = version::LATEST;

/// A replica's state machine.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    state: State,
}

/// The result of applying one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyOutcome {
    /// Index of the entry that decided the command. For a retried request, this is the original entry. It is also the
    /// ID of any lease that the command created.
    pub index: u64,
    /// The response to the client.
    pub outcome: Result<Vec<Event>, Rejection>,
    /// Records for the event log: [`Event::SilenceEnded`] if this entry ends a quorum outage, then the command's events
    /// unless it is a retry.
    pub records: Vec<Arc<EventRecord>>,
}

impl ApplyOutcome {
    /// Whether an event belongs in the response to the client.
    #[must_use]
    pub fn is_response_event(event: &Event) -> bool {
        !matches!(event, Event::SilenceEnded { .. } | Event::RequestUnchanged { .. })
    }
}

impl Machine {
    /// Creates a state machine from an empty or restored state.
    #[must_use]
    pub fn new(state: State) -> Self {
        Self { state }
    }

    /// Returns the current state, which is cheap to clone.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Advances past an entry without a command: a leader's no-op or a membership change.
    ///
    /// # Panics
    /// When `index` is not after the last applied one: entries would be skipped or applied twice.
    pub fn skip(&mut self, index: u64) {
        assert!(index > self.state.applied.index, "entry {index} is already applied");
        self.state.applied.index = index;
    }

    /// Applies the command of the entry at `index`.
    ///
    /// # Panics
    /// When `index` is not after the last applied one. No command that can be decoded panics.
    pub fn apply(&mut self, index: u64, envelope: &Envelope) -> ApplyOutcome {
        let mut applied = self.apply_without_response(index, envelope);
        if let Ok(response) = &mut applied.outcome
            && response.is_empty()
        {
            let events = applied.records.iter().map(|record| &record.event);
            response.extend(events.filter(|event| ApplyOutcome::is_response_event(event)).cloned());
        }
        applied
    }

    /// Like [`Self::apply`], but returns new events only in `records`, without cloning them into `outcome`.
    ///
    /// # Panics
    /// As [`Self::apply`].
    pub fn apply_without_response(&mut self, index: u64, envelope: &Envelope) -> ApplyOutcome {
        self.skip(index);
        // Cluster time is monotonic, even if a new leader's clock is behind.
        let at = envelope
            .stamp
            .max(self.state.applied.stamp)
            .max(self.state.cluster.time_floor);
        let since = std::mem::replace(&mut self.state.applied.stamp, at);
        let outage = self.detect_quorum_outage(index, since, at);
        if let Some(id) = envelope.request {
            let name = RequestName::of(&envelope.principal, id);
            if let Some(cached) = self.state.requests.get(&name) {
                return self.replay_response(cached, outage);
            }
            if let Err(rejection) = self.check_dedup_window(name, at) {
                // Do not cache this rejection: an old request stays too old, and a future one has no usable expiry.
                return rejected(index, rejection, outage);
            }
        }
        self.decide(index, at, envelope, outage)
    }

    /// Emits [`Event::SilenceEnded`] if the time since the last entry implies a quorum outage. A leader with a quorum
    /// commits regularly while anything is metered.
    fn detect_quorum_outage(&mut self, index: u64, since: Timestamp, at: Timestamp) -> Vec<Arc<EventRecord>> {
        let state = &mut self.state;
        if !state.is_silence(since, at) {
            return Vec::new();
        }
        let mut draft = Draft::new(state, index, at, None, Vec::new());
        draft.emit(Event::SilenceEnded { since });
        draft.finish()
    }

    fn decide(
        &mut self,
        index: u64,
        at: Timestamp,
        envelope: &Envelope,
        outage: Vec<Arc<EventRecord>>,
    ) -> ApplyOutcome {
        let request = envelope.request.map(|id| RequestKey::new(&envelope.principal, id));
        let mut draft = Draft::new(&mut self.state, index, at, request, outage);
        if let Err(rejection) = decide::decide(&mut draft, envelope) {
            let outage = draft.abort();
            if request.is_none() {
                return rejected(index, rejection, outage);
            }
            let mut draft = Draft::new(&mut self.state, index, at, request, outage);
            draft.emit(Event::RequestRefused {
                rejection: rejection.clone(),
            });
            return rejected(index, rejection, draft.finish());
        }
        // Requests enter the deduplication table through events, so a no-op needs one too.
        if request.is_some() && draft.is_empty() && draft.level() >= version::SIGN_IN {
            let command = envelope.command.split().0.name().to_owned();
            draft.emit(Event::RequestUnchanged { command });
        }
        ApplyOutcome {
            index,
            outcome: Ok(Vec::new()),
            records: draft.finish(),
        }
    }

    /// Rebuilds the response to a retried request.
    fn replay_response(&self, cached: &RequestOutcome, outage: Vec<Arc<EventRecord>>) -> ApplyOutcome {
        let outcome = match &cached.refused {
            Some(rejection) => Err((**rejection).clone()),
            None => Ok(self.requested(cached.index)),
        };
        ApplyOutcome {
            index: cached.index,
            outcome,
            records: outage,
        }
    }

    /// Returns the `LeaseRequested` event of the entry at `index`, if that lease is still in the state. The entry's
    /// other events are only in the event log.
    fn requested(&self, index: u64) -> Vec<Event> {
        let lease = self.state.leases.get(&LeaseId::from_index(index));
        lease
            .map(|lease| Event::LeaseRequested(Box::new((*lease.requested).clone())))
            .into_iter()
            .collect()
    }

    /// Checks that a request's timestamp is within the deduplication window, so that a retry would be recognized.
    fn check_dedup_window(&self, RequestName { id, principal }: RequestName, at: Timestamp) -> Result<(), Rejection> {
        let floor_ms = self.state.requests_floor_ms(principal);
        let oldest = at.0.saturating_sub(REQUEST_MEMORY_MS).max(floor_ms);
        // Early eviction raises the floor, and also evicts requests exactly at the floor.
        let maybe_evicted = id.client_ms == oldest && oldest == floor_ms && oldest > 0;
        if id.client_ms < oldest || maybe_evicted {
            return Err(Rejection::RequestTooOld {
                memory: Span(REQUEST_MEMORY_MS),
            });
        }
        let ahead = Timestamp(id.client_ms).since(at);
        match ahead.0 > REQUEST_AHEAD_MS_MAX {
            true => Err(Rejection::RequestFromFuture { ahead }),
            false => Ok(()),
        }
    }
}

fn rejected(index: u64, rejection: Rejection, records: Vec<Arc<EventRecord>>) -> ApplyOutcome {
    ApplyOutcome {
        index,
        outcome: Err(rejection),
        records,
    }
}

/// Captures an immutable copy of the state for readers.
impl From<&Machine> for Arc<State> {
    fn from(machine: &Machine) -> Self {
        Self::new(machine.state.clone())
    }
}

released_names!(machine);
