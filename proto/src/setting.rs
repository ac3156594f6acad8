//! Small replicated values that are set as a whole: secrets, catalog images and a lease's progress.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, LeaseId, Name, TenantId};
use crate::image::Variant;
use crate::json_archive::{self, archive_as_json};

/// Largest secret. It must fit in one environment variable, which Linux limits to 128 KiB.
pub const SECRET_BYTES_MAX: usize = 32 << 10;
/// Most secrets of one tenant; every node keeps them in memory.
pub const SECRETS_MAX: usize = 100;
/// Longest name of a secret.
pub const SECRET_NAME_BYTES_MAX: usize = 128;

/// An encrypted secret.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// Identifies the key that encrypted it.
    pub key: String,
    /// Nonce and ciphertext, in Base64. Empty in the event that removes the secret.
    pub data: String,
}

/// A change to one value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// Sets or removes a tenant's secret.
    Secret {
        /// The owner.
        tenant: TenantId,
        /// Its name.
        name: String,
        /// The value; `None` removes it.
        sealed: Option<Sealed>,
    },
    /// Replaces a catalog image.
    Image {
        /// Its name.
        name: Name,
        /// Best first; none removes it.
        variants: Vec<Variant>,
    },
    /// A member reports on the lease's image, inputs or outputs.
    Progress {
        /// The lease.
        lease: LeaseId,
        /// The placement.
        epoch: Epoch,
        /// Such as `Pulling pytorch: 1.2 of 3.4 GiB`.
        text: String,
    },
}

archive_as_json!(Setting, json_archive::exact);

/// Whether this is a portable name for an environment variable, and so for a secret.
#[must_use]
pub fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.len() <= SECRET_NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}
