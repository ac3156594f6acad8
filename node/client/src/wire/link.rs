//! Links to a lease's ports, and templates.

use holdfast_proto::id::Name;
use holdfast_proto::link::Template;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A port that a browser can reach.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LinkView {
    /// The workload's port.
    pub port: u16,
    /// The template that serves it.
    pub template: Option<Name>,
    /// Such as `Jupyter` or `Port 8000`.
    pub title: String,
    /// It needs no sign-in.
    pub public: bool,
    /// Its permanent address. Without a link domain there is none; use `holdfast open`.
    pub url: Option<String>,
}

/// A lease's links.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LinkList {
    /// Those of templates come first.
    pub links: Vec<LinkView>,
}

/// An address that signs a browser in to one link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LinkTicket {
    /// Signs in anyone who opens it before it expires. For a public link, its permanent address.
    pub url: String,
    /// When it stops signing browsers in.
    pub expires_ms: Option<u64>,
}

/// A template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TemplateView {
    /// The value for `--template`.
    pub name: String,
    /// It comes with Holdfast, and no operator has replaced it.
    pub built_in: bool,
    /// Its definition.
    pub template: Template,
}

/// All templates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TemplateList {
    /// Ordered by name.
    pub templates: Vec<TemplateView>,
}
