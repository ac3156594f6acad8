//! Lists a checkpoint directory as it was at one moment, with the capture that volumes use.
//!
//! That also stores every file that may change afterwards. Large closed files are left to the shard's own capture, which
//! reads them in parallel and sends them meanwhile.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::sync::{Arc, Mutex};

use holdfast_base::share::Party;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_storage::disk::DiskFile;
use rustix::fs::FileType;

use super::Member;
use crate::bundle::Writer;
use crate::capture::{Files, check_size, chunk_bytes};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::listing;
use crate::placeholder::Placeholder;
use crate::platform::LARGE_FILE_BYTES;
use crate::platform::{self, Access, End, Kind, Stat};
use crate::scan::{Age, Examine, Listing, Live, Saved};
use crate::snapshot::capture::{self, Index, Source, Taken};
use crate::store::{Store, StoredFile};
use crate::tree::File;
use crate::wire::{Reply, Round, Savings};
use crate::{holes, lock, native};

/// After this many captures in a row have failed because a closed file changed, the cut stores that file too.
const CHANGES_MAX: u32 = 3;
/// The wait after a cut that found no consistent moment.
const TORN_REST_MS: u64 = 10_000;
/// Reading open files again takes at most a quarter of the time, or else happens once a minute.
const REST_PER_READ: u64 = 3;
const READ_REST_MS_MAX: u64 = 40_000;

#[derive(Default)]
pub(super) struct Cuts {
    index: Index,
    /// No cut is taken before this time on the boot clock, unless the workload has ended.
    due_ms: u64,
    /// The same for a cut that has a new save, which is worth a larger share of the job's time.
    save_due_ms: u64,
}

impl Cuts {
    fn rest_after(&mut self, taken: &Taken, began_ms: u64, now_ms: u64) {
        let read_ms = if taken.open.is_empty() { 0 } else { now_ms - began_ms };
        let torn_ms = if taken.torn.is_empty() { 0 } else { TORN_REST_MS };
        let least_ms = (read_ms * REST_PER_READ).min(READ_REST_MS_MAX).max(torn_ms);
        self.due_ms = now_ms + least_ms.max(taken.rest_ms);
        self.save_due_ms = now_ms + least_ms.max(taken.rest_ms_min);
    }
}

struct Directory<'a> {
    context: &'a Context,
    store: &'a Store,
    member: &'a Member,
    /// The stamps of large closed files, and the paths of unfinished ones.
    skipped: (HashSet<u64>, BTreeSet<String>),
    /// The stamps of the placeholders that were skipped. One may be filled before the cut ends.
    placeholders: Mutex<HashSet<u64>>,
}

/// An entry's path in the checkpoint directory. `None` for the directory itself.
fn relative(path: &[u8]) -> Option<String> {
    Some(native::text(path.get(CHECKPOINTS_DIR.len() + 1..)?))
}

impl Source for Directory<'_> {
    // That would delay the checkpoint. They are synced after its commit.
    const SYNCS: bool = false;

    fn chunk_bytes(&self, bytes: u64) -> usize {
        chunk_bytes(bytes) as usize
    }

    fn owner(&self, id: u32) -> u32 {
        id
    }

    // The shard's metadata reads them.
    fn attribute(&self, _: &[u8], _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn skips(&self, listing::Entry { path, stat, .. }: &listing::Entry) -> bool {
        let is_placeholder = || {
            let (stamp, mut seen) = (platform::stamp_of(stat), lock(&self.placeholders));
            let paths = Placeholder::new(&self.member.run, stat.stamp.inode).paths;
            seen.extend(paths.description.exists().then_some(stamp));
            seen.contains(&stamp)
        };
        let is_left = stat.stamp.bytes >= LARGE_FILE_BYTES
            && (self.skipped.1.contains(&relative(path).unwrap_or_default())
                || (!stat.is_sparse() && self.skipped.0.contains(&platform::stamp_of(stat))));
        is_left || (stat.has_links && is_placeholder())
    }

    fn progress(&self, _: u64) -> io::Result<()> {
        let directory = self.member.run.join(CHECKPOINTS_DIR);
        self.context
            .check_capture(self.store, &directory, 1)
            .map_err(Error::into_io)
    }
}

