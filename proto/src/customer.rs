//! Self-service: the storefront, sign-up, tenants' users (members), online payments and email.
//!
//! Everything here is stored as JSON: only add fields, and omit them while unset.

/// Declares types that are stored by name and public as JSON.
macro_rules! named {
    ($($item:item)*) => {$(
        #[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        $item
    )*};
}

pub mod auto_top_up;
pub mod branding;
pub mod mail;
pub mod member;
pub mod payment;
mod problem;
pub mod sign_up;

use serde::{Deserialize, Serialize};

use self::branding::BrandingChange;
use self::mail::{Contact, MailId};
use self::member::{MemberChange, Resource};
use self::payment::{Receipt, Reversal};
pub use self::problem::CustomerProblem;
use self::sign_up::{Application, Storefront};
use crate::billing::account::Budget;
use crate::billing::policy::Language;
use crate::id::TenantId;
use crate::tenant::AccessToken;

/// A self-service command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CustomerAction {
    /// An operator replaces the storefront's settings.
    SetStorefront(Storefront),
    /// A voter has verified a person who signs up. The state machine sets the application's status and time, and makes its tenant unique.
    SignUp(String, Application, Contact),
    /// An operator approves or rejects a person's application.
    Review(String, bool),
    /// A voter has verified a person, and issues a session's token for a tenant.
    Enter {
        /// The token, whose role is `tenant` or `member`.
        token: AccessToken,
        /// The name that the identity provider gave.
        person: String,
        /// Access comes from a group mapping, rather than an invitation or a sign-up.
        is_mapped: bool,
        /// The verified address, and the language for a person who has none yet.
        contact: Contact,
        /// See [`member::Membership::subject`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subject: Option<(String, String)>,
    },
    /// An administrator adds a user to a tenant, or changes one.
    SetMember(TenantId, String, MemberChange),
    /// An administrator issues a token with the `member` role for a user.
    MemberToken(String, AccessToken),
    /// An administrator removes a user, with their tokens and keys.
    RemoveMember(TenantId, String),
    /// The owner or an administrator shares a resource with all of the tenant's users, or unshares it.
    Share(TenantId, Resource, bool),
    /// An administrator sets the name and address on invoices.
    SetAddress(TenantId, String),
    /// An operator sets an address that gets a tenant's email, beside its administrators.
    SetContact(TenantId, Contact),
    /// A person chooses the language of their email.
    SetLanguage(Language),
    /// A voter has verified the payment with this reference. Repeating it changes nothing.
    Pay(String, Receipt),
    /// A voter has verified a refund or dispute, which may precede its payment. Repeating it changes nothing.
    Reverse {
        /// The payment's reference.
        payment: String,
        /// Its own reference.
        reference: String,
        /// The provider's report.
        reversal: Reversal,
    },
    /// A voter has delivered these messages, or has stopped retrying them.
    MailDone(Vec<MailId>),
    /// An administrator makes a user the owner of a resource.
    Transfer(TenantId, Resource, String),
    /// An operator changes the storefront's logo, headline or help link.
    SetBranding(BrandingChange),
    /// An administrator sets or removes the tenant's own budget.
    SetBudget(TenantId, Option<Budget>),
    /// An administrator or a voter changes a tenant's automatic top-up.
    AutoTopUp(TenantId, auto_top_up::AutoTopUpAction),
}
