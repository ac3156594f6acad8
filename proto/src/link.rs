//! Ports that a browser reaches through links, and templates for the programs behind them.
//!
//! Stored as optional fields (see [`crate::fields`]): append members only, and skip them while unset.

use serde::{Deserialize, Serialize};

use crate::id::Name;

/// Maximum ports per lease, each of which may carry a template.
pub const PORTS_MAX: usize = 8;
/// Maximum templates that operators can add.
pub const TEMPLATES_MAX: usize = 256;
/// Maximum catalog images that start one template by default.
pub const DEFAULT_IMAGES_MAX: usize = 32;

/// A web application that runs beside a workload. Its scripts are for `/bin/sh`.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = AppTemplate))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Template {
    /// The program's display name, such as `Jupyter`.
    #[serde(default)]
    pub title: String,
    /// The port of its link.
    pub port: u16,
    /// Serves HTTP on `127.0.0.1:$PORT`, in the foreground. Empty in the event that removes the template.
    pub command: String,
    /// Runs before each start of `command`, and installs the program if it is missing.
    #[serde(default)]
    pub setup: String,
    /// Where `$SOCKET` is set, `command` listens on that Unix socket instead. A lease on the host's network requires this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub socket: bool,
    /// Its link may be public, because the program runs no code for its visitors.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_public: bool,
    /// Catalog images whose workspaces start it unless they name their templates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub default_for: Vec<Name>,
}

/// A port of a lease's rank 0 that has a link.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = LinkedPort))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Port {
    /// Its number.
    pub port: u16,
    /// The link needs no sign-in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub public: bool,
    /// The name of its template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// That template, as it was when the lease was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<Template>,
}
