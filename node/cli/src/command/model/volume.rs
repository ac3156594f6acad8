//! A model in a volume: how it is named, checked and mounted.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use holdfast_base::tree::{normal, remote_path};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::job::Volume;
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;
use serde_json::Value;

use super::{ADAPTER_CONFIG, CONFIG_BYTES_MAX, parse};
use crate::command::error::CliError;
use crate::command::volume::Target;

/// Where a model's volume is mounted, unless the user mounts it.
const MOUNT_POINT: &str = "/model-volume";
/// The names that engines load, best first. Each is one file, or has shards that `NAME.index.json` lists.
const WEIGHTS: [&str; 3] = ["model.safetensors", "pytorch_model.bin", "consolidated.safetensors"];
const LFS_POINTER: &[u8] = b"version https://git-lfs";
/// Upper bound on the size of the tar headers before a file's content.
const HEADER_BYTES: usize = 4_096;

/// The tenant and the mounts in which to look for a model's volume.
#[derive(Clone, Copy, Default)]
pub(in crate::command) struct Scope<'a> {
    pub(in crate::command) tenant: Option<&'a Name>,
    pub(in crate::command) mounts: &'a [Volume],
}

/// A model's directory in a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::command) struct Location {
    tenant: Option<Name>,
    volume: Name,
    /// Relative to the volume's root.
    path: PathBuf,
    mount: Volume,
}

/// Returns the innermost mount that contains an absolute path.
pub(in crate::command) fn mount_of<'a>(path: &Path, mounts: &'a [Volume]) -> Option<&'a Volume> {
    let containing = mounts.iter().filter(|mount| path.starts_with(&mount.target));
    containing.max_by_key(|mount| Path::new(&mount.target).iter().count())
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:/{}", self.volume, remote_path(&self.path).display())
    }
}

impl Location {
    /// Parses `VOLUME:PATH`, or a path below a mounted volume.
    pub(super) fn parse(text: &str, scope: Scope<'_>) -> Option<Self> {
        let (source, path) = if text.starts_with('/') {
            let path = normal(text.as_ref());
            let mount = mount_of(&path, scope.mounts)?;
            (mount.source.as_str(), path.strip_prefix(&mount.target).ok()?.to_owned())
        } else {
            let is_remote = !text.contains("://") && !Path::new(text).is_absolute() && !Path::new(text).exists();
            let (name, path) = text.split_once(':').filter(|_| is_remote)?;
            (
                name.trim_start_matches('@'),
                normal(path.as_ref()).iter().skip(1).collect(),
            )
        };
        // A volume can be mounted only once.
        let mounted = scope.mounts.iter().rfind(|mount| mount.source == source);
        Some(Self {
            tenant: scope.tenant.cloned(),
            volume: source.parse().ok().filter(|_| !source.contains('/'))?,
            path,
            mount: Volume {
                source: source.to_owned(),
                target: mounted.map_or(MOUNT_POINT, |mount| &mount.target).to_owned(),
                writable: mounted.and_then(|mount| mount.writable).or(Some(false)),
            },
        })
    }

    /// Adds the model's volume to `mounts`, and returns the model's path inside the workload.
    pub(super) fn mount(&self, mounts: &mut Vec<Volume>) -> String {
        match mounts.iter_mut().rfind(|mount| mount.source == self.mount.source) {
            Some(mount) => mount.writable = self.mount.writable,
            None => mounts.push(self.mount.clone()),
        }
        remote_path(&normal(&Path::new(&self.mount.target).join(&self.path)))
            .display()
            .to_string()
    }

    fn target(&self) -> Target {
        Target {
            name: self.volume.clone(),
            tenant: self.tenant.clone(),
        }
    }

    fn invalid(&self, why: &str) -> CliError {
        CliError::Usage(format!("{self} {why}"))
    }

