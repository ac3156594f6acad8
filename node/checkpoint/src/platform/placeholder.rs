//! Recognises placeholders in a directory, and keeps their change stamps constant while they are filled.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_executor::supervisor::placeholders::Paths;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Stat, describe};

/// A file's change stamps before and after its fill. Without them, a scan would mistake the fill for a save by the job.
#[derive(Serialize, Deserialize)]
pub(crate) struct Stamps {
    pub(crate) before: u64,
    pub(crate) modified_ns: u64,
    pub(crate) filled: Option<u64>,
}

#[derive(Clone)]
pub(crate) struct Placeholder {
    pub(crate) run: PathBuf,
    pub(crate) inode: u64,
    pub(crate) paths: Paths,
}

pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

impl Placeholder {
    pub(crate) fn new(run: &Path, inode: u64) -> Self {
        Self {
            run: run.to_owned(),
            inode,
            paths: Paths::new(run, inode),
        }
    }

    /// `None` for an ordinary file.
    pub(crate) fn of(run: &Path, file: &Metadata) -> Option<Self> {
        let this = Self::new(run, file.ino());
        this.paths
            .link
            .metadata()
            .is_ok_and(|link| link.dev() == file.dev())
            .then_some(this)
    }

    pub(crate) fn beside(&self, extension: &str) -> PathBuf {
        self.paths.link.with_extension(extension)
    }
}

/// Gives a file that is being filled, or is unchanged since, its earlier stamp. `reread` returns its current metadata.
pub(crate) fn hide_fill(run: &Path, inode: u64, stat: Stat, reread: impl FnOnce() -> io::Result<Metadata>) -> Stat {
    let this = Placeholder::new(run, inode);
    // In this order, since a fill may end at any point in between.
    let is_unfilled = this.paths.description.exists();
    let is_as_filled =
        |stamps: &Stamps| reread().is_ok_and(|now| Some(describe(String::new(), &now).stamp) == stamps.filled);
    match load(&this.beside("stamps"))
        .ok()
        .filter(|stamps| is_unfilled || is_as_filled(stamps))
    {
        Some(Stamps {
            before, modified_ns, ..
        }) => Stat {
            stamp: before,
            modified_ns,
            ..stat
        },
        None => stat,
    }
}