/// The entries of a cut, by path.
struct Stored<'a> {
    entries: BTreeMap<String, (&'a listing::Entry, Option<Arc<StoredFile>>)>,
    open: &'a HashSet<u64>,
    live: Live<'a>,
}

impl Examine for Stored<'_> {
    fn is_open(&self, path: &str) -> bool {
        match self.entries.get(path) {
            Some((entry, Some(_))) => {
                self.open.contains(&entry.stat.stamp.inode) || self.is_open_as_listed(path, entry)
            }
            // An unfinished file that was not read may have been closed since.
            Some((entry, None)) if !self.is_as_listed(path, entry) => true,
            _ => self.live.is_open(path),
        }
    }

    fn access(&self, path: &str) -> Option<(Access, u64)> {
        let listing::Stat {
            mode,
            owner: (uid, gid),
            stamp,
            ..
        } = self.entries.get(path)?.0.stat;
        Some((Access { mode, uid, gid }, stamp.inode))
    }

    fn link(&self, path: &str) -> Option<String> {
        Some(native::text(&self.entries.get(path)?.0.target))
    }

    fn content(&self, path: &str) -> Option<Arc<dyn DiskFile>> {
        match self.entries.get(path)? {
            (_, Some(stored)) => Some(stored.clone()),
            (entry, None) => self.live.content(path).filter(|_| self.is_as_listed(path, entry)),
        }
    }
}

impl Stored<'_> {
    fn is_as_listed(&self, path: &str, entry: &listing::Entry) -> bool {
        let now = self.live.platform.stat(self.live.root, path);
        now.is_ok_and(|now| now.stamp == platform::describe_scanned(self.live.root, path.to_owned(), &entry.stat).stamp)
    }

    fn is_open_as_listed(&self, path: &str, entry: &listing::Entry) -> bool {
        self.live.is_open(path) && self.is_as_listed(path, entry)
    }
}