    /// Returns a file's size and at most `limit` bytes of its start, or `None` if it is missing.
    pub(super) async fn head(
        &self,
        file: &str,
        limit: usize,
        client: &Client,
    ) -> Result<Option<(u64, Vec<u8>)>, CliError> {
        // The trailing slash makes the node follow a symlink; every file in a Hugging Face cache is a symlink.
        let query = format!(
            "path={}",
            segment(&format!("/{}/{file}/", remote_path(&self.path).display()))
        );
        let (url, mut bytes) = (self.target().query(VolumeKind::Volume, "/files", &query), Vec::new());
        // `on_chunk` aborts the download with an error once this many bytes have arrived.
        let enough = HEADER_BYTES + limit;
        let on_chunk = |chunk: &[u8]| {
            bytes.extend_from_slice(chunk);
            (bytes.len() < enough)
                .then_some(())
                .ok_or(io::Error::from(io::ErrorKind::FileTooLarge))
        };
        let fetched = client.fetch(&url, on_chunk).await;
        match fetched {
            Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => return Ok(None),
            Err(error) if bytes.len() < enough => return Err(error.into()),
            _ => {}
        }
        let mut archive = tar::Archive::new(&bytes[..]);
        let first = archive.entries().and_then(|mut entries| entries.next().transpose());
        let entry = first
            .map_err(CliError::Io)?
            .filter(|entry| entry.header().entry_type().is_file());
        let entry = entry.ok_or_else(|| self.invalid(&format!("has a directory or an absolute symlink as {file}")))?;
        let (size, mut head) = (entry.size(), Vec::new());
        entry.take(limit as u64).read_to_end(&mut head).map_err(CliError::Io)?;
        Ok(Some((size, head)))
    }

    pub(super) async fn json(&self, file: &str, client: &Client) -> Result<Option<Value>, CliError> {
        // An index names every tensor of every expert, so it is larger than any config.
        let found = self.head(file, 8 * CONFIG_BYTES_MAX as usize, client).await?;
        found
            .map(|(_, bytes)| parse(&format!("{file} in {self}"), &bytes))
            .transpose()
    }

    /// Returns the model's config. If a workload is writing to the volume, takes a snapshot first, as mounting would.
    pub(super) async fn config(&self, client: &Client) -> Result<Value, CliError> {
        if self.target().view(VolumeKind::Volume, client).await?.dirty_on.is_some() {
            let url = self.target().path(VolumeKind::Volume, "/snapshots");
            client.command::<Applied>(Method::POST, &url, &()).await?;
        }
        match self.json("config.json", client).await? {
            Some(config) => Ok(config),
            None if self.head(ADAPTER_CONFIG, 0, client).await?.is_some() => {
                Err(self.invalid("is an adapter; fetch it with `holdfast cp`, and name the local directory"))
            }
            None => Err(self.invalid("has no config.json; name the model's directory")),
        }
    }

    async fn size(&self, file: &str, client: &Client) -> Result<Option<u64>, CliError> {
        match self.head(file, LFS_POINTER.len(), client).await? {
            Some((_, head)) if head == LFS_POINTER => {
                Err(self.invalid(&format!("has a Git LFS pointer in place of {file}")))
            }
            found => Ok(found.map(|(size, _)| size)),
        }
    }

    /// Returns the names and sizes of the weight files, and fails if any is missing.
    pub(super) async fn weights(&self, client: &Client) -> Result<Vec<(String, u64)>, CliError> {
        for name in WEIGHTS {
            if let Some(size) = self.size(name, client).await? {
                return Ok(vec![(name.to_owned(), size)]);
            }
            let index = self
                .json(&format!("{name}.index.json"), client)
                .await?
                .unwrap_or_default();
            let Some(tensors) = index["weight_map"].as_object() else {
                continue;
            };
            let mut files = Vec::new();
            for shard in BTreeSet::from_iter(tensors.values().filter_map(Value::as_str)) {
                let missing = || self.invalid(&format!("lacks {shard}, which {name}.index.json lists"));
                files.push((shard.to_owned(), self.size(shard, client).await?.ok_or_else(missing)?));
            }
            return Ok(files);
        }
        Err(self.invalid(&format!(
            "has no weights: expected {} or an index of shards",
            WEIGHTS.join(", ")
        )))
    }
}
