//! Requests and responses about email.

use holdfast_proto::billing::policy::Language;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The state of the outbox.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MailStatus {
    /// The storefront has email turned on.
    pub enabled: bool,
    /// Messages that wait for delivery.
    pub queued: u64,
    /// When the oldest of them was queued, in milliseconds since 1970.
    pub oldest_ms: Option<u64>,
    /// What blocks delivery.
    pub problem: Option<String>,
}

/// Requests a test message.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MailTestOrder {
    /// The recipient's address.
    pub to: String,
    /// Its language (default: `en`).
    #[serde(default)]
    pub language: Language,
}

/// A test message that the SMTP server accepted.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MailTested {
    /// The node that sent it.
    pub node: String,
}

/// Sets a tenant's contact.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ContactOrder {
    /// The address; `null` removes it.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required = true)]
    pub email: Option<String>,
    /// Its language (default: unchanged, and at first that of invoices).
    pub language: Option<Language>,
}
