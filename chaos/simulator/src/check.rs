//! Invariant checkers.
//!
//! The simulation feeds each [`Observation`] to every checker as it happens. Checkers keep their own models and never
//! inspect a replica, whose state may be wrong. Test each checker against an invalid history to show that it can fail.

pub mod acknowledged;
pub mod agreement;
pub mod attempts;
pub(crate) mod books;
pub mod checkpoints;
mod commitments;
pub mod content;
pub mod delivery;
pub mod exclusion;
pub mod expiry;
pub(crate) mod floor;
pub mod grants;
pub mod ledger;
pub mod linearize;
pub mod liveness;
pub(crate) mod money;
pub mod occupancy;
mod reclaims;
pub mod registers;
pub mod renewals;
mod shards;
pub mod stream;
mod sweeps;
mod time;
pub mod volumes;

use std::fmt;
use std::sync::Arc;

use holdfast_executor::assignment::RunKey;
use holdfast_proto::event::{Event, EventRecord, RequestKey};
use holdfast_proto::id::{Cursor, Digest, Generation, LeaseId, NodeId};
use holdfast_storage::machine::ApplyOutcome;

use self::registers::{CallOutcome, Register};

/// One process of a replica. Every restart creates a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaProcess {
    /// The replica.
    pub replica: NodeId,
    /// Number of restarts before this process.
    pub life: u32,
}

impl fmt::Display for ReplicaProcess {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} (restart {})", self.replica, self.life)
    }
}

/// A Raft log ID. It includes the leader because openraft allows successive leaders within one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// Term in which the entry was created.
    pub term: u64,
    /// The leader that created it.
    pub leader: NodeId,
    /// Log index.
    pub index: u64,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "index {} of {} in term {}", self.index, self.leader, self.term)
    }
}

/// The final outcome of a request, as seen by its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// Acknowledged at this log index.
    Acknowledged(u64),
    /// Definitively rejected.
    Refused,
    /// The command may or may not have taken effect.
    Unknown,
}

/// The result of applying a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The command changed the state.
    Effect,
    /// The command was rejected, and the rejection was recorded.
    Refused,
    /// The entry was a no-op, a duplicate request, or not a command.
    Nothing,
}

impl Decision {
    /// Classifies an entry by its events.
    #[must_use]
    pub fn of(events: &[EventRecord]) -> Self {
        let mut results = events
            .iter()
            .filter(|record| ApplyOutcome::is_response_event(&record.event));
        match results.next().map(|record| &record.event) {
            None => Self::Nothing,
            Some(Event::RequestRefused { .. }) => Self::Refused,
            Some(_) => Self::Effect,
        }
    }
}

