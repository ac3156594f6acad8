//! Minimizes a failing case.
//!
//! Removes faults by delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", IEEE
//! TSE 2002), then reduces clients, duration and replicas. A smaller case is accepted only if the same checker fails,
//! because a different failure is a different bug.

use crate::case::Case;
use crate::fault::Plan;

/// The smallest cluster to try. Smaller ones tolerate no failure.
const REPLICAS_MIN: u8 = 3;
/// The shortest fault injection period to try.
const SPAN_MS_MIN: u64 = 500;

/// The result of shrinking a case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShrinkResult {
    /// The smallest failing case found, with its trace hash.
    pub case: Case,
    /// How many cases were run.
    pub runs: u64,
    /// Whether the budget ran out, so the case may not be minimal.
    pub cut_short: bool,
}

/// The search state. `case` is the smallest failing case so far.
struct Shrinker<'a> {
    runs: u64,
    has_budget: &'a dyn Fn(u64) -> bool,
    checker: String,
    case: Case,
    run_case: &'a mut dyn FnMut(&Case) -> Case,
}

impl Shrinker<'_> {
    /// Keeps the change if the same checker still fails with it.
    fn try_change(&mut self, change: impl FnOnce(&mut Case)) -> bool {
        let mut smaller = self.case.clone();
        change(&mut smaller);
        if self.is_exhausted() || smaller == self.case {
            return false;
        }
        self.runs += 1;
        let result = (self.run_case)(&smaller);
        let same_failure = result.checker.as_deref() == Some(&*self.checker);
        if same_failure {
            self.case = result;
        }
        same_failure
    }

    fn is_exhausted(&self) -> bool {
        !(self.has_budget)(self.runs)
    }

    /// Removes faults in successively smaller chunks, until no single fault can be removed.
    fn shrink_faults(&mut self) {
        let mut pieces = 1;
        while !self.case.plan.steps.is_empty() && !self.is_exhausted() {
            let steps = self.case.plan.steps.len();
            let size = steps.div_ceil(pieces);
            let removed = (0..steps).step_by(size).any(|from| {
                self.try_change(|case| {
                    case.plan.steps.drain(from..steps.min(from + size));
                })
            });
            if removed {
                pieces = pieces.saturating_sub(1).max(1);
            } else if size == 1 {
                break;
            } else {
                pieces = (2 * pieces).min(steps);
            }
        }
    }

    fn shrink_clients(&mut self) {
        while self.case.clients > 1 && self.try_change(|case| case.clients /= 2) {}
    }

    /// Repeatedly halves the fault injection period, dropping the faults after it.
    fn shrink_span(&mut self) {
        let halve = |case: &mut Case| {
            case.plan.span_ms = (case.plan.span_ms / 2).max(SPAN_MS_MIN);
            let end_ms = case.plan.span_ms;
            case.plan.steps.retain(|step| step.at_ms < end_ms);
        };
        while self.try_change(halve) {}
    }

    fn shrink_replicas(&mut self) {
        let fewer = |case: &mut Case| {
            case.plan.replicas = case
                .plan
                .replicas
                .saturating_sub(2)
                .max(REPLICAS_MIN.min(case.plan.replicas));
            case.plan = without_invalid_steps(&case.plan);
        };
        while self.try_change(fewer) {}
    }
}

/// Drops the steps that target a replica that the plan no longer has.
fn without_invalid_steps(plan: &Plan) -> Plan {
    let fits = |step: &&crate::fault::Step| {
        let alone = Plan {
            steps: vec![**step],
            ..plan.clone()
        };
        alone.check().is_ok()
    };
    Plan {
        steps: plan.steps.iter().filter(fits).copied().collect(),
        ..plan.clone()
    }
}

/// Shrinks a case. Returns `None` if it does not fail.
///
/// `has_budget` takes the number of runs so far and returns whether another is allowed. `run_case` runs a case and returns
/// it with its result, as [`Case::rerun`] does.
pub fn shrink(
    case: &Case,
    has_budget: &dyn Fn(u64) -> bool,
    run_case: &mut dyn FnMut(&Case) -> Case,
) -> Option<ShrinkResult> {
    let first = run_case(case);
    let mut shrinker = Shrinker {
        runs: 1,
        has_budget,
        checker: first.checker.clone()?,
        case: first,
        run_case,
    };
    // `make_up` forces missing faults after the plan, which would hide which of the planned ones are needed.
    shrinker.try_change(|case| case.make_up = false);
    loop {
        let before = shrinker.case.clone();
        shrinker.shrink_faults();
        shrinker.shrink_clients();
        shrinker.shrink_span();
        shrinker.shrink_replicas();
        if shrinker.case == before || shrinker.is_exhausted() {
            break;
        }
    }
    Some(ShrinkResult {
        cut_short: shrinker.is_exhausted(),
        runs: shrinker.runs,
        case: shrinker.case,
    })
}

