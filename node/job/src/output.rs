//! Saves a run's results: to buckets periodically and at its end, and to another zone at its end.

mod inherit;
mod mirror;
mod pattern;
mod sync;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use holdfast_base::share::LIST_MEMORY;
use holdfast_base::tree::cost::Cost;
use holdfast_checkpoint::bundle;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::{SETUP_FILE, Setup};
use holdfast_proto::event::LeaseRequested;
use holdfast_proto::id::Fence;
use holdfast_proto::job::{FILES_MAX, FileEntry, Job, Output, relative_parts};
use holdfast_proto::time::Span;
use holdfast_proto::version;
use holdfast_storage::machine::State;

use self::pattern::Pattern;
use crate::admission::Work;
use crate::bucket::{Bucket, Dialect, Writer, key_name, summary};
use crate::context::{JobContext, PUBLIC_DIR};
use crate::files::VisitRun;
use crate::files::provenance::{Baseline, mode_flag};
use crate::tree::Kind;
use crate::tree::stored_as;
use crate::{failed, files, lock, oci, prepare, voter};

const SYNC_INTERVAL_DEFAULT: Span = Span(60_000);
/// Longest time for the last upload, during which the lease keeps its GPUs.
const FINISH_MS_MAX: u64 = 30 * 60_000;
const FINISH_TRIES: u64 = 6;
const TICK: Duration = Duration::from_millis(200);
/// The checkpoint engine's record of what is committed, which `holdfast checkpoint commit` waits for.
const CHECKPOINT_RECORD: &str = "checkpoints.json";

/// A file's inode, size and ctime, used to detect changes.
type Stamp = (u64, u64, i64, i64);

fn stamp(found: &fs::Metadata) -> Stamp {
    (found.ino(), found.len(), found.ctime(), found.ctime_nsec())
}

/// A file's stamp, and its object's ETag if a delayed write could still replace the object.
type UploadedFile = (Stamp, Option<String>);

#[derive(Default)]
struct UploadState {
    /// By URL and path.
    files: Mutex<BTreeMap<(String, PathBuf), UploadedFile>>,
    /// The S3 dialect detected for each URL.
    dialects: BTreeMap<String, Dialect>,
    checkpoint: u64,
    mirrored: mirror::Objects,
    /// The last warning on each subject.
    warnings: BTreeMap<String, String>,
}

impl UploadState {
    fn writer<'a>(&mut self, url: &str, bucket: &'a Bucket) -> io::Result<Writer<'a>> {
        let dialect = self.dialects.get(url).copied().map_or_else(|| bucket.dialect(), Ok)?;
        self.dialects.insert(url.to_owned(), dialect);
        bucket.writer(dialect)
    }
}

/// The entries that a bucket cannot hold as they are.
#[derive(Default)]
struct PathWarnings {
    links: Vec<String>,
    renamed: Vec<String>,
    /// Paths at which ranks conflict.
    differing: Vec<String>,
}

impl PathWarnings {
    fn link(&mut self, path: &Path, target: &Path) {
        self.links.push(format!("{} -> {}", path.display(), target.display()));
    }

    fn name(&mut self, path: &Path) -> String {
        let name = key_name(path);
        if path.to_str() != Some(name.as_str()) {
            self.renamed.push(name.clone());
        }
        name
    }
}

/// Saves the results of one rank of an attempt, for as long as that attempt holds the fencing token.
pub(crate) struct OutputSaver {
    context: Arc<JobContext>,
    run: RunKey,
    fence: Fence,
    rank: u32,
    is_gang: bool,
    requested: Arc<LeaseRequested>,
    job: Job,
    workspace_outputs: Vec<String>,
    /// By the paths of their outputs.
    patterns: OnceLock<BTreeMap<String, Pattern>>,
    uploaded: Mutex<UploadState>,
    /// When the last upload must be done.
    deadline_ms: OnceLock<u64>,
    saved: tokio::sync::OnceCell<bool>,
}

