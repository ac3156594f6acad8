//! Reads the replicated outputs of other leases into a run's working directory.

mod layout;
mod links;
mod sources;

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_checkpoint::Error;
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::gate::LeaseInput;
use holdfast_proto::job::FileEntry;
use holdfast_proto::setting::RETRYING;

use self::layout::InputSelection;
use self::sources::{Source, Sources, Writer};
use crate::bucket::summary;
use crate::context::size;
use crate::preparation::Preparation;
use crate::tool::NODE_FAULT;
use crate::tree::{Dir, top_name};
use crate::{failed, scratch, upload};

/// Tasks that are opened at once. Each has its file list in memory.
const SOURCES_AT_ONCE: usize = 8;
/// A task with at most this much data is read whole while it is opened. A larger one has parallel reads of its own.
const PREFETCH_BYTES: u64 = 2 << 20;
/// The disk space that an entry takes at least.
const BLOCK_BYTES: u64 = 4 << 10;
/// How long holders may be unreachable before the lease is requeued: enough for a reboot.
const RETRY_TIMEOUT_MS: u64 = 10 * 60_000;
/// Time between two retries, and between two checks that the run is still wanted.
const TICK_MS: u64 = 1_000;

/// The selected outputs of one source lease.
struct SourceOutputs {
    selected: InputSelection,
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
    used_bytes: u64,
    read_bytes: u64,
    next_tick_ms: u64,
    /// The sources that have nothing at the path.
    empty: Vec<String>,
    /// Paths at which ranks conflict.
    differing: Vec<String>,
    /// Symlinks whose targets are not part of the input.
    dangling: Vec<String>,
}

/// Removes what the upload has put at the inputs' destinations. Call it before any input is written, as they may share one.
///
/// Checkpoints and volumes are outside `into` until the launch.
pub(crate) fn clear(preparation: &Preparation<'_>, inputs: &[LeaseInput], into: &Dir) -> io::Result<()> {
    inputs.iter().try_for_each(|input| {
        clear_one(preparation, input, into).map_err(|error| classify_error(preparation, input, &error))
    })
}

/// Puts every input in place, or fails with the missing ones. Blocks.
pub(crate) fn fetch(preparation: &Preparation<'_>, inputs: &[LeaseInput], into: &Dir) -> io::Result<()> {
    let mut used_bytes = 0;
    for input in inputs {
        used_bytes = fetch_one(preparation, input, into, used_bytes)
            .map_err(|error| classify_error(preparation, input, &error))?;
    }
    Ok(())
}

fn name(input: &LeaseInput) -> String {
    format!("input {}:{}", input.lease, input.path)
}

/// Classifies an error: a node fault requeues the lease, and any other error ends it.
fn classify_error(preparation: &Preparation<'_>, input: &LeaseInput, error: &io::Error) -> io::Error {
    // Transient errors have already been retried.
    preparation.is_error_permanent.set(true);
    let state = (preparation.context.state)();
    let lease = state.leases.get(&preparation.run.lease);
    // A lease gets its expiry time when it first starts.
    let has_run = lease.is_some_and(|lease| lease.expires.is_some());
    let described = failed(format!("cannot read {}", name(input)), error);
    match should_requeue(error.kind(), has_run) {
        true => io::Error::new(NODE_FAULT, described),
        false => described,
    }
}

/// Whether to requeue the lease, because another node or a later attempt may succeed.
fn should_requeue(kind: ErrorKind, has_run: bool) -> bool {
    match kind {
        ErrorKind::Other | ErrorKind::QuotaExceeded => false,
        // The request can cause these, unless the same inputs have been in place before.
        ErrorKind::FileTooLarge
        | ErrorKind::StorageFull
        | ErrorKind::NotADirectory
        | ErrorKind::IsADirectory
        | ErrorKind::DirectoryNotEmpty
        | ErrorKind::AlreadyExists
        | ErrorKind::NotFound
        | ErrorKind::PermissionDenied
        | ErrorKind::TooManyLinks
        | ErrorKind::InvalidInput
        | ErrorKind::InvalidFilename => has_run,
        _ => true,
    }
}

fn clear_one(preparation: &Preparation<'_>, input: &LeaseInput, into: &Dir) -> io::Result<()> {
    // With a trailing slash, a symlink would be followed.
    let destination: PathBuf = Path::new(&input.destination).components().collect();
    if destination.file_name().is_none() || !into.has(&destination) {
        return Ok(());
    }
    // `has` follows no symlink, and nothing runs yet that could add one.
    let context = preparation.context;
    let path = context.directory(preparation.run).join(WORK_DIR).join(&destination);
    let is_directory = into.descend(&destination).is_ok();
    let is_empty = || path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    if is_directory && (is_empty() || keeps_directory(preparation, input, into)?) {
        return Ok(());
    }
    scratch::discard(context, &path);
    if into.has(&destination) {
        return Err(io::Error::other(format!("cannot replace {}", input.destination)));
    }
    if is_directory {
        into.create(&destination)?;
    }
    preparation.warn(format!("{} replaces the uploaded {}", name(input), input.destination));
    Ok(())
}

