//! Puts Hugging Face models into a tenant's cache, in the layout of `huggingface_hub`.
//!
//! A repository's directory has `blobs/HASH`, symlinks to those in `snapshots/COMMIT/`, and the commit of each branch in `refs/`.

mod hub;
mod weights;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use holdfast_proto::job::relative_parts;
use ring::digest;
use serde::Deserialize;

use self::hub::{Hub, Transfer};
use self::weights::{FORMATS, GGUF, Reader, Repository};
use crate::bucket::in_parallel;
use crate::context::size;
use crate::download::{self, Source, Watch, bytes_of};
use crate::preparation::Preparation;
use crate::scratch::storage;
use crate::secret::Values;
use crate::tree::{Dir, Entry, Kind};

/// Error kind for a non-fatal prefetch failure: the workload has its own cache, copy or route to the hub.
pub(crate) const LEFT_TO_WORKLOAD: io::ErrorKind = io::ErrorKind::Unsupported;
/// Error kind for a node that cannot connect to the hub.
pub(crate) const UNREACHABLE: io::ErrorKind = io::ErrorKind::HostUnreachable;
/// The vLLM and SGLang flag that selects a different cache.
pub(crate) const CACHE_FLAG: &str = "--download-dir";
/// Variables that point `huggingface_hub` away from the tenant's cache.
const CACHE_VARIABLES: [&str; 4] = ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_HOME", "XDG_CACHE_HOME"];
/// Under a smaller quota, each start has its own cache in its scratch space.
const SHARED_CACHE_BYTES_MIN: u64 = 1 << 20;
/// Maximum pages in a repository listing, which is held in memory.
const PAGES_MAX: usize = 16;
/// Hexadecimal digits of Git's hashes, and of Git LFS's.
const SHA1_DIGITS: usize = 40;
const SHA256_DIGITS: usize = 64;
const POLL: Duration = Duration::from_millis(50);

