//! One layer, with its files written under numbers and its paths in a list. No path of the layer is used yet.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::libc;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use tar_core::parse::{Limits, ParseEvent, ParsedEntry, Parser};
use tar_core::{EntryType, HEADER_SIZE, SparseEntry};
use tempfile::TempDir;

use super::stream::{self, Blob, Budget, Stream};

/// The extended attributes that a workload uses. The others are for the host's kernel, which no image may instruct.
const ATTRIBUTES: [&str; 3] = ["user.", "system.posix_acl_", "security.capability"];
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// A file's data is sent to the disk in steps of this size, so that the image's final sync has little left to do.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// More than all the headers of one entry, a sparse file's map included.
const HEADER_BYTES_MAX: usize = 4 << 20;

pub(super) struct Spool {
    /// The SHA-256 of the tar stream.
    pub(super) digest: String,
    pub(super) bytes: u64,
    /// Relative paths without `.` and `..`, in the layer's order.
    pub(super) changes: Vec<(PathBuf, Change)>,
    pub(super) directory: TempDir,
}

pub(super) enum Change {
    Directory(Metadata),
    /// A file, symlink or special file, which is complete under this number in the spool.
    Spooled(usize),
    HardLink(PathBuf),
    /// Removes what lower layers have at the path.
    Whiteout,
    /// Removes what lower layers have in the directory.
    Opaque,
}

pub(super) struct Metadata {
    owner: (u32, u32),
    /// `None` for a symlink.
    mode: Option<u32>,
    modified_s: i64,
    attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Metadata {
    fn of(entry: &ParsedEntry<'_>) -> io::Result<Self> {
        let id = |id: u64| u32::try_from(id).map_err(|_| io::Error::other(format!("{id} is not a valid owner")));
        let is_kept = |name: &[u8]| ATTRIBUTES.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
        let attributes = entry.xattrs.iter().filter(|(name, _)| is_kept(name));
        Ok(Self {
            owner: (id(entry.uid)?, id(entry.gid)?),
            mode: (!entry.is_symlink()).then_some(entry.mode & 0o7777),
            modified_s: entry.mtime.cast_signed(),
            attributes: Vec::from_iter(attributes.map(|(name, value)| (name.to_vec(), value.to_vec()))),
        })
    }

    pub(super) fn apply(&self, path: &Path) -> io::Result<()> {
        // First, because a change of owner clears the setuid bit and capabilities.
        lchown(path, Some(self.owner.0), Some(self.owner.1))?;
        if let Some(mode) = self.mode {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
            for (name, value) in &self.attributes {
                match rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()) {
                    // Docker also goes without them on such a file system.
                    Err(rustix::io::Errno::NOTSUP) => {}
                    set => set?,
                }
            }
        }
        let time = Timespec {
            tv_sec: self.modified_s,
            tv_nsec: 0,
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// Makes a path relative, and rejects `..`. Confinement makes one harmless; this gives the tenant a clear error.
pub(crate) fn relative(path: &Path) -> io::Result<PathBuf> {
    let names = path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(Ok(name)),
        Component::ParentDir => Some(Err(io::Error::other(format!(
            "it contains the path {}, and `..` is not allowed",
            path.display()
        )))),
        _ => None,
    });
    names.collect()
}

/// Names the entry in an error.
pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("/{:.200}: {error}", path.to_string_lossy()))
}

fn path_of(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(bytes).as_ref()
}

impl Spool {
    /// Writes a blob's files into a new directory in `parent`.
    pub(super) fn write(blob: &Blob, parent: &Path, budget: &Budget) -> io::Result<Self> {
        stream::read(blob, budget, |mut stream| {
            let (directory, mut changes) = (TempDir::new_in(parent)?, Vec::new());
            for_each_entry(&mut stream, |entry, extents, stream| {
                let (path, number) = (relative(path_of(&entry.path))?, changes.len());
                let spooled = directory.path().join(number.to_string());
                changes.push(match whiteout(&path).map_err(at(&path))? {
                    Some(whiteout) => whiteout,
                    None => {
                        let change = create(entry, extents, stream, &spooled).map_err(at(&path))?;
                        (path, change.unwrap_or(Change::Spooled(number)))
                    }
                });
                Ok(())
            })?;
            let (digest, bytes) = stream.finish()?;
            Ok(Self {
                digest,
                bytes,
                changes,
                directory,
            })
        })
    }
}

fn whiteout(path: &Path) -> io::Result<Option<(PathBuf, Change)>> {
    let name = path.file_name().unwrap_or_default().as_bytes();
    Ok(match name.strip_prefix(WHITEOUT) {
        _ if name == OPAQUE => Some((path.with_file_name(""), Change::Opaque)),
        Some(b"" | b"." | b"..") => return Err(io::Error::other("the whiteout names no file")),
        hidden => hidden.map(|hidden| (path.with_file_name(path_of(hidden)), Change::Whiteout)),
    })
}

/// A file's size, and where its stored data goes.
type Extents<'a> = (u64, &'a [SparseEntry]);