/// Whether an input is a single file, or may be one because its source has saved nothing. Warns of the latter.
fn keeps_directory(preparation: &Preparation<'_>, input: &LeaseInput, into: &Dir) -> io::Result<bool> {
    let context = preparation.context;
    if (context.state)().array(input.lease).is_some() {
        return Ok(false);
    }
    let sources = Sources::of(&(context.state)(), preparation.run.lease, input.lease)?;
    let mut is_file: Option<bool> = None;
    Download::new(preparation, input, into, &sources.readable, 0).run(&mut |_, _, opened| {
        if opened.ranks.iter().any(|(entries, _)| !entries.is_empty()) {
            is_file = Some(opened.selected.is_file);
        }
        Ok(())
    })?;
    if is_file.is_none() {
        preparation.warn(format!(
            "{} supplies nothing, so it leaves the uploaded {} in place",
            name(input),
            input.destination
        ));
    }
    Ok(is_file.unwrap_or(true))
}

/// Returns `used_bytes` with this input added.
fn fetch_one(preparation: &Preparation<'_>, input: &LeaseInput, into: &Dir, used_bytes: u64) -> io::Result<u64> {
    let (context, destination) = (preparation.context, Path::new(&input.destination));
    let sources = Sources::of(&(context.state)(), preparation.run.lease, input.lease)?;
    let mut download = Download::new(preparation, input, into, &sources.readable, used_bytes);
    download.run(&mut Download::write)?;
    if download.empty.len() == download.done && sources.readable.iter().any(|source| source.is_required) {
        return Err(io::Error::other(format!(
            "no saved output of {} has that path",
            summary(&download.empty)
        )));
    }
    if !into.has(destination) {
        into.create(destination)?;
    }
    let warnings = [
        ("has sources that did not succeed", &sources.unsuccessful),
        ("has a source whose outcome is no longer known", &sources.unknown),
        ("omits sources with missing or incomplete outputs", &sources.omitted),
        ("omits sources that saved nothing at that path", &download.empty),
        (
            "has the lowest rank's version of paths that several ranks wrote",
            &download.differing,
        ),
        ("lacks the targets of symlinks", &download.dangling),
    ];
    for (what, names) in warnings.iter().filter(|(_, names)| !names.is_empty()) {
        preparation.warn(format!("{} {what}: {}", name(input), summary(names)));
    }
    Ok(download.used_bytes)
}

impl<'a> Download<'a> {
    fn new(
        preparation: &'a Preparation<'a>,
        input: &'a LeaseInput,
        into: &'a Dir,
        sources: &'a [Source],
        used_bytes: u64,
    ) -> Self {
        Self {
            preparation,
            input,
            into,
            sources,
            done: 0,
            used_bytes,
            read_bytes: 0,
            next_tick_ms: preparation.context.clock.boot_ms() + TICK_MS,
            empty: Vec::new(),
            differing: Vec::new(),
            dangling: Vec::new(),
        }
    }

    /// Opens each source and passes it to `visit`, with retries.
    fn run(&mut self, visit: &mut impl FnMut(&mut Self, &Source, SourceOutputs) -> io::Result<()>) -> io::Result<()> {
        let (preparation, sources, mut deadline_ms) = (self.preparation, self.sources, None);
        let context = preparation.context;
        while let Some(batch) = sources[self.done..].chunks(SOURCES_AT_ONCE).next() {
            // Repair may have changed the holders since the last try.
            let shards = batch.iter().map(|source| source.shards(&(context.state)()));
            let Err(error) = self.copy(batch, shards.collect::<io::Result<_>>()?, visit) else {
                deadline_ms = None;
                continue;
            };
            // Errors of the local file system have a kind.
            if error.kind() != ErrorKind::Other {
                return Err(error);
            }
            preparation.check(0)?;
            let now_ms = context.clock.boot_ms();
            if now_ms > *deadline_ms.get_or_insert(now_ms + RETRY_TIMEOUT_MS) {
                return Err(io::Error::new(ErrorKind::TimedOut, error));
            }
            preparation.progress(|| format!("{RETRYING}cannot read the outputs of {}: {error}", self.input.lease));
            std::thread::sleep(Duration::from_millis(TICK_MS));
        }
        Ok(())
    }

