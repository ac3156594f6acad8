//! The result of a simulation run: its verdict, violations, fault plan and replay command.
//!
//! A run with too little traffic or too few faults proves nothing, so it is void rather than passed.

use std::fmt;

use holdfast_proto::event::EventRecord;
use serde::{Serialize, Serializer};

use crate::check::Violation;
use crate::coverage::Coverage;
use crate::fault::Plan;
use crate::net::Traffic;
use crate::trace::{Event, Kind, RECENT_EVENTS};

/// A log event and the time at which a replica first applied it, in nanoseconds since the run began.
pub type TimedEvent = (u64, EventRecord);

/// A run with fewer committed commands is void.
pub const COMMANDS_MIN: u64 = 200;
/// A run with fewer leader changes is void.
pub const LEADER_CHANGES_MIN: u64 = 2;
/// A run with fewer crashes that lost unsynced writes is void.
pub const LOSSY_CRASHES_MIN: u64 = 1;
/// A run with fewer workload starts is void.
pub const STARTS_MIN: u64 = 10;

/// Maximum violations to print. Later ones usually follow from the first.
const PRINTED_VIOLATIONS_MAX: usize = 5;

/// The outcome of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// All invariants held under sufficient load and faults.
    Pass,
    /// The run had too little load or too few faults to prove anything.
    Void,
    /// A checker exhausted its search budget.
    Undecided,
    /// An invariant was violated.
    Violation,
}

impl Verdict {
    /// Returns the process exit code. These codes are a stable interface.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Pass => 0,
            Self::Violation => 1,
            Self::Undecided => 2,
            Self::Void => 3,
        }
    }
}

/// Activity counters of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Committed commands.
    pub commands: u64,
    /// Commands that took effect.
    pub effects: u64,
    /// Leader changes, excluding the first election.
    pub leader_changes: u64,
    /// Process crashes, including power losses.
    pub crashes: u64,
    /// Power losses that dropped unsynced writes.
    pub lossy_crashes: u64,
    /// Injected faults.
    pub faults: u64,
    /// Acknowledged client requests.
    pub acknowledged: u64,
    /// Rejected client requests.
    pub refused: u64,
    /// Client requests with an unknown outcome.
    pub unknown: u64,
    /// Completed linearizable reads.
    pub reads: u64,
    /// Workload starts and thaws.
    pub starts: u64,
    /// Leases frozen because a node was unreachable.
    pub freezes: u64,
    /// Lease migrations.
    pub moves: u64,
    /// Committed checkpoints.
    pub saved: u64,
    /// Workloads that resumed from a checkpoint.
    pub resumed: u64,
    /// Times that a subscriber skipped events that no replica retained.
    pub skips: u64,
    /// Nodes that were declared lost.
    pub losses: u64,
    /// Raft snapshots installed from another replica.
    pub snapshots_installed: u64,
    /// Observations passed to the checkers.
    pub observations: u64,
}

impl Counts {
    /// Returns the first minimum that the run missed, if any.
    pub fn void_reason(&self) -> Option<String> {
        let minimums = [
            ("committed commands", self.commands, COMMANDS_MIN),
            ("leader changes", self.leader_changes, LEADER_CHANGES_MIN),
            (
                "crashes that lost unsynced writes",
                self.lossy_crashes,
                LOSSY_CRASHES_MIN,
            ),
            ("workload starts", self.starts, STARTS_MIN),
        ];
        let (what, got, wanted) = minimums.into_iter().find(|(_, got, wanted)| got < wanted)?;
        Some(format!("{got} {what}, at least {wanted} are needed"))
    }
}

