//! Files that are there or not there, never half there: the few steps that the store is made of.
//!
//! Only the store calls this. The rule kept here: a function whose name says that something is written or synced
//! returns after the disk has it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_proto::id::Digest;
use holdfast_storage::disk::{Disk, DiskFile, Open};

use super::{StoreError, disk as failed};
use crate::manifest::{Manifest, read_through};

/// Makes a folder and its missing parents.
pub(super) fn create_folder(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    disk.create_dir(path)
        .map_err(|error| failed("create directory", path, error))
}

/// The paths in a folder; none when it does not exist.
pub(super) fn list(disk: &dyn Disk, path: &Path) -> Result<Vec<PathBuf>, StoreError> {
    match disk.list(path) {
        Ok(names) => Ok(names.iter().map(|name| path.join(name)).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(failed("list", path, error)),
    }
}

/// Removes a folder and all in it, if it is there.
pub(super) fn remove_folder(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    match disk.remove_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => Ok(()),
    }
}

/// Writes a small file by a temporary name and a rename, and syncs both.
pub(super) fn write_whole(disk: &dyn Disk, folder: &Path, name: &str, content: &[u8]) -> Result<(), StoreError> {
    let temporary = folder.join(format!("{name}.tmp"));
    let written = disk.open(&temporary, Open::Create).and_then(|file| {
        file.write_at(content, 0)?;
        file.sync_data()
    });
    written.map_err(|error| failed("write", &temporary, error))?;
    rename(disk, &temporary, &folder.join(name))?;
    sync_folder(disk, folder)
}

/// Copies at most so many bytes to a file below a folder, syncs it, and returns the digest of what was copied.
pub(super) fn copy_hashed(
    disk: &dyn Disk,
    source: &dyn DiskFile,
    bytes_max: u64,
    folder: &Path,
    name: &str,
) -> Result<Digest, StoreError> {
    let path = folder.join(name);
    create_parent(disk, &path)?;
    let copied = disk
        .open(&path, Open::Create)
        .and_then(|target| read_through(source, bytes_max, |part, offset| target.write_at(part, offset)));
    let digest = copied.map_err(|error| failed("copy to", &path, error))?;
    sync_file(disk, &path)?;
    Ok(digest)
}

/// Makes the folder that a file lies in.
pub(super) fn create_parent(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    path.parent().map_or(Ok(()), |parent| create_folder(disk, parent))
}

/// Renames; durable after the folder is synced.
pub(super) fn rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    disk.rename(from, to).map_err(|error| failed("rename to", to, error))
}

/// Makes a file's bytes durable, or removes it: after a sync that failed it reads as if it were whole, and may not be there
/// after a crash, and no later sync would tell.
pub(super) fn sync_file(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    let synced = disk.open(path, Open::Read).and_then(|file| file.sync_data());
    synced.map_err(|error| {
        // What cannot be removed either is on a disk that takes nothing any more.
        let _ = disk.remove(path);
        failed("sync", path, error)
    })
}

/// Makes the names in a folder durable.
pub(super) fn sync_folder(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    disk.sync_dir(path).map_err(|error| failed("sync", path, error))
}

/// Makes the names of all of a checkpoint's files durable, those in folders of their own too.
pub(super) fn sync_folders(disk: &dyn Disk, folder: &Path, manifest: &Manifest) -> Result<(), StoreError> {
    let mut folders = BTreeSet::from([folder.to_owned()]);
    for file in &manifest.files {
        let mut parent = Path::new(&file.name).parent();
        while let Some(part) = parent.filter(|part| !part.as_os_str().is_empty()) {
            folders.insert(folder.join(part));
            parent = part.parent();
        }
    }
    folders.iter().try_for_each(|folder| sync_folder(disk, folder))
}
