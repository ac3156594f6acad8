//! Uploads an output's changed files to a bucket.
//!
//! Each rank of a gang uploads its own. An object's metadata names its writer, so that ranks agree on whose version stays.

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use holdfast_client::job_backend::listing::Version;
use holdfast_proto::job::Output;
use object_store::path::Path as Key;
use serde::{Deserialize, Serialize};

use super::{Exceptions, Member, Stamp, UploadState, base, stamp};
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

/// One round of uploads to a bucket.
struct Round<'a> {
    member: &'a Member,
    writer: Writer<'a>,
    /// Another cluster may have used the bucket with the same lease ID.
    cluster: String,
    differing: Mutex<Vec<String>>,
}

impl Round<'_> {
    /// Returns the file's stamp and the object's ETag, or `None` if the file changed meanwhile.
    fn put(
        &self,
        key: &Key,
        file: &RunFile<'_>,
        bytes: u64,
        version: Option<Version>,
    ) -> io::Result<Option<(Stamp, String)>> {
        let Member { run, rank, .. } = self.member;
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
        let write = self.writer.begin(key, author, &|| self.member.permit())?;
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
                return Ok(Some((listed, write.version.unwrap_or_default())));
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
            false => self.member.permit(),
        };
        match self.writer.complete(write, &mut &*file, bytes, &permit) {
            // A torn copy must not replace an intact object. The next round uploads the file.
            Err(_) if changed() => Ok(None),
            put => put.map(|tag| Some((before, tag))),
        }
    }
}

impl Member {
    pub(super) fn upload_output(
        &self,
        output: &Output,
        url: &str,
        variables: &Values,
        uploaded: &mut UploadState,
    ) -> io::Result<()> {
        let (bucket, base) = (Bucket::open(&self.parts, url, variables)?, base(output));
        let round = &Round {
            member: self,
            writer: uploaded.writer(url, &bucket)?,
            cluster: (self.parts.state)()
                .cluster
                .id
                .map(|id| id.to_string())
                .unwrap_or_default(),
            differing: Mutex::default(),
        };
        let (baseline, mut exceptions) = (
            &Baseline::read(&self.parts, self.run, &self.path_of(output))?,
            Exceptions::default(),
        );
        // Without fencing, a superseded attempt's delayed write may have replaced an object.
        let (verify, files) = (self.is_finishing() && !round.writer.is_fenced(), &uploaded.files);
        let result = in_parallel(|pool| {
            self.walk(output, &mut |entry, file| {
                if let Kind::Link(target) = &entry.kind {
                    exceptions.link(&entry.path, target);
                }
                let (found, name) = (file.metadata()?, (url.to_owned(), entry.path.clone()));
                let (&Kind::File(bytes), Some(provenance)) = (&entry.kind, baseline.provenance(&found)) else {
                    return Ok(());
                };
                let key = match name.1.strip_prefix(&base).ok().filter(|rest| *rest != Path::new("")) {
                    Some(rest) => bucket.below(&exceptions.name(rest))?,
                    None if bucket.is_prefix => bucket.below(&exceptions.name(top_name(&base)))?,
                    None => bucket.key.clone(),
                };
                let known = lock(files).get(&name).filter(|known| known.0 == stamp(&found)).cloned();
                if known.is_some() && !verify {
                    return Ok(());
                }
                let task = move || {
                    if known.map_or(Ok(false), |(_, tag)| round.writer.holds(&key, &tag))? {
                        return Ok(());
                    }
                    let version = baseline
                        .is_gang
                        .then(|| version_of(&entry, &file, provenance))
                        .transpose()?;
                    let done = round.put(&key, &file, bytes, version)?;
                    lock(files).extend(done.map(|done| (name, done)));
                    Ok(())
                };
                if bytes > PART_BYTES {
                    pool.run(task)
                } else {
                    pool.spawn(task)
                }
            })
        });
        exceptions.differing = std::mem::take(&mut lock(&round.differing));
        exceptions.differing.sort_unstable();
        self.warn_of(uploaded, url, &exceptions);
        result
    }
}
