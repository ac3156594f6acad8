//! Queries over automatic top-up: whether it is in effect, and when a charge is due.

use holdfast_proto::billing::account::{Scope, Status};
use holdfast_proto::customer::auto_top_up::{AutoTopUp, CHARGE_WINDOW, CHARGES_MAX, Mandate, Stop};
use holdfast_proto::id::TenantId;
use holdfast_proto::time::Timestamp;

use super::State;

#[doc(hidden)]
impl State {
    /// Returns a tenant's automatic top-up, if it was ever turned on or off.
    #[must_use]
    pub fn auto_top_up(&self, tenant: &TenantId) -> Option<&AutoTopUp> {
        self.tenant_fields(tenant).auto_top_up.as_deref()
    }

    /// Names the cluster and its era. The name changes whenever committed entries may have been lost.
    #[must_use]
    pub fn timeline(&self) -> String {
        let cluster = self.cluster.id.map(|id| id.to_string()).unwrap_or_default();
        format!("{cluster}/{}", self.cluster.era.0)
    }

    /// Returns why a tenant that chose automatic top-up is not charged.
    #[must_use]
    pub fn auto_top_up_stop(&self, tenant: &TenantId) -> Option<Stop> {
        let setting = self.auto_top_up(tenant)?;
        match &setting.mandate {
            None => setting.stopped,
            Some(mandate) if mandate.timeline != self.timeline() => Some(Stop::Restored),
            Some(mandate) if mandate.currency != self.currency(self.cluster.tariff) => Some(Stop::CurrencyChanged),
            Some(_) if self.books.account(tenant).status != Status::Active => Some(Stop::AccountInactive),
            Some(_) => None,
        }
    }

    /// Returns the tenants that may begin a charge.
    #[must_use]
    pub fn top_ups_due(&self, now: Timestamp) -> Vec<TenantId> {
        self.short_of_funds(now, &|tenant| self.may_begin_top_up(tenant, now))
    }

    /// Whether a tenant may begin a charge.
    #[must_use]
    pub fn is_top_up_due(&self, tenant: &TenantId, now: Timestamp) -> bool {
        self.may_begin_top_up(tenant, now) && self.is_short_of_funds(tenant, now)
    }

    /// Whether the charge in flight still has consent, and is still needed.
    #[must_use]
    pub fn may_collect_top_up(&self, tenant: &TenantId, payment: &str, now: Timestamp) -> bool {
        let is_current = |setting: &AutoTopUp| {
            let charge = setting.charge.as_ref();
            charge.is_some_and(|charge| charge.payment == payment && charge.revision == setting.revision)
        };
        self.auto_top_up(tenant).is_some_and(is_current) && self.is_short_of_funds(tenant, now)
    }

    fn may_begin_top_up(&self, tenant: &TenantId, now: Timestamp) -> bool {
        self.auto_top_up(tenant).is_some_and(|setting| {
            let recent = setting.recent.iter().filter(|at| now.since(**at) < CHARGE_WINDOW);
            setting.charge.is_none() && recent.count() < CHARGES_MAX
        })
    }

    fn mandate_in_effect(&self, tenant: &TenantId) -> Option<&Mandate> {
        let mandate = self.auto_top_up(tenant)?.mandate.as_ref();
        mandate.filter(|_| self.auto_top_up_stop(tenant).is_none())
    }

    fn is_short_of_funds(&self, tenant: &TenantId, now: Timestamp) -> bool {
        !self.short_of_funds(now, &|other| other == tenant).is_empty()
    }

    /// Returns the chosen tenants whose available funds are below the threshold of a mandate in effect.
    fn short_of_funds(&self, now: Timestamp, is_chosen: &dyn Fn(&TenantId) -> bool) -> Vec<TenantId> {
        let funds = self.funds(now, &|tenant| {
            is_chosen(tenant) && self.mandate_in_effect(tenant).is_some()
        });
        let short = funds.into_iter().filter(|(tenant, funds)| {
            let limit = funds.gauges.iter().find(|gauge| gauge.scope == Scope::Funds);
            let available = limit.map_or(funds.balance_micros, |gauge| gauge.left_micros);
            self.mandate_in_effect(tenant)
                .is_some_and(|mandate| i128::from(available) < i128::from(mandate.below_micros))
        });
        short.map(|(tenant, _)| tenant).collect()
    }
}
