//! Sends a project directory or an image archive: only the chunks that the node lacks.

mod git;
mod ignore_files;
mod line_ends;
mod links;
mod project;
mod report;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use holdfast_base::tree::{Entry, Kind, mode_of, modified_s, stored_as};
use holdfast_client::Client;
use holdfast_client::wire::job::{CHUNKS_BYTES_MAX, UploadOrder, UploadStatus};
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::{Digest, Name};
use holdfast_proto::job::{CHUNK_BYTES, Volume};
use reqwest::Method;

use super::error::CliError;
use super::render;
use super::terminal::Console;

/// The file and offset of each chunk.
type ChunkLocations<'a> = BTreeMap<Chunk, (&'a Path, u64)>;

const IGNORE_FILE: &str = ".holdfastignore";
/// Bytes in one request: enough to amortize its fsync, and few enough for a slow uplink to send them in time.
const BATCH_BYTES: usize = CHUNKS_BYTES_MAX / 4;
/// How long to send chunks before resending the file list. Must stay below the ten minutes for which a node keeps
/// chunks after a request last listed them.
const ROUND_MS: u64 = 5 * 60_000;

#[derive(Debug, Default)]
pub(super) struct Upload {
    /// Each entry with its local path.
    files: Vec<(PathBuf, Entry)>,
    /// How the upload differs from the project.
    warnings: Vec<String>,
    /// Holds the files that are uploaded with other line ends.
    converted: Option<tempfile::TempDir>,
}

fn describe(local: &Path, path: PathBuf, metadata: &fs::Metadata) -> io::Result<Option<(PathBuf, Entry)>> {
    let kind = match metadata.file_type() {
        kind if kind.is_file() => Kind::File(metadata.len()),
        kind if kind.is_dir() => Kind::Directory,
        kind if kind.is_symlink() => Kind::Link(local.read_link()?),
        _ => return Ok(None),
    };
    if path.to_str().is_none() {
        return Err(io::Error::other(format!(
            "the name is not UTF-8; rename it, or list it in {IGNORE_FILE}"
        )));
    }
    Ok(Some((
        local.to_owned(),
        Entry {
            path,
            mode: mode_of(local, metadata)?,
            modified_s: modified_s(metadata),
            kind,
        },
    )))
}

fn digest_of(data: &[u8]) -> Digest {
    Digest(*blake3::hash(data).as_bytes())
}

fn bytes_of(entry: &Entry) -> u64 {
    if let Kind::File(bytes) = entry.kind { bytes } else { 0 }
}

impl Upload {
    /// Scans a project, whose symlinks may lead into `inputs` and `volumes`. Call [`Self::warn`] before any charge.
    pub(super) fn of_project(
        directory: &Path,
        inputs: &[&str],
        volumes: &[Volume],
        console: &Console<'_>,
    ) -> Result<Self, CliError> {
        let home = (console.env)("HOME").and_then(|home| dunce::canonicalize(home).ok());
        if directory.parent().is_none()
            || home.is_some_and(|home| dunce::canonicalize(directory).is_ok_and(|found| found == home))
        {
            let advice = "run this in a project directory, or pass --no-upload";
            return Err(CliError::Usage(format!(
                "not uploading {}, which may hold your keys; {advice}",
                directory.display()
            )));
        }
        let advice = format!("exclude files in {IGNORE_FILE}, and pass data with --input or --volume");
        let mut upload = project::scan(directory, console.env)?.within_limits(&advice)?;
        if cfg!(windows) {
            upload.restore_line_ends(directory, console.env)?;
        }
        let mounts = volumes.iter().map(|volume| volume.target.as_str());
        let provided: Vec<_> = inputs.iter().copied().chain(mounts).collect();
        upload
            .warnings
            .extend(links::warnings(directory, &upload.files, &provided));
        Ok(upload)
    }

    pub(super) fn of_file(file: &Path) -> Result<Self, CliError> {
        let metadata = file.metadata().map_err(CliError::at(file))?;
        if !metadata.is_file() {
            return Err(CliError::Usage(format!("{} is not an image archive", file.display())));
        }
        // Only the content counts, so that a copy of the archive finds the cached image.
        let entry = Entry {
            path: "image.tar".into(),
            mode: 0o644,
            modified_s: 0,
            kind: Kind::File(metadata.len()),
        };
        Self {
            files: vec![(file.to_owned(), entry)],
            ..Self::default()
        }
        .within_limits("push the image to a registry")
    }

