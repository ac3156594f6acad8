//! Translates between the host's ids and a workload's. Snapshots hold the latter, so they suit any tenant of any cluster.

use holdfast_executor::supervisor::setup::IdMap;
use holdfast_proto::id::TenantId;
use serde::{Deserialize, Serialize};

use crate::context::JobContext;
use crate::oci::user::ids_of;

/// The tags of the ACL entries that have an id: `ACL_USER` and `ACL_GROUP`.
const ACL_TAGS: [u8; 2] = [2, 8];
/// File capabilities of revision 2. Revision 3 adds the root of the user namespace in which they count.
const CAPABILITY_BYTES: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Owners {
    Sandbox(IdMap),
    /// A trusted tenant has the host's ids.
    Host,
    /// A daemon that is not root owns everything.
    Daemon,
}

impl Owners {
    pub(super) fn of(context: &JobContext, tenant: &TenantId) -> Self {
        match (context.state)().sandbox_uid(tenant) {
            Some(uid) => Self::Sandbox(ids_of(uid)),
            None if rustix::process::geteuid().is_root() => Self::Host,
            None => Self::Daemon,
        }
    }

    /// Maps a host id to the container's. Files that the runtime created become root's.
    pub(super) fn inside(self, id: u32) -> u32 {
        match self {
            Self::Sandbox(ids) => ids
                .base
                .and_then(|base| id.checked_sub(base))
                .filter(|id| *id < IdMap::COUNT)
                .unwrap_or(0),
            Self::Host => id,
            Self::Daemon => 0,
        }
    }

    /// Maps a container id to the host's, never outside a sandbox's range. `None` leaves the owner unchanged.
    pub(super) fn on_host(self, id: u32) -> Option<u32> {
        match self {
            Self::Sandbox(ids) => ids.on_host(id).or(Some(ids.root)),
            Self::Host => Some(id).filter(|id| *id != u32::MAX),
            Self::Daemon => None,
        }
    }

    /// Translates an extended attribute for a snapshot. Returns `None` for a host-specific one.
    pub(super) fn attribute_inside(self, name: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        translate(
            name,
            value,
            |id| if self == Self::Daemon { id } else { self.inside(id) },
            None,
        )
    }

    /// The inverse of `attribute_inside`.
    pub(super) fn attribute_on_host(self, name: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        translate(
            name,
            value,
            |id| self.on_host(id).unwrap_or(id),
            self.on_host(0).filter(|root| *root != 0),
        )
    }
}

fn translate(name: &[u8], value: &[u8], map: impl Fn(u32) -> u32, root: Option<u32>) -> Option<Vec<u8>> {
    let mut value = value.to_vec();
    match name {
        b"system.posix_acl_access" | b"system.posix_acl_default" => {
            // A 4-byte version, then entries of a 16-bit tag, 16-bit permissions and a 32-bit id.
            for [tag, _, _, _, id @ ..] in value.get_mut(4..)?.as_chunks_mut::<8>().0 {
                if ACL_TAGS.contains(tag) {
                    *id = map(u32::from_le_bytes(*id)).to_le_bytes();
                }
            }
        }
        b"security.capability" if value.len() >= CAPABILITY_BYTES => {
            value.truncate(CAPABILITY_BYTES);
            // The revision is the high byte of the little-endian magic number.
            value[3] = if root.is_some() { 3 } else { 2 };
            value.extend(root.into_iter().flat_map(u32::to_le_bytes));
        }
        b"trusted.overlay.opaque" => {}
        _ => return name.starts_with(b"user.").then_some(value),
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SANDBOX: Owners = Owners::Sandbox(IdMap {
        root: 9,
        base: Some(1 << 24),
    });

    #[test]
    fn a_snapshot_cannot_name_an_id_of_the_host() {
        let on_host = [0, 5, 65_536, u32::MAX].map(|id| SANDBOX.on_host(id).unwrap());
        assert_eq!(on_host, [9, (1 << 24) + 5, 9, 9]);
        assert_eq!(on_host.map(|id| SANDBOX.inside(id)), [0, 5, 0, 0]);
    }

    #[test]
    fn attributes_stay_within_the_sandbox() {
        let acl = |high| vec![2, 0, 0, 0, 1, 0, 6, 0, 255, 255, 255, 255, 2, 0, 4, 0, 5, 0, 0, high];
        let capability = |revision, root: &[u8]| [&[1, 0, 0, revision][..], &[7; 16], root].concat();
        for (name, inside, on_host) in [
            ("system.posix_acl_access", acl(0), acl(1)),
            ("security.capability", capability(2, &[]), capability(3, &[9, 0, 0, 0])),
        ] {
            assert_eq!(SANDBOX.attribute_on_host(name.as_bytes(), &inside).unwrap(), on_host);
            assert_eq!(SANDBOX.attribute_inside(name.as_bytes(), &on_host).unwrap(), inside);
        }
        for name in ["trusted.overlay.redirect", "security.selinux", "security.capability"] {
            assert_eq!(SANDBOX.attribute_on_host(name.as_bytes(), b"/"), None);
        }
    }
}
