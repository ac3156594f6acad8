//! The test oracle: collects observations from storage probes, clients and subscribers, and feeds them to the checkers.
//!
//! It reads each log entry's events once, from the first replica to apply it. It never modifies the system under test.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord, RequestKey};
use holdfast_proto::id::{Cursor, LeaseId, NodeId};
use holdfast_storage::machine::State;

use super::durability::StoreInspector;
use super::observe::{ObservedEntry, Probe};
use crate::check::registers::{CallOutcome, Register};
use crate::check::volumes::Access;
use crate::check::{Checkers, Decision, Observation, ReplicaProcess, Violation};
use crate::coverage::{Coverage, Situation};
use crate::disk::SimulatedDisk;
use crate::fault::FaultKind;
use crate::report::Counts;
#[doc(hidden)]
pub use crate::report::TimedEvent;
use crate::runtime::{self, Host};
use crate::trace::{Event as TraceEvent, Kind};

/// Read access to a replica's applied state.
pub trait ReplicaReader: Send + Sync + 'static {
    /// A digest of the replica's state.
    fn state_digest(&self) -> u64;

    /// Returns up to `limit` events strictly after a cursor.
    fn events_after(&self, after: Cursor, limit: usize) -> Vec<EventRecord>;
}

/// The results of checking a run.
pub struct Findings {
    /// Activity counters.
    pub counts: Counts,
    /// Invariant violations.
    pub violations: Vec<Violation>,
    /// Checks that were inconclusive.
    pub undecided: Vec<String>,
    /// The cluster situations in which each kind of fault was injected.
    pub coverage: Coverage,
    /// The trace events before the first violation. Empty if it was detected only later, or with a complete trace.
    pub recent: Vec<TraceEvent>,
    /// The 1-based number of the last trace event before the first violation.
    pub broke_after: Option<u64>,
    /// The state machine's events, if recorded.
    pub log: Vec<TimedEvent>,
}

/// A shared handle to a run's checkers, counters and coverage.
#[derive(Clone, Default)]
pub struct Judge {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    checkers: Checkers,
    counts: Counts,
    /// Register operations so far, which is also the ID of the next one.
    calls: u64,
    /// The time in nanoseconds and the trace length at which each register operation returned.
    responses: Vec<(u64, u64)>,
    readers: BTreeMap<ReplicaProcess, Arc<dyn ReplicaReader>>,
    stores: StoreInspector,
    /// The highest index that any replica has applied.
    applied_index: u64,
    leaders: Vec<(u64, NodeId)>,
    /// Terms whose leader took over from a draining node.
    handovers: BTreeSet<u64>,
    /// Replicas with injected data loss, and whether it has been detected.
    data_losses: BTreeMap<NodeId, bool>,
    at_first_violation: Vec<TraceEvent>,
    /// The trace length at the first violation.
    broke_after: Option<u64>,
    coverage: Coverage,
    /// `None` unless log events are being recorded.
    log: Option<Vec<TimedEvent>>,
}

/// An upper bound on the events of one entry. A gang of 1,000 ranks emits fewer.
const EVENTS_PER_ENTRY_MAX: usize = 16_384;

