//! Reads and writes directory trees that someone else controls, and may be changing.
//!
//! Every step is relative to an open directory and rejects symlinks, so no path leads out of the tree. Symlinks are copied as such.

pub mod cost;
mod download;
#[cfg(target_os = "linux")]
mod linux;
#[cfg_attr(unix, path = "tree/unix.rs")]
#[cfg_attr(windows, path = "tree/windows.rs")]
mod platform;
#[cfg(any(windows, test))]
mod windows_rules;

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::job::FileEntry;

#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use self::linux::{FETCH, fetch};
pub use self::platform::{Dir, local_path, mode_of, remote_path};

/// Bounds the recursion and the open directories of a walk. It exceeds the depth of a checkpoint or a snapshot, so that both can be
/// downloaded.
pub const DEPTH_MAX: usize = 260;
/// The unit in which zeros become holes.
const HOLE_BYTES: usize = 64 << 10;

/// A file, directory or symlink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// A relative path.
    pub path: PathBuf,
    /// Permission bits.
    pub mode: u32,
    /// Modification time, in seconds since 1970.
    pub modified_s: u64,
    /// Its type.
    pub kind: Kind,
}

/// The type of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A regular file of this size.
    File(u64),
    /// A directory.
    Directory,
    /// A symlink to this target.
    Link(PathBuf),
}

/// Called for each entry of a walk, with a regular file's content.
pub type Visit<'a> = dyn FnMut(Entry, Option<File>) -> io::Result<()> + 'a;

/// An entry, opened as a file or as a directory if it is one.
type Opened = (Entry, Option<File>, Option<Dir>);

/// Returns a file's modification time, in seconds since 1970.
pub fn modified_s(metadata: &Metadata) -> u64 {
    let since = metadata
        .modified()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since.map_or(0, |since| since.as_secs())
}

fn not_a_directory(name: &OsStr) -> io::Error {
    let text = format!(
        "{} is a file or a symlink, and symlinks are not followed",
        name.display()
    );
    io::Error::new(io::ErrorKind::NotADirectory, text)
}

/// Returns an unused name for an entry that is being written.
fn partial_name() -> OsString {
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    format!(
        ".holdfast-partial-{}-{}",
        std::process::id(),
        SERIAL.fetch_add(1, Ordering::Relaxed)
    )
    .into()
}

fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn names(path: &Path) -> io::Result<Vec<&OsStr>> {
    let parts = path.components().filter(|part| *part != Component::CurDir);
    let names: Option<Vec<_>> = parts
        .map(|part| matches!(part, Component::Normal(_)).then(|| part.as_os_str()))
        .collect();
    let invalid = |why| io::Error::new(io::ErrorKind::InvalidInput, why);
    match names.ok_or_else(|| invalid("the path must be relative, without `..`"))? {
        names if names.len() > DEPTH_MAX => Err(invalid("the path is nested too deeply")),
        names => Ok(names),
    }
}

impl Dir {
    /// Opens a directory below this one.
    pub fn descend(&self, path: &Path) -> io::Result<Self> {
        names(path)?
            .into_iter()
            .try_fold(self.child(".".as_ref())?, |dir, name| dir.child(name))
    }

