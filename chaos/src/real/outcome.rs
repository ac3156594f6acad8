//! What a run over real processes was worth, as people and programs read it.

use holdfast_tools::bench::percentile;
use serde::Serialize;

use super::clients::{Back, Counts};
use super::profile::Profile;
use crate::check::{Checkers, Violation};
use crate::report::Verdict;

/// Acknowledged commands for each fault, below which a run proves nothing.
pub const ACKNOWLEDGED_MIN: u64 = 5;

/// Seconds, of all that were measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Seconds {
    /// Half of them are below.
    pub p50: f64,
    /// All but one of a hundred are below.
    pub p99: f64,
    /// The longest.
    pub max: f64,
}

impl Seconds {
    /// Of times in nanoseconds; zeros of none.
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

/// What happened. Its JSON form is the last line that is printed.
#[derive(Debug, Serialize)]
pub struct Outcome {
    /// Starts of a lease's work that ran while another one did.
    pub double_runs: usize,
    /// From a fault of the leader to the first write that was acknowledged and sent after it.
    pub failover_s: Seconds,
    /// Broken promises, double runs among them.
    pub violations: usize,
    /// What no checker could decide.
    pub undecided: usize,
    /// The kind of faults.
    pub profile: Profile,
    /// Their seed; none on a live cluster.
    pub seed: Option<u64>,
    /// Faults that struck.
    pub runs: u64,
    /// Faults that struck the leader.
    pub leaders: usize,
    /// As `failover_s`, until every client had such a write.
    pub every_client_s: Seconds,
    /// Starts of work that were seen.
    pub starts: usize,
    /// What clients were told.
    #[serde(flatten)]
    pub counts: Counts,
    /// What broke.
    #[serde(skip)]
    pub broken: Vec<Violation>,
    /// What could not be decided.
    #[serde(skip)]
    pub open: Vec<String>,
}

impl Outcome {
    /// Sums a run up, once the checkers have ended.
    pub fn new(profile: Profile, runs: u64, backs: &[Back], counts: Counts, checkers: &Checkers) -> Self {
        let (broken, open) = (checkers.violations().to_vec(), checkers.undecided());
        Self {
            double_runs: 0,
            failover_s: Seconds::of(backs.iter().map(|back| back.first_ns)),
            violations: broken.len(),
            undecided: open.len(),
            profile,
            seed: None,
            runs,
            leaders: backs.len(),
            every_client_s: Seconds::of(backs.iter().map(|back| back.all_ns)),
            starts: 0,
            counts,
            broken,
            open,
        }
    }

    /// How it ended.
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
        let back = Back {
            first_ns: 740_000_000,
            all_ns: 1_234_000_000,
        };
        Outcome::new(Profile::LeaderKill, runs, &[back], counts, checkers)
    }

    #[test]
    fn last_line_has_the_keys_that_programs_rely_on() {
        let line = serde_json::to_value(outcome(1, 100, &Checkers::default())).expect("plain data serialises");
        assert_eq!(line["double_runs"], 0);
        assert_eq!(line["violations"], 0);
        assert_eq!(line["failover_s"]["p50"], 0.74);
        assert_eq!(line["every_client_s"]["p99"], 1.23);
        assert_eq!(line["acknowledged"], 100);
    }

    #[test]
    fn run_without_faults_or_traffic_is_void_and_a_violation_outweighs_that() {
        let mut checkers = Checkers::default();
        assert_eq!(outcome(10, 50, &checkers).verdict(), Verdict::Pass);
        assert_eq!(outcome(10, 49, &checkers).verdict(), Verdict::Void);
        assert_eq!(outcome(0, 50, &checkers).verdict(), Verdict::Void);
        checkers.violate("one-run", "x".to_owned());
        assert_eq!(outcome(0, 0, &checkers).verdict(), Verdict::Violation);
    }
}
