//! Distinguishes the files that a rank wrote from those that it started with.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};

use holdfast_client::job_backend::listing::{Provenance, Version, short_hash};
use holdfast_executor::assignment::RunKey;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::setup::SETUP_FILE;
use holdfast_proto::job::{CHUNK_BYTES, FileEntry};
use holdfast_proto::version;

use super::{Layers, RunFile, view};
use crate::context::JobContext;
use crate::tree::{Entry, Kind};

/// Larger files are not read only to compare them.
const COMPARED_BYTES_MAX: u64 = 64 << 10;
// A compared file fits in one chunk, so it has the same digest on a node and in a bundle.
const _: () = assert!(COMPARED_BYTES_MAX <= CHUNK_BYTES as u64);

/// The state in which a rank started. By default, everything counts as written.
#[derive(Default)]
pub(crate) struct Baseline {
    pub(crate) is_gang: bool,
    /// When the upload and the inputs were in place, by the file system's clock. Older files are `Provenance::Given`.
    prepared: Option<(i64, i64)>,
    /// The files restored from a checkpoint, by device and inode.
    restored: BTreeMap<(u64, u64), Option<Provenance>>,
}

impl Baseline {
    /// Reads the baseline for a walk of `path`. Blocks.
    pub(crate) fn read(context: &JobContext, run: RunKey, path: &str) -> io::Result<Self> {
        let (state, directory) = ((context.state)(), context.directory(run));
        let placement = state.leases.get(&run.lease).and_then(|lease| lease.placement.as_ref());
        let ranks = placement.map_or(0, |placement| placement.members.len() as u32);
        let member = placement.and_then(|placement| placement.member(context.node));
        let Some(member) = member.filter(|_| ranks > 1 && state.cluster.level >= version::ACCOUNTING) else {
            return Ok(Self::default());
        };
        // Other ranks may lack a symlink on the way, and would then not supply their files.
        let view = view(context, run, Layers::All)?;
        let is_linked = view.resolve(run, &view.absolute(path)) != Some(view.absolute(path));
        let device = directory
            .join(CHECKPOINTS_DIR)
            .metadata()
            .map_or(0, |found| found.dev());
        let classify = |(inode, shard): (u64, Option<u32>)| match shard {
            Some(shard) if shard % ranks != member.allocation.rank => {
                ((device, inode), is_linked.then_some(Provenance::Given))
            }
            _ => ((device, inode), Some(Provenance::Restored)),
        };
        let setup = directory.join(SETUP_FILE).metadata().ok();
        Ok(Self {
            is_gang: true,
            prepared: setup.map(|setup| (setup.mtime(), setup.mtime_nsec())),
            restored: context
                .engine
                .restored_copies(&directory)
                .into_iter()
                .map(classify)
                .collect(),
        })
    }

    /// `None` for a restored copy of another rank's entry, which that rank may since have changed or deleted.
    pub(crate) fn provenance(&self, found: &Metadata) -> Option<Provenance> {
        match self.restored.get(&(found.dev(), found.ino())) {
            Some(restored) => *restored,
            None if Some((found.ctime(), found.ctime_nsec())) <= self.prepared => Some(Provenance::Given),
            None => Some(Provenance::Written),
        }
    }
}

/// Describes an entry on a node.
pub(crate) fn version_of(entry: &Entry, file: &RunFile<'_>, provenance: Provenance) -> io::Result<Version> {
    let (bytes, digest) = match &entry.kind {
        Kind::Directory => (0, None),
        Kind::Link(target) => (0, Some(short_hash(target.as_os_str().as_bytes()))),
        Kind::File(0) => (0, Some(short_hash(&[]))),
        Kind::File(bytes) if *bytes > COMPARED_BYTES_MAX || provenance == Provenance::Given => (*bytes, None),
        Kind::File(bytes) => {
            let mut content = vec![0; *bytes as usize];
            let read = file.open()?.read_at(&mut content, 0)?;
            (*bytes, Some(short_hash(blake3::hash(&content[..read]).as_bytes())))
        }
    };
    Ok(Version {
        provenance,
        bytes,
        digest,
    })
}

/// The bits that a bundle adds to an entry's mode. Earlier releases ignore these bits, but would reject a new field.
/// This is a stored format.
pub(crate) fn mode_flag(provenance: Provenance) -> u32 {
    match provenance {
        Provenance::Written => 0,
        Provenance::Restored => 1 << 16,
        Provenance::Given => 1 << 17,
    }
}

/// Describes an entry of replicated outputs.
pub(crate) fn stored_version(stored: &FileEntry) -> Version {
    let mut flagged = [Provenance::Given, Provenance::Restored].into_iter();
    let digests: Vec<u8> = stored.chunks.iter().flat_map(|chunk| chunk.digest.0).collect();
    let content = stored.link.as_ref().map_or(digests.as_slice(), String::as_bytes);
    Version {
        provenance: flagged
            .find(|one| stored.mode & mode_flag(*one) != 0)
            .unwrap_or(Provenance::Written),
        bytes: stored.bytes(),
        digest: (!stored.path.ends_with('/')).then(|| short_hash(content)),
    }
}
