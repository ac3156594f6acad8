//! The host names of links, `PORT-NAME-INDEX-CHECK.DOMAIN`, and of services, `NAME-HASH.DOMAIN`.
//!
//! `INDEX`, the log index of the lease or its workspace, makes the label unique, even against a deleted workspace of
//! the same name. `NAME` is only for readability. `CHECK` is a hash that prevents enumeration of links.

use holdfast_proto::id::{LeaseId, Name, TenantId};
use holdfast_proto::service::ServiceName;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::VolumeKind;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;
use holdfast_storage::machine::volume::VolumeRef;

use crate::config::Config;

/// With the longest port and index, the label then stays within 63 bytes.
const NAME_BYTES_MAX: usize = 20;
const CHECK_DIGITS: usize = 10;
/// The hash alone identifies a service. With 80 bits, no tenant can search for a name that takes over another's host.
const SERVICE_DIGITS: usize = 20;

/// The operator's wildcard domain.
#[derive(Debug, Clone)]
pub struct Domain {
    name: String,
    port: u16,
}

impl Domain {
    /// Returns the configured link domain, if any.
    #[must_use]
    pub fn of(config: &Config) -> Option<Self> {
        let text = config.link_domain.as_deref()?;
        let (name, port) = text.split_once(':').unwrap_or((text, ""));
        let (name, port) = (name.to_owned(), port.parse().unwrap_or(config.port));
        Some(Self { name, port })
    }

    /// Returns a label's host name.
    #[must_use]
    pub fn host(&self, label: &str) -> String {
        format!("{label}.{}", self.name)
    }

    /// Returns a label's URL, without a path.
    #[must_use]
    pub fn url(&self, label: &str) -> String {
        match self.port {
            443 => format!("https://{}", self.host(label)),
            port => format!("https://{}:{port}", self.host(label)),
        }
    }

    /// Returns the label in a `Host` header, if that has the form of a link's or a service's.
    #[must_use]
    pub fn label_in(&self, host: &str) -> Option<String> {
        let (label, domain) = host.split(':').next()?.trim_end_matches('.').split_once('.')?;
        let is_ours = parse(label).is_some() || is_service_label(label);
        (domain.eq_ignore_ascii_case(&self.name) && is_ours).then(|| label.to_ascii_lowercase())
    }
}

/// Returns the port and the log index.
fn parse(label: &str) -> Option<(u16, u64)> {
    let mut parts = label.split('-');
    parts.next_back().filter(|check| check.len() == CHECK_DIGITS)?;
    Some((parts.next()?.parse().ok()?, parts.next_back()?.parse().ok()?))
}

/// The owner of a host name: a workspace, or a lease without one.
pub struct Owner<'a> {
    pub(crate) tenant: &'a TenantId,
    name: &'a str,
    index: u64,
    pub(crate) is_workspace: bool,
    pub(crate) lease: Option<&'a Lease>,
}

impl<'a> Owner<'a> {
    /// Returns the owner of a workspace's links.
    #[must_use]
    pub fn of_workspace(state: &'a State, workspace: VolumeRef<'a>) -> Self {
        let renamed = workspace.record.renamed.as_ref();
        Self {
            tenant: &workspace.name.tenant,
            name: renamed
                .map_or(&workspace.name.name, |renamed| &renamed.first_name)
                .as_str(),
            index: workspace.record.index,
            is_workspace: true,
            lease: state.writer_of(workspace),
        }
    }

    /// Returns the owner of a lease's links: its workspace, if it has one.
    #[must_use]
    pub fn of_lease(state: &'a State, lease: &'a Lease) -> Self {
        let own = Self {
            tenant: &lease.requested.tenant,
            name: lease.requested.label.as_ref().map_or("lease", Name::as_str),
            index: lease.id().index,
            is_workspace: false,
            lease: Some(lease),
        };
        state
            .workspace_of(lease.id())
            .map_or(own, |workspace| Self::of_workspace(state, workspace))
    }

