//! Linearizability of what clients read and write: each device, each node's cordon and the tenant's quota is a register.
//!
//! The histories are the clients' own: when they asked, when they heard, what they were told. A client reads through any
//! replica and asks for a fresh answer, as the product's reads are by default. A device is written by placements alone,
//! and may fall free at any time; a lease that holds it again after it was seen free must have been placed there anew.
//! A node on which launches fail is cordoned by the rules themselves, a write that nobody asked for: its cordon is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{DeviceId, NodeId};
use serde::{Deserialize, Serialize};

use super::linearize::{Found, Model, Timed, search};
use super::{Checker, Observation};

/// Something that clients read and write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Register {
    /// Why a node is cordoned.
    Cordon(NodeId),
    /// What a tenant may hold, by its number.
    Quota(u8),
    /// Which lease holds a device.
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

/// How a call ended, as its caller knows. One that has not ended may still take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The value was written.
    Wrote,
    /// This value was read.
    Read(u64),
    /// It was refused, or failed to read: nothing came of it and nothing will.
    Nothing,
}

/// What was done to a register. 0 is the value of one that nothing was ever written to, and of a free device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Use {
    Write(u64),
    Read(u64),
}

/// A register that keeps what was written to it, or that may also become 0 by itself.
struct Kept {
    falls_free: bool,
}

/// A register's value; whether it was seen to have become 0 since it was written.
type Value = (u64, bool);

impl Model for Kept {
    type State = Value;
    type Operation = Use;

    fn step(&self, (value, freed): &Value, operation: &Use) -> Option<Value> {
        match *operation {
            Use::Write(next) => Some((next, false)),
            Use::Read(0) if self.falls_free => Some((*value, true)),
            Use::Read(read) => (read == *value && !freed).then_some((*value, false)),
        }
    }

    fn only_looks(&self, operation: &Use) -> bool {
        matches!(operation, Use::Read(_))
    }
}

#[derive(Debug)]
struct Call {
    called_ns: u64,
    register: Register,
    write: Option<u64>,
    ended: Option<(u64, Ended)>,
}

/// See the module.
#[derive(Debug)]
pub struct Registers {
    calls: BTreeMap<u64, Call>,
    /// Registers that the rules have written by themselves.
    ruled: BTreeSet<Register>,
    undecided: Vec<String>,
    broke_ns: Option<u64>,
    budget: usize,
}

/// Configurations that the search for an order may look at, for each register.
const BUDGET: usize = 100_000;

impl Default for Registers {
    fn default() -> Self {
        Self::with_budget(BUDGET)
    }
}

impl Registers {
    fn with_budget(budget: usize) -> Self {
        Self {
            calls: BTreeMap::new(),
            ruled: BTreeSet::new(),
            undecided: Vec::new(),
            broke_ns: None,
            budget,
        }
    }

    /// The history of each register, as it was known at a time.
    fn histories(&self, until_ns: u64) -> BTreeMap<Register, Vec<Timed<Use>>> {
        let ended = |call: &Call| call.ended.filter(|(at_ns, _)| *at_ns <= until_ns);
        let read: BTreeSet<(Register, u64)> = self
            .calls
            .values()
            .filter_map(|call| match ended(call) {
                Some((_, Ended::Read(value))) => Some((call.register, value)),
                _ => None,
            })
            .collect();
        let mut histories: BTreeMap<Register, Vec<Timed<Use>>> = BTreeMap::new();
        for call in self.calls.values().filter(|call| !self.ruled.contains(&call.register)) {
            let (returned_ns, operation) = match (ended(call), call.write) {
                (Some((at_ns, Ended::Read(value))), _) => (Some(at_ns), Use::Read(value)),
                (Some((at_ns, Ended::Wrote)), Some(value)) => (Some(at_ns), Use::Write(value)),
                // One that nobody saw may as well never have taken effect.
                (None, Some(value)) if read.contains(&(call.register, value)) => (None, Use::Write(value)),
                _ => continue,
            };
            histories.entry(call.register).or_default().push(Timed {
                called_ns: call.called_ns,
                returned_ns,
                operation,
            });
        }
        histories
    }

    /// Searches for an order of what was done to a register.
    fn order(&self, register: Register, history: Vec<Timed<Use>>) -> Found {
        let falls_free = matches!(register, Register::Device(_));
        // One step for each operation is spent even where nothing overlaps.
        let budget = self.budget.max(10 * history.len());
        search(&Kept { falls_free }, (0, false), history, budget)
    }

