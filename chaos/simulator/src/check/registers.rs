//! Checks that client reads and writes are linearizable. Each device, node cordon and tenant quota is modelled as a
//! register.
//!
//! Histories are recorded at the clients, which send linearizable reads (the default) to any replica. Only placements
//! write a device register, but it may become free at any time. Once it has been read as free, only a new placement may
//! give it a holder. The state machine itself cordons a node after repeated launch failures; no client made that write,
//! so such a register is skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{DeviceId, NodeId};
use serde::{Deserialize, Serialize};

use super::linearize::{Model, SearchResult, TimedOperation, search};
use super::{Checker, Observation};

/// A value that clients read and write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Register {
    /// A node's cordon reason.
    Cordon(NodeId),
    /// The quota of the tenant with this number.
    Quota(u8),
    /// The lease that holds a device.
    Device(DeviceId),
}

impl fmt::Display for Register {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cordon(node) => write!(out, "the cordon of {node}"),
            Self::Quota(number) => write!(out, "the quota of tenant {number}"),
            Self::Device(device) => write!(out, "{device}"),
        }
    }
}

/// The outcome of a call, as seen by the caller. A call without one may still take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// The value was written.
    Wrote,
    /// This value was read.
    Read(u64),
    /// A rejected write or a failed read, which never takes effect.
    Nothing,
}

/// A register operation. The value 0 means never written, or a free device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RegisterOp {
    Write(u64),
    Read(u64),
}

/// A read/write register that can optionally reset to 0 at any time.
struct RegisterModel {
    may_reset: bool,
}

/// The last value written, and whether a reset has been observed since.
type Value = (u64, bool);

impl Model for RegisterModel {
    type State = Value;
    type Operation = RegisterOp;

    fn step(&self, (value, freed): &Value, operation: &RegisterOp) -> Option<Value> {
        match *operation {
            RegisterOp::Write(next) => Some((next, false)),
            RegisterOp::Read(0) if self.may_reset => Some((*value, true)),
            RegisterOp::Read(read) => (read == *value && !freed).then_some((*value, false)),
        }
    }

    fn only_looks(&self, operation: &RegisterOp) -> bool {
        matches!(operation, RegisterOp::Read(_))
    }
}

#[derive(Debug)]
struct Call {
    called_ns: u64,
    register: Register,
    write: Option<u64>,
    ended: Option<(u64, CallOutcome)>,
}

/// The `linearizable` checker.
#[derive(Debug)]
pub struct Registers {
    calls: BTreeMap<u64, Call>,
    /// Registers that the state machine wrote without a client request.
    skipped: BTreeSet<Register>,
    undecided: Vec<String>,
    broke_ns: Option<u64>,
    search_limit: usize,
}

/// Maximum configurations to search per register.
const SEARCH_LIMIT: usize = 100_000;

impl Default for Registers {
    fn default() -> Self {
        Self::with_search_limit(SEARCH_LIMIT)
    }
}

impl Registers {
    fn with_search_limit(search_limit: usize) -> Self {
        Self {
            calls: BTreeMap::new(),
            skipped: BTreeSet::new(),
            undecided: Vec::new(),
            broke_ns: None,
            search_limit,
        }
    }

    /// Returns each register's history, ignoring responses after `until_ns`.
    fn histories(&self, until_ns: u64) -> BTreeMap<Register, Vec<TimedOperation<RegisterOp>>> {
        let ended = |call: &Call| call.ended.filter(|(at_ns, _)| *at_ns <= until_ns);
        let read: BTreeSet<(Register, u64)> = self
            .calls
            .values()
            .filter_map(|call| match ended(call) {
                Some((_, CallOutcome::Read(value))) => Some((call.register, value)),
                _ => None,
            })
            .collect();
        let mut histories: BTreeMap<Register, Vec<TimedOperation<RegisterOp>>> = BTreeMap::new();
        for call in self
            .calls
            .values()
            .filter(|call| !self.skipped.contains(&call.register))
        {
            let (returned_ns, operation) = match (ended(call), call.write) {
                (Some((at_ns, CallOutcome::Read(value))), _) => (Some(at_ns), RegisterOp::Read(value)),
                (Some((at_ns, CallOutcome::Wrote)), Some(value)) => (Some(at_ns), RegisterOp::Write(value)),
                // A pending write whose value was never read can be treated as never applied.
                (None, Some(value)) if read.contains(&(call.register, value)) => (None, RegisterOp::Write(value)),
                _ => continue,
            };
            histories.entry(call.register).or_default().push(TimedOperation {
                called_ns: call.called_ns,
                returned_ns,
                operation,
            });
        }
        histories
    }

