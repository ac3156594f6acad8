//! Copies planned files from a workload's directory into the local store, from where they can be sent later.
//!
//! A member's cut has stored the files that are small or in use. This reads the others while the workload keeps running.
//! They are held open, so it may replace or delete them meanwhile. An in-place write invalidates the capture.

mod size;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_base::error::chain;
use holdfast_executor::supervisor::placeholders;
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::Digest;
use holdfast_transfer::manifest::{self, ManifestError};

use self::size::hole_sizes;
pub(crate) use self::size::{check_size, chunk_bytes};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::metadata::{self, Metadata};
use crate::placeholder::Placeholder;
use crate::placeholder::fill::DAEMON_TIMEOUT_MS;
use crate::platform::LARGE_FILE_BYTES;
use crate::platform::{Access, Kind, Stat, as_placeholder, describe, is_intact, open_file};
use crate::record::Origin;
use crate::scan::format::safetensors_start;
use crate::scan::{Entry, Saved};
use crate::stage;
use crate::store::direct::{Direct, Location};
use crate::store::pack::PackWriter;
use crate::store::source::Source;
use crate::store::verified::Content;
use crate::store::{PACK_BYTES, PACK_CONCURRENCY, Pin, Store, batches, chunk_of};
use crate::tree::{self, CHUNK_BYTES, CHUNK_BYTES_MAX, Extent, File};
use crate::{layout, lock, names};

/// Maximum files that a capture holds open, largest first. The remaining files must not be replaced or deleted during
/// the capture.
const OPEN_FILES_MAX: usize = 128;

type ReadAt<'a> = dyn Fn(&mut [u8], u64) -> io::Result<usize> + 'a;
type OpenFiles = BTreeMap<String, Arc<std::fs::File>>;
/// The entry index and chunk of each stored piece.
type Copied = Vec<(usize, Chunk)>;

/// Captured files by path, each with its stamp: a fingerprint of its metadata that detects changes.
pub(crate) type Files = BTreeMap<String, (u64, File)>;

/// The files and metadata that a capture opens up front, before the job can replace them.
pub(crate) struct CaptureInputs(Arc<OpenFiles>, Option<Metadata>, Vec<(Stat, Placeholder)>);

impl CaptureInputs {
    /// Fills in the mode and owner from the scan for entries that the job has since deleted.
    pub(crate) fn recall_access(&mut self, scanned: impl Fn(&str) -> Option<Access>) {
        for row in self.1.iter_mut().flat_map(|metadata| &mut metadata.rows) {
            row.access = row.access.or_else(|| scanned(&row.path));
        }
    }
}

/// A byte range of a file that will become one chunk.
struct Piece {
    entry: usize,
    offset: u64,
    bytes: u32,
}

/// An entry that keeps its version from the newest checkpoint, if that has one.
pub(crate) struct Carried {
    pub(crate) path: String,
    pub(crate) file: Option<File>,
    pub(crate) row: Option<metadata::Row>,
}

pub(crate) struct Capture {
    pub(crate) context: Arc<Context>,
    pub(crate) store: Arc<Store>,
    pub(crate) pin: Pin,
    pub(crate) directory: PathBuf,
    pub(crate) entries: Vec<Entry>,
    pub(crate) carried: Vec<Carried>,
    /// A cut has listed the entries. Otherwise a file in use that has grown is taken up to its listed size.
    pub(crate) is_cut: bool,
    /// The last capture, whose unchanged files are not read again.
    pub(crate) previous: Arc<Files>,
    /// Receives each pack as soon as it is stored, so that replication overlaps the capture.
    pub(crate) stage: Option<stage::Sender>,
    /// If set, records where each chunk is instead of storing it.
    pub(crate) direct: Option<Arc<Direct>>,
}

