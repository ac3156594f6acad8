//! Permissions and durability of files, on every system that the client runs on.
//!
//! Windows has no permission bits. A file there inherits the access list of its directory, which is private in a user's profile.

use std::fs::{Metadata, OpenOptions};
use std::io::{self, Write};
#[cfg(unix)]
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Returns options that create or open a file for writing. A new file gets these permission bits.
pub fn writing(mode: u32) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true);
    cfg_select! {
        unix => { options.mode(mode); }
        _ => { let _ = mode; }
    }
    options
}

/// Sets the permission bits of a file or directory.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    cfg_select! {
        unix => std::fs::set_permissions(path, PermissionsExt::from_mode(mode)),
        _ => { let _ = (path, mode); Ok(()) }
    }
}

/// Returns a file's permission bits if they give other users access.
pub fn exposed_mode(metadata: &Metadata) -> Option<u32> {
    cfg_select! {
        unix => Some(metadata.permissions().mode() & 0o777).filter(|mode| mode & 0o077 != 0),
        _ => { let _ = metadata; None }
    }
}

/// What a power loss may do to a file that [`replace`] has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// Nothing.
    Durable,
    /// Undo the replacement, or leave the file empty or torn. Its readers must treat that as a missing file.
    Volatile,
}

/// Replaces a file atomically: no reader sees a part of it.
pub fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    let mut out = writing(mode).truncate(true).open(&temporary)?;
    // An old temporary file keeps its own mode.
    set_mode(&temporary, mode)?;
    out.write_all(content)?;
    match durability {
        Durability::Durable => out.sync_all().and_then(|()| rename_durably(&temporary, path)),
        Durability::Volatile => std::fs::rename(temporary, path),
    }
}

/// Renames a file. On Unix, that is durable only after an fsync of its directory.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    if cfg!(unix) {
        let directory = to.parent().filter(|directory| !directory.as_os_str().is_empty());
        std::fs::File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
    }
    Ok(())
}