    fn copy(
        &mut self,
        batch: &[Source],
        shards: Vec<Vec<(Writer, Shard)>>,
        visit: &mut impl FnMut(&mut Self, &Source, SourceOutputs) -> io::Result<()>,
    ) -> io::Result<()> {
        let opening = batch.iter().zip(shards).map(|(source, shards)| {
            let opened = self.open(shards);
            async move { opened.await.map_err(|error| failed(source, &error)) }
        });
        let opened = self.preparation.context.runtime.block_on(try_join_all(opening))?;
        for (source, opened) in batch.iter().zip(opened) {
            visit(self, source, opened)?;
            self.done += 1;
        }
        self.tick()
    }

    async fn open(&self, shards: Vec<(Writer, Shard)>) -> Result<SourceOutputs, Error> {
        let Preparation {
            context, tenant, run, ..
        } = self.preparation;
        let mut bundles = Vec::new();
        for (writer, shard) in shards {
            bundles.push((writer, context.engine.read_bundle(run.lease, tenant, shard).await?));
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
        Ok(SourceOutputs { selected, ranks })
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

    fn write(&mut self, source: &Source, SourceOutputs { selected, ranks }: SourceOutputs) -> io::Result<()> {
        let (preparation, into) = (self.preparation, self.into);
        let entries = ranks.iter().flat_map(|(entries, _)| entries);
        let bytes: u64 = entries.map(|entry| entry.bytes().max(BLOCK_BYTES)).sum();
        let limit = scratch::Disk::of(preparation.context).limit(preparation.context);
        if self.used_bytes + bytes > limit {
            let text = format!("the inputs exceed the scratch limit of {}", size(limit));
            return Err(io::Error::new(ErrorKind::FileTooLarge, text));
        }
        preparation.check(bytes)?;
        let target = self.target(source, selected.is_file);
        let destination_of = |path: &Path| -> PathBuf {
            let rest = path.components().skip(selected.top.components().count());
            target.components().chain(rest).collect()
        };
        for rank in ranks {
            upload::read_data(preparation.context, rank, |mut entry, content| {
                entry.path = destination_of(&entry.path);
                into.write(&entry, &mut ProgressReader(content, self))
            })?;
        }
        if let Some(index) = source.index.filter(|_| bytes > 0) {
            self.write_matrix(index)?;
        }
        self.used_bytes += bytes;
        self.empty.extend((bytes == 0).then(|| source.to_string()));
        let shown = |path: &PathBuf| destination_of(path).display().to_string();
        self.differing.extend(selected.differing.iter().map(shown));
        self.dangling.extend(selected.dangling.iter().map(shown));
        Ok(())
    }

    /// Puts a task's matrix variables beside its outputs.
    fn write_matrix(&self, index: u32) -> io::Result<()> {
        let state = (self.preparation.context.state)();
        let variables = state.array(self.input.lease).map(|array| array.spec().variables(index));
        let Some(variables) = variables.filter(|variables| !variables.is_empty()) else {
            return Ok(());
        };
        let text = serde_json::to_string(&std::collections::BTreeMap::from_iter(variables))? + "\n";
        let entry = crate::tree::Entry {
            path: Path::new(&self.input.destination)
                .join(index.to_string())
                .join(holdfast_proto::array::MATRIX_FILE),
            mode: 0o644,
            modified_s: state.applied.stamp.0 / 1_000,
            kind: crate::tree::Kind::File(text.len() as u64),
        };
        self.into.write(&entry, &mut text.as_bytes())
    }

    fn tick(&mut self) -> io::Result<()> {
        let now_ms = self.preparation.context.clock.boot_ms();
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
struct ProgressReader<'a, 'b>(&'a mut dyn Read, &'a mut Download<'b>);

impl Read for ProgressReader<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.tick()?;
        self.0.read(buffer).inspect(|count| self.1.read_bytes += *count as u64)
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_errors_that_the_request_can_cause_end_the_lease() {
        // (error, whether the lease is requeued [on its first start, after it has run])
        for (kind, expected) in [
            (Errno::IO.kind(), [true, true]),
            (Errno::ROFS.kind(), [true, true]),
            (ErrorKind::TimedOut, [true, true]),
            (ErrorKind::FileTooLarge, [false, true]),
            (Errno::NAMETOOLONG.kind(), [false, true]),
            (ErrorKind::Other, [false, false]),
        ] {
            assert_eq!(
                [false, true].map(|has_run| should_requeue(kind, has_run)),
                expected,
                "{kind}"
            );
        }
    }
}