    /// The first answer after which there is no order, with what was found then. What has an order had one before.
    fn first_broken(&self, register: Register) -> Option<(u64, String)> {
        let of_it = self.calls.values().filter(|call| call.register == register);
        let mut answers: Vec<u64> = of_it.filter_map(|call| Some(call.ended?.0)).collect();
        answers.sort_unstable();
        let broken = |until_ns: u64| {
            let history = self.histories(until_ns).remove(&register)?;
            match self.order(register, history) {
                Found::None(text) => Some((until_ns, text)),
                _ => None,
            }
        };
        let first = answers.partition_point(|until_ns| broken(*until_ns).is_none());
        answers.get(first).and_then(|until_ns| broken(*until_ns))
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
            Observation::Decided { events, .. } => {
                let by_rule = |record: &EventRecord| match &record.event {
                    Event::NodeCordoned {
                        node, cordoned: true, ..
                    } if record.request.is_none() => Some(Register::Cordon(*node)),
                    _ => None,
                };
                self.ruled.extend(events.iter().filter_map(by_rule));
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
        let mut broken: Option<(u64, String)> = None;
        for (register, history) in self.histories(u64::MAX) {
            let operations = history.len();
            match self.order(register, history) {
                Found::Order => {}
                Found::None(text) => {
                    let (at_ns, text) = self.first_broken(register).unwrap_or((u64::MAX, text));
                    if broken.as_ref().is_none_or(|(first_ns, _)| at_ns < *first_ns) {
                        broken = Some((at_ns, format!("{register}: {text}")));
                    }
                }
                Found::Undecided => self.undecided.push(format!(
                    "{register}: whether {operations} operations have an order was not found out within the budget"
                )),
            }
        }
        self.broke_ns = broken.as_ref().map(|(at_ns, _)| *at_ns);
        broken.map_or(Ok(()), |(_, text)| Err(text))
    }

    fn broke_ns(&self) -> Option<u64> {
        self.broke_ns
    }

    fn undecided(&self) -> &[String] {
        &self.undecided
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::Cursor;
    use holdfast_proto::time::Timestamp;

    use super::super::Decision;
    use super::*;

    const DEVICE: Register = Register::Device(DeviceId([1; 16]));

    /// A call of a register: its begin, its end, what is written, how it ended.
    type Line = (u64, u64, Register, Option<u64>, Option<Ended>);

    fn wrote(from: u64, to: u64, register: Register, value: u64) -> Line {
        (from, to, register, Some(value), Some(Ended::Wrote))
    }

    fn read(from: u64, to: u64, register: Register, value: u64) -> Line {
        (from, to, register, None, Some(Ended::Read(value)))
    }

    fn observe(checker: &mut Registers, lines: &[Line]) {
        for (call, (from, to, register, write, ended)) in (0..).zip(lines) {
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

    fn judged(lines: &[Line], budget: usize) -> (Result<(), String>, usize) {
        let mut checker = Registers::with_budget(budget);
        observe(&mut checker, lines);
        let outcome = checker.finish();
        (outcome, checker.undecided().len())
    }

    fn passes(lines: &[Line]) -> bool {
        let (outcome, undecided) = judged(lines, BUDGET);
        assert_eq!(undecided, 0);
        outcome.is_ok()
    }

    #[test]
    fn fresh_reads_pass_and_a_stale_one_is_caught() {
        let quota = Register::Quota(0);
        let mut lines = vec![read(1, 2, quota, 0), wrote(3, 4, quota, 900), read(5, 6, quota, 900)];
        assert!(passes(&lines));
        lines.push(read(7, 8, quota, 0));
        assert!(!passes(&lines));
    }

    #[test]
    fn what_broke_is_told_with_its_moment_however_much_came_later() {
        let quota = Register::Quota(0);
        let mut checker = Registers::default();
        let good = (0..40).map(|n| read(10 * n + 10, 10 * n + 15, quota, 900));
        let lines = [
            wrote(1, 2, quota, 900),
            read(101, 107, quota, 0),
            read(201, 207, quota, 0),
        ];
        observe(&mut checker, &lines.into_iter().chain(good).collect::<Vec<_>>());
        assert!(checker.finish().is_err_and(|text| text.contains("Read(0)")));
        assert_eq!(checker.broke_ns(), Some(107));
    }

    #[test]
    fn registers_are_judged_apart() {
        let (one, two) = (Register::Cordon(NodeId(1)), Register::Cordon(NodeId(2)));
        assert!(passes(&[wrote(1, 2, one, 7), read(3, 4, two, 0), read(3, 4, one, 7)]));
    }

    #[test]
    fn cordon_that_the_rules_have_set_is_nobody_s_write() {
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
                ended: Ended::Read(7),
            },
        ];
        seen.iter().for_each(|seen| assert_eq!(checker.observe(seen), Ok(())));
        assert!(checker.finish().is_err());
        assert_eq!(checker.observe(&decided), Ok(()));
        assert_eq!(checker.finish(), Ok(()));
    }

    #[test]
    fn device_may_fall_free_and_be_placed_again() {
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
    fn lease_that_was_placed_over_is_never_seen_again() {
        let over = [wrote(1, 2, DEVICE, 7), wrote(3, 4, DEVICE, 8), read(5, 6, DEVICE, 7)];
        assert!(!passes(&over));
    }

    #[test]
    fn refused_write_that_is_seen_is_caught_and_an_unknown_one_may_be() {
        let seen = read(5, 6, Register::Quota(0), 900);
        let write = |ended| (1, 2, Register::Quota(0), Some(900), ended);
        assert!(!passes(&[write(Some(Ended::Nothing)), seen]));
        assert!(passes(&[write(None), seen]));
    }

    #[test]
    fn what_takes_too_long_is_undecided_and_no_violation() {
        let mut lines: Vec<Line> = (1..=20).map(|value| wrote(1, 100, Register::Quota(0), value)).collect();
        lines.push(read(1, 100, Register::Quota(0), 99));
        assert_eq!(judged(&lines, 1_000), (Ok(()), 1));
    }
}