    /// Builds an upload from (local path, uploaded path) pairs. Ignore files do not apply.
    pub(super) fn of_files(files: impl IntoIterator<Item = (PathBuf, PathBuf)>) -> Result<Self, CliError> {
        let mut upload = Self::default();
        for (local, path) in files {
            let described = local.metadata().and_then(|metadata| describe(&local, path, &metadata));
            upload.files.extend(described.map_err(CliError::at(&local))?);
        }
        upload.within_limits("use the model's ID on a model hub")
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.files
            .iter()
            .any(|(_, entry)| Path::new(".").join(&entry.path) == Path::new(".").join(path))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, entry)| bytes_of(entry)).sum()
    }

    /// Hashes the files. Returns the file list to send to the node, and the local position of each chunk.
    fn hash(&self, console: &mut Console<'_>) -> Result<(UploadOrder, ChunkLocations<'_>), CliError> {
        let (mut request, mut locations, mut data) = (UploadOrder::default(), BTreeMap::new(), Vec::new());
        let (total, mut done) = (self.bytes() / CHUNK_BYTES as u64, 0);
        for (local, entry) in &self.files {
            let file = (bytes_of(entry) > 0)
                .then(|| File::open(local))
                .transpose()
                .map_err(CliError::at(local))?;
            let mut chunks = Vec::new();
            for (file, offset) in file.iter().cycle().zip((0..bytes_of(entry)).step_by(CHUNK_BYTES)) {
                data.clear();
                file.take(CHUNK_BYTES as u64)
                    .read_to_end(&mut data)
                    .map_err(CliError::at(local))?;
                let chunk = Chunk {
                    digest: digest_of(&data),
                    bytes: data.len() as u32,
                };
                chunks.extend(Some(chunk).filter(|chunk| chunk.bytes > 0));
                locations.insert(chunk, (local.as_path(), offset));
                if data.len() == CHUNK_BYTES {
                    done += 1;
                    console.progress("Scanning", done, total as usize);
                }
            }
            request.entries.push(stored_as(entry, chunks));
        }
        console.progress("Scanning", 1, 1);
        Ok((request, locations))
    }

    /// Returns the upload once it has been replicated.
    pub(super) async fn send(
        &self,
        tenant: Option<&Name>,
        quiet: bool,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<Shard, CliError> {
        let (request, locations) = self.hash(console)?;
        let list = serde_json::to_vec(&request).map_err(|error| CliError::Io(error.into()))?;
        let query = tenant.map(|tenant| format!("?tenant={tenant}")).unwrap_or_default();
        let mut sent = 0;
        loop {
            let status: UploadStatus = client
                .upload(Method::POST, &format!("/v1/uploads{query}"), list.clone())
                .await?;
            if let Some(upload) = status.upload {
                let files = self.file_count();
                if !quiet {
                    console.note(&format!(
                        "Uploaded {files} ({}, {} new)",
                        render::size(self.bytes()),
                        render::size(sent as u64)
                    ));
                }
                return Ok(upload);
            }
            let mut missing: Vec<_> = status
                .missing
                .iter()
                .filter_map(|chunk| Some((*locations.get(chunk)?, *chunk)))
                .collect();
            missing.sort_unstable();
            let total = sent + missing.iter().map(|(_, chunk)| chunk.bytes as usize).sum::<usize>();
            let (mut batch, until_ms) = (Vec::new(), console.clock.boot_ms() + ROUND_MS);
            for (index, ((local, offset), chunk)) in missing.iter().enumerate() {
                batch.extend(chunk.bytes.to_be_bytes());
                batch.extend(reread(local, *offset, *chunk).map_err(CliError::at(local))?);
                sent += chunk.bytes as usize;
                if batch.len() >= BATCH_BYTES || index + 1 == missing.len() {
                    client
                        .upload::<UploadStatus>(
                            Method::PUT,
                            &format!("/v1/uploads/chunks{query}"),
                            std::mem::take(&mut batch),
                        )
                        .await?;
                    console.progress("Uploading", sent, total);
                    if console.clock.boot_ms() > until_ms {
                        break;
                    }
                }
            }
        }
    }
}

fn reread(local: &Path, offset: u64, chunk: Chunk) -> io::Result<Vec<u8>> {
    let mut data = vec![0; chunk.bytes as usize];
    let mut file = File::open(local)?;
    let read = file
        .seek(io::SeekFrom::Start(offset))
        .and_then(|_| file.read_exact(&mut data));
    match read.is_ok() && digest_of(&data) == chunk.digest {
        true => Ok(data),
        false => Err(io::Error::other(format!(
            "it changed during the upload; try again, or list it in {IGNORE_FILE}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignore_files_may_have_any_line_end() {
        for (start, end) in [("", "\n"), ("\u{feff}", "\r\n"), ("", "\r"), ("\u{feff}", "\r")] {
            let project = tempfile::tempdir().unwrap();
            for (name, lines) in [
                (".gitignore", "*.key;# note;/data/;*.log;"),
                (IGNORE_FILE, "!keep.log;.*ignore"),
                ("src/.holdfastignore", "old.py;!public.key;"),
                ("a.key", ""),
                ("a.log", ""),
                ("keep.log", ""),
                ("data/set", ""),
                ("src/b.key", ""),
                ("src/old.py", ""),
                ("src/public.key", ""),
            ] {
                let file = project.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, format!("{start}{}", lines.replace(';', end))).unwrap();
            }
            let upload = Console::of_process(|console| Upload::of_project(project.path(), &[], &[], console)).unwrap();
            let paths: Vec<_> = upload
                .files
                .iter()
                .filter_map(|(_, entry)| entry.path.to_str())
                .collect();
            assert_eq!(paths, ["keep.log", "src", "src/public.key"], "{start:?} {end:?}");
        }
    }
}