pub(crate) struct StoredShard {
    pub(crate) root: Chunk,
    pub(crate) files: Files,
    /// Stamps of the shard's files, symlinks and directories, by path.
    pub(crate) stamps: BTreeMap<String, u64>,
    /// The paths of the carried entries.
    pub(crate) carried: Vec<String>,
    /// The size of its files, without older steps, or every checkpoint would count those again.
    pub(crate) bytes: u64,
    /// What each file lacks of its length, by path, if anything.
    pub(crate) holes: BTreeMap<String, u64>,
    /// The size of the extended attributes of each entry that has any, by path.
    pub(crate) attributes: BTreeMap<String, u64>,
    /// See [`crate::wire::Captured`].
    pub(crate) manifest: Option<(Digest, u64)>,
}

/// Whether a capture succeeds without this entry: it is an older step that the job may delete meanwhile.
fn is_optional(entry: &Entry) -> bool {
    entry.incidental && entry.saved == Saved::Superseded
}

impl Capture {
    pub(crate) async fn run(self) -> Result<StoredShard> {
        let (held, this) = self.open_files().await;
        this.run_with(held).await
    }

    pub(crate) async fn open_files(self) -> (CaptureInputs, Self) {
        self.context
            .runtime
            .clone()
            .blocking(move || {
                (
                    CaptureInputs(self.open_changed().into(), self.metadata(), self.placeholders()),
                    self,
                )
            })
            .await
    }

    pub(crate) async fn run_with(
        mut self,
        CaptureInputs(held, metadata, placeholders): CaptureInputs,
    ) -> Result<StoredShard> {
        check_size(self.entries.iter().map(|entry| entry.stat.bytes))?;
        let verified: Vec<_> = self
            .new_manifests()
            .map(|(directory, _)| directory.to_owned())
            .collect();
        for (stat, placeholder) in placeholders {
            match verified.iter().any(|directory| stat.path.starts_with(directory)) {
                true => placeholder.fill(&self.context, DAEMON_TIMEOUT_MS).await?,
                false => Box::pin(self.adopt(stat, placeholder)).await?,
            }
        }
        let capture = Arc::new(self);
        let (runtime, this) = (&capture.context.runtime, capture.clone());
        let (reused, pieces) = runtime.blocking(move || this.split_files()).await;
        let (this, fresh_bytes) = (capture.clone(), pieces.iter().map(|piece| u64::from(piece.bytes)).sum());
        runtime.blocking(move || this.check_headroom(fresh_bytes)).await?;
        let copy = |(is_large, pieces): (bool, Vec<Piece>)| {
            let (this, held) = (capture.clone(), held.clone());
            runtime.blocking(move || this.store_pack(&pieces, &held, is_large, fresh_bytes))
        };
        // A large file has packs of its own, which share its blocks and are freed with it.
        let mut by_file: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for piece in pieces {
            let large = Some(piece.entry).filter(|entry| capture.entries[*entry].stat.bytes >= LARGE_FILE_BYTES);
            by_file.entry(large).or_default().push(piece);
        }
        let mut packs = Vec::new();
        for (large, pieces) in by_file {
            packs.extend(
                batches(pieces, PACK_BYTES, |piece| piece.bytes)
                    .into_iter()
                    .map(|pack| (large.is_some(), pack)),
            );
        }
        let packs = stream::iter(packs);
        let copied: Vec<_> = packs.map(copy).buffered(PACK_CONCURRENCY).try_concat().await?;
        let this = capture.clone();
        runtime
            .blocking(move || this.finish(reused, copied, &held, metadata))
            .await
    }

    fn placeholders(&self) -> Vec<(Stat, Placeholder)> {
        if !self.context.platform.is_native() || !self.directory.with_file_name(placeholders::DIR).exists() {
            return Vec::new();
        }
        let find = |Entry { stat, .. }: &Entry| {
            let file = open_file(&*self.context.disk, &self.directory, &stat.path).ok()?;
            Some((stat.clone(), as_placeholder(&self.directory, file.native())?))
        };
        self.entries
            .iter()
            .filter(|entry| entry.stat.kind == Kind::File)
            .filter_map(find)
            .collect()
    }