/// An input to the checkers.
#[derive(Debug, Clone)]
pub enum Observation {
    /// A leader or follower appended an entry to its log.
    Appended {
        /// The replica.
        by: ReplicaProcess,
        /// The entry's log ID.
        place: LogPosition,
        /// Digest of the entry.
        content: u64,
    },
    /// A replica applied an entry.
    Applied {
        /// The replica.
        by: ReplicaProcess,
        /// The entry's log ID.
        place: LogPosition,
        /// Digest of the entry.
        content: u64,
        /// Digest of the resulting state. `None` in the middle of a batch.
        state: Option<u64>,
    },
    /// An entry was committed. Reported once per index, in order.
    Decided {
        /// The index.
        index: u64,
        /// The client request, if any.
        request: Option<RequestKey>,
        /// The result of applying the entry.
        decision: Decision,
        /// The events that it emitted.
        events: Arc<[EventRecord]>,
    },
    /// A client completed or abandoned a request.
    Answered {
        /// The request.
        request: RequestKey,
        /// The outcome that the client saw.
        knowledge: RequestOutcome,
    },
    /// A subscriber received an event.
    Received {
        /// The subscriber.
        subscriber: u64,
        /// The replica that served it.
        from: NodeId,
        /// Position of the event.
        cursor: Cursor,
        /// Digest of the event.
        content: u64,
    },
    /// A subscriber skipped events that no replica has any more.
    Skipped {
        /// The subscriber.
        subscriber: u64,
        /// The last missing position.
        through: Cursor,
    },
    /// An attempt's processes started or stopped executing: at launch, exit, freeze or thaw.
    Executes {
        /// The node.
        node: NodeId,
        /// The attempt.
        run: RunKey,
        /// Whether they execute from now on.
        executes: bool,
        /// The lease's isolation policy is `keep`: it runs on after its node lease expires, so duplicates are allowed.
        keeps: bool,
        /// True UTC time.
        at_ms: u64,
    },
    /// The leader renewed another node's node lease.
    Renewed {
        /// The requesting node.
        node: NodeId,
        /// The renewed generation.
        generation: Generation,
        /// The commit index when the request arrived.
        decided: u64,
    },
    /// A VM was suspended along with its clocks. From now on its workloads may have duplicates, as with `keeps`.
    Suspended {
        /// Its node.
        node: NodeId,
    },
    /// A store's fencing gate accepted a write.
    Took {
        /// The attempt that wrote.
        run: RunKey,
    },
    /// A rank started and looked for a checkpoint to resume from.
    Began {
        /// The attempt.
        run: RunKey,
        /// The rank.
        rank: u32,
        /// Step and manifest digest of the checkpoint, if it found one.
        found: Option<(u64, Digest)>,
    },
    /// A starting rank has read every shard of the step that it was given.
    Restored {
        /// The attempt.
        run: RunKey,
        /// The step, if there is one.
        step: Option<u64>,
        /// Ranks whose shards are absent or wrong.
        missing: Vec<u32>,
    },
    /// A store's disk was inspected for a checkpoint that the log lists it as holding.
    Shelved {
        /// The store's node.
        node: NodeId,
        /// The lease.
        lease: LeaseId,
        /// The step.
        step: u64,
        /// The checkpoint is complete, durable and matches its manifest.
        is_whole: bool,
    },
    /// A node's disk was lost or rolled back.
    DiskLost {
        /// The node.
        node: NodeId,
    },
    /// The run is over: all faults are healed and all leases released.
    GivenBack,
    /// A client or node invoked a register read or write.
    Called {
        /// Unique call ID.
        call: u64,
        /// True time of the invocation.
        at_ns: u64,
        /// The register.
        register: Register,
        /// The value to write, or `None` for a read.
        write: Option<u64>,
    },
    /// A register call returned.
    Returned {
        /// The call ID.
        call: u64,
        /// True time of the response.
        at_ns: u64,
        /// The outcome.
        ended: CallOutcome,
    },
}

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, thiserror::Error)]
#[error("{checker}: {text}")]
pub struct Violation {
    /// The checker that fired.
    pub checker: &'static str,
    /// Description of the violation.
    pub text: String,
}

/// Checks one invariant.
pub trait Checker {
    /// Names the checker in reports.
    fn name(&self) -> &'static str;

    /// Checks an observation.
    ///
    /// # Errors
    /// A description of the violation.
    fn observe(&mut self, observation: &Observation) -> Result<(), String>;

    /// A node has used a volume's files.
    #[doc(hidden)]
    fn accessed(&mut self, _node: NodeId, _volume: LeaseId, _access: volumes::Access) -> Result<(), String> {
        Ok(())
    }

    /// A rank has stopped executing because it is frozen, and not because it has ended.
    #[doc(hidden)]
    fn froze(&mut self, _node: NodeId, _run: RunKey) -> Result<(), String> {
        Ok(())
    }

    /// Runs final checks, such as liveness, after the cluster has healed.
    ///
    /// # Errors
    /// A description of the violation.
    fn finish(&mut self) -> Result<(), String> {
        Ok(())
    }

    /// Returns the time of the violation reported by [`Self::finish`], if it preceded the end of the run.
    fn broke_ns(&self) -> Option<u64> {
        None
    }

    /// Returns the inconclusive checks. Valid after [`Self::finish`].
    fn undecided(&self) -> &[String] {
        &[]
    }
}