#[derive(Deserialize)]
struct Revision {
    sha: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RepoFile {
    r#type: String,
    path: String,
    size: u64,
    oid: String,
    lfs: Option<Lfs>,
}

#[derive(Deserialize)]
struct Lfs {
    oid: String,
}

fn is_hash(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_normalized_path(path: &str) -> bool {
    !path.is_empty() && relative_parts(path).is_some_and(|parts| parts.join("/") == path)
}

impl RepoFile {
    /// Returns its entry in `blobs`, and the path to download it from.
    fn blob(&self) -> io::Result<(Entry, String)> {
        let (path, lfs) = (&self.path, self.lfs.as_ref());
        let (hash, digits) = lfs.map_or((&self.oid, SHA1_DIGITS), |lfs| (&lfs.oid, SHA256_DIGITS));
        if !is_hash(hash, digits) || !is_normalized_path(path) {
            return Err(io::Error::other(format!(
                "the hub lists {path:.100} with an invalid path or hash; a gated model needs --secret HF_TOKEN"
            )));
        }
        Ok((
            download::entry(format!("blobs/{hash}"), Kind::File(self.size)),
            path.clone(),
        ))
    }
}

fn reader_of(preparation: &Preparation<'_>, variables: &Values) -> io::Result<Reader> {
    let (state, id) = ((preparation.context.state)(), preparation.run.lease);
    let command = state.leases.get(&id).map(|lease| &lease.requested.workload.command[..]);
    let image = state.lease_fields(id).job.as_ref().and_then(|job| job.image.as_ref());
    Reader::of(
        variables,
        command.unwrap_or_default(),
        image.map_or("", |image| &image.name),
    )
}

/// Downloads `NAME[@REVISION]` into the cache. A commit already cached on some node needs no request to the hub.
/// Blocks.
pub(crate) fn prefetch(preparation: &Preparation<'_>, model: &str, variables: &Values, cache: &Dir) -> io::Result<()> {
    if let Some(name) = CACHE_VARIABLES
        .iter()
        .chain([&CACHE_FLAG])
        .find(|name| variables.contains_key(**name))
    {
        return Err(io::Error::new(
            LEFT_TO_WORKLOAD,
            format!("{name} selects another cache"),
        ));
    }
    let (name, revision) = parse(model)?;
    preparation.check(0)?;
    let reader = reader_of(preparation, variables)?;
    let hub = Hub::new(preparation.context, variables)?;
    obtain(preparation, &hub, model, &reader, cache).map_err(|error| match has_weights(cache, name, revision) {
        true => io::Error::new(LEFT_TO_WORKLOAD, error),
        false => error,
    })
}

/// Copies a model that another node has cached for the tenant. It needs no token, and never asks the hub. Blocks.
pub(crate) fn copy_cached(preparation: &Preparation<'_>, model: &str, cache: &Dir) -> io::Result<()> {
    let directory = &cache.create(repository(parse(model)?.0).as_ref())?;
    download::obtain_cached(preparation, model, &Files { preparation, directory })
}

fn parse(model: &str) -> io::Result<(&str, &str)> {
    let (name, revision) = split(model);
    if !is_normalized_path(name) || name.split('/').count() > 2 || name.contains("--") || !is_normalized_path(revision)
    {
        return Err(io::Error::other(
            "expected NAME or NAME@REVISION, such as Qwen/Qwen3-32B",
        ));
    }
    Ok((name, revision))
}

fn repository(name: &str) -> String {
    format!("huggingface/hub/models--{}", name.replace('/', "--"))
}

fn split(model: &str) -> (&str, &str) {
    model.split_once('@').unwrap_or((model, "main"))
}

/// Whether an earlier start left the weights here, so that the workload survives an outage of the hub.
fn has_weights(cache: &Dir, name: &str, revision: &str) -> bool {
    let Ok(directory) = cache.descend(repository(name).as_ref()) else {
        return false;
    };
    let reference = directory.read(format!("refs/{revision}").as_ref());
    let commit = reference.and_then(|file| io::read_to_string(file.take(SHA1_DIGITS as u64)));
    let snapshot = Path::new("snapshots").join(commit.as_deref().unwrap_or(revision));
    let (mut found, mut needed) = (0, 1);
    let walked = directory.walk(&snapshot, "".as_ref(), &mut |entry, _| {
        let path = entry.path.to_string_lossy();
        if let Some(stem) = FORMATS
            .iter()
            .chain([&GGUF])
            .find_map(|format| path.strip_suffix(format))
        {
            let shards = stem
                .rsplit_once("-of-")
                .and_then(|(_, count)| count.parse::<u64>().ok());
            (found, needed) = (found + 1, shards.unwrap_or(1).max(needed));
        }
        Ok(())
    });
    walked.is_ok() && found >= needed
}

fn obtain(preparation: &Preparation<'_>, hub: &Hub<'_>, model: &str, reader: &Reader, cache: &Dir) -> io::Result<()> {
    let (name, revision) = split(model);
    let commit = match is_hash(revision, SHA1_DIGITS) {
        true => revision.to_owned(),
        false => {
            hub.json::<Revision>(hub.url(&format!("api/models/{name}/revision"), Some(revision)))
                .map_err(|error| hub.classify(error, name, revision))?
                .0
                .sha
        }
    };
    if !is_hash(&commit, SHA1_DIGITS) {
        return Err(io::Error::other("the hub returned no commit ID"));
    }
    let directory = &cache.create(repository(name).as_ref())?;
    let snapshot = Snapshot {
        preparation,
        hub,
        name,
        commit: &commit,
        reader,
        files: Files { preparation, directory },
    };
    download::obtain(
        preparation,
        model,
        Some(&format!("{} {commit} {}", hub.endpoint, reader.key())),
        &snapshot,
    )?;
    if revision != commit {
        let reference = download::entry(format!("refs/{revision}"), Kind::File(commit.len() as u64));
        directory.write(&reference, &mut commit.as_bytes())?;
    }
    Ok(())
}

struct Snapshot<'a> {
    preparation: &'a Preparation<'a>,
    hub: &'a Hub<'a>,
    name: &'a str,
    commit: &'a str,
    reader: &'a Reader,
    files: Files<'a>,
}

/// A repository's directory in the tenant's cache. As a source, it has no origin.
struct Files<'a> {
    preparation: &'a Preparation<'a>,
    directory: &'a Dir,
}