    /// Captures a placeholder by reusing its chunk list. Fills the file only if that list is unusable.
    async fn adopt(&mut self, stat: Stat, placeholder: Placeholder) -> Result<()> {
        let chunks = placeholder.store(&self.context, &self.pin).await?;
        match chunks.filter(|chunks| crate::store::total(chunks) == stat.bytes) {
            Some(chunks) => {
                let file = File {
                    path: stat.path.clone(),
                    modified_ns: stat.modified_ns,
                    chunks,
                };
                Arc::make_mut(&mut self.previous).insert(stat.path, (stat.stamp, file));
                Ok(())
            }
            None => placeholder.fill(&self.context, DAEMON_TIMEOUT_MS).await,
        }
    }

    /// Requires twice the usual headroom, because the workload also writes each step to this disk.
    fn check_headroom(&self, fresh_bytes: u64) -> Result<()> {
        let sizes = self
            .entries
            .iter()
            .map(|entry| (entry.stat.bytes, entry.saved == Saved::Superseded));
        match layout::headroom(sizes) {
            0 => Ok(()),
            bytes => self
                .context
                .check_free_space(&self.store, &self.store.directory, fresh_bytes + 2 * bytes),
        }
    }

    /// Opens the largest files that have changed since the last capture.
    fn open_changed(&self) -> OpenFiles {
        let is_fresh = |stat: &&Stat| {
            stat.kind == Kind::File
                && self
                    .previous
                    .get(&stat.path)
                    .is_none_or(|(stamp, _)| *stamp != stat.stamp)
        };
        let mut fresh: Vec<_> = self.entries.iter().map(|entry| &entry.stat).filter(is_fresh).collect();
        fresh.sort_by_key(|stat| std::cmp::Reverse(stat.bytes));
        let hold = |stat: &Stat| {
            Some((
                stat.path.clone(),
                self.context.platform.hold(&self.directory, stat)?.into(),
            ))
        };
        fresh.into_iter().take(OPEN_FILES_MAX).filter_map(hold).collect()
    }

    fn metadata(&self) -> Option<Metadata> {
        // The coordinator may have applied the cluster version (`level`) upgrade first.
        let is_whole_tree = self.context.state().cluster.level >= metadata::VERSION
            || self.entries.iter().any(|entry| entry.stat.kind != Kind::File);
        is_whole_tree.then(|| Metadata::of(&*self.context.platform, &self.directory, &self.entries))
    }

    /// The last capture's version of a file, pinned, if the store still has it.
    fn pin_previous(&self, path: &str) -> Option<&(u64, File)> {
        let earlier = self.previous.get(path)?;
        // Pinned only if present: a pinned chunk counts as being written by this capture.
        let present = || self.store.has(&earlier.1.chunks);
        present().then(|| lock(&self.pin).extend(earlier.1.chunks.iter().map(|chunk| chunk.digest)))?;
        Some(earlier)
    }

