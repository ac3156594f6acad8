//! Checks that acknowledged commands are never lost, rejected commands never take effect, and no command takes effect
//! twice.
//!
//! Compares the outcomes that clients saw (`Answered`) with the committed log entries (`Decided`). A request with an
//! unknown outcome may take effect at most once.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::event::RequestKey;

use super::{Checker, Decision, Observation, RequestOutcome};

/// The `acknowledged` checker.
#[derive(Debug, Default)]
pub struct Acknowledgements {
    outcomes: BTreeMap<RequestKey, RequestOutcome>,
    /// The log index at which each request took effect.
    effects: BTreeMap<RequestKey, u64>,
    /// Each request and log index at which it was committed and not rejected.
    entries: BTreeSet<(RequestKey, u64)>,
}

impl Acknowledgements {
    fn record_decision(&mut self, index: u64, request: RequestKey, decision: Decision) -> Result<(), String> {
        if decision != Decision::Refused {
            self.entries.insert((request, index));
        }
        if decision != Decision::Effect {
            return Ok(());
        }
        match self.effects.insert(request, index) {
            None => Ok(()),
            Some(first) => Err(format!(
                "{request:?} took effect at index {first} and again at index {index}"
            )),
        }
    }

    fn check_outcome(&self, request: &RequestKey, outcome: RequestOutcome) -> Result<(), String> {
        match (outcome, self.effects.get(request)) {
            (RequestOutcome::Acknowledged(index), Some(effect_index)) if index != *effect_index => Err(format!(
                "{request:?} was acknowledged at index {index}, but took effect at {effect_index}"
            )),
            (RequestOutcome::Acknowledged(index), _) if !self.entries.contains(&(*request, index)) => {
                Err(format!("{request:?} was acknowledged at index {index}, but is lost"))
            }
            (RequestOutcome::Refused, Some(effect_index)) => Err(format!(
                "{request:?} was rejected, but took effect at index {effect_index}"
            )),
            _ => Ok(()),
        }
    }
}

impl Checker for Acknowledgements {
    fn name(&self) -> &'static str {
        "acknowledged"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Answered { request, knowledge } => {
                self.outcomes.insert(*request, *knowledge);
                Ok(())
            }
            Observation::Decided {
                index,
                request: Some(request),
                decision,
                ..
            } => self.record_decision(*index, *request, *decision),
            _ => Ok(()),
        }
    }

    fn finish(&mut self) -> Result<(), String> {
        self.outcomes
            .iter()
            .try_for_each(|(request, outcome)| self.check_outcome(request, *outcome))
    }
}

released_names!(check::acknowledged);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_proto::id::RequestId;

    use super::*;

    fn key(random: u64) -> RequestKey {
        RequestKey {
            principal: 1,
            id: RequestId { client_ms: 1, random },
        }
    }

    fn decided(index: u64, request: u64, decision: Decision) -> Observation {
        Observation::Decided {
            index,
            request: Some(key(request)),
            decision,
            events: Arc::new([]),
        }
    }

    fn responded(request: u64, knowledge: RequestOutcome) -> Observation {
        Observation::Answered {
            request: key(request),
            knowledge,
        }
    }

    fn outcome(history: &[Observation]) -> Result<(), String> {
        let mut checker = Acknowledgements::default();
        history
            .iter()
            .try_for_each(|observation| checker.observe(observation))?;
        checker.finish()
    }

    #[test]
    fn outcomes_that_match_the_log_pass() {
        let history = [
            decided(1, 1, Decision::Effect),
            responded(1, RequestOutcome::Acknowledged(1)),
            decided(2, 2, Decision::Refused),
            responded(2, RequestOutcome::Refused),
            responded(3, RequestOutcome::Unknown),
            decided(3, 4, Decision::Effect),
            decided(4, 4, Decision::Nothing),
            responded(4, RequestOutcome::Unknown),
        ];
        assert_eq!(outcome(&history), Ok(()));
    }

    #[test]
    fn lost_acknowledged_command_is_caught() {
        assert!(outcome(&[responded(1, RequestOutcome::Acknowledged(1))]).is_err());
    }

    #[test]
    fn acknowledged_command_may_be_a_no_op() {
        let history = [
            decided(5, 1, Decision::Nothing),
            responded(1, RequestOutcome::Acknowledged(5)),
        ];
        assert_eq!(outcome(&history), Ok(()));
        assert!(
            outcome(&[
                decided(5, 1, Decision::Refused),
                responded(1, RequestOutcome::Acknowledged(5))
            ])
            .is_err()
        );
    }

    #[test]
    fn acknowledgement_of_another_index_is_caught() {
        assert!(
            outcome(&[
                decided(2, 1, Decision::Effect),
                responded(1, RequestOutcome::Acknowledged(1))
            ])
            .is_err()
        );
    }

    #[test]
    fn rejected_command_that_takes_effect_is_caught() {
        assert!(outcome(&[responded(1, RequestOutcome::Refused), decided(9, 1, Decision::Effect)]).is_err());
    }

    #[test]
    fn command_that_takes_effect_twice_is_caught() {
        assert!(outcome(&[decided(1, 1, Decision::Effect), decided(2, 1, Decision::Effect)]).is_err());
    }
}
