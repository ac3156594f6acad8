//! Payments that a provider reports, and their refunds and disputes.

use std::collections::BTreeMap;

use crate::id::TenantId;

/// Maximum refunds and disputes per payment.
pub const REVERSALS_MAX: usize = 256;
/// Money that cannot be credited is owed back to its payer. It is stored as a reversal named `CAUSE:TENANT` of the payment
/// `uncredited:REFERENCE`, which never gets a receipt: it is replicated, and posts nothing.
pub const UNCREDITED: &str = "uncredited";

named! {
    /// Money that a provider has received for a tenant.
    #[cfg_attr(feature = "schema", schema(as = PaymentReceipt))]
    pub struct Receipt {
        /// The tenant.
        pub tenant: TenantId,
        /// The amount.
        pub micros: u64,
        /// Its currency, in capitals.
        pub currency: String,
        /// Shown on the invoice.
        pub note: String,
    }

    /// Money that went back to the payer.
    #[cfg_attr(feature = "schema", schema(as = PaymentReversal))]
    pub struct Reversal {
        /// The amount.
        pub micros: u64,
        /// Its currency, which is the payment's.
        pub currency: String,
        /// It is a dispute, rather than a refund.
        pub is_dispute: bool,
        /// The refund failed or the dispute was won. This is final, so that the order of reports does not matter.
        pub is_returned: bool,
    }

    /// A payment with its refunds and disputes.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct OnlinePayment {
        /// Unset while only reversals have been reported.
        pub receipt: Option<Receipt>,
        /// An operator entered the receipt manually, so the provider's report may differ.
        pub is_manual: bool,
        /// By reference.
        pub reversals: BTreeMap<String, Reversal>,
    }
}
