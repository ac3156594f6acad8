//! Coverage: which kinds of faults have struck while the cluster was in which situation.
//!
//! A sweep adds up what its runs met, and names the pairs that none of them did: there it is blind. The one rule: a
//! situation is read from a replica's state when the fault strikes, and never brought about for the count.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::fault::FaultKind;
#[doc(hidden)]
pub use crate::world::situations::situations;

/// What a cluster may be in the middle of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Situation {
    /// Nobody leads.
    NoLeader,
    /// A machine is down.
    Down,
    /// Leases wait for devices.
    Queue,
    /// A lease has devices, and nothing runs yet.
    Placed,
    /// An attempt is starting.
    Starting,
    /// Work runs.
    Active,
    /// Work stands because a node is not heard.
    Frozen,
    /// A lease moves.
    Migrating,
    /// A lease owes proof of its end.
    Ending,
    /// A node is not heard.
    Unreachable,
    /// A node is lost.
    Lost,
    /// A node is drained.
    Draining,
}

impl Situation {
    /// All of them.
    pub const ALL: [Self; 12] = [
        Self::NoLeader,
        Self::Down,
        Self::Queue,
        Self::Placed,
        Self::Starting,
        Self::Active,
        Self::Frozen,
        Self::Migrating,
        Self::Ending,
        Self::Unreachable,
        Self::Lost,
        Self::Draining,
    ];
}

/// How often each kind of fault met each situation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Coverage(BTreeMap<FaultKind, BTreeMap<Situation, u64>>);

impl Coverage {
    /// How many pairs there are.
    pub const PAIRS: usize = FaultKind::ALL.len() * Situation::ALL.len();

    /// A fault strikes.
    pub fn note(&mut self, fault: FaultKind, situations: &[Situation]) {
        let met = self.0.entry(fault).or_default();
        situations
            .iter()
            .for_each(|situation| *met.entry(*situation).or_default() += 1);
    }

    /// Adds what another run met.
    pub fn add(&mut self, other: &Self) {
        for (fault, situations) in &other.0 {
            let met = self.0.entry(*fault).or_default();
            for (situation, times) in situations {
                *met.entry(*situation).or_default() += times;
            }
        }
    }

    /// What each kind of fault met, one line each: `Kill: Queue 1, Active 3`.
    pub fn lines(&self) -> Vec<String> {
        let line = |(fault, situations): (&FaultKind, &BTreeMap<Situation, u64>)| {
            let met = situations
                .iter()
                .map(|(situation, times)| format!("{situation:?} {times}"));
            format!("{fault:?}: {}", met.collect::<Vec<_>>().join(", "))
        };
        self.0.iter().map(line).collect()
    }

    /// Pairs that no run met.
    pub fn missing(&self) -> Vec<(FaultKind, Situation)> {
        let met = |fault: &FaultKind, situation: &Situation| {
            let times = self.0.get(fault).and_then(|met| met.get(situation));
            times.is_some()
        };
        let pairs = FaultKind::ALL
            .iter()
            .flat_map(|fault| Situation::ALL.iter().map(move |situation| (*fault, *situation)));
        pairs.filter(|(fault, situation)| !met(fault, situation)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_that_no_run_met_are_named() {
        let (mut one, mut other) = (Coverage::default(), Coverage::default());
        assert_eq!(one.missing().len(), Coverage::PAIRS);
        one.note(FaultKind::Kill, &[Situation::Active, Situation::Queue]);
        other.note(FaultKind::Kill, &[Situation::Active]);
        other.note(FaultKind::Disk, &[Situation::Lost]);
        one.add(&other);
        let missing = one.missing();
        assert_eq!(missing.len(), Coverage::PAIRS - 3);
        assert!(!missing.contains(&(FaultKind::Disk, Situation::Lost)));
    }
}