/// Visits each entry with its content. As in Docker, the last padding and the archive's end marker may be missing.
fn for_each_entry(
    stream: &mut Stream<'_>,
    mut visit: impl FnMut(&ParsedEntry<'_>, Extents<'_>, &mut dyn BufRead) -> io::Result<()>,
) -> io::Result<()> {
    // The size of the headers bounds a sparse file's map.
    let limits = Limits {
        max_sparse_entries: HEADER_BYTES_MAX,
        ..Limits::default()
    };
    let (mut parser, mut headers) = (Parser::new(limits), Vec::new());
    // A time before 1970 is one.
    parser.set_ignore_pax_errors(true);
    parser.set_allow_empty_path(true);
    let invalid = |why: &dyn std::fmt::Display| io::Error::other(format!("a layer is not a tar archive: {why}"));
    loop {
        let (entry, size, extents) = match parser.parse(&headers).map_err(|error| invalid(&error))? {
            ParseEvent::NeedData { .. } => {
                // The parser asks for more than a sparse file's map has, but headers end with a block.
                let count = stream.take(HEADER_SIZE as u64).read_to_end(&mut headers)?;
                match count {
                    _ if headers.len() > HEADER_BYTES_MAX => return Err(invalid(&"a header is too large")),
                    0 if headers.iter().all(|byte| *byte == 0) => return Ok(()),
                    0 => return Err(invalid(&"it is truncated")),
                    _ => continue,
                }
            }
            ParseEvent::End { .. } => return Ok(()),
            ParseEvent::GlobalExtensions { .. } => {
                headers.clear();
                continue;
            }
            ParseEvent::Entry { entry, .. } => {
                let (offset, length) = (0, entry.size);
                (entry, length, vec![SparseEntry { offset, length }])
            }
            ParseEvent::SparseEntry {
                entry,
                sparse_map,
                real_size,
                ..
            } => {
                stream.spend(real_size.saturating_sub(entry.size))?;
                (entry, real_size, sparse_map)
            }
        };
        // Other entries have no content, whatever size they state.
        let stored = if is_regular(&entry) { entry.size } else { 0 };
        let mut content = stream.take(stored);
        visit(&entry, (size, &extents), &mut content)?;
        let rest = content
            .limit()
            .saturating_add(stored.wrapping_neg() % HEADER_SIZE as u64);
        io::copy(&mut stream.take(rest), &mut io::sink())?;
        headers.clear();
    }
}

fn is_regular(entry: &ParsedEntry<'_>) -> bool {
    use EntryType::{Continuous, GnuSparse, Regular};
    matches!(entry.entry_type, Regular | Continuous | GnuSparse)
}

/// Creates an entry at `spooled`, or returns the change for one that can be made only in its place.
fn create(
    entry: &ParsedEntry<'_>,
    extents: Extents<'_>,
    content: &mut dyn BufRead,
    spooled: &Path,
) -> io::Result<Option<Change>> {
    let (metadata, target) = (
        Metadata::of(entry)?,
        path_of(entry.link_target.as_deref().unwrap_or_default()),
    );
    let device = rustix::fs::makedev(entry.dev_major.unwrap_or(0), entry.dev_minor.unwrap_or(0));
    let special = |kind| rustix::fs::mknodat(CWD, spooled, kind, Mode::empty(), device);
    match entry.entry_type {
        EntryType::Directory => return Ok(Some(Change::Directory(metadata))),
        // The oldest format has no type for directories.
        EntryType::Regular if entry.path.ends_with(b"/") => return Ok(Some(Change::Directory(metadata))),
        EntryType::Link => return Ok(Some(Change::HardLink(target.to_owned()))),
        EntryType::Symlink => symlink(target, spooled)?,
        EntryType::Char => special(FileType::CharacterDevice)?,
        EntryType::Block => special(FileType::BlockDevice)?,
        EntryType::Fifo => special(FileType::Fifo)?,
        _ if is_regular(entry) => write_file(&File::create_new(spooled)?, extents, content)?,
        other => return Err(io::Error::other(format!("its type is unknown: {other:?}"))),
    }
    metadata.apply(spooled).map(|()| None)
}

fn write_file(file: &File, (size, extents): Extents<'_>, content: &mut dyn BufRead) -> io::Result<()> {
    let (mut position, mut dirty) = (0, 0);
    // GNU tar ends a map with an empty extent at the file's size.
    for extent in extents.iter().filter(|extent| extent.length > 0) {
        let end = extent.offset.checked_add(extent.length).filter(|end| *end <= size);
        let end = end.ok_or_else(|| io::Error::other("its sparse map exceeds its size"))?;
        position = extent.offset;
        while position < end {
            let data = content.fill_buf()?;
            let count = (end - position).min(data.len() as u64);
            if count == 0 {
                return Err(io::Error::other("its content is truncated"));
            }
            file.write_all_at(&data[..count as usize], position)?;
            content.consume(count as usize);
            (position, dirty) = (position + count, dirty + count);
            if dirty >= WRITEBACK_BYTES {
                // SAFETY: it takes no pointer. It is only a hint, so a failure does not matter.
                unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
                dirty = 0;
            }
        }
    }
    if position == size { Ok(()) } else { file.set_len(size) }
}