/// The result of one run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The trace hash. Serialized as 16 hex digits, because many JSON parsers round large integers.
    #[serde(serialize_with = "hex")]
    pub trace: u64,
    /// The number of trace events.
    pub events: u64,
    /// Virtual time, in milliseconds.
    pub simulated_ms: u64,
    /// Activity counters.
    pub counts: Counts,
    /// Packet counters.
    pub traffic: Traffic,
    /// Invariant violations.
    pub violations: Vec<Violation>,
    /// Checks that were inconclusive.
    pub undecided: Vec<String>,
    /// The cluster situations in which each kind of fault was injected.
    pub coverage: Coverage,
    /// The fault plan.
    pub plan: Plan,
    /// The command that reproduces the run. A custom plan must be supplied separately.
    pub replay: String,
    /// The final state of each replica, one line each.
    pub replicas: Vec<String>,
    /// The 1-based number of the last event before the first violation, as `replay --until` takes it.
    pub broke_after: Option<u64>,
    /// All events of a complete trace. Otherwise, the last ones before the first violation or the end of the run.
    #[serde(skip)]
    pub recent: Vec<Event>,
    /// The state machine's events. Recorded only with a complete trace.
    #[serde(skip)]
    pub log: Vec<TimedEvent>,
}

fn hex<S: Serializer>(trace: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{trace:016x}"))
}

impl Report {
    /// Returns the most severe verdict that applies.
    pub fn verdict(&self) -> Verdict {
        if !self.violations.is_empty() {
            Verdict::Violation
        } else if !self.undecided.is_empty() {
            Verdict::Undecided
        } else if self.counts.void_reason().is_some() {
            Verdict::Void
        } else {
            Verdict::Pass
        }
    }

    /// Renders the retained trace events and log events in time order, one per line.
    pub fn history(&self) -> String {
        let mut log = self.log.iter().peekable();
        let mut text = String::new();
        for event in &self.recent {
            while let Some((at_ns, record)) = log.next_if(|(at_ns, _)| *at_ns < event.at_ns) {
                let (millis, nanos) = (at_ns / 1_000_000, at_ns % 1_000_000);
                text.push_str(&format!(
                    "{millis:>8}.{nanos:06} log {} {:?}\n",
                    record.cursor, record.event
                ));
            }
            text.push_str(&format!("{event}\n"));
        }
        text
    }

    /// Returns the retained events up to the first violation, or all of them if there is none.
    pub fn events_before_violation(&self) -> &[Event] {
        let has_all = self.recent.len() as u64 == self.events;
        self.upto(self.broke_after.filter(|_| has_all).unwrap_or(u64::MAX))
    }

    /// Returns the first `event` retained events.
    pub fn upto(&self, event: u64) -> &[Event] {
        let length = usize::try_from(event).unwrap_or(usize::MAX).min(self.recent.len());
        &self.recent[..length]
    }

    /// Renders a failure: violations, fault plan, replica states, recent events and commands to reproduce it.
    pub fn failure(&self) -> String {
        let mut text = String::new();
        for violation in self.violations.iter().take(PRINTED_VIOLATIONS_MAX) {
            text.push_str(&format!("violation: {violation}\n"));
        }
        if let Some(more @ 1..) = self.violations.len().checked_sub(PRINTED_VIOLATIONS_MAX) {
            text.push_str(&format!("violation: and {more} more, possibly caused by these\n"));
        }
        for undecided in &self.undecided {
            text.push_str(&format!("undecided: {undecided}\n"));
        }
        let plan = serde_json::to_string(&self.plan).unwrap_or_else(|error| error.to_string());
        text.push_str(&format!("plan: {plan}\nreplicas:\n"));
        for replica in &self.replicas {
            text.push_str(&format!("  {replica}\n"));
        }
        if !self.recent.is_empty() {
            let event = self
                .broke_after
                .map_or_else(String::new, |event| format!(", up to event {event}"));
            text.push_str(&format!("recent events{event}:\n"));
        }
        for event in recent_without_polls(self.events_before_violation()) {
            text.push_str(&format!("  {event}\n"));
        }
        if !self.violations.is_empty() {
            let file = self.replay.strip_prefix("holdfast-chaos replay ");
            let first = file.map_or("add --keep FILE to the next line, then ", |_| "");
            let file = file.unwrap_or("FILE");
            text.push_str(&format!("shrink: {first}holdfast-chaos shrink {file}\n"));
        }
        text.push_str(&format!("replay: {}\n", self.replay));
        text
    }
}