    /// Creates an entry. A file replaces an existing one only once it is complete, and its runs of zeros become holes.
    pub fn write(&self, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
        let written = match &entry.kind {
            Kind::Directory if entry.path.file_name().is_none() => names(&entry.path).map(drop),
            Kind::Directory => self.create(&entry.path).and_then(|dir| dir.set_mode(entry.mode)),
            Kind::File(bytes) => self.replace(&entry.path, |parent, name| {
                let mut file = parent.create_file(name, entry.mode)?;
                platform::set_mode(&file, entry.mode)?;
                copy_sparse(&mut ExactReader(content.take(*bytes)), &mut file)?;
                let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.modified_s));
                file.set_modified(modified.unwrap_or(UNIX_EPOCH))
            }),
            Kind::Link(target) => self.replace(&entry.path, |parent, name| parent.symlink(target, name)),
        };
        written.map_err(with_path(&entry.path))
    }

    fn replace(&self, path: &Path, make: impl FnOnce(&Self, &OsStr) -> io::Result<()>) -> io::Result<()> {
        let name = names(path)?.pop().ok_or(io::ErrorKind::IsADirectory)?;
        let parent = self.create(path.parent().unwrap_or(path))?;
        let partial = partial_name();
        let made = make(&parent, &partial).and_then(|()| parent.rename(&partial, name));
        if made.is_err() {
            // It may never have been created.
            let _ = parent.unlink(&partial);
        }
        made
    }

    /// Visits `path` and everything below it, parents first, with paths that begin with `prefix`. Special files are
    /// skipped.
    pub fn walk(&self, path: &Path, prefix: &Path, visit: &mut Visit<'_>) -> io::Result<()> {
        let name = names(path)?.pop().unwrap_or(".".as_ref());
        let parent = self.descend(path.parent().unwrap_or(path)).map_err(with_path(path))?;
        parent.find(name).map_err(with_path(path))?;
        parent.visit(name, prefix, visit)
    }

    fn visit(&self, name: &OsStr, path: &Path, visit: &mut Visit<'_>) -> io::Result<()> {
        names(path).map_err(with_path(path))?;
        let (entry, file, dir) = match self.describe(name, path) {
            Ok(Some(found)) => found,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(with_path(path)(error)),
            _ => return Ok(()),
        };
        visit(entry, file)?;
        let Some(dir) = dir else { return Ok(()) };
        let (mut children, _memory) = dir.children()?;
        children.sort_unstable();
        children
            .iter()
            .try_for_each(|child| dir.visit(child, &path.join(child), visit))
    }

    /// Writes `path` as a tar archive in which it is called `top`.
    pub fn pack(&self, path: &Path, top: &Path, out: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(out);
        self.walk(path, top, &mut |entry, file| match file {
            Some(mut file) => append(&mut archive, &entry, &mut file),
            None => append(&mut archive, &entry, &mut io::empty()),
        })?;
        archive.into_inner()?.flush()
    }

    /// Unpacks a tar archive, with its top-level entry renamed to `top` if given. `admit` may reject each entry.
    pub fn unpack(
        &self,
        archive: impl Read,
        top: Option<&Path>,
        admit: impl Fn(&Entry) -> io::Result<()>,
    ) -> io::Result<()> {
        crate::archive::members(archive, |member| {
            let mut member = member?;
            let entry = entry_of(&member, top)?;
            admit(&entry)?;
            self.write(&entry, &mut member)
        })
    }
}

/// Checks a path of an archive, and gives its top-level entry another name.
fn renamed(path: &Path, top: Option<&Path>) -> io::Result<PathBuf> {
    names(path).map_err(with_path(path))?;
    Ok(top.map_or_else(
        || path.to_owned(),
        |top| top.components().chain(path.components().skip(1)).collect(),
    ))
}

/// Describes a member of a tar archive, with the top-level entry renamed to `top` if given.
pub fn entry_of(member: &tar::Entry<'_, impl Read>, top: Option<&Path>) -> io::Result<Entry> {
    let (header, path) = (member.header(), renamed(&local_path(&member.path_bytes()), top)?);
    let kind = match header.entry_type() {
        tar::EntryType::Regular => Kind::File(member.size()),
        tar::EntryType::Directory => Kind::Directory,
        tar::EntryType::Symlink => Kind::Link(local_path(&member.link_name_bytes().unwrap_or_default())),
        _ => {
            return Err(with_path(&member.path()?)(io::Error::other(
                "only files, directories and symlinks can be copied",
            )));
        }
    };
    Ok(Entry {
        path,
        mode: header.mode()?,
        modified_s: header.mtime()?,
        kind,
    })
}