impl Snapshot<'_> {
    fn list(&self) -> io::Result<Vec<RepoFile>> {
        let (mut url, mut files) = (
            self.hub
                .url(&format!("api/models/{}/tree", self.name), Some(self.commit)),
            Vec::new(),
        );
        url.set_query(Some("recursive=true&expand=false"));
        for _ in 0..PAGES_MAX {
            self.preparation.check(0)?;
            let (page, next) = self
                .hub
                .json::<Vec<RepoFile>>(url)
                .map_err(|error| self.hub.classify(error, self.name, self.commit))?;
            files.extend(page.into_iter().filter(|file| file.r#type == "file"));
            let Some(next) = next else { return Ok(files) };
            url = next;
        }
        Err(io::Error::other("the repository has too many files"))
    }

    /// Downloads blobs, each from its path in the repository.
    fn fetch(&self, blobs: &[&(Entry, String)], watch: &Watch<'_>) -> io::Result<()> {
        let Self {
            preparation,
            hub,
            name,
            commit,
            files: Files { directory, .. },
            ..
        } = *self;
        let total = blobs
            .iter()
            .map(|(blob, _)| bytes_of(blob))
            .fold(0, u64::saturating_add);
        self.admit(total)?;
        preparation.check(total)?;
        let (transfer, modified_s) = (Transfer::default(), preparation.context.clock.wall_ms() / 1_000);
        let fetch = &|(blob, path): &(Entry, String)| {
            let content = hub.read(hub.url(&format!("{name}/resolve/{commit}/{path}"), None), &transfer);
            directory.write(
                &Entry {
                    modified_s,
                    ..blob.clone()
                },
                &mut VerifyingReader::new(blob, content),
            )
        };
        std::thread::scope(|scope| {
            let _stop = transfer.stop.clone().drop_guard();
            let all = || in_parallel(|pool| blobs.iter().try_for_each(|blob| pool.spawn(move || fetch(blob))));
            let worker = std::thread::Builder::new().spawn_scoped(scope, all)?;
            while !worker.is_finished() {
                let done = transfer.bytes.load(Relaxed);
                preparation.progress(|| format!("Downloading {name}: {} of {}", size(done), size(total)));
                preparation.check(0).and_then(|()| watch(done))?;
                std::thread::sleep(POLL);
            }
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

impl Source for Snapshot<'_> {
    fn download(&self, watch: &Watch<'_>) -> io::Result<Option<Vec<Entry>>> {
        let listed = self.list()?;
        let files = BTreeMap::from_iter(listed.iter().map(|file| (file.path.as_str(), file)));
        let file = |path: &str| files.get(path).ok_or(io::ErrorKind::NotFound);
        let open = |path: &str| {
            let blob = file(path)?.blob()?;
            if !self.has(&blob.0) {
                self.fetch(&[&blob], &|_| watch(0))?;
            }
            let content = self.files.directory.read(&blob.0.path)?.take(bytes_of(&blob.0));
            Ok(Box::new(VerifyingReader::new(&blob.0, content)) as Box<dyn Read>)
        };
        let repository = Repository {
            files: files.iter().map(|(path, file)| (*path, file.size)).collect(),
            open: &open,
        };
        let (mut blobs, mut links) = (BTreeMap::new(), Vec::new());
        for path in repository.select(self.reader)? {
            let (blob, up) = (file(&path)?.blob()?, "../".repeat(path.split('/').count() + 1));
            links.push(download::entry(
                format!("snapshots/{}/{path}", self.commit),
                Kind::Link(Path::new(&up).join(&blob.0.path)),
            ));
            blobs.insert(blob.0.path.clone(), blob);
        }
        self.fetch(
            &Vec::from_iter(blobs.values().filter(|(blob, _)| !self.has(blob))),
            watch,
        )?;
        links
            .iter()
            .try_for_each(|link| self.files.directory.write(link, &mut io::empty()))?;
        Ok(Some(blobs.into_values().map(|(blob, _)| blob).chain(links).collect()))
    }

    fn has(&self, entry: &Entry) -> bool {
        self.files.has(entry)
    }

    fn admit(&self, bytes: u64) -> io::Result<()> {
        self.files.admit(bytes)
    }

    fn write(&self, entry: Entry, content: &mut dyn Read) -> io::Result<()> {
        self.files.write(entry, content)
    }

    fn open(&self, entry: &Entry) -> io::Result<impl Read> {
        self.files.open(entry)
    }
}

impl Source for Files<'_> {
    fn download(&self, _: &Watch<'_>) -> io::Result<Option<Vec<Entry>>> {
        Err(io::Error::other("no node has a readable copy"))
    }

    fn has(&self, entry: &Entry) -> bool {
        if let Kind::Link(target) = &entry.kind {
            return self.directory.read_link(&entry.path).as_ref() == Some(target);
        }
        let found = self.directory.read(&entry.path).and_then(|file| file.metadata());
        found.is_ok_and(|found| found.len() == bytes_of(entry))
    }

    fn admit(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let Preparation { context, tenant, .. } = *self.preparation;
        storage::check_quota(context, tenant, "model", bytes).map_err(|error| {
            // A workload is stopped only if its shared cache alone exceeds the quota.
            match (context.state)().storage_quota(tenant) {
                Some(quota) if (SHARED_CACHE_BYTES_MIN..bytes).contains(&quota) => io::Error::other(error),
                _ => io::Error::new(LEFT_TO_WORKLOAD, error),
            }
        })
    }

    fn write(&self, entry: Entry, content: &mut dyn Read) -> io::Result<()> {
        self.directory.write(&entry, content)
    }

    /// Verifies the blob while reading: the tenant's other workloads can write to the cache, and corruption must not
    /// spread.
    fn open(&self, entry: &Entry) -> io::Result<impl Read> {
        let file = self.directory.read(&entry.path)?;
        Ok(VerifyingReader::new(entry, file.take(bytes_of(entry))))
    }
}

/// Checks a blob against the hash in its file name. On a mismatch, fails before returning the last byte.
struct VerifyingReader<R> {
    content: R,
    hasher: digest::Context,
    expected: String,
    left: u64,
}

impl<R> VerifyingReader<R> {
    fn new(blob: &Entry, content: R) -> Self {
        let (expected, left) = (
            blob.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            bytes_of(blob),
        );
        let mut hasher = digest::Context::new(&digest::SHA256);
        if expected.len() == SHA1_DIGITS {
            hasher = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
            hasher.update(format!("blob {left}\0").as_bytes());
        }
        Self {
            content,
            hasher,
            expected,
            left,
        }
    }
}

impl<R: Read> Read for VerifyingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.content.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        self.left = self.left.saturating_sub(count as u64);
        let is_end = self.left == 0 || (count == 0 && !buffer.is_empty());
        if is_end && hex::encode(self.hasher.clone().finish()) != self.expected {
            return Err(io::Error::other("the content does not match its hash"));
        }
        Ok(count)
    }
}
