//! Fault coverage: counts each kind of fault by the cluster's situation at injection time.
//!
//! A sweep sums the counts of its runs and reports the pairs that were never tested. Situations are only sampled from a
//! replica's state, never forced to improve coverage.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::fault::FaultKind;
#[doc(hidden)]
pub use crate::world::situations::situations;

/// A condition of the cluster when a fault is injected. Several may hold at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Situation {
    /// There is no leader.
    NoLeader,
    /// A machine is down.
    Down,
    /// Leases wait for devices.
    Queue,
    /// A lease is placed but has not started.
    Placed,
    /// An attempt is starting.
    Starting,
    /// A workload is running.
    Active,
    /// A workload is frozen because a node is unreachable.
    Frozen,
    /// A lease is migrating.
    Migrating,
    /// A lease is waiting for confirmation that its workload has stopped.
    Ending,
    /// A node is unreachable.
    Unreachable,
    /// A node is lost.
    Lost,
    /// A node is draining.
    Draining,
}

impl Situation {
    /// All situations.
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

/// Injection counts by fault kind and situation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Coverage(BTreeMap<FaultKind, BTreeMap<Situation, u64>>);

impl Coverage {
    /// Number of possible (fault kind, situation) pairs.
    pub const PAIRS: usize = FaultKind::ALL.len() * Situation::ALL.len();

    /// Records an injected fault.
    pub fn note(&mut self, fault: FaultKind, situations: &[Situation]) {
        let covered = self.0.entry(fault).or_default();
        situations
            .iter()
            .for_each(|situation| *covered.entry(*situation).or_default() += 1);
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Self) {
        for (fault, situations) in &other.0 {
            let covered = self.0.entry(*fault).or_default();
            for (situation, times) in situations {
                *covered.entry(*situation).or_default() += times;
            }
        }
    }

    /// Formats one line per fault kind, e.g. `Kill: Queue 1, Active 3`.
    pub fn lines(&self) -> Vec<String> {
        let line = |(fault, situations): (&FaultKind, &BTreeMap<Situation, u64>)| {
            let covered = situations
                .iter()
                .map(|(situation, times)| format!("{situation:?} {times}"));
            format!("{fault:?}: {}", covered.collect::<Vec<_>>().join(", "))
        };
        self.0.iter().map(line).collect()
    }

    /// Returns the pairs that were never covered.
    pub fn missing(&self) -> Vec<(FaultKind, Situation)> {
        let covered = |fault: &FaultKind, situation: &Situation| {
            let times = self.0.get(fault).and_then(|covered| covered.get(situation));
            times.is_some()
        };
        let pairs = FaultKind::ALL
            .iter()
            .flat_map(|fault| Situation::ALL.iter().map(move |situation| (*fault, *situation)));
        pairs.filter(|(fault, situation)| !covered(fault, situation)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncovered_pairs_are_reported() {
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