    /// Returns the files that are unchanged since the last capture, and the pieces of the others.
    fn split_files(&self) -> (Files, Vec<Piece>) {
        let (mut reused, mut pieces) = (Files::new(), Vec::new());
        for (entry, Entry { stat, .. }) in self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.stat.kind == Kind::File)
        {
            if let Some(same) = self.pin_previous(&stat.path).filter(|(stamp, _)| *stamp == stat.stamp) {
                reused.insert(stat.path.clone(), same.clone());
                continue;
            }
            // A chunk boundary after the header keeps the tensors' chunks stable when the header's length changes.
            let header = (names::extension(&stat.path) == "safetensors")
                .then(|| open_file(&*self.context.disk, &self.directory, &stat.path));
            let header = header
                .and_then(|file| safetensors_start(&*file.ok()?))
                .unwrap_or(0)
                .min(stat.bytes);
            let size = chunk_bytes(stat.bytes);
            for (start, end) in [(0, header), (header, stat.bytes)] {
                let piece = |offset| Piece {
                    entry,
                    offset,
                    bytes: (end - offset).min(size.into()) as u32,
                };
                pieces.extend((start..end).step_by(size as usize).map(piece));
            }
        }
        (reused, pieces)
    }

    fn is_unchanged(&self, entry: &Entry, held: &OpenFiles) -> bool {
        if let Some(file) = held.get(&entry.stat.path) {
            return is_intact(file, &entry.stat);
        }
        let now = self.context.platform.stat(&self.directory, &entry.stat.path);
        now.is_ok_and(|now| now.stamp == entry.stat.stamp)
    }

    fn open<'a>(&self, path: &str, held: &'a OpenFiles) -> io::Result<Box<ReadAt<'a>>> {
        if let Some(file) = held.get(path) {
            return Ok(Box::new(|data, offset| file.read_at(data, offset)));
        }
        let file = open_file(&*self.context.disk, &self.directory, path)?;
        if as_placeholder(&self.directory, file.native()).is_some() {
            return Err(io::Error::other("its data has not been fetched"));
        }
        Ok(Box::new(move |data, offset| file.read_at(data, offset)))
    }

    /// Writes one pack, and returns each piece's entry and chunk. Unreadable pieces of optional files are left out.
    fn store_pack(&self, pieces: &[Piece], held: &OpenFiles, is_large: bool, fresh_bytes: u64) -> Result<Copied> {
        if self.direct.is_some() {
            return self.copy(pieces, held).map(|(chunks, _)| chunks);
        }
        self.context.check_capture(
            &self.store,
            &self.directory,
            pieces.iter().map(|piece| u64::from(piece.bytes)).sum(),
        )?;
        let entry = &self.entries[pieces[0].entry];
        let closed = held.get(&entry.stat.path).filter(|_| {
            // Reflink only closed files: a write through mmap may not update the ctime.
            is_large && !self.context.platform.is_open(&self.directory, &entry.stat.path)
        });
        let (chunks, extents, source) = match closed.and_then(|file| self.reflink(pieces, file)) {
            Some((chunks, extents, source)) => (chunks, extents, Some(Arc::new(source))),
            None => self
                .copy(pieces, held)
                .map(|(chunks, extents)| (chunks, extents, None))?,
        };
        if let Some(stage) = self
            .stage
            .as_ref()
            .filter(|_| fresh_bytes >= LARGE_FILE_BYTES && !extents.is_empty())
        {
            // If staging has failed, replication fetches the rest.
            let _ = stage.send(stage::Pack {
                extents,
                source,
                fresh_bytes,
            });
        }
        Ok(chunks)
    }

    /// As [`Self::copy`] for the pieces of one file, but inside the kernel. `None` if they must be copied after all.
    fn reflink(&self, pieces: &[Piece], file: &Arc<std::fs::File>) -> Option<(Copied, Vec<Extent>, Source)> {
        let (mut source, mut buffer) = (Source::new(file.clone())?, vec![0; CHUNK_BYTES_MAX as usize]);
        // Use a separate pin. With the capture's pin, a fallback to `copy` would skip these chunks.
        let (pin, mut chunks, mut fresh) = (self.store.pin(), Vec::new(), Vec::new());
        for &Piece { entry, offset, bytes } in pieces {
            file.read_exact_at(&mut buffer[..bytes as usize], offset).ok()?;
            let chunk = chunk_of(&buffer[..bytes as usize]);
            fresh.extend(self.store.needs(&pin, chunk).then_some(Extent { offset, chunk }));
            chunks.push((entry, chunk));
        }
        // The stamp was scanned before the file was found closed, so no write can have been in progress.
        let scanned = self.entries[pieces[0].entry].stat.stamp;
        if let Ok(found) = file.metadata()
            && describe(String::new(), &found).stamp == scanned
        {
            let hashed: Vec<_> = chunks.iter().map(|(_, chunk)| *chunk).collect();
            let content = Content::range(pieces[0].offset, &hashed);
            self.store.verified.record(&found, content);
        }
        let mut writer = PackWriter::new(&self.store);
        writer.append_from(&fresh, file).ok()?;
        // Seal only if the file is unchanged since hashing. Otherwise later captures could trust data that does not
        // match its digest.
        source.is_unchanged().then(|| writer.seal())?.ok()?;
        lock(&self.pin).extend(chunks.iter().map(|(_, chunk)| chunk.digest));
        source.offsets = fresh.iter().map(|extent| (extent.chunk, extent.offset)).collect();
        Some((chunks, fresh, source))
    }

    /// Copies pieces into one pack. Also returns the chunks that were new to the store.
    fn copy(&self, pieces: &[Piece], held: &OpenFiles) -> Result<(Copied, Vec<Extent>)> {
        let mut buffer = vec![0; pieces.iter().map(|piece| piece.bytes).max().unwrap_or(0) as usize];
        let (mut writer, mut chunks, mut fresh) = (PackWriter::new(&self.store), Vec::new(), Vec::new());
        for pieces in pieces.chunk_by(|a, b| a.entry == b.entry) {
            let entry = &self.entries[pieces[0].entry];
            let read_at = match self.open(&entry.stat.path, held) {
                Ok(read_at) => read_at,
                Err(_) if is_optional(entry) => continue,
                Err(error) if self.is_unchanged(entry, held) => return Err(Error::at(entry.stat.path.as_ref())(error)),
                Err(_) => return Err(Error::Changed(entry.stat.path.clone())),
            };
            for piece in pieces {
                let data = &mut buffer[..piece.bytes as usize];
                if read_at(data, piece.offset).map_err(Error::at(entry.stat.path.as_ref()))? < data.len() {
                    break;
                }
                let chunk = chunk_of(data);
                if let Some(direct) = &self.direct {
                    let location = match held.get(&entry.stat.path) {
                        Some(file) => Location::Held(file.clone(), piece.offset),
                        None => Location::Path(self.directory.clone(), entry.stat.path.clone(), piece.offset),
                    };
                    lock(direct).insert(chunk, location);
                } else if self.store.needs(&self.pin, chunk) {
                    writer.append_extents(
                        &[*fresh.push_mut(Extent {
                            offset: piece.offset,
                            chunk,
                        })],
                        data,
                    )?;
                }
                chunks.push((piece.entry, chunk));
            }
        }
        writer.seal()?;
        Ok((chunks, fresh))
    }

    fn finish(
        &self,
        mut files: Files,
        copied: Copied,
        held: &OpenFiles,
        metadata: Option<Metadata>,
    ) -> Result<StoredShard> {
        let mut chunks = vec![Vec::new(); self.entries.len()];
        for (entry, chunk) in copied {
            chunks[entry].push(chunk);
        }
        let fresh: Vec<_> = self
            .entries
            .iter()
            .zip(chunks)
            .filter(|(entry, _)| entry.stat.kind == Kind::File && !files.contains_key(&entry.stat.path))
            .collect();
        // Verify before comparing stamps, so that the comparison also detects changes made during verification.
        let manifest = self.verify_manifests();
        for (entry, chunks) in fresh {
            let (path, complete) = (
                entry.stat.path.clone(),
                crate::store::total(&chunks) == entry.stat.bytes,
            );
            let has_grown = || {
                let now = self.context.platform.stat(&self.directory, &path);
                entry.incidental && !self.is_cut && now.is_ok_and(|now| now.bytes > entry.stat.bytes)
            };
            if complete && (self.is_unchanged(entry, held) || has_grown()) {
                let file = File {
                    path: path.clone(),
                    modified_ns: entry.stat.modified_ns,
                    chunks,
                };
                files.insert(path, (entry.stat.stamp, file));
            } else if !is_optional(entry) {
                return Err(Error::Changed(path));
            }
        }
        let manifest = manifest?;
        // A collection may have removed a reused chunk just before it was pinned. In a direct capture, the transfer fails.
        if self.direct.is_none()
            && let Some((_, file)) = files.values().find(|(_, file)| !self.store.has(&file.chunks))
        {
            return Err(Error::Changed(file.path.clone()));
        }
        let others = self
            .entries
            .iter()
            .map(|entry| &entry.stat)
            .filter(|stat| stat.kind != Kind::File);
        let stamps = files
            .iter()
            .map(|(path, (stamp, _))| (path.clone(), *stamp))
            .chain(others.map(|stat| (stat.path.clone(), stat.stamp)))
            .collect();
        let attributes = metadata.as_ref().map(Metadata::attribute_sizes).unwrap_or_default();
        let root = self.store_list(&files, metadata)?;
        let newest = self.entries.iter().filter(|entry| entry.saved != Saved::Superseded);
        let carried = self
            .carried
            .iter()
            .filter(|carried| carried.row.as_ref().is_none_or(|row| !row.superseded));
        let newest = newest.filter_map(|entry| Some(&files.get(&entry.stat.path)?.1));
        let newest = newest.chain(carried.filter_map(|carried| carried.file.as_ref()));
        let bytes = newest.map(|file| tree::data_bytes(&file.chunks)).sum();
        Ok(StoredShard {
            root,
            attributes,
            holes: hole_sizes(&files),
            files,
            stamps,
            carried: self.carried.iter().map(|carried| carried.path.clone()).collect(),
            bytes,
            manifest,
        })
    }

    /// Stores the shard's file list and metadata, and returns the root of its tree.
    fn store_list(&self, files: &Files, metadata: Option<Metadata>) -> Result<Chunk> {
        let mut writer = PackWriter::new(&self.store);
        let mut put = |chunk, data: &[u8]| match &self.direct {
            Some(direct) => {
                lock(direct).insert(chunk, Location::Memory(data.to_vec()));
                Ok(())
            }
            None if self.store.needs(&self.pin, chunk) => writer.append(&[chunk], data),
            None => Ok(()),
        };
        let mut list: Vec<_> = files.values().map(|(_, file)| file.clone()).collect();
        list.extend(self.carried.iter().filter_map(|carried| carried.file.clone()));
        list.sort_by(|a, b| a.path.cmp(&b.path));
        if let Some(mut metadata) = metadata {
            metadata
                .rows
                .retain(|row| !row.is_file() || files.contains_key(&row.path));
            metadata
                .rows
                .extend(self.carried.iter().filter_map(|carried| carried.row.clone()));
            metadata.rows.sort_by(|a, b| a.path.cmp(&b.path));
            let mut chunks = Vec::new();
            for data in metadata.encode()?.chunks(CHUNK_BYTES as usize) {
                put(*chunks.push_mut(chunk_of(data)), data)?;
            }
            list.push(File {
                path: metadata::PATH.to_owned(),
                modified_ns: 0,
                chunks,
            });
        }
        let root = tree::encode(&list, put)?;
        writer.seal().map(|()| root)
    }

    /// Returns each step directory that has a manifest and uncommitted files written by this rank, with its step
    /// number.
    fn new_manifests(&self) -> impl Iterator<Item = (&str, u64)> {
        self.entries.iter().filter_map(|entry| {
            let (directory, step) = (names::split(&entry.stat.path).0, entry.declared_step()?);
            let is_new = |other: &Entry| {
                other.stat.path.starts_with(directory)
                    && other.origin == Origin::Written
                    && matches!(other.saved, Saved::Never | Saved::Outdated)
            };
            self.entries.iter().any(is_new).then_some((directory, step))
        })
    }

    fn verify_manifests(&self) -> Result<Option<(Digest, u64)>> {
        let mut verified = None;
        for (directory, step) in self.new_manifests() {
            let invalid = |error: ManifestError| Error::Invalid(directory.to_owned(), chain(&error));
            let read = manifest::verify(
                &*self.context.disk,
                &self.directory.join(directory.trim_end_matches('/')),
            )
            .map_err(invalid)?;
            if read.manifest.step != step {
                return Err(invalid(ManifestError::OtherStep {
                    // The step in the directory's name.
                    folder: step,
                    manifest: read.manifest.step,
                }));
            }
            // A directory that is filled in place can be listed with its manifest but without its last files.
            let planned: BTreeSet<_> = self
                .entries
                .iter()
                .filter_map(|entry| entry.stat.path.strip_prefix(directory))
                .collect();
            if let Some(late) = read
                .manifest
                .files
                .iter()
                .find(|file| !planned.contains(file.name.as_str()))
            {
                return Err(Error::Changed(late.name.clone()));
            }
            verified = Some((read.digest, read.manifest.total_bytes()));
        }
        Ok(verified)
    }
}
