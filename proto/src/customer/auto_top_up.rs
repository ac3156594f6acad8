//! Automatic top-up: a tenant's consent to charges of a saved card, and the one charge that may be in flight.
//!
//! The card and its customer stay at the provider, which finds them by the payment that gave the consent.

use serde::{Deserialize, Serialize};

use crate::time::{Span, Timestamp};

/// Most charges per tenant in any [`CHARGE_WINDOW`]. The consent states it, so raising it needs new consent.
pub const CHARGES_MAX: usize = 5;
/// The period in which [`CHARGES_MAX`] applies.
pub const CHARGE_WINDOW: Span = Span::seconds(86_400);

named! {
    /// What a payer agreed to.
    #[cfg_attr(feature = "schema", schema(as = AutoTopUpMandate))]
    pub struct Mandate {
        /// The reference of the payment that saved the card.
        pub payment: String,
        /// The amount of each charge.
        pub micros: u64,
        /// A charge is due while the available funds are below this.
        pub below_micros: u64,
        /// The currency of both, in capitals.
        pub currency: String,
        /// The cluster and era in which it was given. A later one may have lost its withdrawal, or a charge.
        pub timeline: String,
    }

    /// A charge whose outcome is not recorded yet.
    #[cfg_attr(feature = "schema", schema(as = AutoTopUpCharge))]
    pub struct Charge {
        /// The reference of a payment that the provider has prepared, and can collect only once.
        pub payment: String,
        /// The [`AutoTopUp::revision`] for which it was prepared.
        pub revision: u64,
    }

    /// Why a tenant that chose automatic top-up is not charged.
    #[derive(Copy)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = AutoTopUpStop))]
    #[non_exhaustive]
    pub enum Stop {
        /// The card was declined.
        Declined,
        /// The bank requires its holder to authenticate.
        AuthenticationRequired,
        /// The provider rejected the request, or the payment could not be credited.
        Failed,
        /// One of the tenant's payments was disputed.
        Disputed,
        /// Money was paid back to the tenant.
        Refunded,
        /// The tenant is suspended or closed.
        AccountInactive,
        /// The tariff has another currency.
        CurrencyChanged,
        /// The cluster was restored from a backup, or recovered from a lost quorum.
        Restored,
        /// The operator no longer offers it.
        Unavailable,
    }

    /// A tenant's automatic top-up.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct AutoTopUp {
        /// Counts how often it was turned on or off. Consent and charges that name an earlier revision are void.
        pub revision: u64,
        /// Unset while it is off.
        pub mandate: Option<Mandate>,
        /// Why it was turned off, unless an administrator did that.
        pub stopped: Option<Stop>,
        /// The charge in flight. It outlives the mandate, because the money may have moved.
        pub charge: Option<Charge>,
        /// When the latest charges began.
        pub recent: Vec<Timestamp>,
    }
}

/// A change of a tenant's automatic top-up. Repeating or delaying a voter's action changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum AutoTopUpAction {
    /// A voter has verified the consent of a checkout that began at this revision.
    TurnOn(u64, Mandate),
    /// An administrator withdraws the consent, including that of open checkouts.
    TurnOff,
    /// A voter has prepared a charge, and may collect it only once the state holds it.
    Begin(Charge),
    /// A voter has seen the charge with this reference end: credited or cancelled, or else with a failure.
    Finish(String, Option<Stop>),
    /// A voter could not prepare a charge for this revision.
    Fail(u64),
}
