//! Copies files to and from the snapshots of a volume or a stopped workspace, without a lease or a working copy.

pub(crate) mod download;
mod tree;
pub(crate) mod upload;

use std::io;
use std::sync::Arc;

use holdfast_checkpoint::snapshot::{Content, Row, Snapshot};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

pub(crate) use self::tree::is_restorable;
use crate::context::JobContext;
use crate::scratch::{self, storage};
use crate::slots::{Slot, Slots};
use crate::volume::into_io;

/// Uploads and restores that run at once. Each holds a snapshot's list in memory.
static IMPORTS: Slots = Slots::new(24, 3);
/// Queued uploads and restores, each of which blocks a thread.
static WAITING: Slots = Slots::new(96, 16);
/// Lists that are decoded at once.
static OPENING: Slots = Slots::new(4, 2);
/// Copies that hold a list of more than [`LARGE_LIST_BYTES`], which is some 300,000 files.
static LARGE: Slots = Slots::new(4, 2);
const LARGE_LIST_BYTES: u64 = 64 << 20;

fn busy() -> io::Result<()> {
    Err(io::Error::other(
        "too many copies are in progress on this node; try again when one has finished",
    ))
}

/// Blocks until an upload or a restore may run, or `is_wanted` fails.
pub(crate) fn acquire_import_slot(
    tenant: &TenantId,
    is_wanted: impl Fn() -> io::Result<()>,
) -> io::Result<Slot<'static>> {
    let _waiting = WAITING.take(tenant, busy)?;
    IMPORTS.take(tenant, is_wanted)
}

/// Takes a slot for a large file list, which a slow client or bucket can keep in memory indefinitely.
pub(crate) fn admit_list(tenant: &TenantId, bytes: u64) -> io::Result<Option<Slot<'static>>> {
    (bytes > LARGE_LIST_BYTES).then(|| LARGE.take(tenant, busy)).transpose()
}

fn list_bytes(rows: &[Row]) -> u64 {
    let bytes = |row: &Row| {
        let attributes: usize = row
            .attributes
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        let content = match &row.content {
            Content::Symlink(path) | Content::HardLink(path) => path.len(),
            _ => size_of_val(row.extents()),
        };
        (size_of::<Row>() + row.path.len() + attributes + content) as u64
    };
    rows.iter().map(bytes).sum()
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
    let _slot = OPENING.take(&volume.name.tenant, || Ok(()))?;
    let opened = context
        .runtime
        .block_on(context.volumes().read(volume.id(), volume, snapshot));
    opened.map_err(into_io)
}

/// Fails unless the quota has room for `added` bytes, and the disk for the `unwritten` ones. Blocks.
pub(crate) fn admit(context: &JobContext, tenant: &TenantId, added: u64, unwritten: u64) -> io::Result<()> {
    storage::check_quota(context, tenant, "copy", added).map_err(io::Error::other)?;
    scratch::admit_upload(context, tenant, unwritten)
}
