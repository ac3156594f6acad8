//! Runs a range of seeds in parallel, within a time limit.
//!
//! Seeds in progress at the limit run to completion, so no partial run is reported.

use std::sync::Mutex;
use std::sync::PoisonError;

use serde::Serialize;

use crate::coverage::Coverage;
use crate::random::mix;
use crate::report::{Report, Verdict};

/// Totals over the runs of a sweep.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Sweep {
    /// Requested runs.
    pub asked: u64,
    /// Completed runs.
    pub seeds: u64,
    /// Runs that violated an invariant.
    pub violations: u64,
    /// Runs with too little load or too few faults to prove anything.
    pub void: u64,
    /// Runs in which a checker exhausted its search budget.
    pub undecided: u64,
    /// Commands committed over all runs.
    pub commands: u64,
    /// Virtual time over all runs, in milliseconds.
    pub simulated_ms: u64,
    /// CPU time that all runs took, in milliseconds.
    pub cpu_ms: u64,
    /// Simulated seconds for each second of CPU time.
    pub simulated_per_cpu: f64,
    /// Nodes that were declared lost over all runs.
    pub losses: u64,
    /// An order-independent hash of all traces. The same seeds yield the same hash in any process.
    pub trace: String,
    /// Covered (fault kind, situation) pairs.
    pub pairs_met: usize,
    /// Possible (fault kind, situation) pairs.
    pub pairs: usize,
    /// Combined fault coverage.
    pub coverage: Coverage,
    /// Seeds that did not pass, at most the first 100.
    pub failed: Vec<u64>,
}

impl Sweep {
    /// Adds a run.
    pub fn add(&mut self, report: &Report) {
        let verdict = report.verdict();
        self.seeds += 1;
        self.violations += u64::from(verdict == Verdict::Violation);
        self.void += u64::from(verdict == Verdict::Void);
        self.undecided += u64::from(verdict == Verdict::Undecided);
        self.commands += report.counts.commands;
        self.simulated_ms += report.simulated_ms;
        self.losses += report.counts.losses;
        let before = u64::from_str_radix(&self.trace, 16).unwrap_or(0);
        self.trace = format!("{:016x}", before ^ mix(report.seed ^ mix(report.trace)));
        self.coverage.add(&report.coverage);
        self.pairs = Coverage::PAIRS;
        self.pairs_met = Coverage::PAIRS - self.coverage.missing().len();
        if verdict != Verdict::Pass && self.failed.len() < 100 {
            self.failed.push(report.seed);
        }
    }

    /// Records the total CPU time.
    pub fn spent(&mut self, cpu_ms: u64) {
        self.cpu_ms = cpu_ms;
        self.simulated_per_cpu = self.simulated_ms as f64 / cpu_ms.max(1) as f64;
    }

    /// Returns the worst verdict of any run, except that the sweep is void only if every run is.
    pub fn verdict(&self) -> Verdict {
        if self.violations > 0 {
            Verdict::Violation
        } else if self.undecided > 0 {
            Verdict::Undecided
        } else if self.void == self.seeds {
            Verdict::Void
        } else {
            Verdict::Pass
        }
    }
}

/// Runs `count` seeds starting at `from` on `jobs` threads, starting no more once `should_stop` returns true.
///
/// Passes each report to `on_report` in completion order.
pub fn run(
    from: u64,
    count: u64,
    jobs: usize,
    should_stop: impl Fn() -> bool + Sync,
    run_seed: impl Fn(u64) -> Report + Sync,
    on_report: impl Fn(&Report) + Sync,
) -> Sweep {
    let next = Mutex::new(from..from.saturating_add(count));
    let sweep = Mutex::new(Sweep {
        asked: count,
        ..Sweep::default()
    });
    let worker = || {
        while !should_stop() {
            let Some(seed) = next.lock().unwrap_or_else(PoisonError::into_inner).next() else {
                return;
            };
            let report = run_seed(seed);
            let mut sweep = sweep.lock().unwrap_or_else(PoisonError::into_inner);
            sweep.add(&report);
            // Hold the lock so that the output of two reports does not interleave.
            on_report(&report);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(worker);
        }
    });
    let mut sweep = sweep.into_inner().unwrap_or_else(PoisonError::into_inner);
    sweep.failed.sort_unstable();
    sweep
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::report::Counts;
    use crate::report::tests::report;

    fn void(seed: u64) -> Report {
        Report {
            seed,
            counts: Counts::default(),
            ..report()
        }
    }

    #[test]
    fn each_seed_runs_once_at_any_parallelism() {
        for jobs in [1, 3] {
            let reported = Mutex::new(Vec::new());
            let note = |report: &Report| reported.lock().unwrap().push(report.seed);
            let sweep = run(10, 20, jobs, || false, void, note);
            let mut reported = reported.into_inner().unwrap();
            reported.sort_unstable();
            assert_eq!(reported, (10..30).collect::<Vec<_>>());
            assert_eq!((sweep.seeds, sweep.failed.len()), (20, 20));
            assert!(sweep.failed.is_sorted());
        }
    }

    #[test]
    fn no_seed_starts_after_the_time_limit() {
        let begun = AtomicU64::new(0);
        let run_seed = |seed| {
            begun.fetch_add(1, Ordering::Relaxed);
            void(seed)
        };
        let sweep = run(1, 1_000, 1, || begun.load(Ordering::Relaxed) == 3, run_seed, |_| ());
        assert_eq!((sweep.seeds, sweep.asked), (3, 1_000));
    }

    #[test]
    fn verdict_is_the_worst_run_but_void_only_if_all_are() {
        let void = Report {
            counts: Counts::default(),
            ..report()
        };
        let mut sweep = Sweep::default();
        sweep.add(&void);
        assert_eq!(sweep.verdict(), Verdict::Void);
        sweep.add(&report());
        assert_eq!(sweep.verdict(), Verdict::Pass);
        assert_eq!((sweep.seeds, sweep.void, sweep.failed.as_slice()), (2, 1, &[7_u64][..]));
        let undecided = Report {
            undecided: vec!["budget".to_owned()],
            ..report()
        };
        sweep.add(&undecided);
        assert_eq!(sweep.verdict(), Verdict::Undecided);
    }
}
