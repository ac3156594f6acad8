//! `holdfast checkpoint commit`, which runs inside a workload. It talks to the daemon through files, so it needs no credentials.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use holdfast_storage::disk::RealDisk;

use crate::listing::{DEPTH_MAX, too_deep};
use crate::names::COMMIT_MARKER;
use crate::native;
use crate::platform::{Kind, Linux, Platform, Stat};
use crate::record::Record;

/// A directory that has been declared complete.
pub struct Declared {
    root: PathBuf,
    /// Relative to the root.
    marker: String,
}

impl Declared {
    /// Declares `directory` complete. If it is outside the checkpoint directory `root`, it is first copied there under its own name.
    ///
    /// # Errors
    /// When it is not a directory, is empty, or holds what cannot be replicated.
    pub fn new(root: &Path, directory: &Path) -> io::Result<Self> {
        let directory = directory.canonicalize()?;
        let entries = Linux.list(&directory)?;
        if let Some(entry) = entries.iter().find(|entry| entry.kind == Kind::Unsupported) {
            return Err(io::Error::other(format!("{} is a special file", entry.path)));
        }
        if !entries.iter().any(|entry| entry.kind == Kind::File) {
            return Err(io::Error::other("the directory has no files"));
        }
        // Compare inodes, because --checkpoint-dir exposes the root at a second path.
        let identity = |path: &Path| path.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        let wanted = identity(root)?;
        let inside = directory
            .ancestors()
            .find(|above| identity(above).is_ok_and(|found| found == wanted));
        let relative = directory
            .strip_prefix(inside.or(directory.parent()).unwrap_or(&directory))
            .map_err(io::Error::other)?;
        // No capture could take it, so the job would wait in vain.
        let depth = |entry: &Stat| relative.iter().count() + Path::new(&entry.path).iter().count();
        if entries.iter().map(depth).max() > Some(DEPTH_MAX - 2) {
            return Err(too_deep());
        }
        let target = root.join(relative);
        if inside.is_some() {
            fs::write(target.join(COMMIT_MARKER), "\n")?;
        } else if root.canonicalize()?.starts_with(&directory) {
            return Err(io::Error::other("it contains the checkpoint directory"));
        } else {
            let temporary = target.with_added_extension("tmp");
            remove(&temporary)?;
            fs::create_dir(&temporary)?;
            for entry in &entries {
                let path = native::path(&entry.path);
                match entry.kind {
                    Kind::Directory => fs::create_dir(temporary.join(&path))?,
                    Kind::Link => symlink(directory.join(&path).read_link()?, temporary.join(&path))?,
                    _ => drop(fs::copy(directory.join(&path), temporary.join(&path))?),
                }
            }
            fs::write(temporary.join(COMMIT_MARKER), "\n")?;
            remove(&target)?;
            fs::rename(temporary, target)?;
        }
        Ok(Self {
            root: root.to_owned(),
            marker: relative.join(COMMIT_MARKER).to_string_lossy().into_owned(),
        })
    }

    /// Whether it has been replicated and committed.
    ///
    /// # Errors
    /// When the directory has been deleted.
    pub fn is_committed(&self) -> io::Result<bool> {
        let record = Record::load(&RealDisk, self.root.parent().unwrap_or(&self.root));
        Ok(record.committed.get(&self.marker) == Some(&Linux.stat(&self.root, &self.marker)?.stamp))
    }
}

fn remove(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::Listing;

    #[test]
    fn a_directory_is_rejected_if_it_is_too_deep_to_capture() {
        for (levels, fits) in [(253, true), (254, false)] {
            let run = tempfile::tempdir().unwrap();
            let root = run.path().join("out");
            let deepest = root.join("d/".repeat(levels));
            fs::create_dir_all(&deepest).unwrap();
            fs::write(deepest.join("file"), "data").unwrap();
            let party = holdfast_base::share::Party::Node;
            let listed = Listing::of(&fs::File::open(run.path()).unwrap(), &["out"], &party);
            let declared = Declared::new(&root, &root.join("d"));
            assert_eq!((declared.is_ok(), listed.is_ok()), (fits, fits), "{levels}");
        }
    }
}