fn copy_sparse(from: &mut dyn Read, to: &mut File) -> io::Result<()> {
    let (mut data, mut offset) = (Vec::with_capacity(HOLE_BYTES), 0);
    while from.take(HOLE_BYTES as u64).read_to_end(&mut data)? > 0 {
        if !is_hole(&data) {
            to.seek(io::SeekFrom::Start(offset))?;
            to.write_all(&data)?;
        }
        offset += data.len() as u64;
        data.clear();
    }
    to.set_len(offset)
}

/// Whether data is all zeros.
pub fn is_hole(data: &[u8]) -> bool {
    data.first() == Some(&0) && data[1..] == data[..data.len() - 1]
}

/// Resolves `.` and `..` in an absolute path without looking at any disk.
pub fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::ParentDir => drop(normal.pop()),
            Component::Normal(name) => normal.push(name),
            _ => {}
        }
    }
    normal
}

/// The name of an archive's top-level entry.
pub fn top_name(path: &Path) -> &Path {
    path.file_name().unwrap_or("files".as_ref()).as_ref()
}

/// Adds an entry to a tar archive.
pub fn append(archive: &mut tar::Builder<impl Write>, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mode(entry.mode);
    header.set_mtime(entry.modified_s);
    header.set_uid(0);
    header.set_gid(0);
    let (kind, bytes) = match &entry.kind {
        Kind::File(bytes) => (tar::EntryType::Regular, *bytes),
        Kind::Directory => (tar::EntryType::Directory, 0),
        Kind::Link(_) => (tar::EntryType::Symlink, 0),
    };
    header.set_entry_type(kind);
    header.set_size(bytes);
    let appended = match &entry.kind {
        _ if cfg!(windows) => append_verbatim(archive, header, entry, ExactReader(content.take(bytes))),
        Kind::Link(target) => archive.append_link(&mut header, &entry.path, target),
        _ => archive.append_data(&mut header, &entry.path, ExactReader(content.take(bytes))),
    };
    appended.map_err(with_path(&entry.path))
}

/// Puts an entry's names into GNU extensions. On Windows, the tar crate would take a backslash or a colon in them for path syntax.
fn append_verbatim(
    archive: &mut tar::Builder<impl Write>,
    mut header: tar::Header,
    entry: &Entry,
    content: impl Read,
) -> io::Result<()> {
    let mut extend = |kind, path: &Path| {
        let (mut extension, text) = (tar::Header::new_gnu(), format!("{}\0", remote_path(path).display()));
        extension.set_entry_type(kind);
        extension.set_size(text.len() as u64);
        extension.set_cksum();
        archive.append(&extension, text.as_bytes())
    };
    extend(tar::EntryType::GNULongName, &entry.path)?;
    if let Kind::Link(target) = &entry.kind {
        extend(tar::EntryType::GNULongLink, target)?;
    }
    header.set_cksum();
    archive.append(&header, content)
}

/// Fails where the content is shorter than announced.
struct ExactReader<R>(io::Take<R>);

impl<R: Read> Read for ExactReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if self.0.limit() > 0 && !buffer.is_empty() => Err(io::Error::other("the file was cut short")),
            count => Ok(count),
        }
    }
}

/// Describes part of a tree as a bundle's entry.
pub fn stored_as(entry: &Entry, chunks: Vec<Chunk>) -> FileEntry {
    let slash = if entry.kind == Kind::Directory { "/" } else { "" };
    let link = if let Kind::Link(target) = &entry.kind {
        Some(remote_path(target).to_string_lossy().into_owned())
    } else {
        None
    };
    FileEntry {
        path: format!("{}{slash}", remote_path(&entry.path).display()),
        mode: entry.mode,
        modified_s: entry.modified_s,
        link,
        chunks,
    }
}

#[cfg(test)]
mod tests;