    /// Searches for a linearization of one register's history.
    fn linearize(&self, register: Register, history: Vec<TimedOperation<RegisterOp>>) -> SearchResult {
        let may_reset = matches!(register, Register::Device(_));
        // Even a sequential history costs one step per operation.
        let search_limit = self.search_limit.max(10 * history.len());
        search(&RegisterModel { may_reset }, (0, false), history, search_limit)
    }

    /// Returns the time and description of the first response that breaks linearizability. Binary search works because
    /// linearizability is prefix-closed.
    fn first_violation(&self, register: Register) -> Option<(u64, String)> {
        let calls = self.calls.values().filter(|call| call.register == register);
        let mut response_times: Vec<u64> = calls.filter_map(|call| Some(call.ended?.0)).collect();
        response_times.sort_unstable();
        let violation_until = |until_ns: u64| {
            let history = self.histories(until_ns).remove(&register)?;
            match self.linearize(register, history) {
                SearchResult::None(text) => Some((until_ns, text)),
                _ => None,
            }
        };
        let first = response_times.partition_point(|until_ns| violation_until(*until_ns).is_none());
        response_times
            .get(first)
            .and_then(|until_ns| violation_until(*until_ns))
    }
}

impl Checker for Registers {
    fn name(&self) -> &'static str {
        "linearizable"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Called {
                call,
                at_ns,
                register,
                write,
            } => {
                let (called_ns, register, write) = (*at_ns, *register, *write);
                let began = Call {
                    called_ns,
                    register,
                    write,
                    ended: None,
                };
                self.calls.insert(*call, began);
            }
            // A log entry was committed.
            Observation::Decided { events, .. } => {
                let auto_cordon = |record: &EventRecord| match &record.event {
                    Event::NodeCordoned {
                        node, cordoned: true, ..
                    } if record.request.is_none() => Some(Register::Cordon(*node)),
                    _ => None,
                };
                self.skipped.extend(events.iter().filter_map(auto_cordon));
            }
            Observation::Returned { call, at_ns, ended } => {
                if let Some(call) = self.calls.get_mut(call) {
                    call.ended = Some((*at_ns, *ended));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), String> {
        let mut earliest: Option<(u64, String)> = None;
        for (register, history) in self.histories(u64::MAX) {
            let operations = history.len();
            match self.linearize(register, history) {
                SearchResult::Order => {}
                SearchResult::None(text) => {
                    let (at_ns, text) = self.first_violation(register).unwrap_or((u64::MAX, text));
                    if earliest.as_ref().is_none_or(|(first_ns, _)| at_ns < *first_ns) {
                        earliest = Some((at_ns, format!("{register}: {text}")));
                    }
                }
                SearchResult::Undecided => self.undecided.push(format!(
                    "{register}: search limit reached for a history of {operations} operations"
                )),
            }
        }
        self.broke_ns = earliest.as_ref().map(|(at_ns, _)| *at_ns);
        earliest.map_or(Ok(()), |(_, text)| Err(text))
    }

    fn broke_ns(&self) -> Option<u64> {
        self.broke_ns
    }

    fn undecided(&self) -> &[String] {
        &self.undecided
    }
}

released_names!(check::registers);

#[cfg(test)]
mod tests {
    use holdfast_proto::id::Cursor;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    const DEVICE: Register = Register::Device(DeviceId([1; 16]));

    /// Start time, end time, register, written value and outcome.
    type TestCall = (u64, u64, Register, Option<u64>, Option<CallOutcome>);

    fn wrote(from: u64, to: u64, register: Register, value: u64) -> TestCall {
        (from, to, register, Some(value), Some(CallOutcome::Wrote))
    }

    fn read(from: u64, to: u64, register: Register, value: u64) -> TestCall {
        (from, to, register, None, Some(CallOutcome::Read(value)))
    }

    fn observe(checker: &mut Registers, calls: &[TestCall]) {
        for (call, (from, to, register, write, ended)) in (0..).zip(calls) {
            let (at_ns, register, write) = (*from, *register, *write);
            let called = Observation::Called {
                call,
                at_ns,
                register,
                write,
            };
            assert_eq!(checker.observe(&called), Ok(()));
            if let Some(ended) = *ended {
                let at_ns = *to;
                let returned = Observation::Returned { call, at_ns, ended };
                assert_eq!(checker.observe(&returned), Ok(()));
            }
        }
    }