released_names!(shrink);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::FORMAT;
    use crate::fault::{Fault, Step, Target};

    fn kill(index: u8, at_ms: u64) -> Step {
        let fault = Fault::Kill {
            target: Target::Replica(index),
            down_ms: 1,
        };
        Step { at_ms, fault }
    }

    fn case(steps: Vec<Step>) -> Case {
        Case {
            format: FORMAT,
            program: String::new(),
            seed: 1,
            clients: 8,
            mutant: None,
            make_up: true,
            checker: None,
            trace: String::new(),
            plan: Plan {
                replicas: 5,
                span_ms: 16_000,
                steps,
            },
        }
    }

    fn upto(runs_max: u64) -> impl Fn(u64) -> bool {
        move |runs| runs < runs_max
    }

    /// Returns a fake runner, in which `fails` names the failing checker.
    fn fake_runner(fails: impl Fn(&Case) -> Option<&'static str>) -> impl FnMut(&Case) -> Case {
        move |case| Case {
            checker: fails(case).map(str::to_owned),
            ..case.clone()
        }
    }

    #[test]
    fn finds_two_interacting_faults_among_forty() {
        let steps: Vec<Step> = (0..40).map(|n| kill(u8::try_from(n % 3).unwrap(), 100 * n)).collect();
        let pair = [steps[3], steps[31]];
        let both = move |case: &Case| {
            let all = pair.iter().all(|step| case.plan.steps.contains(step));
            all.then_some("agreement")
        };
        let shrunk = shrink(&case(steps), &upto(1_000), &mut fake_runner(both)).unwrap();
        assert_eq!(shrunk.case.plan.steps, pair);
        assert_eq!((shrunk.case.clients, shrunk.case.plan.replicas), (1, 3));
        assert!(
            shrunk.case.plan.span_ms > 3_100,
            "the second fault must still be injected"
        );
        assert!(!shrunk.case.make_up && !shrunk.cut_short);
    }

    #[test]
    fn different_failure_is_not_accepted() {
        let steps = vec![kill(0, 1), kill(1, 2)];
        let wanted = steps.clone();
        let fails = move |case: &Case| {
            let whole = case.plan.steps == wanted;
            Some(if whole { "agreement" } else { "liveness" })
        };
        let shrunk = shrink(&case(steps.clone()), &upto(1_000), &mut fake_runner(fails)).unwrap();
        assert_eq!(shrunk.case.plan.steps, steps);
    }

    #[test]
    fn removes_all_faults_if_none_is_needed() {
        let steps = (0..9).map(|n| kill(0, n)).collect();
        let shrunk = shrink(&case(steps), &upto(1_000), &mut fake_runner(|_| Some("panic"))).unwrap();
        assert_eq!(shrunk.case.plan.steps, []);
        assert_eq!(shrunk.case.plan.span_ms, SPAN_MS_MIN);
    }

    #[test]
    fn removes_replicas_with_their_faults() {
        let steps = vec![kill(4, 1), kill(0, 2)];
        let fails = |case: &Case| {
            let first = case.plan.steps.contains(&kill(0, 2));
            (first && case.plan.check().is_ok()).then_some("agreement")
        };
        let shrunk = shrink(&case(steps), &upto(1_000), &mut fake_runner(fails)).unwrap();
        assert_eq!(shrunk.case.plan.steps, [kill(0, 2)]);
        assert_eq!(shrunk.case.plan.replicas, 3);
    }

    #[test]
    fn case_that_passes_is_not_shrunk_and_runs_are_counted() {
        assert_eq!(shrink(&case(Vec::new()), &upto(10), &mut fake_runner(|_| None)), None);
        let steps = (0..40).map(|n| kill(0, n)).collect();
        let shrunk = shrink(
            &case(steps),
            &upto(3),
            &mut fake_runner(|case| case.plan.steps.first().map(|_| "a")),
        )
        .unwrap();
        assert!(shrunk.cut_short && shrunk.runs == 3);
    }
}
