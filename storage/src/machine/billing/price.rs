//! The rates that follow from a tariff and its policy. Quotes and charges both come from here.
//!
//! `books` is the billing state, and `cluster.level` is the cluster version. A reservation record's `made` is the
//! reservation itself.

use std::sync::LazyLock;

use holdfast_proto::billing::account::{Cause, Level, Notice, Scope, Status};
use holdfast_proto::billing::money::{less, part};
use holdfast_proto::billing::policy::{Policy, SPOT_FLOOR_PPM, billed_grace};
use holdfast_proto::condition::share_of;
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{ReservationId, TenantId};
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::CANCELLATION_DIVISOR;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;

use super::share::total;
use crate::machine::calendar::ReservationRecord;
use crate::machine::meter;
use crate::machine::state::{Lease, State};

static DEFAULT_POLICY: LazyLock<Policy> = LazyLock::new(Policy::default);

impl State {
    /// Returns the policy of a tariff version.
    #[must_use]
    pub fn policy(&self, tariff: u32) -> &Policy {
        let earlier = self.books.policies.iter().take_while(|(first, _)| **first <= tariff);
        earlier.last().map_or(&DEFAULT_POLICY, |(_, policy)| policy)
    }

    /// Returns the policy in force.
    #[must_use]
    pub fn current_policy(&self) -> &Policy {
        self.policy(self.cluster.tariff)
    }

    /// Returns the currency of a tariff version, or else the current one.
    #[must_use]
    pub fn currency(&self, tariff: u32) -> &str {
        let found = self
            .tariffs
            .get(&tariff)
            .or_else(|| self.tariffs.get(&self.cluster.tariff));
        found.map_or("", |tariff| &tariff.currency)
    }

    /// Returns the spot price, capped at the on-demand price. A floating price follows the announced changes.
    pub(in crate::machine) fn spot_price(&self, tariff: u32, model: &ModelName) -> Option<u64> {
        let (list, fixed) = (
            self.list_price(tariff, model, Plan::OnDemand),
            self.list_price(tariff, model, Plan::Spot),
        );
        match list {
            Some(list) if self.policy(tariff).spot_floating => {
                let floating = self.books.spot(model).and_then(|spot| spot.micros);
                Some(
                    floating
                        .or(fixed)
                        .unwrap_or(list)
                        .clamp(part(list, SPOT_FLOOR_PPM), list),
                )
            }
            _ => fixed.map(|fixed| fixed.min(list.unwrap_or(fixed))),
        }
    }

    /// Returns what a tenant pays per hour for `milli` thousandths of GPUs whose prices add up to `whole_micros`.
    #[must_use]
    pub fn net_rate(&self, tariff: u32, tenant: &TenantId, whole_micros: u64, milli: u16) -> u64 {
        less(share_of(whole_micros, milli), self.policy(tariff).discount_of(tenant))
    }

    /// Returns the current price of one GPU under a commitment, before the tenant's discount.
    ///
    /// `None` if the model has no price, or if no commitment that short is on offer.
    #[must_use]
    pub fn commitment_price(&self, model: &ModelName, months: u32) -> Option<u64> {
        let price = |plan| self.price(self.cluster.tariff, model, plan);
        let discounted = less(
            price(Plan::OnDemand)?,
            self.current_policy().commitment_discount(months)?,
        );
        Some(discounted.min(price(Plan::Reserved).unwrap_or(discounted)))
    }

    /// Returns the hourly rate of a new reservation, which is a commitment if it has `months`.
    ///
    /// # Errors
    /// When a model has no price, or no commitment of that length is on offer.
    pub fn reservation_rate(
        &self,
        tenant: &TenantId,
        allocations: &[Allocation],
        months: Option<u32>,
    ) -> Result<u64, Rejection> {
        let whole = match months {
            None => self.reserved_rate(allocations)?,
            Some(months) if self.current_policy().commitment_discount(months).is_none() => {
                let shortest = self.current_policy().commitments.first();
                return Err(Rejection::OutOfRange {
                    field: "months".to_owned(),
                    given: months.to_string(),
                    allowed: shortest.map_or("absent: the tariff offers no commitments".to_owned(), |term| {
                        format!("at least {}", term.months)
                    }),
                });
            }
            Some(months) => {
                let parts = self.billed_reserved(allocations).into_iter().map(|(model, milli)| {
                    let gpu_price = self.commitment_price(&model, months);
                    Ok::<_, Rejection>((gpu_price.ok_or(Rejection::PriceUnknown { model })?, milli))
                });
                total(parts.collect::<Result<Vec<_>, _>>()?)
            }
        };
        Ok(less(whole, self.current_policy().discount_of(tenant)))
    }

    /// Returns the length of a reservation in months, if it is a commitment.
    #[must_use]
    pub fn commitment_months(&self, reservation: ReservationId) -> Option<u32> {
        self.fields_of(&Entity::Reservation(reservation)).months
    }

    /// Returns a reservation's minimum total cost if it is cancelled at `now`. A commitment owes its whole remaining
    /// term.
    #[must_use]
    pub fn cancellation_micros(&self, reserved: &ReservationRecord, now: Timestamp) -> u64 {
        let reservation = &reserved.made;
        let is_commitment = self.commitment_months(reservation.reservation).is_some();
        if self.cluster.level < ACCOUNTING && (!is_commitment || reservation.allocations.is_empty()) {
            return reservation.cancelled_micros().unwrap_or(0);
        }
        let remaining = reservation.window.until.since(now.max(reservation.window.from));
        let total = reservation.price_micros(Span(self.served(reserved, now).0 + remaining.0));
        total.unwrap_or(u64::MAX) / if is_commitment { 1 } else { CANCELLATION_DIVISOR }
    }