impl Member {
    /// Blocks.
    pub(super) fn cut(self: &Arc<Self>, round: Round, unfinished: Vec<String>, has_save: bool) -> Result<Reply> {
        let (context, mut cuts) = (&self.context, lock(&self.cuts));
        let began_ms = context.clock.boot_ms();
        let due_ms = if has_save { cuts.save_due_ms } else { cuts.due_ms };
        if began_ms < due_ms && self.end().is_none() {
            return Ok(Reply::Done);
        }
        let (listing, store) = (self.list()?, context.open_store(&self.tenant)?);
        // A simulated listing takes no time, and a directory that cannot be trusted is listed as empty.
        let has_vanished = self.end().is_some_and(|(end, _)| end == End::Vanished);
        if !context.platform.is_native() || (listing.entries.is_empty() && has_vanished) {
            return Ok(Reply::Cut(listing, Savings::default()));
        }
        let is_left = |path: &String| lock(&self.changed).get(path).is_none_or(|count| *count < CHANGES_MAX);
        let closed = listing
            .entries
            .iter()
            .filter(|entry| entry.age > Age::Open && !entry.incidental);
        let closed = closed.filter(|entry| is_left(&entry.stat.path));
        let source = Directory {
            context,
            store: &store,
            member: self,
            placeholders: Mutex::default(),
            skipped: (
                closed.map(|entry| entry.stat.stamp).collect(),
                unfinished.into_iter().collect(),
            ),
        };
        let mut take = || {
            let (root, writer) = (
                std::fs::File::open(&self.run)?,
                Writer::new(context, &self.tenant, store.clone()),
            );
            let (found, index) = (
                listing::Listing::of(&root, &[CHECKPOINTS_DIR], &Party::Tenant(self.tenant.clone()))?,
                std::mem::take(&mut cuts.index),
            );
            capture::run(
                &source,
                &root,
                found,
                index,
                writer,
                listing.end.is_none().then_some(&self.run),
            )
        };
        let mut taken = match take() {
            // The capture then sends the files straight to other nodes.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                return Ok(Reply::Cut(listing, Savings::default()));
            }
            taken => taken.map_err(Error::Read)?,
        };
        if listing.end == Some(End::Vanished) && !self.is_synced() {
            return Ok(Reply::Done);
        }
        cuts.rest_after(&taken, began_ms, context.clock.boot_ms());
        let result = match taken.torn.first() {
            Some(path) => Err(Error::Read(io::Error::other(format!(
                "{path} keeps changing, and no pause could cover it"
            )))),
            None => self.adopt_cut(&source, &mut taken, listing.end, began_ms),
        };
        cuts.index = taken.tree.into_index();
        let (files, listing, savings) = result?;
        *lock(&self.cut_files) = Some((round, files, savings.clone(), taken.writer.pin));
        Ok(Reply::Cut(listing, savings))
    }

    /// Returns a cut's files as a shard has them, and its listing.
    fn adopt_cut(
        &self,
        source: &Directory<'_>,
        taken: &mut Taken,
        end: Option<End>,
        at_ms: u64,
    ) -> Result<(Files, Listing, Savings)> {
        let (context, root) = (&self.context, self.run.join(CHECKPOINTS_DIR));
        check_size(taken.tree.listing.entries.iter().map(|entry| entry.stat.stamp.bytes))?;
        let (mut files, mut found, mut entries) = (Files::new(), Vec::<Stat>::new(), BTreeMap::new());
        let mut savings = Savings::default();
        for (position, entry) in taken.tree.listing.entries.iter().enumerate() {
            let Some(path) = relative(&entry.path) else { continue };
            let stat = found.push_mut(platform::describe_scanned(&root, path, &entry.stat));
            let is_read = entry.stat.kind == FileType::RegularFile && stat.kind == Kind::File;
            let body = taken
                .tree
                .body(position)
                .filter(|body| is_read && (!body.extents.is_empty() || !source.skips(entry)));
            let mut stored = None;
            if let Some(body) = body {
                let file = File {
                    path: stat.path.clone(),
                    modified_ns: stat.modified_ns,
                    chunks: holes::fill(&mut taken.writer, stat.bytes, &body.extents)?,
                };
                let data_bytes = crate::tree::data_bytes(&file.chunks);
                if data_bytes < stat.bytes {
                    savings.holes.insert(stat.path.clone(), stat.bytes - data_bytes);
                }
                stored = Some(Arc::new(StoredFile::new(
                    taken.writer.store.clone(),
                    file.chunks.clone(),
                )));
                files.insert(stat.path.clone(), (stat.stamp, file));
            }
            entries.insert(stat.path.clone(), (entry, stored));
        }
        taken.writer.flush()?;
        let live = Live {
            disk: &*context.disk,
            platform: &*context.platform,
            root: &root,
        };
        let (stored, last) = (
            Stored {
                entries,
                open: &taken.open,
                live,
            },
            lock(&self.captured).clone(),
        );
        let listing = self.with_scanner(|scanner| {
            // A write through a mapping may leave the stamp as it is.
            for (path, (stamp, file)) in &files {
                let is_stale = |(last_stamp, last): &(u64, File)| last_stamp == stamp && last.chunks != file.chunks;
                if last.get(path).is_some_and(is_stale) {
                    scanner.record.committed.insert(path.clone(), !stamp);
                }
            }
            scanner.scan(found, &stored, at_ms, end)
        });
        let changed = listing.entries.iter().filter(|entry| entry.saved == Saved::Outdated);
        let shared = |path: &str| Some(shared_bytes(&last, &files, path)?.saturating_sub(savings.hole_bytes(path)));
        savings.shared_bytes = changed.filter_map(|entry| shared(&entry.stat.path)).sum();
        Ok((files, listing, savings))
    }
}

/// How much of a file its last version has too.
fn shared_bytes(last: &Files, files: &Files, path: &str) -> Option<u64> {
    let earlier: BTreeSet<_> = last.get(path)?.1.chunks.iter().collect();
    let shared = files.get(path)?.1.chunks.iter().filter(|chunk| earlier.contains(chunk));
    Some(shared.map(|chunk| u64::from(chunk.bytes)).sum())
}
