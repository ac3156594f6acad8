//! The summary and verdict of a run against real processes.

use holdfast_tools::bench::percentile;
use serde::Serialize;

use super::clients::{Counts, RecoveryTime};
use super::profile::Profile;
use crate::check::{Checkers, Violation};
use crate::report::Verdict;

/// Minimum acknowledged commands per fault. A run with fewer tested too little to pass (`Verdict::Void`). `ZoneLoss` is
/// exempt, because it measures workload failover and counts no client commands.
pub const ACKNOWLEDGED_MIN: u64 = 5;

/// A summary of a latency distribution: median, 99th percentile and maximum, in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Seconds {
    /// Median.
    pub p50: f64,
    /// 99th percentile.
    pub p99: f64,
    /// Maximum.
    pub max: f64,
}

impl Seconds {
    /// Summarizes durations given in nanoseconds, rounding to 10 ms. No samples give zeros.
    pub fn of(times_ns: impl Iterator<Item = u64>) -> Self {
        let mut sorted: Vec<u64> = times_ns.collect();
        sorted.sort_unstable();
        let seconds = |permille| (percentile(&sorted, permille) as f64 / 1e7).round() / 100.0;
        Self {
            p50: seconds(500),
            p99: seconds(990),
            max: seconds(1_000),
        }
    }
}

/// A run's summary, printed as the final JSON line.
#[derive(Debug, Serialize)]
pub struct Outcome {
    /// Workload attempts that overlapped another attempt of the same lease.
    pub double_runs: usize,
    /// Time from a fault on the leader until a write sent after it was first acknowledged.
    pub failover_s: Seconds,
    /// Number of violations, including double runs.
    pub violations: usize,
    /// Number of inconclusive checks.
    pub undecided: usize,
    /// The kind of fault injected.
    pub profile: Profile,
    /// The random seed, if the profile uses one.
    pub seed: Option<u64>,
    /// Number of faults injected: each is one trial within this run.
    pub runs: u64,
    /// Number of faults that hit the Raft leader, which is the sample count of `every_client_s`.
    pub leaders: usize,
    /// Time from a fault on the leader until every client had a write acknowledged that it sent after the fault.
    pub every_client_s: Seconds,
    /// Number of workload starts observed.
    pub starts: usize,
    /// Client totals.
    #[serde(flatten)]
    pub counts: Counts,
    /// The invariant violations that `violations` counts.
    #[serde(skip)]
    pub broken: Vec<Violation>,
    /// Descriptions of the inconclusive checks that `undecided` counts.
    #[serde(skip)]
    pub open: Vec<String>,
}

impl Outcome {
    /// Summarizes a run. The checkers must have finished.
    pub fn new(profile: Profile, runs: u64, recoveries: &[RecoveryTime], counts: Counts, checkers: &Checkers) -> Self {
        let (violations, undecided) = (checkers.violations().to_vec(), checkers.undecided());
        Self {
            double_runs: 0,
            failover_s: Seconds::of(recoveries.iter().map(|recovery| recovery.first_ns)),
            violations: violations.len(),
            undecided: undecided.len(),
            profile,
            seed: None,
            runs,
            leaders: recoveries.len(),
            every_client_s: Seconds::of(recoveries.iter().map(|recovery| recovery.all_ns)),
            starts: 0,
            counts,
            broken: violations,
            open: undecided,
        }
    }

    /// The verdict. A violation takes precedence over an inconclusive check, and that over `Void`: a run with no faults
    /// or too little traffic.
    pub fn verdict(&self) -> Verdict {
        if self.violations > 0 {
            Verdict::Violation
        } else if self.undecided > 0 {
            Verdict::Undecided
        } else if self.runs == 0
            || (self.profile != Profile::ZoneLoss && self.counts.acknowledged < ACKNOWLEDGED_MIN * self.runs)
        {
            Verdict::Void
        } else {
            Verdict::Pass
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(runs: u64, acknowledged: u64, checkers: &Checkers) -> Outcome {
        let counts = Counts {
            acknowledged,
            ..Counts::default()
        };
        let recovery = RecoveryTime {
            first_ns: 740_000_000,
            all_ns: 1_234_000_000,
        };
        Outcome::new(Profile::LeaderKill, runs, &[recovery], counts, checkers)
    }

    #[test]
    fn json_summary_has_stable_keys() {
        let line = serde_json::to_value(outcome(1, 100, &Checkers::default())).expect("plain data serialises");
        assert_eq!(line["double_runs"], 0);
        assert_eq!(line["violations"], 0);
        assert_eq!(line["failover_s"]["p50"], 0.74);
        assert_eq!(line["every_client_s"]["p99"], 1.23);
        assert_eq!(line["acknowledged"], 100);
    }

    #[test]
    fn run_without_faults_or_traffic_is_void_unless_it_has_violations() {
        let mut checkers = Checkers::default();
        assert_eq!(outcome(10, 50, &checkers).verdict(), Verdict::Pass);
        assert_eq!(outcome(10, 49, &checkers).verdict(), Verdict::Void);
        assert_eq!(outcome(0, 50, &checkers).verdict(), Verdict::Void);
        checkers.violate("one-run", "x".to_owned());
        assert_eq!(outcome(0, 0, &checkers).verdict(), Verdict::Violation);
    }
}