impl OutputSaver {
    /// `None` if the attempt is over, or is a plain process without results.
    pub(crate) fn start(context: &Arc<JobContext>, state: &State, run: RunKey) -> Option<Arc<Self>> {
        let lease = state.leases.get(&run.lease)?;
        let fence = state
            .output_fence(run.lease, context.node)
            .filter(|fence| (fence.epoch, fence.attempt) == (run.epoch, run.attempt))?;
        let job = state
            .job_of(run.lease)
            .cloned()
            .or_else(|| state.is_contained(state.needs_of(lease)).then(Job::default))?;
        let saver = Arc::new(Self {
            context: context.clone(),
            run,
            fence,
            rank: lease.placement.as_ref()?.member(context.node)?.allocation.rank,
            is_gang: lease.nodes().count() > 1,
            requested: lease.requested.clone(),
            job,
            workspace_outputs: state
                .lease_fields(run.lease)
                .workspace_outputs
                .clone()
                .unwrap_or_default(),
            uploaded: Mutex::default(),
            patterns: OnceLock::new(),
            deadline_ms: OnceLock::new(),
            saved: tokio::sync::OnceCell::new(),
        });
        context
            .runtime
            .spawn(Self::publish_record(Arc::downgrade(&saver), context.directory(run)));
        context.runtime.spawn(Self::sync_periodically(
            Arc::downgrade(&saver),
            saver.job.sync_interval.unwrap_or(SYNC_INTERVAL_DEFAULT),
        ));
        Some(saver)
    }

    pub(crate) fn is_current(&self, state: &State) -> bool {
        state.output_fence(self.run.lease, self.context.node) == Some(self.fence)
    }

