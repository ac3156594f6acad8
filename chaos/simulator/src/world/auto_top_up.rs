//! Automatic top-up workload: voters that repeat and reorder their actions, and an administrator who turns it off.

use holdfast_proto::command::Envelope;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::auto_top_up::{AutoTopUpAction, Charge, Mandate, Stop};
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_storage::machine::State;

use crate::random::Stream;
use crate::workload::setup;

/// Remembers what was proposed, to check the state against it.
#[derive(Default)]
pub(super) struct Charges {
    /// The log index at which a charge was last seen in flight, and its payment.
    unfinished: Option<(u64, String)>,
    /// The payments whose end was proposed.
    finished: Vec<String>,
}

impl Charges {
    /// Checks that a charge stays in flight until a voter ends it, so that no second one can begin.
    pub(super) fn check(&mut self, state: &State, tenant: &TenantId) -> Result<(), String> {
        let charge = state.auto_top_up(tenant).and_then(|setting| setting.charge.as_ref());
        let payment = charge.map(|charge| &charge.payment);
        if let Some((index, earlier)) = &self.unfinished {
            // A new leader may not have applied that entry yet.
            if state.applied.index < *index {
                return Ok(());
            }
            if payment != Some(earlier) && !self.finished.contains(earlier) {
                return Err(format!("the charge {earlier} was replaced by {payment:?}"));
            }
        }
        self.unfinished = payment.map(|payment| (state.applied.index, payment.clone()));
        Ok(())
    }

    /// Returns an action, often for an earlier revision or another charge. `payment` may or may not be credited.
    pub(super) fn next_command(
        &mut self,
        state: &State,
        node: NodeId,
        tenant: &TenantId,
        (payment, micros): (String, u64),
        rng: &mut Stream,
    ) -> Envelope {
        let setting = state.auto_top_up(tenant).cloned().unwrap_or_default();
        let revision = setting.revision.saturating_sub(rng.chance(200).into());
        let command = |action| CustomerAction::AutoTopUp(tenant.clone(), action).into();
        let action = match rng.below(10) {
            0 => return setup::of_operator(node, command(AutoTopUpAction::TurnOff)),
            1..=3 => AutoTopUpAction::TurnOn(
                revision,
                Mandate {
                    payment,
                    micros,
                    below_micros: micros,
                    currency: state.currency(state.cluster.tariff).to_owned(),
                    timeline: state.timeline(),
                },
            ),
            4..=7 => {
                let payment = format!("charge:{}", state.applied.index);
                AutoTopUpAction::Begin(Charge { payment, revision })
            }
            _ => {
                let payment = setting.charge.map_or(payment, |charge| charge.payment);
                self.finished.push(payment.clone());
                AutoTopUpAction::Finish(payment, rng.chance(300).then_some(Stop::Declined))
            }
        };
        setup::of_node(node, command(action))
    }
}
