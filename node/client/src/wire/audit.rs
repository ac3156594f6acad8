//! The event log read backwards, with the token behind each event.

use holdfast_proto::id::{Name, TokenId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::event::CloudEvent;

/// The caller of a request. Only `token` remains once the cluster has forgotten the token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Actor {
    /// The token's ID.
    #[schema(value_type = String)]
    pub token: TokenId,
    /// Its role.
    pub role: Option<String>,
    /// The tenant that it is bound to.
    #[schema(value_type = Option<String>)]
    pub tenant: Option<Name>,
    /// The person who signed in for it, or created it while signed in.
    pub person: Option<String>,
    /// Its description.
    pub note: Option<String>,
}

/// An event and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogEntry {
    /// The event, with digests of secrets set to zero.
    pub event: CloudEvent,
    /// Absent if the cluster acted by itself, or if the reader may not see the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Actor>,
    /// The event is the creation of a session by signing in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sign_in: bool,
}

/// A page of the event log or the audit log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogPage {
    /// Newest first. A page before the last can be short or empty.
    pub entries: Vec<LogEntry>,
    /// `cursor` of the next, older page; absent on the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
