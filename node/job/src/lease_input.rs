//! Reads the replicated outputs of other leases into a run's working directory.

mod layout;
mod sources;

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_checkpoint::Error;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::gate::LeaseInput;
use holdfast_proto::job::FileEntry;
use holdfast_proto::setting::RETRYING;

use self::layout::Selected;
use self::sources::{Source, Sources, Writer};
use crate::bucket::summary;
use crate::context::size;
use crate::preparation::Preparation;
use crate::tree::{Dir, top_name};
use crate::{failed, scratch, upload};

/// Tasks that are opened at once. Each has its file list in memory.
const SOURCES_AT_ONCE: usize = 8;
/// A task with at most this much data is read whole while it is opened. A larger one has parallel reads of its own.
const PREFETCH_BYTES: u64 = 2 << 20;
/// The disk space that an entry takes at least.
const BLOCK_BYTES: u64 = 4 << 10;
/// How long holders may be unreachable: enough for a reboot.
const PATIENCE_MS: u64 = 10 * 60_000;
/// Time between two retries, and between two checks that the run is still wanted.
const TICK_MS: u64 = 1_000;

/// What one source supplies.
struct Opened {
    selected: Selected,
    ranks: Vec<upload::Contents>,
}

/// The copy of one input. Its calls block.
struct Download<'a> {
    preparation: &'a Preparation<'a>,
    input: &'a LeaseInput,
    into: &'a Dir,
    sources: &'a [Source],
    /// The number of sources that are in place. A retry continues after them.
    done: usize,
    /// The disk space of all the run's inputs from leases so far.
    used_bytes: &'a mut u64,
    read_bytes: u64,
    next_tick_ms: u64,
    /// The sources that have nothing at the path.
    empty: Vec<String>,
    differing: Vec<String>,
}

/// Puts every input in place, or says what is lacking. Blocks.
pub(crate) fn fetch(preparation: &Preparation<'_>, inputs: &[LeaseInput], into: &Dir) -> io::Result<()> {
    let (mut used_bytes, mut warnings) = (0, Vec::new());
    for input in inputs {
        let name = format!("input {}:{}", input.lease, input.path);
        let remarks = fetch_one(preparation, input, into, &mut used_bytes).map_err(|error| {
            // Whatever a retry can change has been retried.
            preparation.is_final.set(true);
            failed(format!("cannot read {name}"), &error)
        })?;
        warnings.extend(remarks.iter().map(|remark| format!("{name} {remark}")));
    }
    // A lease shows only its last report.
    if !warnings.is_empty() {
        preparation.warn(&warnings.join("; "));
    }
    Ok(())
}

/// Returns what the input leaves out.
fn fetch_one(
    preparation: &Preparation<'_>,
    input: &LeaseInput,
    into: &Dir,
    used_bytes: &mut u64,
) -> io::Result<Vec<String>> {
    let (parts, destination) = (preparation.parts, Path::new(&input.destination));
    let sources = Sources::of(&(parts.state)(), preparation.run.lease, input.lease)?;
    let mut download = Download {
        preparation,
        input,
        into,
        sources: &sources.succeeded,
        done: 0,
        used_bytes,
        read_bytes: 0,
        next_tick_ms: parts.clock.boot_ms() + TICK_MS,
        empty: Vec::new(),
        differing: Vec::new(),
    };
    download.run()?;
    if download.done > 0 && download.empty.len() == download.done {
        return Err(io::Error::other(format!(
            "no saved output of {} has that path",
            summary(&download.empty)
        )));
    }
    if !into.has(destination) {
        into.create(destination)?;
    }
    let remarks = [
        ("omits what did not succeed", &sources.others),
        ("omits what saved nothing at that path", &download.empty),
        (
            "has the lowest rank's version of paths that several ranks wrote",
            &download.differing,
        ),
    ];
    let remarks = remarks.iter().filter(|(_, names)| !names.is_empty());
    Ok(remarks
        .map(|(what, names)| format!("{what}: {}", summary(names)))
        .collect())
}

