//! The files at a backup destination. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_job::Bucket;
use holdfast_net::egress::EgressPolicy;
use holdfast_proto::id::NodeId;
use tokio::runtime::Handle;

use super::config::{Config, Destination};

pub(super) trait Store {
    fn names(&self) -> io::Result<Vec<String>>;
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Writes a file atomically and durably.
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Also succeeds if another node has already deleted the file.
    fn delete(&self, name: &str) -> io::Result<()>;
}

pub(super) fn open(destination: &Destination, config: &Config, me: NodeId) -> io::Result<Box<dyn Store>> {
    match destination {
        Destination::Directory(path) => {
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            Ok(Box::new(Directory { path: path.clone(), me }))
        }
        Destination::Bucket(url) => {
            // The egress policy restrains tenants; this endpoint is the operator's choice.
            let networks = ["0.0.0.0/0", "::/0"].iter().flat_map(|all| all.parse()).collect();
            let anywhere = Arc::new(EgressPolicy { networks });
            let bucket = Bucket::open_with(Handle::current(), anywhere, url, &variables(config)?)?;
            Ok(Box::new(bucket))
        }
    }
}

/// Returns the S3 settings as `AWS_*` variables. Credentials missing from the configuration come from the daemon's
/// environment.
fn variables(config: &Config) -> io::Result<BTreeMap<String, String>> {
    let credential = |name, configured: &Option<String>| (name, configured.clone().or(std::env::var(name).ok()));
    let id = credential("AWS_ACCESS_KEY_ID", &config.access_key_id);
    let secret = credential("AWS_SECRET_ACCESS_KEY", &config.secret_access_key);
    if id.1.is_none() || secret.1.is_none() {
        return Err(io::Error::other("set access_key_id and secret_access_key in [backup]"));
    }
    // The environment's endpoint, region and session token belong to its own credentials, and must not redirect
    // requests that use configured ones.
    let inherited = |name: &str| {
        std::env::var(name)
            .ok()
            .filter(|value| config.access_key_id.is_none() && !value.is_empty())
    };
    let endpoint = inherited("AWS_ENDPOINT_URL_S3").or(inherited("AWS_ENDPOINT_URL"));
    let region = inherited("AWS_REGION").or(inherited("AWS_DEFAULT_REGION"));
    let all = [
        id,
        secret,
        ("AWS_ENDPOINT_URL", config.endpoint.clone().or(endpoint)),
        ("AWS_REGION", config.region.clone().or(region)),
        ("AWS_SESSION_TOKEN", inherited("AWS_SESSION_TOKEN")),
    ];
    Ok(all
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect())
}

struct Directory {
    path: PathBuf,
    me: NodeId,
}

impl Store for Directory {
    fn names(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path.join(name))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // Each node has one temporary name, so nodes can share the directory and crashes leave at most one such file
        // per node.
        let temporary = format!(".holdfast-{}.unfinished", self.me);
        self.delete(&temporary)?;
        let path = self.path.join(&temporary);
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        if let Err(error) = file.write_all(bytes).and_then(|()| file.sync_all()) {
            return self.delete(&temporary).and(Err(error));
        }
        fs::rename(path, self.path.join(name))?;
        File::open(&self.path)?.sync_all()
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

impl Store for Bucket {
    fn names(&self) -> io::Result<Vec<String>> {
        self.list()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.get(&self.below(name)?)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.overwrite(&self.below(name)?, bytes)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.remove(&self.below(name)?)
    }
}