impl Judge {
    /// Creates a judge that also records the state machine's events.
    pub fn keeping_log() -> Self {
        let judge = Self::default();
        judge.inner().log = Some(Vec::new());
        judge
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a replica process whose applied state is to be checked.
    pub fn register_replica(&self, by: ReplicaProcess, reader: Arc<dyn ReplicaReader>) {
        self.inner().readers.insert(by, reader);
    }

    /// Registers a node's disk for checkpoint durability checks.
    pub fn register_disk(&self, node: NodeId, disk: SimulatedDisk) {
        self.inner().stores.add(node, disk);
    }

    /// Passes an observation to the checkers.
    pub fn observe(&self, observation: &Observation) {
        self.inner().observe(observation);
    }

    /// Reports an access to a volume's files.
    pub(super) fn accessed(&self, node: NodeId, volume: LeaseId, access: Access) {
        let mut inner = self.inner();
        inner.checkers.check(|checker| checker.accessed(node, volume, access));
        inner.capture_violation_trace();
    }

    pub(super) fn froze(&self, node: NodeId, run: RunKey) {
        self.inner().checkers.check(|checker| checker.froze(node, run));
    }

    /// Records the invocation of a register read or write, and returns the call's ID.
    pub fn called(&self, register: Register, write: Option<u64>) -> u64 {
        let mut inner = self.inner();
        let (call, at_ns) = (inner.calls, runtime::elapsed_ns());
        inner.calls += 1;
        inner.observe(&Observation::Called {
            call,
            at_ns,
            register,
            write,
        });
        call
    }

    /// Records the response to a call. A call that never returns may still take effect.
    pub fn returned(&self, call: u64, ended: CallOutcome) {
        let mut inner = self.inner();
        inner.counts.reads += u64::from(matches!(ended, CallOutcome::Read(_)));
        let at_ns = runtime::elapsed_ns();
        inner.responses.push((at_ns, runtime::events()));
        inner.observe(&Observation::Returned { call, at_ns, ended });
    }

    /// Records a violation detected outside the checkers.
    pub fn violate(&self, checker: &'static str, text: String) {
        let mut inner = self.inner();
        inner.checkers.violate(checker, text);
        inner.capture_violation_trace();
    }

    /// Records injected data loss on a replica, which the cluster is expected to detect.
    pub fn expect_data_loss(&self, replica: NodeId) {
        let mut inner = self.inner();
        inner.data_losses.insert(replica, false);
        inner.observe(&Observation::DiskLost { node: replica });
    }

    /// Whether data loss was injected on a replica.
    pub fn expects_data_loss(&self, replica: NodeId) -> bool {
        self.inner().data_losses.contains_key(&replica)
    }

    /// Records that a replica lost acknowledged writes. This is a violation unless the loss was injected.
    pub fn record_data_loss(&self, replica: NodeId, how: &str) {
        if let Some(found) = self.inner().data_losses.get_mut(&replica) {
            *found = true;
            return;
        }
        self.violate("promises", format!("{replica} lost acknowledged writes: {how}"));
    }

    /// Whether a replica's injected data loss has been detected.
    pub fn detected_data_loss(&self, replica: NodeId) -> bool {
        self.inner().data_losses.get(&replica).copied().unwrap_or(false)
    }

    /// Updates the counters.
    pub fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.inner().counts);
    }

    /// Records that a replica considers itself leader in `term`.
    pub fn leads(&self, term: u64, leader: NodeId) {
        let mut inner = self.inner();
        if inner.leaders.contains(&(term, leader)) {
            return;
        }
        runtime::note(Host(leader.0), Kind::Lead, [term, 0, 0]);
        inner.counts.leader_changes += u64::from(!inner.leaders.is_empty());
        inner.leaders.push((term, leader));
    }

    /// Records whether the leader before `term` had to hand over, given the new leader's state.
    pub(crate) fn note_handover(&self, term: u64, state: &State) {
        let mut inner = self.inner();
        let previous = inner.leaders.iter().rfind(|(earlier, _)| *earlier < term);
        if previous.is_some_and(|(_, leader)| state.is_departing(*leader)) {
            inner.handovers.insert(term);
        }
    }

    /// Returns the number of leader changes that no drain asked for.
    pub(crate) fn elections(&self) -> u64 {
        let inner = self.inner();
        inner.counts.leader_changes - inner.handovers.len() as u64
    }

    /// Returns the highest index that any replica has applied.
    pub fn applied_index(&self) -> u64 {
        self.inner().applied_index
    }

    /// Returns the number of violations so far.
    pub fn violations(&self) -> usize {
        self.inner().checkers.violations().len()
    }

    /// Records the situations in which a fault was injected.
    pub fn record_coverage(&self, fault: FaultKind, situations: &[Situation]) {
        self.inner().coverage.note(fault, situations);
    }

    /// The counts so far.
    pub fn counts(&self) -> Counts {
        self.inner().counts
    }

    /// Runs the final checks and returns the results.
    pub fn finish(&self) -> Findings {
        let mut inner = self.inner();
        // A run that was aborted by a violation would fail the final checks spuriously.
        if inner.checkers.violations().is_empty() {
            let broke_ns = inner.checkers.finish();
            inner.broke_after = inner.event_at(broke_ns);
        }
        inner.capture_violation_trace();
        let mut counts = inner.counts;
        counts.observations = inner.checkers.observations();
        Findings {
            counts,
            violations: inner.checkers.violations().to_vec(),
            undecided: inner.checkers.undecided(),
            coverage: inner.coverage.clone(),
            recent: std::mem::take(&mut inner.at_first_violation),
            broke_after: inner.broke_after,
            log: inner.log.take().unwrap_or_default(),
        }
    }
}

impl Inner {
    fn observe(&mut self, observation: &Observation) {
        match observation {
            Observation::Executes { executes: true, .. } => self.counts.starts += 1,
            Observation::Skipped { .. } => self.counts.skips += 1,
            Observation::Began { found: Some(_), .. } => self.counts.resumed += 1,
            _ => {}
        }
        self.checkers.observe(observation);
        self.capture_violation_trace();
    }