impl Download<'_> {
    fn run(&mut self) -> io::Result<()> {
        let (preparation, sources, mut deadline_ms) = (self.preparation, self.sources, None);
        let parts = preparation.parts;
        while let Some(batch) = sources[self.done..].chunks(SOURCES_AT_ONCE).next() {
            // Repair may have changed the holders since the last try.
            let shards = batch.iter().map(|source| source.shards(&(parts.state)()));
            let Err(error) = self.copy(batch, shards.collect::<io::Result<_>>()?) else {
                deadline_ms = None;
                continue;
            };
            // Errors of the local file system have a kind.
            let is_final = error.kind() != io::ErrorKind::Other;
            let now_ms = parts.clock.boot_ms();
            if is_final || now_ms > *deadline_ms.get_or_insert(now_ms + PATIENCE_MS) {
                return Err(error);
            }
            preparation.check(0)?;
            preparation.progress(|| format!("{RETRYING}cannot read the outputs of {}: {error}", self.input.lease));
            std::thread::sleep(Duration::from_millis(TICK_MS));
        }
        Ok(())
    }

    fn copy(&mut self, batch: &[Source], shards: Vec<Vec<(Writer, Shard)>>) -> io::Result<()> {
        let opening = batch.iter().zip(shards).map(|(source, shards)| {
            let opened = self.open(shards);
            async move { opened.await.map_err(|error| failed(source, &error)) }
        });
        let opened = self.preparation.parts.runtime.block_on(try_join_all(opening))?;
        for (source, opened) in batch.iter().zip(opened) {
            self.write(source, opened)?;
            self.done += 1;
        }
        self.tick()
    }

    async fn open(&self, shards: Vec<(Writer, Shard)>) -> Result<Opened, Error> {
        let Preparation { parts, tenant, run, .. } = self.preparation;
        let mut bundles = Vec::new();
        for (writer, shard) in shards {
            bundles.push((writer, parts.engine.read_bundle(run.lease, tenant, shard).await?));
        }
        let lists = bundles
            .iter_mut()
            .map(|(writer, bundle)| (*writer, &mut bundle.entries));
        let selected = layout::select(lists.collect(), &self.input.path);
        let (mut ranks, mut prefetched) = (Vec::new(), 0);
        for (_, bundle) in bundles {
            let (entries, mut data) = bundle.into_data();
            let bytes: u64 = entries.iter().map(FileEntry::bytes).sum();
            if prefetched + bytes <= PREFETCH_BYTES {
                prefetched += bytes;
                data = stream::iter(data.try_collect::<Vec<_>>().await?).map(Ok).boxed();
            }
            ranks.push((entries, data));
        }
        Ok(Opened { selected, ranks })
    }

    /// Returns where a source's file or directory goes.
    fn target(&self, source: &Source, is_file: bool) -> PathBuf {
        let mut target = PathBuf::from(&self.input.destination);
        target.extend(source.index.map(|index| index.to_string()));
        let is_directory = source.index.is_some() || self.input.destination.ends_with('/');
        if is_file && (is_directory || self.into.descend(&target).is_ok()) {
            target.push(top_name(self.input.path.as_ref()));
        }
        target
    }

    fn write(&mut self, source: &Source, Opened { selected, ranks }: Opened) -> io::Result<()> {
        let (preparation, into) = (self.preparation, self.into);
        let entries = ranks.iter().flat_map(|(entries, _)| entries);
        let bytes: u64 = entries.map(|entry| entry.bytes().max(BLOCK_BYTES)).sum();
        let limit = scratch::Disk::of(preparation.parts).limit(preparation.parts);
        if *self.used_bytes + bytes > limit {
            let text = format!("the inputs exceed the scratch limit of {}", size(limit));
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }
        preparation.check(bytes)?;
        let target = self.target(source, selected.is_file);
        let place = |path: &Path| -> PathBuf {
            let rest = path.components().skip(selected.top.components().count());
            target.components().chain(rest).collect()
        };
        for rank in ranks {
            upload::read_data(preparation.parts, rank, |mut entry, content| {
                entry.path = place(&entry.path);
                into.write(&entry, &mut Watched(content, self))
            })?;
        }
        *self.used_bytes += bytes;
        self.empty.extend((bytes == 0).then(|| source.to_string()));
        self.differing
            .extend(selected.differing.iter().map(|path| place(path).display().to_string()));
        Ok(())
    }

    fn tick(&mut self) -> io::Result<()> {
        let now_ms = self.preparation.parts.clock.boot_ms();
        if now_ms < self.next_tick_ms {
            return Ok(());
        }
        self.next_tick_ms = now_ms + TICK_MS;
        let (path, read) = (&self.input.destination, size(self.read_bytes));
        self.preparation.progress(|| match self.sources.len() {
            1 => format!("Downloading {path}: {read}"),
            tasks => format!("Downloading {path}: {} of {tasks} tasks, {read}", self.done),
        });
        self.preparation.check(0)
    }
}

/// A file's content, whose reading reports progress and stops with the run.
struct Watched<'a, 'b>(&'a mut dyn Read, &'a mut Download<'b>);

impl Read for Watched<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.tick()?;
        self.0.read(buffer).inspect(|count| self.1.read_bytes += *count as u64)
    }
}
