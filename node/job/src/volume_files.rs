//! Copies files to and from the snapshots of a volume or a stopped workspace, without a lease or a working copy.

pub(crate) mod download;
mod tree;
pub(crate) mod upload;

use std::io;
use std::sync::Arc;

use holdfast_base::share::{COPY_MEMORY, Party, Share};
use holdfast_checkpoint::snapshot::Snapshot;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

pub(crate) use self::tree::is_restorable;
use crate::context::JobContext;
use crate::scratch::{self, storage};
use crate::volume::into_io;

/// Takes this much memory for copies from a tenant's share.
pub(crate) fn admit_list(tenant: &TenantId, bytes: u64) -> io::Result<Share> {
    let mut memory = COPY_MEMORY.empty(&Party::Tenant(tenant.clone()));
    Ok(memory.cover(bytes).map(|()| memory)?)
}

pub(crate) fn find(state: &State, id: LeaseId) -> io::Result<VolumeRef<'_>> {
    state
        .volume_by_id(id)
        .ok_or_else(|| io::Error::other("the volume has been deleted"))
}

/// Reads the list of a snapshot. An empty volume has none. Blocks.
pub(crate) fn open(
    context: &JobContext,
    volume: VolumeRef<'_>,
    snapshot: Option<u64>,
) -> io::Result<Option<Arc<Snapshot>>> {
    let opened = context
        .runtime
        .block_on(context.volumes().read(volume.id(), volume, snapshot));
    let mut snapshot = opened.map_err(into_io)?;
    snapshot
        .as_mut()
        .and_then(Arc::get_mut)
        .map_or(Ok(()), Snapshot::admit_copy)?;
    Ok(snapshot)
}

/// Fails unless the quota has room for `added` bytes, and the disk for the `unwritten` ones. Blocks.
pub(crate) fn admit(context: &JobContext, tenant: &TenantId, added: u64, unwritten: u64) -> io::Result<()> {
    storage::check_quota(context, tenant, "copy", added).map_err(io::Error::other)?;
    scratch::admit_upload(context, tenant, unwritten)
}
