//! The JSON of the public page, of sign-ups and of a person's profile.

use holdfast_proto::billing::policy::Language;
use holdfast_proto::customer::member::MembershipStatus;
use holdfast_proto::customer::sign_up::{ApplicationStatus, SignUpMode};
use holdfast_proto::id::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response of `/v1/public`.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct PublicPage {
    /// The operator's name; empty if unset.
    pub name: String,
    /// The address of the terms of service.
    pub terms_url: Option<String>,
    /// The email address at which customers get help.
    pub support: Option<String>,
    /// Who may sign up.
    pub sign_up: SignUpMode,
    /// ISO 4217 code of all amounts; null if there are none.
    pub currency: Option<String>,
    /// The credit for signing up; null while sign-up is off.
    pub trial_credit_micros: Option<u64>,
    /// What the tax is called. This and the following members are empty or zero unless prices are public or the request has a token.
    pub tax_name: String,
    /// The tax rate in parts per million.
    pub tax_ppm: u32,
    /// Prices include the tax.
    pub tax_included: bool,
    /// Price of storing 1 GB for 730 hours.
    pub storage_micros_per_gb_month: u64,
    /// Ordered by model.
    pub models: Vec<PublicModel>,
    /// How to install the client; null unless this node's configuration says where it is.
    pub client: Option<ClientDownload>,
    /// The path of the operator's logo, on the same origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logo_url: Option<String>,
    /// The public page's headline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headline: Option<String>,
    /// The address of the operator's help pages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub help_url: Option<String>,
}

/// The response of `/v1/storefront/branding`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BrandingView {
    /// The path of the operator's logo, on the same origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logo_url: Option<String>,
    /// The public page's headline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headline: Option<String>,
    /// The address of the operator's help pages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub help_url: Option<String>,
}

/// The client of this node's release. The commands are the same in every shell.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ClientDownload {
    /// The page that links every file of the release.
    pub url: String,
    /// Installs the CLI and the Python client into the current Python environment.
    pub pip_command: String,
    /// Installs the CLI into an environment of its own.
    pub uv_command: String,
}

/// One GPU model. Prices are for one GPU and one hour, after the discount of the token's tenant; null if the plan is not offered.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PublicModel {
    /// The model.
    pub model: Name,
    /// GPU memory, in MiB.
    pub memory_mib: u32,
    /// The least CPU that comes with one GPU, in thousandths of a core.
    pub cpu_milli: u32,
    /// The least host memory that comes with one GPU, in MiB.
    pub host_memory_mib: u32,
    /// One GPU's share of its node's free disk space; null if unknown.
    pub disk_bytes: Option<u64>,
    /// The GPUs are simulated, so they run no GPU kernels.
    pub simulated: bool,
    /// GPUs that a new lease could get now. Without a token, 8 stands for 8 or more.
    pub free: u32,
    /// On-demand price.
    pub on_demand_micros: Option<u64>,
    /// Current spot price.
    pub spot_micros: Option<u64>,
    /// Price in a reservation without a commitment.
    pub reserved_micros: Option<u64>,
    /// Shortest first.
    pub commitments: Vec<CommitmentPrice>,
}

/// The price under a commitment.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct CommitmentPrice {
    /// The least term, in months of 730 hours.
    pub months: u32,
    /// For one GPU and one hour.
    pub micros: u64,
}

/// A person's sign-up.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SignUpView {
    /// The person.
    pub person: String,
    /// Their verified address.
    pub email: Option<String>,
    /// Their tenant, which exists once the sign-up is approved.
    pub tenant: Name,
    /// Its status.
    pub status: ApplicationStatus,
    /// When they signed up.
    pub created_ms: u64,
}

/// The response of `/v1/sign-ups`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SignUpList {
    /// Oldest first.
    pub sign_ups: Vec<SignUpView>,
}

/// Someone who can be reached about a tenant.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TenantContact {
    /// The tenant.
    pub tenant: Name,
    /// The user; null for the address that an operator has set.
    pub user: Option<String>,
    /// Their verified address, or the one that an operator has set.
    pub email: Option<String>,
    /// `admin`, `member`, `invited`, `removed`, or `contact` for the address that an operator has set.
    pub role: String,
}

impl TenantContact {
    /// Returns a contact.
    #[doc(hidden)]
    #[must_use]
    pub fn new(tenant: &Name, user: Option<&str>, email: Option<&str>, role: &str) -> Self {
        Self {
            tenant: tenant.clone(),
            user: user.map(str::to_owned),
            email: email.map(str::to_owned),
            role: role.to_owned(),
        }
    }
}

/// The response of `/v1/contacts`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ContactList {
    /// Ordered by tenant and user.
    pub contacts: Vec<TenantContact>,
}

/// The person who is signed in. It is empty for a token that names no person.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Profile {
    /// Their verified address.
    pub email: Option<String>,
    /// The language of their email.
    pub language: Language,
    /// The operator has turned email on.
    pub email_enabled: bool,
    /// The tenants that they belong to or are invited to, by name. Only a session from single sign-on lists any.
    pub tenants: Vec<ProfileTenant>,
}

/// A person's membership of a tenant.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ProfileTenant {
    /// The tenant.
    pub tenant: Name,
    /// `tenant` for an administrator, or `member`.
    pub role: String,
    /// `invited` or `active`.
    pub status: MembershipStatus,
}

/// Changes a person's profile.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProfileOrder {
    /// The language of their email.
    pub language: Language,
}