    /// Copies the checkpoint record, which is outside a container's mounts, to where the container can read it.
    async fn publish_record(saver: Weak<Self>, directory: PathBuf) {
        let (record, public, mut published) = (directory.join(CHECKPOINT_RECORD), directory.join(PUBLIC_DIR), None);
        while saver.strong_count() > 0 && public.exists() {
            let now = record.metadata().ok().map(|found| stamp(&found));
            // The copy is not atomic; a reader retries on a partial file.
            if now != published && tokio::fs::copy(&record, public.join(CHECKPOINT_RECORD)).await.is_ok() {
                published = fs::set_permissions(public.join(CHECKPOINT_RECORD), PermissionsExt::from_mode(0o644))
                    .ok()
                    .and(now);
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn sync_periodically(saver: Weak<Self>, interval: Span) {
        let mut failing = false;
        loop {
            tokio::time::sleep(Duration::from_millis(interval.0)).await;
            let Some(saver) = saver.upgrade().filter(|saver| saver.deadline_ms.get().is_none()) else {
                return;
            };
            failing = saver
                .context
                .clone()
                .blocking(Work::Save(saver.run.lease), move |_| saver.sync_once(failing))
                .await;
        }
    }

    /// Uploads, and notifies the tenant when uploads start or stop failing. Returns whether they are failing.
    fn sync_once(&self, was_failing: bool) -> bool {
        let error = self.upload().err().filter(|_| self.permit().is_ok());
        match (&error, was_failing) {
            (Some(error), false) => self.context.report(self.run, &format!("Warning: {error}")),
            (None, true) => self.context.report(self.run, "Uploads to the bucket work again"),
            _ => {}
        }
        error.is_some()
    }

    /// Fencing check: fails if this attempt may have been superseded, or the final upload is past its deadline.
    fn permit(&self) -> io::Result<()> {
        // In this order, so that the state is at least as new as the node lease.
        if !(self.context.permitted)() || !self.is_current(&(self.context.state)()) {
            return Err(io::Error::other("this attempt may have been superseded"));
        }
        match self.deadline_ms.get() {
            Some(deadline_ms) if self.context.clock.boot_ms() > *deadline_ms => Err(io::Error::other(format!(
                "not done after {} minutes",
                FINISH_MS_MAX / 60_000
            ))),
            _ => Ok(()),
        }
    }

    /// Saves everything, once. On failure, notifies the tenant and returns false.
    pub(crate) async fn finish(self: Arc<Self>) -> bool {
        let saver = self.clone();
        *self
            .saved
            .get_or_init(|| self.context.blocking(Work::Save(self.run.lease), move |_| saver.save()))
            .await
    }

    fn save(&self) -> bool {
        let deadline_ms = *self
            .deadline_ms
            .get_or_init(|| self.context.clock.boot_ms() + FINISH_MS_MAX);
        let setup = record::read::<Setup>(&self.context.directory(self.run), SETUP_FILE);
        if !matches!(setup, Ok(Some(Setup { failure: None, .. }))) {
            return true;
        }
        let with_retries = |step: fn(&Self) -> io::Result<()>| {
            let mut tries = 0;
            loop {
                // Nothing can be saved without a quorum, so those tries do not count until the deadline.
                let is_partitioned = !(self.context.permitted)() && self.is_current(&(self.context.state)());
                tries += u64::from(!is_partitioned || self.context.clock.boot_ms() > deadline_ms);
                match step(self) {
                    Err(_) if tries < FINISH_TRIES => std::thread::sleep(Duration::from_secs(tries.max(1))),
                    result => return result,
                }
            }
        };
        if let Err(error) = with_retries(Self::replicate).and(with_retries(Self::upload)) {
            self.context.report(
                self.run,
                &format!("Error: {error}; `holdfast cp` can still fetch the files"),
            );
            return false;
        }
        self.warn_of_gaps();
        true
    }

    /// Tells the tenant what the saved outputs lack.
    fn warn_of_gaps(&self) {
        let is_missing = |output: &&Output| {
            let pattern = self.pattern(output);
            let stop_at_match: &mut VisitRun<'_, '_> = &mut |entry, _| match &pattern {
                Some(pattern) if !pattern.matches(&entry.path) => Ok(()),
                _ => Err(io::ErrorKind::Interrupted.into()),
            };
            self.walk(output, stop_at_match).is_ok()
        };
        if let Some(output) = self.job.outputs.iter().filter(|_| self.rank == 0).find(is_missing) {
            let place = if self.is_gang { " on rank 0" } else { "" };
            self.context.report(
                self.run,
                &format!("Warning: output {} does not exist{place}", output.path),
            );
        }
        let is_checked = |output: &&Output| self.rank == 0 && self.pattern(output).is_none();
        for output in self.job.outputs.iter().filter(is_checked) {
            let paths = files::output_paths(&self.context, self.run, &self.path_of(output)).unwrap_or_default();
            let mut first = None;
            // The first entry ends the walk.
            let _ = self.walk(output, &mut |entry, _| {
                first = Some(entry.kind);
                Err(io::ErrorKind::Interrupted.into())
            });
            if let Some(Kind::Link(target)) = first {
                let (path, target) = (&output.path, target.display());
                let text =
                    format!("Warning: output {path} is a symlink to {target}, which has no files that can be saved");
                self.context.report(self.run, &text);
            }
            if let Some(left) = paths
                .first()
                .and_then(|path| files::left_in_image(&self.context, self.run, path))
            {
                let (path, left) = (&output.path, left.display());
                let text = format!("Warning: output {path} omits the image's unchanged files, such as {left}");
                self.context.report(self.run, &text);
            }
            if let [saved, other, ..] = &*paths {
                let text = format!(
                    "Warning: output {} is {saved}; {other} is not saved, but `holdfast cp` can fetch it",
                    output.path
                );
                self.context.report(self.run, &text);
            }
        }
    }

    fn located(&self, output: &Output, path: &str) -> String {
        match self.workspace_outputs.contains(&output.path) {
            true => format!("{}/{path}", oci::WORKSPACE),
            false => path.to_owned(),
        }
    }

    /// Returns an output's pattern, unless a file has that very name.
    fn pattern(&self, output: &Output) -> Option<&Pattern> {
        let named = || files::output_paths(&self.context, self.run, &self.located(output, &output.path));
        let compile = |output: &Output| Some((output.path.clone(), Pattern::of(&output.path)?));
        let patterns = self
            .patterns
            .get_or_init(|| self.job.outputs.iter().filter_map(compile).collect());
        patterns
            .get(&output.path)
            .filter(|_| !named().is_ok_and(|paths| !paths.is_empty()))
    }

    /// Returns an output's path, or the directory in which its pattern selects.
    fn root(&self, output: &Output) -> String {
        self.pattern(output)
            .map_or_else(|| output.path.clone(), |pattern| pattern.root.clone())
    }

    fn path_of(&self, output: &Output) -> String {
        self.located(output, &self.root(output))
    }

    fn base(&self, output: &Output) -> PathBuf {
        relative_parts(&self.root(output))
            .unwrap_or_default()
            .into_iter()
            .collect()
    }

    /// Visits an output with paths relative to the working directory. One that does not exist has no entries.
    fn walk<'a>(&'a self, output: &Output, visit: &mut VisitRun<'a, '_>) -> io::Result<()> {
        // A missing root directory is an error, unlike a missing output.
        let path = self.path_of(output);
        files::locate(&self.context, self.run, &path)?;
        let paths = files::output_paths(&self.context, self.run, &path)?;
        let path = paths.first().unwrap_or(&path);
        let pattern = self.pattern(output);
        let is_selected = |entry: &crate::tree::Entry| {
            pattern.as_ref().is_none_or(|pattern| {
                pattern.matches(&entry.path) || (entry.kind == Kind::Directory && pattern.leads_through(&entry.path))
            })
        };
        match files::walk(
            &self.context,
            self.run,
            files::Layers::Written,
            path,
            &self.base(output),
            &mut |entry, file| match is_selected(&entry) {
                true => visit(entry, file),
                false => Ok(()),
            },
        ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && paths.is_empty() => Ok(()),
            walked => walked,
        }
    }

    /// Adds this rank's part of an output to a bundle. Returns whether the output exists.
    fn store(&self, output: &Output, writer: &mut bundle::Writer, entries: &mut Vec<FileEntry>) -> io::Result<bool> {
        let (mut cost, mut memory) = (
            Cost::of(entries),
            LIST_MEMORY.empty(&self.context.party_of(self.run.lease)),
        );
        let baseline = Baseline::read(&self.context, self.run, &self.path_of(output))?;
        let (mut exists, mut path_warnings) = (false, PathWarnings::default());
        self.walk(output, &mut |mut entry, file| {
            let is_named = entry.path.file_name().is_some();
            exists |= is_named;
            let Some(provenance) = baseline.provenance(&file.metadata()?).filter(|_| is_named) else {
                return Ok(());
            };
            if entries.len() == FILES_MAX {
                return Err(io::Error::other(format!(
                    "cannot replicate the outputs: more than {FILES_MAX} files"
                )));
            }
            let chunks = match entry.kind {
                Kind::File(_) => writer.add(FencedReader(file.open()?, self)),
                _ => Ok(Vec::new()),
            };
            if entry.path.to_str().is_none() {
                entry.path = path_warnings.name(&entry.path).into();
            }
            entry.mode |= mode_flag(provenance);
            let chunks = chunks.map_err(|error| failed("cannot replicate the outputs", &error))?;
            cost.add_stored(entries.push_mut(stored_as(&entry, chunks)));
            cost.check()
                .map_err(|error| failed("cannot replicate the outputs", &error))?;
            // The list is held as entries, and twice as text.
            Ok(memory.cover(3 * cost.text_bytes)?)
        })?;
        if !path_warnings.renamed.is_empty() {
            self.warn_of(
                &mut lock(&self.uploaded),
                &format!("output {}", output.path),
                &path_warnings,
            );
        }
        Ok(exists)
    }

    fn replicate(&self) -> io::Result<()> {
        let outputs: Vec<_> = self.job.outputs.iter().filter(|output| output.url.is_none()).collect();
        if outputs.is_empty() {
            return Ok(());
        }
        let (context, tenant, mut entries) = (&self.context, &self.requested.tenant, Vec::new());
        let replication_error = |error: holdfast_checkpoint::Error| failed("cannot replicate the outputs", &error);
        let mut writer = context.engine.write_bundle(tenant).map_err(replication_error)?;
        if let Err(error) = self.inherit(&outputs) {
            let subject = "the outputs lack files of an earlier attempt".to_owned();
            self.warn(&mut lock(&self.uploaded), subject, error.to_string());
        }
        let mut exists = false;
        for output in outputs {
            exists |= self.store(output, &mut writer, &mut entries)?;
        }
        // Patterns share directories, and may overlap.
        let mut paths = std::collections::BTreeSet::new();
        entries.retain(|entry| paths.insert(entry.path.clone()));
        let has_earlier = (context.state)()
            .checkpoints_of(self.run.lease)
            .is_some_and(|set| set.outputs.iter().any(|shard| shard.rank == self.rank));
        // An attempt that wrote nothing leaves an earlier one's outputs in place. In a gang, an empty list shows that none are lost.
        if !exists && (has_earlier || !self.is_gang) {
            if has_earlier && (context.state)().cluster.level >= version::ACCOUNTING {
                // If this fails, `holdfast cp` merely reports that the rank's outputs may be incomplete.
                context
                    .runtime
                    .block_on(context.engine.keep_output(self.run.lease, self.fence, self.rank));
            }
            return Ok(());
        }
        let mut shard = writer
            .finish(&entries)
            .map_err(replication_error)?
            .map_err(|_| io::Error::other("the outputs were damaged in the store"))?;
        shard.rank = self.rank;
        let shard = context
            .runtime
            .block_on(context.engine.replicate_bundle(Some(self.run.lease), tenant, shard))
            .map_err(replication_error)?;
        let committed = context
            .runtime
            .block_on(context.engine.commit_output(self.run.lease, self.fence, shard));
        committed
            .then_some(())
            .ok_or_else(|| io::Error::other("this attempt has been superseded"))
    }

    /// Uploads what has changed since the last round.
    fn upload(&self) -> io::Result<()> {
        if self.job.urls().count() == self.job.inputs.len() {
            return Ok(());
        }
        let mut uploaded = lock(&self.uploaded);
        let secrets = voter::fetch_secrets(&self.context, self.run.lease).map_err(io::Error::other)?;
        let variables = prepare::credentials(secrets, &self.requested.workload.environment);
        let mut result = Ok(());
        for (output, url) in self
            .job
            .outputs
            .iter()
            .filter_map(|output| Some((output, output.url.as_ref()?)))
        {
            let done = self.upload_output(output, url, &variables, &mut uploaded);
            result =
                result.and(done.map_err(|error| failed(format!("cannot upload {} to {url}", output.path), &error)));
        }
        if let Some(url) = self.job.checkpoint_mirror.as_ref().filter(|_| self.rank == 0) {
            let done = self.mirror(url, &variables, &mut uploaded);
            result = result.and(done.map_err(|error| failed(format!("cannot mirror the checkpoint to {url}"), &error)));
        }
        result
    }

    /// Warns once of each subject, and again at the end if the details have changed.
    fn warn(&self, uploaded: &mut UploadState, subject: String, details: String) {
        let last = uploaded.warnings.get(&subject);
        if !details.is_empty() && last.is_none_or(|last| *last != details && self.is_finishing()) {
            self.context.report(self.run, &format!("Warning: {subject}: {details}"));
            uploaded.warnings.insert(subject, details);
        }
    }

    fn warn_of(&self, uploaded: &mut UploadState, url: &str, path_warnings: &PathWarnings) {
        self.warn(
            uploaded,
            format!("{url} has percent-encoded names"),
            summary(&path_warnings.renamed),
        );
        self.warn(uploaded, format!("{url} omits symlinks"), summary(&path_warnings.links));
        let subject = format!("{url} has the lowest rank's version of paths that several ranks wrote");
        self.warn(uploaded, subject, summary(&path_warnings.differing));
    }

    fn is_finishing(&self) -> bool {
        self.deadline_ms.get().is_some()
    }
}

/// Calls `OutputSaver::permit` before each read, because a sparse file can take arbitrarily long to read.
struct FencedReader<'a>(&'a File, &'a OutputSaver);

impl Read for FencedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.permit().and_then(|()| self.0.read(buffer))
    }
}
