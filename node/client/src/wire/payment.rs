//! Requests and responses of top-ups and online payments.

use holdfast_proto::billing::policy::Language;
use holdfast_proto::customer::auto_top_up::Stop;
use holdfast_proto::id::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How a tenant can add funds.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TopUpMethods {
    /// The tariff's currency.
    pub currency: String,
    /// The smallest top-up.
    pub min_micros: u64,
    /// The largest top-up.
    pub max_micros: u64,
    /// Empty while online payments are off. The first is the default.
    pub methods: Vec<TopUpMethod>,
}

/// A payment provider.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TopUpMethod {
    /// `stripe`, or the operator's ID for another provider.
    pub id: String,
    /// Its name for customers.
    pub name: String,
}

/// A request for a payment page.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TopUpOrder {
    /// The amount, in whole minor units of the tariff's currency.
    pub amount_micros: u64,
    /// A method's ID; the first by default.
    pub method: Option<String>,
    /// The page's language; the browser's by default.
    pub language: Option<Language>,
}

/// A payment page.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TopUpPage {
    /// Its address. It returns to `/#/top-up?result=paid` or `cancelled`.
    pub url: String,
}

/// A tenant's automatic top-up.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AutoTopUpView {
    /// Whether a checkout can turn it on.
    pub offered: bool,
    /// Whether the saved card is charged when funds are low.
    pub enabled: bool,
    /// Why it is not, unless it was never on or an administrator turned it off.
    pub stopped: Option<Stop>,
    /// The amount of each charge; unset once the consent has ended.
    pub amount_micros: Option<u64>,
    /// A charge is due while the available funds are below this.
    pub below_micros: Option<u64>,
    /// The currency of both.
    pub currency: String,
    /// Most charges in any 24 hours.
    pub charges_per_day_max: u32,
}

/// Online payments.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PaymentList {
    /// Credited payments, newest first.
    pub payments: Vec<PaymentView>,
    /// Money that was received and is in no account. Only operators see it.
    pub uncredited: Vec<UncreditedPayment>,
}

/// A credited payment.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PaymentView {
    /// `METHOD:ID`, as on the invoice.
    pub reference: String,
    /// The method's ID.
    pub method: String,
    /// The tenant.
    pub tenant: Name,
    /// When it was credited; unset once that month's records have expired.
    pub at_ms: Option<u64>,
    /// The amount.
    pub amount_micros: u64,
    /// Its currency.
    pub currency: String,
    /// The sum of its refunds, without failed ones.
    pub refunded_micros: u64,
    /// The sum of its open and lost disputes.
    pub disputed_micros: u64,
}

/// A verified payment that could not be credited.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct UncreditedPayment {
    /// Recording a payment with this reference settles it.
    pub reference: String,
    /// The tenant that the provider named.
    pub tenant: String,
    /// The amount.
    pub amount_micros: u64,
    /// Its currency.
    pub currency: String,
    /// The code of the error that the provider got.
    pub cause: String,
}

/// A provider's report of a payment.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PaymentCallback {
    /// The provider's ID, as in the path, which the signature does not cover.
    pub provider: String,
    /// The provider's unique ID of the payment: up to 80 ASCII characters without spaces.
    pub reference: String,
    /// The tenant.
    pub tenant: String,
    /// The amount received.
    pub amount_micros: u64,
    /// Its ISO 4217 code.
    pub currency: String,
}

/// The response to a provider.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PaymentAcknowledgement {
    /// Whether the cluster has a record of it; false for an event that moves none of this cluster's money.
    pub recorded: bool,
}