    /// Captures the recent trace events at the first violation, before later ones displace them.
    fn capture_violation_trace(&mut self) {
        if self.broke_after.is_none() && !self.checkers.violations().is_empty() {
            if self.log.is_none() {
                self.at_first_violation = runtime::recent_events();
            }
            self.broke_after = Some(runtime::events());
        }
    }

    /// Returns the trace length at the response with the given timestamp.
    fn event_at(&self, returned_ns: Option<u64>) -> Option<u64> {
        let mut responses = self.responses.iter();
        responses
            .find(|(at_ns, _)| Some(*at_ns) == returned_ns)
            .map(|(_, events)| *events)
    }

    /// Reports an entry as committed (`Decided`) when the first replica applies it.
    fn record_first_apply(&mut self, reader: &dyn ReplicaReader, entry: &ObservedEntry) {
        let index = entry.place.index;
        let after = Cursor {
            index: self.applied_index,
            sub: u32::MAX,
        };
        let events: Vec<EventRecord> = reader
            .events_after(after, EVENTS_PER_ENTRY_MAX)
            .into_iter()
            .take_while(|record| record.cursor.index <= index)
            .collect();
        let envelope = entry.proposal.as_ref().and_then(|proposal| proposal.envelope().ok());
        let from_envelope = envelope.as_ref().and_then(|envelope| {
            envelope
                .request
                .map(|request| RequestKey::new(&envelope.principal, request))
        });
        let from_events = events.iter().find_map(|record| record.request);
        let decision = Decision::of(&events);
        for record in &events {
            if let Some((lease, phase)) = phase(record) {
                runtime::note(Host::WORLD, Kind::Lease, [lease, phase, 0]);
            }
            self.counts.losses += u64::from(matches!(record.event, Event::NodeLost { .. }));
            self.counts.freezes += u64::from(matches!(record.event, Event::LeaseFrozen { .. }));
            self.counts.saved += u64::from(matches!(record.event, Event::CheckpointCommitted { .. }));
            self.counts.moves += u64::from(matches!(record.event, Event::LeaseMigrating { .. }));
        }
        if let Some(log) = &mut self.log {
            let at_ns = runtime::elapsed_ns();
            log.extend(events.iter().map(|record| (at_ns, record.clone())));
        }
        self.counts.commands += u64::from(envelope.is_some());
        self.counts.effects += u64::from(decision == Decision::Effect);
        self.applied_index = index;
        let request = from_envelope.or(from_events);
        let stored = self.stores.inspect(&events);
        self.observe(&Observation::Decided {
            index,
            request,
            decision,
            events: events.into(),
        });
        stored.iter().for_each(|stored| self.observe(stored));
    }
}

/// Returns the lease index and the index into `LEASE_PHASES`, if the event starts a lease phase.
fn phase(record: &EventRecord) -> Option<(u64, u64)> {
    Some(match &record.event {
        Event::LeaseRequested(_) => (record.cursor.index, 0),
        Event::PlacementCommitted { lease, .. } => (lease.index, 1),
        Event::LeaseActivated { lease, .. } | Event::LeaseThawed { lease, .. } => (lease.index, 2),
        Event::LeaseFrozen { lease, .. } => (lease.index, 3),
        Event::LeaseEnded { lease, .. } => (lease.index, 4),
        _ => return None,
    })
}

impl Probe for Judge {
    fn appended(&self, by: ReplicaProcess, entries: &[ObservedEntry]) {
        let mut inner = self.inner();
        for ObservedEntry { place, content, .. } in entries {
            inner.observe(&Observation::Appended {
                by,
                place: *place,
                content: *content,
            });
        }
    }

    fn applied(&self, by: ReplicaProcess, entries: &[ObservedEntry]) {
        let mut inner = self.inner();
        let Some(reader) = inner.readers.get(&by).cloned() else {
            return;
        };
        let last = entries.len().saturating_sub(1);
        for (at, entry) in entries.iter().enumerate() {
            let (place, content) = (entry.place, entry.content);
            let state = (at == last).then(|| reader.state_digest());
            runtime::note(
                Host(by.replica.0),
                Kind::Apply,
                [place.index, content, state.unwrap_or(0)],
            );
            inner.observe(&Observation::Applied {
                by,
                place,
                content,
                state,
            });
            if place.index > inner.applied_index {
                inner.record_first_apply(&*reader, entry);
            }
        }
    }

    fn installed(&self, by: ReplicaProcess) {
        let mut inner = self.inner();
        inner.counts.snapshots_installed += 1;
        drop(inner);
        // `life` is the number of restarts before this process.
        runtime::note(Host(by.replica.0), Kind::Note, [1, u64::from(by.life), 0]);
    }
}

released_names!(world::judge);
