//! Reads and writes directory trees that someone else controls, and may be changing.
//!
//! Every step is relative to an open directory and rejects symlinks, so no path leads out of the tree. Symlinks are copied as such.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

/// Bounds the recursion and the open directories of a walk.
const DEPTH_MAX: usize = 128;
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

/// An open directory.
#[derive(Debug)]
pub struct Dir {
    fd: OwnedFd,
    /// The owner of entries created below it.
    owner: Option<u32>,
}

/// Called for each entry of a walk, with a regular file's content.
pub type Visit<'a> = dyn FnMut(Entry, Option<File>) -> io::Result<()> + 'a;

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
    /// Opens the root of a tree. Its own path is trusted.
    pub fn open(path: &Path, owner: Option<u32>) -> io::Result<Self> {
        let fd = fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        Ok(Self {
            fd: fd.map_err(io::Error::from).map_err(with_path(path))?,
            owner,
        })
    }

    fn child(&self, name: &OsStr) -> io::Result<Self> {
        match fs::openat(
            &self.fd,
            name,
            OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            Ok(fd) => Ok(Self { fd, owner: self.owner }),
            Err(Errno::NOTDIR | Errno::LOOP) => Err(io::Error::new(
                io::ErrorKind::NotADirectory,
                format!(
                    "{} is a file or a symlink, and symlinks are not followed",
                    name.display()
                ),
            )),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Sets the uid and gid of an open file to `owner`, if there is one.
    fn chown(&self, fd: impl AsFd) -> io::Result<()> {
        let chown = |uid| fs::fchown(fd, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)));
        Ok(self.owner.map_or(Ok(()), chown)?)
    }

    /// Opens a directory below this one.
    pub fn descend(&self, path: &Path) -> io::Result<Self> {
        names(path)?
            .into_iter()
            .try_fold(self.child(".".as_ref())?, |dir, name| dir.child(name))
    }

    /// Opens a directory below this one, like `mkdir -p`. Root-owned directories on the path are chowned to `owner`.
    pub fn create(&self, path: &Path) -> io::Result<Self> {
        names(path)?
            .into_iter()
            .try_fold(self.child(".".as_ref())?, |dir, name| {
                match fs::mkdirat(&dir.fd, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
                let child = dir.child(name)?;
                match fs::fstat(&child.fd)?.st_uid {
                    0 => child.chown(&child.fd).map(|()| child),
                    _ => Ok(child),
                }
            })
    }

    /// Whether anything is at a path below this directory.
    pub(crate) fn has(&self, path: &Path) -> bool {
        let (parent, name) = (self.descend(path.parent().unwrap_or(path)), path.file_name());
        parent
            .is_ok_and(|parent| name.is_none_or(|name| fs::statat(&parent.fd, name, AtFlags::SYMLINK_NOFOLLOW).is_ok()))
    }

    /// Returns the target of a symlink below this directory.
    pub(crate) fn read_link(&self, path: &Path) -> Option<PathBuf> {
        let target = fs::readlinkat(&self.descend(path.parent()?).ok()?.fd, path.file_name()?, Vec::new());
        Some(OsString::from_vec(target.ok()?.into_bytes()).into())
    }

    /// Opens a regular file below this directory.
    pub fn read(&self, path: &Path) -> io::Result<File> {
        // Opening a device or a FIFO has side effects, so check the type on an `O_PATH` descriptor first.
        Self::reopen(&self.handle(path)?)
    }

    /// Returns an `O_PATH` descriptor of any entry below this directory.
    pub(crate) fn handle(&self, path: &Path) -> io::Result<OwnedFd> {
        let parent = self.descend(path.parent().unwrap_or(path))?;
        let (name, flags) = (
            path.file_name().unwrap_or(".".as_ref()),
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        );
        Ok(fs::openat(&parent.fd, name, flags, Mode::empty())?)
    }

    /// As [`Self::read`] in the root of an image, whose symlinks the kernel resolves as if this directory were `/`.
    pub(crate) fn read_through_links(&self, path: &Path) -> io::Result<File> {
        Self::reopen(&self.open_in_root(path)?)
    }

    /// Returns an absolute path in the root of an image, with the symlinks of its existing part resolved.
    pub(crate) fn resolve_links(&self, path: &Path) -> PathBuf {
        let name = |fd: &OwnedFd| std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(fd)));
        let resolved = path.ancestors().find_map(|existing| {
            let (root, found) = (name(&self.fd).ok()?, name(&self.open_in_root(existing).ok()?).ok()?);
            let (inside, rest) = (found.strip_prefix(root).ok()?, path.strip_prefix(existing).ok()?);
            Some(Path::new("/").join(inside).join(rest))
        });
        normal(resolved.as_deref().unwrap_or(path))
    }

    fn open_in_root(&self, path: &Path) -> io::Result<OwnedFd> {
        let (flags, inside) = (
            OFlags::PATH | OFlags::CLOEXEC,
            fs::ResolveFlags::IN_ROOT | fs::ResolveFlags::NO_XDEV,
        );
        Ok(fs::openat2(&self.fd, path, flags, Mode::empty(), inside)?)
    }

    fn reopen(handle: &OwnedFd) -> io::Result<File> {
        if FileType::from_raw_mode(fs::fstat(handle)?.st_mode) != FileType::RegularFile {
            return Err(io::Error::other("not a regular file"));
        }
        File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(handle)))
    }

    /// Creates an entry. A file replaces an existing one only once it is complete.
    pub fn write(&self, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
        self.write_with(entry, content, |from, to| io::copy(from, to).map(drop))
    }

    fn write_with(
        &self,
        entry: &Entry,
        content: &mut dyn Read,
        copy: fn(&mut dyn Read, &mut File) -> io::Result<()>,
    ) -> io::Result<()> {
        let mode = Mode::from_raw_mode(entry.mode & 0o777);
        let written = match &entry.kind {
            Kind::Directory if entry.path.file_name().is_none() => names(&entry.path).map(drop),
            Kind::Directory => self
                .create(&entry.path)
                .and_then(|dir| Ok(fs::fchmod(dir.fd, mode | Mode::RWXU)?)),
            Kind::File(bytes) => self.replace(&entry.path, |parent, name| {
                let mut file = parent.create_file(name, mode)?;
                // Restore the mode bits that the umask cleared.
                fs::fchmod(&file, mode)?;
                copy(&mut ExactReader(content.take(*bytes)), &mut file)?;
                let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.modified_s));
                file.set_modified(modified.unwrap_or(UNIX_EPOCH))
            }),
            Kind::Link(target) => self.replace(&entry.path, |parent, name| {
                fs::symlinkat(target, &parent.fd, name)?;
                let (uid, gid) = (self.owner.map(Uid::from_raw), self.owner.map(Gid::from_raw));
                Ok(fs::chownat(&parent.fd, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?)
            }),
        };
        written.map_err(with_path(&entry.path))
    }

    /// Deletes a file below this directory.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        let parent = self.descend(path.parent().unwrap_or(path))?;
        Ok(fs::unlinkat(
            &parent.fd,
            path.file_name().unwrap_or_default(),
            AtFlags::empty(),
        )?)
    }

    /// Calls `change` with this directory and with each directory and regular file below it.
    pub(crate) fn for_each(&self, change: &dyn Fn(BorrowedFd<'_>) -> io::Result<()>) -> io::Result<()> {
        self.walk("".as_ref(), "".as_ref(), &mut |entry, file| match (file, entry.kind) {
            (Some(file), _) => change(file.as_fd()),
            (None, Kind::Directory) => change(self.descend(&entry.path)?.fd.as_fd()),
            _ => Ok(()),
        })
    }

    /// Recursively chowns this directory to `owner`.
    pub(crate) fn chown_all(&self) -> io::Result<()> {
        self.for_each(&|fd| self.chown(fd))
    }

    /// Puts an empty file in the place of whatever is at `path`, and opens it.
    pub(crate) fn overwrite(&self, path: &Path) -> io::Result<File> {
        let mut file = None;
        let replaced = self.replace(path, |parent, name| {
            parent
                .create_file(name, Mode::from_raw_mode(0o644))
                .map(|new| file = Some(new))
        });
        replaced
            .and_then(|()| file.ok_or(io::ErrorKind::NotFound.into()))
            .map_err(with_path(path))
    }

    fn create_file(&self, name: &OsStr, mode: Mode) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let fd = fs::openat(&self.fd, name, flags, mode)?;
        self.chown(&fd).map(|()| fd.into())
    }

    fn replace(&self, path: &Path, make: impl FnOnce(&Self, &OsStr) -> io::Result<()>) -> io::Result<()> {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        let name = names(path)?.pop().ok_or(io::ErrorKind::IsADirectory)?;
        let parent = self.create(path.parent().unwrap_or(path))?;
        let partial = format!(
            ".holdfast-partial-{}-{}",
            std::process::id(),
            SERIAL.fetch_add(1, Ordering::Relaxed)
        );
        let made =
            make(&parent, partial.as_ref()).and_then(|()| Ok(fs::renameat(&parent.fd, &partial, &parent.fd, name)?));
        if made.is_err() {
            // It may never have been created.
            let _ = fs::unlinkat(&parent.fd, &partial, AtFlags::empty());
        }
        made
    }

    /// Visits `path` and everything below it, parents first, with paths that begin with `prefix`. Special files are
    /// skipped.
    pub fn walk(&self, path: &Path, prefix: &Path, visit: &mut Visit<'_>) -> io::Result<()> {
        let name = names(path)?.pop().unwrap_or(".".as_ref());
        let parent = self.descend(path.parent().unwrap_or(path)).map_err(with_path(path))?;
        fs::statat(&parent.fd, name, AtFlags::SYMLINK_NOFOLLOW)
            .map_err(io::Error::from)
            .map_err(with_path(path))?;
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
        let listed =
            fs::Dir::read_from(&dir.fd)?.map(|child| Ok(OsStr::from_bytes(child?.file_name().to_bytes()).to_owned()));
        let mut children = listed.collect::<io::Result<Vec<OsString>>>()?;
        children.retain(|child| child != "." && child != "..");
        children.sort_unstable();
        children
            .iter()
            .try_for_each(|child| dir.visit(child, &path.join(child), visit))
    }

    fn describe(&self, name: &OsStr, path: &Path) -> io::Result<Option<Opened>> {
        let stat = fs::statat(&self.fd, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let (kind, file, dir) = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let file = self.read(name.as_ref())?;
                (Kind::File(file.metadata()?.len()), Some(file), None)
            }
            FileType::Directory => (Kind::Directory, None, Some(self.child(name)?)),
            FileType::Symlink => {
                let target = fs::readlinkat(&self.fd, name, Vec::new())?.into_bytes();
                (Kind::Link(OsString::from_vec(target).into()), None, None)
            }
            _ => return Ok(None),
        };
        let (mode, modified_s) = (stat.st_mode & 0o777, u64::try_from(stat.st_mtime).unwrap_or(0));
        Ok(Some((
            Entry {
                path: path.to_owned(),
                mode,
                modified_s,
                kind,
            },
            file,
            dir,
        )))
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

    /// As [`Self::unpack`] for a snapshot's archive: hard links are restored, and runs of zeros become holes.
    pub fn unpack_snapshot(&self, archive: impl Read, top: &Path) -> io::Result<()> {
        crate::archive::members(archive, |member| {
            let mut member = member?;
            if !member.header().entry_type().is_hard_link() {
                return self.write_with(&entry_of(&member, Some(top))?, &mut member, copy_sparse);
            }
            let (path, original) = (
                renamed(&member.path()?, Some(top))?,
                renamed(&member.link_name()?.unwrap_or_default(), Some(top))?,
            );
            let linked = self.replace(&path, |parent, name| {
                let from = self.descend(original.parent().unwrap_or(&original))?;
                // Not every file system has hard links.
                fs::linkat(
                    &from.fd,
                    original.file_name().unwrap_or_default(),
                    &parent.fd,
                    name,
                    AtFlags::empty(),
                )
                .or_else(|_| {
                    let mode = Mode::from_raw_mode(member.header().mode()? & 0o777);
                    copy_sparse(&mut self.read(&original)?, &mut parent.create_file(name, mode)?)
                })
            });
            linked.map_err(with_path(&path))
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
pub(crate) fn entry_of(member: &tar::Entry<'_, impl Read>, top: Option<&Path>) -> io::Result<Entry> {
    let (header, path) = (member.header(), renamed(&member.path()?, top)?);
    let kind = match header.entry_type() {
        tar::EntryType::Regular => Kind::File(member.size()),
        tar::EntryType::Directory => Kind::Directory,
        tar::EntryType::Symlink => Kind::Link(member.link_name()?.unwrap_or_default().into_owned()),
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

/// Whether data is all zeros.
pub(crate) fn is_hole(data: &[u8]) -> bool {
    data.first() == Some(&0) && data[1..] == data[..data.len() - 1]
}

fn copy_sparse(from: &mut dyn Read, to: &mut File) -> io::Result<()> {
    let (mut data, mut offset) = (Vec::with_capacity(HOLE_BYTES), 0);
    while from.take(HOLE_BYTES as u64).read_to_end(&mut data)? > 0 {
        if !is_hole(&data) {
            std::os::unix::fs::FileExt::write_all_at(to, &data, offset)?;
        }
        offset += data.len() as u64;
        data.clear();
    }
    to.set_len(offset)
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
pub(crate) fn append(archive: &mut tar::Builder<impl Write>, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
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
        Kind::Link(target) => archive.append_link(&mut header, &entry.path, target),
        _ => archive.append_data(&mut header, &entry.path, ExactReader(content.take(bytes))),
    };
    appended.map_err(with_path(&entry.path))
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

/// An entry, opened as a file or as a directory if it is one.
type Opened = (Entry, Option<File>, Option<Dir>);

#[cfg(test)]
mod tests;
