//! Uploads an output's changed files to a bucket.
//!
//! Each rank of a gang uploads its own. An object's metadata names its writer, so that ranks agree on whose version stays.

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use holdfast_client::job_backend::listing::Version;
use holdfast_proto::id::{Attempt, Epoch};
use holdfast_proto::job::Output;
use object_store::path::Path as Key;
use serde::{Deserialize, Serialize};

use super::{OutputSaver, PathWarnings, UploadState, UploadedFile, stamp};
use crate::bucket::{Bucket, PART_BYTES, Writer, in_parallel};
use crate::files::RunFile;
use crate::files::provenance::{Baseline, version_of};
use crate::lock;
use crate::secret::Values;
use crate::tree::{Kind, top_name};

/// The writer of an object.
#[derive(Serialize, Deserialize)]
struct Author {
    attempt: String,
    rank: u32,
    version: Version,
}

impl Author {
    fn precedence(&self) -> impl Ord {
        (self.version.provenance, Reverse(self.rank))
    }
}

/// The files that one walk of an output uploads.
#[derive(Clone, Copy)]
enum Pass {
    /// Those that changed since their last upload.
    Upload,
    /// Those whose object changed since their last upload.
    Verify,
}

/// One round of uploads to a bucket.
struct Round<'a> {
    saver: &'a OutputSaver,
    output: &'a Output,
    url: &'a str,
    bucket: &'a Bucket,
    baseline: Baseline,
    writer: Writer<'a>,
    /// Another cluster may have used the bucket with the same lease ID.
    cluster: String,
    differing: Mutex<Vec<String>>,
}

impl Round<'_> {
    /// Whether this is the last round, and a delayed write of an earlier attempt or another rank may have replaced an object.
    ///
    /// Conditional writes have the ABA problem: restoring an object's content restores the ETag that such a write expects.
    fn must_verify(&self) -> bool {
        let OutputSaver { run, is_gang, .. } = self.saver;
        let is_restarted = run.epoch > Epoch(1) || run.attempt > Attempt(1);
        self.saver.is_finishing() && (is_restarted || *is_gang || !self.writer.is_fenced())
    }

    /// Uploads a file. Returns `None` if the file changed meanwhile.
    fn put(
        &self,
        key: &Key,
        file: &RunFile<'_>,
        bytes: u64,
        version: Option<Version>,
    ) -> io::Result<Option<UploadedFile>> {
        let OutputSaver { run, rank, .. } = self.saver;
        let attempt = format!("{}/{}/{}/{}", self.cluster, run.lease, run.epoch, run.attempt);
        let own = version.map(|version| Author {
            attempt,
            rank: *rank,
            version,
        });
        let (listed, author) = (
            stamp(&file.metadata()?),
            own.as_ref().map(serde_json::to_string).transpose()?,
        );
        let write = self.writer.begin(key, author, &|| self.saver.permit())?;
        let other = write
            .last_author
            .as_ref()
            .and_then(|text| serde_json::from_str::<Author>(text).ok());
        if let Some((own, other)) = own
            .zip(other)
            .filter(|(own, other)| own.attempt == other.attempt && own.rank != other.rank)
        {
            lock(&self.differing).extend(own.version.conflicts_with(&other.version).then(|| key.to_string()));
            if other.precedence() > own.precedence() {
                return Ok(Some((listed, write.version)));
            }
        }
        let file = file.open()?;
        let before = stamp(&file.metadata()?);
        let changed = || {
            file.metadata()
                .is_ok_and(|now| stamp(&now) != before || now.len() != bytes)
        };
        let permit = || match changed() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => self.saver.permit(),
        };
        // A new object has no earlier ETag to return to. An empty one is unfenced on some servers.
        let may_be_overwritten = write.version.is_some() || bytes == 0 || !self.writer.is_fenced();
        match self.writer.complete(write, &mut &*file, bytes, &permit) {
            // A torn copy must not replace an intact object. The next round uploads the file.
            Err(_) if changed() => Ok(None),
            put => put.map(|tag| Some((before, may_be_overwritten.then_some(tag)))),
        }
    }

    fn run(&self, pass: Pass, uploaded: &UploadState, path_warnings: &mut PathWarnings) -> io::Result<()> {
        let (bucket, baseline, files, base) = (
            self.bucket,
            &self.baseline,
            &uploaded.files,
            self.saver.base(self.output),
        );
        in_parallel(|pool| {
            self.saver.walk(self.output, &mut |entry, file| {
                if let Kind::Link(target) = &entry.kind {
                    path_warnings.link(&entry.path, target);
                }
                let (found, name) = (file.metadata()?, (self.url.to_owned(), entry.path.clone()));
                let (&Kind::File(bytes), Some(provenance)) = (&entry.kind, baseline.provenance(&found)) else {
                    return Ok(());
                };
                let key = match name.1.strip_prefix(&base).ok().filter(|rest| *rest != Path::new("")) {
                    Some(rest) => bucket.below(&path_warnings.name(rest))?,
                    None if bucket.is_prefix => bucket.below(&path_warnings.name(top_name(&base)))?,
                    None => bucket.key.clone(),
                };
                let known = lock(files).get(&name).filter(|known| known.0 == stamp(&found)).cloned();
                let expected = match (pass, known) {
                    (Pass::Upload, None) => None,
                    (Pass::Verify, Some((_, Some(tag)))) => Some(tag),
                    _ => return Ok(()),
                };
                let task = move || {
                    if expected.map_or(Ok(false), |tag| self.writer.has_version(&key, &tag))? {
                        return Ok(());
                    }
                    let version = baseline
                        .is_gang
                        .then(|| version_of(&entry, &file, provenance))
                        .transpose()?;
                    let done = self.put(&key, &file, bytes, version)?;
                    lock(files).extend(done.map(|done| (name, done)));
                    Ok(())
                };
                if bytes > PART_BYTES {
                    pool.run(task)
                } else {
                    pool.spawn(task)
                }
            })
        })
    }
}

impl OutputSaver {
    pub(super) fn upload_output(
        &self,
        output: &Output,
        url: &str,
        variables: &Values,
        uploaded: &mut UploadState,
    ) -> io::Result<()> {
        let bucket = Bucket::open(&self.context, url, variables)?;
        let round = Round {
            saver: self,
            output,
            url,
            bucket: &bucket,
            baseline: Baseline::read(&self.context, self.run, &self.path_of(output))?,
            writer: uploaded.writer(url, &bucket)?,
            cluster: (self.context.state)()
                .cluster
                .id
                .map(|id| id.to_string())
                .unwrap_or_default(),
            differing: Mutex::default(),
        };
        let mut path_warnings = PathWarnings::default();
        let mut result = round.run(Pass::Upload, uploaded, &mut path_warnings);
        if round.must_verify() {
            result = result.and(round.run(Pass::Verify, uploaded, &mut PathWarnings::default()));
        }
        path_warnings.differing = std::mem::take(&mut lock(&round.differing));
        path_warnings.differing.sort_unstable();
        path_warnings.differing.dedup();
        self.warn_of(uploaded, url, &path_warnings);
        result
    }
}
