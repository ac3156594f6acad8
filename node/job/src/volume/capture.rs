//! Stores a working copy as a snapshot.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use holdfast_base::share::Party;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::listing::path::display_path;
use holdfast_checkpoint::snapshot::capture::{self, Source, Taken};
use holdfast_checkpoint::snapshot::early;
use holdfast_checkpoint::snapshot::fill::Fill;
use holdfast_checkpoint::volume::{Capture, Captured};
use holdfast_executor::supervisor::record::{CLAIM_FILE, WORK_DIR};
use holdfast_proto::job::CHUNK_BYTES;

use super::owners::Owners;
use super::{TOP_DIRS, index, into_io};
use crate::bucket::summary;
use crate::lock;
use crate::scratch::volumes::{set_stored, set_unchanged};
use crate::tree::Dir;

/// The list of the files that were read early.
pub(super) const EARLY_FILE: &str = "early";
/// In the working directory: lists the files that a snapshot lacks.
const MISSING_FILE: &str = "holdfast-missing-files.txt";
/// How much of an earlier list is kept. The workload may have put anything there.
const NOTE_BYTES_MAX: u64 = 64 << 20;
pub(super) const TOPS: [&str; 3] = [TOP_DIRS[0].0, TOP_DIRS[1].0, TOP_DIRS[2].0];

/// How long each working copy's workload should run after a capture that paused it.
static REST_MS: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

pub(super) fn take_rest_ms(directory: &Path) -> u64 {
    lock(&REST_MS).remove(directory).unwrap_or(0)
}

pub(super) struct WorkingCopy<'a> {
    directory: &'a Path,
    owners: Owners,
    fill: Option<&'a Fill>,
}

impl<'a> WorkingCopy<'a> {
    pub(super) fn new(directory: &'a Path, owners: Owners, fill: Option<&'a Fill>) -> Self {
        Self {
            directory,
            owners,
            fill,
        }
    }

    /// Deletes the placeholders whose data no snapshot has any more, and lists them for the tenant. Returns their paths.
    fn drop_lost(&self, writer: &Writer, listing: &Listing, is_live: bool) -> io::Result<Vec<String>> {
        let lost = self.fill.map_or(Ok(Vec::new()), |fill| fill.lost(writer, listing))?;
        let names = Vec::from_iter(lost.iter().map(|path| display_path(path)));
        if lost.is_empty() {
            return Ok(names);
        }
        if is_live {
            return Err(io::Error::other(format!(
                "no replica has the data of {}",
                summary(&names)
            )));
        }
        let work = Dir::open(&self.directory.join(WORK_DIR), self.owners.on_host(0))?;
        let earlier = work.read(MISSING_FILE.as_ref());
        let mut note = work.overwrite(MISSING_FILE.as_ref())?;
        earlier.map_or(Ok(0), |earlier| io::copy(&mut earlier.take(NOTE_BYTES_MAX), &mut note))?;
        note.write_all(b"Every replica of these files was lost before they had been fetched:\n")?;
        note.write_all((names.join("\n") + "\n").as_bytes())
            .and_then(|()| note.sync_all())?;
        let root = Dir::open(self.directory, None)?;
        lost.iter()
            .try_for_each(|path| root.remove(OsStr::from_bytes(path).as_ref()))
            .map(|()| names)
    }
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

    fn fill(&self) -> Option<&Fill> {
        self.fill
    }

    fn progress(&self, stored_bytes: u64) -> io::Result<()> {
        set_stored(self.directory, stored_bytes);
        Ok(())
    }
}

/// Adds the files that a run has read early to a directory's list, and returns that.
fn update_early(directory: &Path, run: &Path, listing: &Listing) -> Vec<u8> {
    let earlier = fs::read(directory.join(EARLY_FILE)).unwrap_or_default();
    let Ok(started) = run.join(CLAIM_FILE).metadata() else {
        return earlier;
    };
    let list = early::update(&earlier, listing, (started.mtime(), started.mtime_nsec() as u32));
    if list != earlier {
        // It is only a hint.
        let _ = fs::write(directory.join(EARLY_FILE), &list);
    }
    list
}

pub(super) fn run(request: &Capture, run: &Path, source: &WorkingCopy<'_>, writer: Writer) -> io::Result<Captured> {
    let directory = &request.directory;
    let root = &source.fill.map_or_else(|| File::open(directory), Fill::root)?;
    let list = || {
        let list = || Listing::of(root, &TOPS, &Party::Tenant(request.tenant.clone()));
        source.fill.map_or_else(list, |fill| fill.hold_still(list))
    };
    let mut listing = list()?;
    let lost = source.drop_lost(&writer, &listing, request.is_live)?;
    if !lost.is_empty() {
        drop(listing);
        listing = list()?;
    }
    let early = update_early(directory, run, &listing);
    let is_head = |head| index::has_summary(directory, &index::summary(index::fingerprint(&listing, &early), head));
    let is_unchanged = request.head.is_some_and(is_head);
    set_unchanged(directory, is_unchanged);
    if is_unchanged {
        set_stored(directory, listing.disk_bytes());
        return Ok(Captured::default());
    }
    let run = request.is_live.then_some(run);
    let Taken {
        tree,
        writer,
        torn,
        is_settled,
        rest_ms,
        ..
    } = capture::run(source, root, listing, index::load(directory), writer, run)?;
    lock(&REST_MS).extend((rest_ms > 0).then(|| (directory.clone(), rest_ms)));
    let (fingerprint, indexed) = (
        index::fingerprint(&tree.listing, &early),
        index::save(directory, tree.records()),
    );
    let rows = std::iter::once(early::row(early)).chain(tree.into_rows(source));
    let written = writer.finish_captured(rows).map_err(into_io)?;
    let settled = is_settled.then(|| index::summary(fingerprint, written.shard.root));
    if let Err(error) = index::save_summary(directory, settled).and(indexed) {
        tracing::warn!(%error, "cannot index a volume; its next snapshot will read every file");
    }
    let warning = (!torn.is_empty()).then(|| {
        let names = summary(&torn);
        format!(
            "the newest snapshot is inconsistent, because files kept changing and no pause could cover them: {names}"
        )
    });
    let lacking = || {
        format!(
            "{} files were lost with their last replica; {MISSING_FILE} lists them",
            lost.len()
        )
    };
    Ok(Captured {
        written: Some(written),
        warning: warning.or_else(|| (!lost.is_empty()).then(lacking)),
    })
}
