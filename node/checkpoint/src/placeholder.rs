//! Lazy restore: a file that a rank may never read is restored as a sparse placeholder with its final name, size, mode
//! and mtime.
//!
//! The supervisor blocks the first open until [`fill`] has written the data, which makes the placeholder an ordinary
//! file. The daemon's own opens are not intercepted, so code that reads a run's files must call
//! [`crate::Engine::fill_placeholder`]. [`upkeep`] keeps the data available.

pub(crate) mod fill;
pub(crate) mod upkeep;

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use holdfast_base::file::{self, Durability};
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::placeholders::{DIR, REQUESTS_DIR, inodes};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::{LeaseId, TenantId};
use rustix::fs::{AtFlags, CWD};
use serde::{Deserialize, Serialize};

pub(crate) use crate::platform::placeholder::Placeholder;
use crate::platform::placeholder::{Stamps, load};
use crate::platform::{Linux, Platform, Stat, at_entry, describe, unless_deleted};
use crate::store::pack::{decode_table, encode_table};
use crate::store::total;

/// Marker file: one of the rank's older steps was not stored locally before the last checkpoint containing it was
/// dropped.
const LOST_FILE: &str = "lost";

pub(crate) fn has_lost_steps(run: &Path) -> bool {
    run.join(DIR).join(LOST_FILE).exists()
}

/// The file that a placeholder stands for. This is a stored format, since runs outlive upgrades.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) lease: LeaseId,
    pub(crate) tenant: TenantId,
    /// The restored path, relative to the checkpoint directory.
    pub(crate) path: String,
    /// A checkpoint that contains the file. `root` and `rank` identify the shard.
    pub(crate) checkpoint: u64,
    pub(crate) root: Chunk,
    pub(crate) rank: u32,
    /// The file belongs to this rank, instead of being a copy of another rank's file.
    pub(crate) own: bool,
}

fn write_atomically(path: &Path, data: &[u8]) -> io::Result<()> {
    file::replace(path, data, 0o644, Durability::Volatile)
}

impl Placeholder {
    /// Turns an empty file into a placeholder.
    pub(crate) fn create(run: &Path, file: &File, description: &Description, chunks: &[Chunk]) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(run.join(DIR).join(REQUESTS_DIR))?;
        let this = Self::new(run, file.metadata()?.ino());
        unless_deleted(fs::remove_file(this.beside("stamps")))?;
        this.describe(description, chunks)?;
        let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
        rustix::fs::linkat(CWD, opened, CWD, &this.paths.link, AtFlags::SYMLINK_FOLLOW)?;
        file.set_len(total(chunks))
    }

    fn all(run: &Path) -> io::Result<Vec<Self>> {
        Ok(inodes(&run.join(DIR))?
            .into_iter()
            .map(|inode| Self::new(run, inode))
            .collect())
    }

    /// Writes the placeholder's description and chunk list.
    fn describe(&self, description: &Description, chunks: &[Chunk]) -> io::Result<()> {
        write_atomically(&self.beside("chunks"), &encode_table(chunks))?;
        write_atomically(&self.paths.description, &serde_json::to_vec(description)?)
    }

    fn description(&self) -> io::Result<Description> {
        load(&self.paths.description)
    }

    fn chunks(&self) -> io::Result<Vec<Chunk>> {
        Ok(decode_table(&fs::read(self.beside("chunks"))?))
    }

    /// Whether the placeholder is still at `path` in the checkpoint directory.
    fn is_at(&self, path: &str) -> bool {
        Linux
            .access(&self.run.join(CHECKPOINTS_DIR), path)
            .is_some_and(|(_, inode)| inode == self.inode)
    }

    /// Removes a placeholder whose data is no longer available.
    fn remove(&self) -> io::Result<()> {
        let Description { path, own, .. } = self.description()?;
        if own {
            fs::write(self.run.join(DIR).join(LOST_FILE), "")?;
        }
        match self.is_at(&path) {
            true => at_entry(&self.run.join(CHECKPOINTS_DIR), &path, |path| fs::remove_file(path)),
            false => Ok(()),
        }
    }

    /// Records the file's stamp and mtime before the daemon's first write.
    fn begin_writing(&self) -> io::Result<Stamps> {
        if let Some(stamps) = unless_deleted(load(&self.beside("stamps")))? {
            return Ok(stamps);
        }
        let Stat { stamp, modified_ns, .. } = describe(String::new(), &self.paths.link.metadata()?);
        let stamps = Stamps {
            before: stamp,
            modified_ns,
            filled: None,
        };
        write_atomically(&self.beside("stamps"), &serde_json::to_vec(&stamps)?).map(|()| stamps)
    }

    /// Sets the file's size and restores its mtime.
    fn end_writing(&self, bytes: u64) -> io::Result<Stamps> {
        let stamps = self.begin_writing()?;
        File::options().write(true).open(&self.paths.link)?.set_len(bytes)?;
        Linux
            .set_modified(&self.paths.link, stamps.modified_ns)
            .map(|()| stamps)
    }

    /// Turns a filled placeholder into an ordinary file.
    fn finish(&self, bytes: u64) -> io::Result<()> {
        self.end_writing(bytes)?;
        let file = File::open(&self.paths.link)?;
        // Remove the hard link before recording the stamp, because unlinking changes the stamp too.
        fs::remove_file(&self.paths.link)?;
        self.publish(&file.metadata()?)
    }

    /// Completes a [`Self::finish`] that was interrupted after its first step.
    fn recover(&self) -> io::Result<()> {
        match self.description().ok().filter(|found| self.is_at(&found.path)) {
            Some(found) => self.publish(&at_entry(
                &self.run.join(CHECKPOINTS_DIR),
                &found.path,
                Path::symlink_metadata,
            )?),
            None => self.forget(),
        }
    }

    /// Records the filled file's stamp, and deletes the placeholder's bookkeeping files.
    fn publish(&self, filled: &Metadata) -> io::Result<()> {
        let mut stamps: Stamps = load(&self.beside("stamps"))?;
        stamps.filled = Some(describe(String::new(), filled).stamp);
        write_atomically(&self.beside("stamps"), &serde_json::to_vec(&stamps)?)?;
        self.forget()
    }

    fn forget(&self) -> io::Result<()> {
        [&self.paths.description, &self.paths.link, &self.beside("chunks")]
            .into_iter()
            .try_for_each(|path| unless_deleted(fs::remove_file(path)).map(drop))
    }
}