    /// Returns the currency in which a reservation was booked.
    #[must_use]
    pub fn reservation_currency(&self, reservation: ReservationId) -> &str {
        let booking = self.books.bookings.get(&reservation);
        booking.map_or(self.currency(self.cluster.tariff), |booking| &booking.item.currency)
    }

    /// Returns the part of a lease's grace period that is billed if used. Leases that predate the ledger keep theirs free.
    #[must_use]
    pub fn billed_grace(&self, lease: &Lease) -> Span {
        match &self.books.head {
            Some(head) if lease.id().index > head.opened.index => billed_grace(lease.requested.terms.grace),
            _ => Span(0),
        }
    }

    /// Returns when a lease must stop for its cost, a full grace period included, to stay within its cap.
    pub(in crate::machine) fn capped_at(&self, lease: &Lease) -> Option<Timestamp> {
        meter::capped_at(lease, self.billed_grace(lease))
    }

    /// Returns when a lease expires or reaches its cost cap, whichever is first, and the matching end reason.
    #[must_use]
    pub fn lease_due(&self, lease: &Lease) -> Option<(Timestamp, EndReason)> {
        let due = meter::due(lease)?;
        let capped = self.capped_at(lease).filter(|at| *at < due.0);
        Some(capped.map_or(due, |at| (at, EndReason::Capped)))
    }

    /// Whether a model's current price is above a spot lease's ceiling.
    #[must_use]
    pub fn exceeds_ceiling(&self, lease: &Lease, model: &ModelName) -> bool {
        let ceiling = self.lease_fields(lease.id()).spot_ceiling_micros;
        ceiling.is_some() && self.price(lease.requested.tariff, model, Plan::Spot) > ceiling
    }

    /// Returns why a tenant's account blocks new workloads, as of the last alert. `free` workloads are blocked only by
    /// a suspended or closed account.
    pub(in crate::machine) fn blocked(
        &self,
        tenant: &TenantId,
        spender: super::funds::Spender<'_>,
        free: bool,
    ) -> Option<Cause> {
        match self.books.accounts.get(tenant)?.status {
            Status::Suspended => Some(Cause::Suspended),
            Status::Closed => Some(Cause::Closed),
            Status::Active if free => None,
            // `books.level` is the level of the last alert about a limit.
            Status::Active if self.books.level(tenant, &Scope::Funds) == Level::Exhausted => Some(Cause::Funds),
            Status::Active => self.is_over_budget(tenant, spender).then_some(Cause::Budget),
        }
    }

    /// Whether a budget that stops this spender's workloads is spent.
    pub(in crate::machine) fn is_over_budget(
        &self,
        tenant: &TenantId,
        (project, user): super::funds::Spender<'_>,
    ) -> bool {
        let account = self.books.account(tenant);
        let exhausted = |scope| self.books.level(tenant, &scope) == Level::Exhausted;
        let project_with_hard_budget =
            project.filter(|project| account.projects.get(project).is_some_and(|budget| budget.stop));
        account.budgets().any(|(scope, budget)| budget.stop && exhausted(scope))
            || project_with_hard_budget.is_some_and(|project| exhausted(Scope::Project(project.clone())))
            || user.is_some_and(|user| exhausted(Scope::Member(user.to_owned())))
    }

    /// Whether a lease's GPU time is not charged to it: a reservation pays for it, or it is unbilled.
    pub(in crate::machine) fn is_uncharged(&self, lease: &Lease) -> bool {
        self.claim_of(lease.id()).is_some() || self.lease_fields(lease.id()).unbilled == Some(true)
    }

    /// Returns why the tenant's account keeps a lease from being placed.
    #[must_use]
    pub fn account_hold(&self, lease: &Lease) -> Option<Cause> {
        self.hold_on(lease, self.is_uncharged(lease))
    }

    /// Like [`Self::account_hold`], for a lease whose GPU time is or will be free.
    pub(in crate::machine) fn hold_on(&self, lease: &Lease, is_free: bool) -> Option<Cause> {
        let requested = &lease.requested;
        let blocked = self.blocked(&requested.tenant, self.spender(lease), is_free);
        blocked.or_else(|| {
            // Holds apply only before a lease's first start. Service instances are also exempt from storage holds.
            let mut holds = self
                .holds_of(&requested.tenant)
                .iter()
                .filter(|_| lease.expires.is_none());
            // Reserved GPUs are billed during preparation, so the preparation hold does not apply to uncharged leases.
            let cause = *holds.find(|cause| !is_free || **cause != Cause::Preparation)?;
            let can_delete = self.mounts_of(lease.id()).iter().any(|mount| mount.may_write())
                && self.may_clean_up(&requested.tenant, &requested.request);
            (cause != Cause::Storage || !(can_delete || self.is_instance(lease))).then_some(cause)
        })
    }

    /// Returns the holds that the leader has placed on a tenant's new leases.
    #[must_use]
    pub fn holds_of(&self, tenant: &TenantId) -> &[Cause] {
        self.tenant_fields(tenant).holds.as_deref().unwrap_or_default()
    }

    /// Returns the stop warning for a lease's current placement. Its `cause` is always set.
    #[must_use]
    pub fn notice_of(&self, lease: &Lease) -> Option<Notice> {
        let notice = self.lease_fields(lease.id()).notice;
        notice.filter(|notice| notice.epoch == lease.epoch && notice.cause.is_some())
    }
}
