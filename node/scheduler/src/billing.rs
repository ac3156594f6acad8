//! Proposes billing ticks, and floating spot prices.

use std::collections::BTreeMap;

use holdfast_proto::billing::Action;
use holdfast_proto::billing::money::{WHOLE_PPM, part};
use holdfast_proto::billing::policy::SPOT_FLOOR_PPM;
use holdfast_proto::command::Command;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;

/// Interval between billing checks of the running leases. Usage past a limit between two checks is not charged.
const CHECK_INTERVAL_MS: u64 = 500;

/// The floating price moves in this many steps, so that one lease more or less seldom changes it.
const SPOT_STEPS: u64 = 8;

#[derive(Debug, Default)]
pub(crate) struct Billing {
    next_check_ms: u64,
    /// No tick is proposed before this, so that one in flight is not repeated at every step.
    next_tick_ms: u64,
}

impl Billing {
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        if state.books.month().is_none() || now_ms < self.next_tick_ms {
            return Vec::new();
        }
        let is_check_due = now_ms >= self.next_check_ms;
        if is_check_due {
            self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        }
        let mut actions = Vec::new();
        if state.is_date_due(stamp) || (is_check_due && state.is_tick_due(stamp)) {
            actions.push(Action::Tick);
        }
        if is_check_due && state.current_policy().spot_floating {
            actions.extend(spot_price_changes(state));
        }
        if !actions.is_empty() {
            self.next_tick_ms = now_ms + CHECK_INTERVAL_MS;
        }
        actions.into_iter().map(Command::from).collect()
    }
}

/// Returns the spot price of a model of which `busy` of `usable` GPUs are leased: linear from 20 to 100 % of `list`.
fn spot_price(list: u64, busy: u64, usable: u64) -> u64 {
    let step = (busy * SPOT_STEPS + usable / 2) / usable.max(1);
    let above_floor = u64::from(WHOLE_PPM - SPOT_FLOOR_PPM) * step.min(SPOT_STEPS) / SPOT_STEPS;
    part(list, SPOT_FLOOR_PPM + u32::try_from(above_floor).unwrap_or(0))
}

/// An unbilled lease is not demand: it neither preempts tenants nor raises their spot price.
pub(crate) fn is_billed(state: &State, lease: LeaseId) -> bool {
    state.lease_fields(lease).unbilled != Some(true)
}

fn spot_price_changes(state: &State) -> impl Iterator<Item = Action> {
    let mut models: BTreeMap<&ModelName, (u64, u64)> = BTreeMap::new();
    // A device's `grade` is its health. Quarantined and missing ones do not count as supply.
    let schedulable = state.present_nodes().filter(|node| node.is_schedulable());
    for slot in schedulable
        .flat_map(|node| state.devices_of(node.spec.node))
        .filter(|slot| !slot.grade.ends_work())
    {
        let (busy, usable) = models.entry(&slot.device.model).or_default();
        *busy += u64::from(
            state
                .holders(slot.device.id)
                .into_iter()
                .any(|holder| is_billed(state, holder.lease)),
        );
        *usable += 1;
    }
    models.into_iter().filter_map(|(model, (busy, usable))| {
        let price = |plan| state.price(state.cluster.tariff, model, plan);
        let micros = spot_price(price(Plan::OnDemand)?, busy, usable);
        let pending = state.books.spot(model).is_some_and(|spot| spot.next.is_some());
        (!pending && Some(micros) != price(Plan::Spot)).then(|| Action::AnnounceSpot {
            model: model.clone(),
            micros,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spot_price_follows_utilization_from_20_to_100_percent_of_list() {
        let prices = [0, 6, 7, 50, 99, 100].map(|busy| spot_price(1_000, busy, 100));
        assert_eq!(prices, [200, 200, 300, 600, 1_000, 1_000]);
    }
}
