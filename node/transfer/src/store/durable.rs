//! Crash-safe file operations. The functions that write, copy or sync return only after an fsync.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_proto::id::Digest;
use holdfast_storage::disk::{Disk, DiskFile, Open};

use super::{StoreError, disk as failed};
use crate::manifest::{Manifest, read_hashed};

/// Creates a directory and its missing parents.
pub(super) fn create_dir(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    disk.create_dir(path)
        .map_err(|error| failed("create directory", path, error))
}

/// Lists a directory. A missing one counts as empty.
pub(super) fn list(disk: &dyn Disk, path: &Path) -> Result<Vec<PathBuf>, StoreError> {
    match disk.list(path) {
        Ok(names) => Ok(names.iter().map(|name| path.join(name)).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(failed("list", path, error)),
    }
}

/// Removes a directory recursively, if it exists.
pub(super) fn remove_dir_all(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    match disk.remove_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => Ok(()),
    }
}

/// Replaces a small file atomically and durably, through a temporary file.
pub(super) fn write_atomic(disk: &dyn Disk, directory: &Path, name: &str, content: &[u8]) -> Result<(), StoreError> {
    let path = directory.join(name);
    disk.replace(&path, content)
        .map_err(|error| failed("write", &path, error))
}

/// Copies up to `bytes_max` bytes to the file `name`, fsyncs it and returns their digest.
pub(super) fn copy_hashed(
    disk: &dyn Disk,
    source: &dyn DiskFile,
    bytes_max: u64,
    directory: &Path,
    name: &str,
) -> Result<Digest, StoreError> {
    let path = directory.join(name);
    create_parent(disk, &path)?;
    let copied = disk
        .open(&path, Open::Create)
        .and_then(|target| read_hashed(source, bytes_max, |part, offset| target.write_at(part, offset)));
    let digest = copied.map_err(|error| failed("copy to", &path, error))?;
    sync_file(disk, &path)?;
    Ok(digest)
}

pub(super) fn create_parent(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    path.parent().map_or(Ok(()), |parent| create_dir(disk, parent))
}

/// The rename is durable only after the parent directory is fsynced.
pub(super) fn rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    disk.rename(from, to).map_err(|error| failed("rename to", to, error))
}

/// Fsyncs a file, and removes it on failure. After a failed fsync, reads and later fsyncs can succeed although the data
/// never reached the disk.
pub(super) fn sync_file(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    let synced = disk.open(path, Open::Read).and_then(|file| file.sync_data());
    synced.map_err(|error| {
        // If this fails too, the disk no longer accepts writes.
        let _ = disk.remove(path);
        failed("sync", path, error)
    })
}

/// Makes a directory's entries durable.
pub(super) fn sync_dir(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    disk.sync_dir(path).map_err(|error| failed("sync", path, error))
}

/// Fsyncs a checkpoint's directory and all its subdirectories.
pub(super) fn sync_dirs(disk: &dyn Disk, directory: &Path, manifest: &Manifest) -> Result<(), StoreError> {
    let mut directories = BTreeSet::from([directory.to_owned()]);
    for file in &manifest.files {
        let mut parent = Path::new(&file.name).parent();
        while let Some(part) = parent.filter(|part| !part.as_os_str().is_empty()) {
            directories.insert(directory.join(part));
            parent = part.parent();
        }
    }
    directories.iter().try_for_each(|directory| sync_dir(disk, directory))
}