    /// Returns a label's owner and port.
    pub(crate) fn find(state: &'a State, label: &str) -> Option<(Self, u16)> {
        let (port, index) = parse(label)?;
        let id = LeaseId::from_index(index);
        let owner = match state
            .volume_by_id(id)
            .filter(|volume| volume.name.kind == VolumeKind::Workspace)
        {
            Some(workspace) => Self::of_workspace(state, workspace),
            None => Self::of_lease(state, state.leases.get(&id)?),
        };
        (owner.label(port) == label).then_some((owner, port))
    }

    /// Returns the first label of a port's host name. Users save these URLs, so the result must never change.
    #[must_use]
    pub fn label(&self, port: u16) -> String {
        let Self {
            tenant, name, index, ..
        } = self;
        let check = blake3::hash(format!("{tenant}/{name}/{index}/{port}").as_bytes()).to_hex();
        dns_label(&format!("{port}-{}-{index}-{}", short(name), &check[..CHECK_DIGITS]))
    }
}

/// Returns the first label of a service's host name. Users save these URLs, so the result must never change.
#[must_use]
pub fn service_label(service: &ServiceName, created: Timestamp) -> String {
    let ServiceName { tenant, name } = service;
    let hash = blake3::hash(format!("{tenant}/{name}/{}", created.0).as_bytes()).to_hex();
    dns_label(&format!("{}-{}", short(name.as_str()), &hash[..SERVICE_DIGITS]))
}

pub(crate) fn is_service_label(label: &str) -> bool {
    let hash = label.rsplit('-').next().unwrap_or_default();
    hash.len() == SERVICE_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn short(name: &str) -> String {
    name.to_ascii_lowercase().chars().take(NAME_BYTES_MAX).collect()
}

fn dns_label(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    Vec::from_iter(words.filter(|word| !word.is_empty())).join("-")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_name_gives_one_dns_label() {
        let (tenant, long) = (&"blue".parse().unwrap(), "x".repeat(63));
        for (name, index, start) in [
            ("dev", 7, "65535-dev-7-"),
            ("My_llama-3.1", 7, "65535-my-llama-3-1-7-"),
            ("研发部", 7, "65535-7-"),
            (&long, u64::MAX, "65535-xxxxxxxxxxxxxxxxxxxx-18446744073709551615-"),
        ] {
            let label = Owner {
                tenant,
                name,
                index,
                is_workspace: true,
                lease: None,
            }
            .label(u16::MAX);
            assert!(
                label.starts_with(start) && label.parse::<Name>().unwrap().is_dns_label(),
                "{label}"
            );
            assert_eq!(parse(&label), Some((u16::MAX, index)));
        }
    }

    #[test]
    fn the_labels_of_services_never_change_and_are_no_links() {
        let labels = [
            ("blue", "Chat_1", 7),
            ("blue", "Chat_1", 8),
            ("red", "80-a-7", 7),
            ("red", "研发部", 7),
        ]
        .map(|(tenant, name, created)| {
            let (tenant, name) = (tenant.parse().unwrap(), name.parse().unwrap());
            service_label(&ServiceName { tenant, name }, Timestamp(created))
        });
        assert!(
            labels
                .iter()
                .all(|label| is_service_label(label) && parse(label).is_none())
        );
        assert_eq!(
            labels,
            [
                "chat-1-65b5cefb3a68a2623a78",
                "chat-1-5430b1156c0b912e6aa1",
                "80-a-7-4a35dab0d36259948b56",
                "47f8b7ff323b836b57f1",
            ]
        );
    }

    #[test]
    fn other_hosts_of_the_domain_are_no_links() {
        let domain = Domain {
            name: "apps.test".to_owned(),
            port: 443,
        };
        for (host, label) in [
            ("80-Dev-7-0123456789.APPS.test.:7443", Some("80-dev-7-0123456789")),
            ("80-dev-7-0123456789.other.apps.test", None),
            ("console.apps.test", None),
            ("10-0-0-1.apps.test", None),
        ] {
            assert_eq!(domain.label_in(host).as_deref(), label);
        }
    }
}