    fn check(calls: &[TestCall], search_limit: usize) -> (Result<(), String>, usize) {
        let mut checker = Registers::with_search_limit(search_limit);
        observe(&mut checker, calls);
        let outcome = checker.finish();
        (outcome, checker.undecided().len())
    }

    fn passes(calls: &[TestCall]) -> bool {
        let (outcome, undecided) = check(calls, SEARCH_LIMIT);
        assert_eq!(undecided, 0);
        outcome.is_ok()
    }

    #[test]
    fn fresh_reads_pass_and_a_stale_one_is_caught() {
        let quota = Register::Quota(0);
        let mut calls = vec![read(1, 2, quota, 0), wrote(3, 4, quota, 900), read(5, 6, quota, 900)];
        assert!(passes(&calls));
        calls.push(read(7, 8, quota, 0));
        assert!(!passes(&calls));
    }

    #[test]
    fn earliest_violation_is_reported_with_its_time() {
        let quota = Register::Quota(0);
        let mut checker = Registers::default();
        let good = (0..40).map(|n| read(10 * n + 10, 10 * n + 15, quota, 900));
        let calls = [
            wrote(1, 2, quota, 900),
            read(101, 107, quota, 0),
            read(201, 207, quota, 0),
        ];
        observe(&mut checker, &calls.into_iter().chain(good).collect::<Vec<_>>());
        assert!(checker.finish().is_err_and(|text| text.contains("Read(0)")));
        assert_eq!(checker.broke_ns(), Some(107));
    }

    #[test]
    fn registers_are_checked_independently() {
        let (one, two) = (Register::Cordon(NodeId(1)), Register::Cordon(NodeId(2)));
        assert!(passes(&[wrote(1, 2, one, 7), read(3, 4, two, 0), read(3, 4, one, 7)]));
    }

    #[test]
    fn automatic_cordon_is_skipped() {
        let node = NodeId(1);
        let cordoned = EventRecord {
            cursor: Cursor::default(),
            at: Timestamp(0),
            request: None,
            event: Event::NodeCordoned {
                node,
                cordoned: true,
                reason: "3 launches failed in a row".to_owned(),
            },
        };
        let decided = Observation::Decided {
            index: 1,
            request: None,
            decision: Decision::Effect,
            events: [cordoned].into(),
        };
        let mut checker = Registers::default();
        let (call, at_ns, register) = (0, 1, Register::Cordon(node));
        let seen = [
            Observation::Called {
                call,
                at_ns,
                register,
                write: None,
            },
            Observation::Returned {
                call,
                at_ns,
                ended: CallOutcome::Read(7),
            },
        ];
        seen.iter().for_each(|seen| assert_eq!(checker.observe(seen), Ok(())));
        assert!(checker.finish().is_err());
        assert_eq!(checker.observe(&decided), Ok(()));
        assert_eq!(checker.finish(), Ok(()));
    }

    #[test]
    fn device_may_be_freed_and_allocated_again() {
        let again = [
            wrote(1, 2, DEVICE, 7),
            read(3, 4, DEVICE, 7),
            read(5, 6, DEVICE, 0),
            wrote(7, 8, DEVICE, 7),
            read(9, 10, DEVICE, 7),
        ];
        assert!(passes(&again));
    }

    #[test]
    fn lease_that_holds_a_device_again_without_a_placement_is_caught() {
        assert!(!passes(&[
            wrote(1, 2, DEVICE, 7),
            read(3, 4, DEVICE, 0),
            read(5, 6, DEVICE, 7)
        ]));
    }

    #[test]
    fn read_of_a_replaced_holder_is_caught() {
        let over = [wrote(1, 2, DEVICE, 7), wrote(3, 4, DEVICE, 8), read(5, 6, DEVICE, 7)];
        assert!(!passes(&over));
    }

    #[test]
    fn pending_write_may_be_read_but_a_rejected_one_may_not() {
        let seen = read(5, 6, Register::Quota(0), 900);
        let write = |ended| (1, 2, Register::Quota(0), Some(900), ended);
        assert!(!passes(&[write(Some(CallOutcome::Nothing)), seen]));
        assert!(passes(&[write(None), seen]));
    }

    #[test]
    fn exceeding_the_search_limit_is_undecided() {
        let mut calls: Vec<TestCall> = (1..=20).map(|value| wrote(1, 100, Register::Quota(0), value)).collect();
        calls.push(read(1, 100, Register::Quota(0), 99));
        assert_eq!(check(&calls, 1_000), (Ok(()), 1));
    }
}
