//! Forecasts how long money lasts, with the announced prices of renewals and services.

use std::collections::BTreeMap;

use holdfast_proto::billing::account::Scope;
use holdfast_proto::id::TenantId;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::billing::funds::Gauge;
use holdfast_storage::machine::state::State as Machine;

const HOUR_MS: i128 = 3_600_000;

/// Each tenant's coming changes of its hourly rate before tax, with the time until each, earliest first.
pub(super) struct RateChanges<'a>(BTreeMap<&'a TenantId, Vec<(Span, i128)>>);

impl<'a> RateChanges<'a> {
    pub(super) fn of(state: &'a Machine, now: Timestamp) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for lease in state.live_leases().filter(|lease| lease.meter.runs()) {
            if let Some((placement, (from, rate))) = lease.placement.as_ref().zip(state.next_rate(lease)) {
                let change = (
                    from.since(now),
                    i128::from(rate) - i128::from(placement.micros_per_hour),
                );
                all.entry(&lease.requested.tenant).or_default().push(change);
            }
        }
        all.values_mut().for_each(|changes| changes.sort_unstable());
        Self(all)
    }

    /// Returns how long a limit lasts. A project's or member's budget has only the current rate.
    pub(super) fn runway(&self, state: &Machine, tenant: &TenantId, gauge: &Gauge) -> Option<Span> {
        let changes = self.0.get(tenant).filter(|_| gauge.left_micros > 0);
        let tax = state.current_policy().tax_rate(tenant);
        let (left, rate) = (gauge.left_micros.into(), gauge.micros_per_hour.into());
        match (changes, &gauge.scope) {
            (Some(changes), Scope::Funds) => {
                lasts(left, rate, changes.iter().map(|(after, by)| (*after, tax.gross(*by))))
            }
            (Some(changes), Scope::Budget | Scope::OwnBudget) => lasts(left, rate, changes.iter().copied()),
            _ => gauge.runway(),
        }
    }
}

fn lasts(left_micros: i128, mut rate: i128, changes: impl Iterator<Item = (Span, i128)>) -> Option<Span> {
    // In micro-units times milliseconds per hour, so that nothing is rounded on the way.
    let (mut left, mut elapsed_ms) = (left_micros * HOUR_MS, 0);
    for (after, by) in changes {
        let spent = rate * (i128::from(after.0) - elapsed_ms);
        if spent >= left {
            break;
        }
        (left, elapsed_ms, rate) = (left - spent, after.0.into(), rate + by);
    }
    (rate > 0).then(|| Span(u64::try_from(elapsed_ms + left / rate).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_counts_only_from_its_start_and_while_money_is_left() {
        let hours = |count: u64| Span::seconds(3_600 * count);
        let with = |after, by| lasts(10, 1, [(hours(after), by)].into_iter());
        assert_eq!(with(2, 3), Some(hours(4)));
        assert_eq!(with(11, 3), Some(hours(10)));
        assert_eq!(with(2, -1), None);
    }
}