/// The checkers of one run and the violations that they found.
pub struct Checkers {
    checkers: Vec<Box<dyn Checker + Send>>,
    violations: Vec<Violation>,
    observations: u64,
}

impl Default for Checkers {
    fn default() -> Self {
        Self::of(vec![
            Box::new(agreement::Agreement::default()),
            Box::new(content::LogMatching::default()),
            Box::new(acknowledged::Acknowledgements::default()),
            Box::new(occupancy::Occupancy::default()),
            Box::new(stream::Streams::default()),
            Box::new(registers::Registers::default()),
            Box::new(exclusion::MutualExclusion::default()),
            Box::new(expiry::LeaseExpiry::default()),
            Box::new(ledger::Ledger::default()),
            Box::new(money::Money::default()),
            Box::new(commitments::Commitments::default()),
            Box::new(floor::Floor::default()),
            Box::new(time::Time::default()),
            Box::new(grants::Grants::default()),
            Box::new(reclaims::Reclaims::default()),
            Box::new(sweeps::Sweeps::default()),
            Box::new(liveness::LeaseLiveness::default()),
            Box::new(checkpoints::CheckpointDurability::default()),
            Box::new(shards::Shards::default()),
            Box::new(volumes::Volumes::default()),
            Box::new(renewals::Renewals::default()),
        ])
    }
}

impl Checkers {
    /// Creates a set with only the given checkers.
    pub fn of(checkers: Vec<Box<dyn Checker + Send>>) -> Self {
        Self {
            checkers,
            violations: Vec::new(),
            observations: 0,
        }
    }

    /// Passes an observation to every checker.
    pub fn observe(&mut self, observation: &Observation) {
        self.check(|checker| checker.observe(observation));
    }

    pub(crate) fn check(&mut self, check: impl Fn(&mut dyn Checker) -> Result<(), String>) {
        self.observations += 1;
        for checker in &mut self.checkers {
            if let Err(text) = check(&mut **checker) {
                self.violations.push(Violation {
                    checker: checker.name(),
                    text,
                });
            }
        }
    }

    /// Records a violation found outside the checkers, such as a panic or a replica that fails to start.
    pub fn violate(&mut self, checker: &'static str, text: String) {
        self.violations.push(Violation { checker, text });
    }

    /// Runs the final checks. Returns the time of the earliest violation that they find, if known.
    pub fn finish(&mut self) -> Option<u64> {
        let mut broke_ns = None;
        for checker in &mut self.checkers {
            if let Err(text) = checker.finish() {
                broke_ns = broke_ns.into_iter().chain(checker.broke_ns()).min();
                self.violations.push(Violation {
                    checker: checker.name(),
                    text,
                });
            }
        }
        broke_ns
    }

    /// Returns the inconclusive checks, each prefixed with its checker's name.
    pub fn undecided(&self) -> Vec<String> {
        let prefixed_undecided = |checker: &dyn Checker| {
            let name = checker.name();
            let prefixed = |text: &String| format!("{name}: {text}");
            checker.undecided().iter().map(prefixed).collect::<Vec<_>>()
        };
        self.checkers
            .iter()
            .flat_map(|checker| prefixed_undecided(&**checker))
            .collect()
    }

    /// Returns the violations in order of detection.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Returns the number of observations checked.
    pub fn observations(&self) -> u64 {
        self.observations
    }
}

released_names!(check);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_names_its_checker_and_checking_continues() {
        let mut checkers = Checkers::default();
        let by = ReplicaProcess {
            replica: NodeId(1),
            life: 0,
        };
        for content in [7, 8, 9] {
            let place = LogPosition {
                term: 1,
                leader: NodeId(1),
                index: 1,
            };
            checkers.observe(&Observation::Appended { by, place, content });
        }
        checkers.finish();
        assert_eq!(checkers.observations(), 3);
        assert_eq!(checkers.violations().len(), 2);
        assert_eq!(checkers.violations()[0].checker, "one-content");
    }
}
