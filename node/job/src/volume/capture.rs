//! Stores a working copy as a snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use holdfast_base::share::Party;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::snapshot::capture::{self, Source, Taken};
use holdfast_checkpoint::snapshot::{Content, Row};
use holdfast_checkpoint::volume::{Capture, Captured};
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::job::CHUNK_BYTES;

use super::owners::Owners;
use super::{TOP_DIRS, index, into_io};
use crate::lock;
use crate::scratch::volumes::set_stored;

const TOPS: [&str; 3] = [TOP_DIRS[0].0, TOP_DIRS[1].0, TOP_DIRS[2].0];

/// How long each working copy's workload should run after a capture that paused it.
static REST_MS: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

pub(super) fn take_rest_ms(directory: &Path) -> u64 {
    lock(&REST_MS).remove(directory).unwrap_or(0)
}

struct WorkingCopy<'a> {
    directory: &'a Path,
    owners: Owners,
}

impl Source for WorkingCopy<'_> {
    const SYNCS: bool = true;

    fn chunk_bytes(&self, _: u64) -> usize {
        CHUNK_BYTES
    }

    fn owner(&self, id: u32) -> u32 {
        self.owners.inside(id)
    }

    fn attribute(&self, name: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        self.owners.attribute_inside(name, value)
    }

    fn progress(&self, stored_bytes: u64) -> io::Result<()> {
        set_stored(self.directory, stored_bytes);
        Ok(())
    }
}

pub(super) fn run(request: &Capture, run: &Path, owners: Owners, writer: Writer) -> io::Result<Captured> {
    let (directory, root) = (&request.directory, &File::open(&request.directory)?);
    let listing = Listing::of(root, &TOPS, &Party::Tenant(request.tenant.clone()))?;
    let is_head = |head| index::has_summary(directory, &index::summary(index::fingerprint(&listing), head));
    if request.head.is_some_and(is_head) {
        set_stored(directory, listing.disk_bytes());
        return Ok(Captured::default());
    }
    let (source, run) = (WorkingCopy { directory, owners }, request.is_live.then_some(run));
    let Taken {
        tree,
        writer,
        torn,
        is_settled,
        rest_ms,
        ..
    } = capture::run(&source, root, listing, index::load(directory), writer, run)?;
    lock(&REST_MS).extend((rest_ms > 0).then(|| (directory.clone(), rest_ms)));
    let (fingerprint, indexed) = (
        index::fingerprint(&tree.listing),
        index::save(directory, tree.records()),
    );
    let rows = std::iter::once(Row::new(LAYER_DIR, Content::Directory, 0o755)).chain(tree.into_rows(&source));
    let written = writer.finish_captured(rows).map_err(into_io)?;
    let summary = is_settled.then(|| index::summary(fingerprint, written.shard.root));
    if let Err(error) = index::save_summary(directory, summary).and(indexed) {
        tracing::warn!(%error, "cannot index a volume; its next snapshot will read every file");
    }
    let warning = (!torn.is_empty()).then(|| {
        let names = crate::bucket::summary(&torn);
        format!(
            "the newest snapshot is inconsistent, because files kept changing and no pause could cover them: {names}"
        )
    });
    Ok(Captured {
        written: Some(written),
        warning,
    })
}