/// Returns the last [`RECENT_EVENTS`] events, excluding polls.
pub fn recent_without_polls(events: &[Event]) -> Vec<&Event> {
    let shown: Vec<&Event> = events.iter().filter(|event| event.kind != Kind::Poll).collect();
    shown[shown.len().saturating_sub(RECENT_EVENTS)..].to_vec()
}

impl fmt::Display for Report {
    /// Formats the summary line of `run`. Scripts parse its first two words.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            trace,
            seed,
            events,
            counts,
            ..
        } = self;
        write!(
            out,
            "trace {trace:016x} seed {seed} {:?}: {events} events, {} commands, {} leader changes, {} crashes of which \
             {} lossy, {} starts, {} nodes lost, {} acknowledged, {} rejected, {} unknown, {} reads, {}.{:03} s simulated",
            self.verdict(),
            counts.commands,
            counts.leader_changes,
            counts.crashes,
            counts.lossy_crashes,
            counts.starts,
            counts.losses,
            counts.acknowledged,
            counts.refused,
            counts.unknown,
            counts.reads,
            self.simulated_ms / 1_000,
            self.simulated_ms % 1_000
        )
    }
}

released_names!(report);

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn report() -> Report {
        Report {
            seed: 7,
            trace: 0xabc,
            events: 9,
            simulated_ms: 20_500,
            counts: Counts {
                commands: 200,
                leader_changes: 2,
                lossy_crashes: 1,
                starts: 10,
                ..Counts::default()
            },
            traffic: Traffic::default(),
            violations: Vec::new(),
            undecided: Vec::new(),
            coverage: Coverage::default(),
            plan: Plan::without_faults(3, 20_000),
            replay: "holdfast-chaos run --seed 7".to_owned(),
            replicas: Vec::new(),
            broke_after: None,
            recent: Vec::new(),
            log: Vec::new(),
        }
    }

    #[test]
    fn run_below_any_minimum_is_void() {
        assert_eq!(report().verdict(), Verdict::Pass);
        for short in [
            Counts {
                commands: 199,
                ..report().counts
            },
            Counts {
                leader_changes: 1,
                ..report().counts
            },
            Counts {
                lossy_crashes: 0,
                ..report().counts
            },
            Counts {
                starts: 9,
                ..report().counts
            },
        ] {
            assert_eq!(
                Report {
                    counts: short,
                    ..report()
                }
                .verdict(),
                Verdict::Void
            );
        }
    }

    #[test]
    fn violation_takes_precedence_over_void() {
        let violations = vec![Violation {
            checker: "agreement",
            text: "x".to_owned(),
        }];
        let broken = Report {
            counts: Counts::default(),
            violations,
            ..report()
        };
        assert_eq!(broken.verdict(), Verdict::Violation);
        assert!(broken.failure().ends_with("replay: holdfast-chaos run --seed 7\n"));
    }

    #[test]
    fn shown_events_end_at_the_violation_and_exclude_polls() {
        let event = |kind, number| Event {
            at_ns: number,
            host: 1,
            kind,
            words: [0; 3],
        };
        let pair = |number| [event(Kind::Poll, number), event(Kind::Note, number)];
        let run = Report {
            recent: (0..1_000).flat_map(pair).collect(),
            events: 2_000,
            broke_after: Some(600),
            ..report()
        };
        let shown: Vec<u64> = recent_without_polls(run.events_before_violation())
            .iter()
            .map(|event| event.at_ns)
            .collect();
        assert_eq!(shown, (100..300).collect::<Vec<_>>());
    }

    #[test]
    fn summary_starts_with_the_padded_trace_hash() {
        assert!(report().to_string().starts_with("trace 0000000000000abc seed 7 Pass"));
    }

    #[test]
    fn exit_codes_are_stable() {
        let codes = [Verdict::Pass, Verdict::Violation, Verdict::Undecided, Verdict::Void].map(Verdict::exit_code);
        assert_eq!(codes, [0, 1, 2, 3]);
    }
}
