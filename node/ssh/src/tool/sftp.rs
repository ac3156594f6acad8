//! An SFTP server: version 3, with OpenSSH's extensions.

mod extension;
mod listing;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata, Permissions, ReadDir};
use std::io::{self, BufRead, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use russh_sftp::protocol::{
    self, Attrs, Data, FileAttributes, Handle, Name, OpenFlags, Packet, SftpHandle, StatusCode, Version,
};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps};

use self::listing::Names;

/// As in OpenSSH.
const PACKET_BYTES_MAX: u32 = 256 << 10;
/// Leaves room for the header.
const READ_BYTES_MAX: u32 = PACKET_BYTES_MAX - 1_024;
/// Directory entries in one response; with the longest names they fit in a packet.
const ENTRIES_MAX: usize = 100;

/// Open handles. The limit on open files bounds them.
#[derive(Default)]
struct Server {
    files: BTreeMap<SftpHandle, File>,
    directories: BTreeMap<SftpHandle, ReadDir>,
    opened: u64,
}

pub(super) fn serve(mut input: impl BufRead, mut output: impl Write) -> io::Result<()> {
    // Without a home, relative paths start in the workload's directory.
    drop(std::env::var_os("HOME").map(std::env::set_current_dir));
    let mut server = Server::default();
    while !input.fill_buf()?.is_empty() {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        let length @ ..=PACKET_BYTES_MAX = u32::from_be_bytes(length) else {
            return Err(io::Error::other("an SFTP packet may have at most 256 KiB"));
        };
        let mut packet = vec![0; length as usize];
        input.read_exact(&mut packet)?;
        let request = Packet::try_from(&mut Bytes::from(packet)).map_err(io::Error::other)?;
        let id = request.get_request_id();
        let response = server.respond(id, request).unwrap_or_else(|error| failure(id, &error));
        output.write_all(&Bytes::try_from(response).map_err(io::Error::other)?)?;
    }
    Ok(())
}

fn failure(id: u32, error: &io::Error) -> Packet {
    let code = match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => StatusCode::NoSuchFile,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => StatusCode::PermissionDenied,
        ErrorKind::Unsupported => StatusCode::OpUnsupported,
        _ => StatusCode::Failure,
    };
    // OpenSSH's clients would print only "Failure".
    if matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::InvalidFilename
    ) {
        eprintln!("holdfast: {error}");
    }
    Packet::status(id, code, &error.to_string(), "en")
}

fn path(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(bytes).as_ref()
}

fn attributes(metadata: &Metadata) -> FileAttributes {
    let seconds = |time: i64| Some(time.clamp(0, u32::MAX.into()) as u32);
    FileAttributes {
        size: Some(metadata.len()),
        uid: Some(metadata.uid()),
        gid: Some(metadata.gid()),
        permissions: Some(metadata.mode()),
        atime: seconds(metadata.atime()),
        mtime: seconds(metadata.mtime()),
        ..FileAttributes::empty()
    }
}

/// `OpenOptions` would reject combinations that clients use, such as creating a file only to lock it.
fn open_flags(given: OpenFlags) -> OFlags {
    let mut flags = OFlags::CLOEXEC
        | OFlags::NOCTTY
        | match (
            given.contains(OpenFlags::READ),
            given.intersects(OpenFlags::WRITE | OpenFlags::APPEND),
        ) {
            (true, true) => OFlags::RDWR,
            (false, true) => OFlags::WRONLY,
            (_, false) => OFlags::RDONLY,
        };
    flags.set(OFlags::APPEND, given.contains(OpenFlags::APPEND));
    flags.set(OFlags::CREATE, given.contains(OpenFlags::CREATE));
    flags.set(OFlags::TRUNC, given.contains(OpenFlags::TRUNCATE));
    flags.set(OFlags::EXCL, given.contains(OpenFlags::EXCLUDE));
    flags
}

pub(super) fn set_times(path: &Path, times: (i64, i64)) -> io::Result<()> {
    set_times_with(path, times, AtFlags::empty())
}

fn set_times_with(path: &Path, (accessed, modified): (i64, i64), flags: AtFlags) -> io::Result<()> {
    let [last_access, last_modification] = [accessed, modified].map(|tv_sec| Timespec { tv_sec, tv_nsec: 0 });
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &Timestamps {
            last_access,
            last_modification,
        },
        flags,
    )?)
}

fn set_attributes(path: &Path, open: Option<&File>, new: &FileAttributes) -> io::Result<()> {
    match (new.size, open) {
        (Some(size), Some(file)) => file.set_len(size)?,
        (Some(size), None) => File::options().write(true).open(path)?.set_len(size)?,
        (None, _) => {}
    }
    // Change the owner before the mode, because chown clears the setuid bit.
    if new.uid.is_some() {
        chown(path, new.uid, new.gid)?;
    }
    if let Some(mode) = new.permissions {
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))?;
    }
    new.atime.zip(new.mtime).map_or(Ok(()), |(accessed, modified)| {
        set_times(path, (accessed.into(), modified.into()))
    })
}

/// As in OpenSSH, the last component need not exist: `scp -r` resolves a directory before it creates it.
fn resolve(name: &[u8]) -> io::Result<PathBuf> {
    let path = Path::new(".").join(path(name));
    path.canonicalize()
        .or_else(|error| match path.parent().zip(path.file_name()) {
            Some((parent, name)) if error.kind() == ErrorKind::NotFound => Ok(parent.canonicalize()?.join(name)),
            _ => Err(error),
        })
}

fn name(id: u32, path: &Path) -> Packet {
    let files = vec![protocol::File::dummy(path.as_os_str().as_bytes())];
    Name { id, files }.into()
}

impl Server {
    fn file(&self, handle: &SftpHandle) -> io::Result<&File> {
        Ok(self.files.get(handle).ok_or(ErrorKind::InvalidInput)?)
    }

    fn respond(&mut self, id: u32, request: Packet) -> io::Result<Packet> {
        let stat = |metadata: Metadata| {
            Attrs {
                id,
                attrs: attributes(&metadata),
            }
            .into()
        };
        Ok(match request {
            Packet::Init(_) => {
                let extensions = extension::ALL
                    .map(|(name, version)| (name.to_owned(), version.to_owned()))
                    .into();
                Version {
                    extensions,
                    ..Version::new()
                }
                .into()
            }
            Packet::Open(open) => {
                let mode = Mode::from_raw_mode(open.attrs.permissions.unwrap_or(0o666) & 0o7777);
                let file = File::from(rustix::fs::open(path(&open.filename), open_flags(open.pflags), mode)?);
                let handle = self.next_handle();
                self.files.insert(handle.clone(), file);
                Handle { id, handle }.into()
            }
            Packet::OpenDir(open) => {
                let handle = self.next_handle();
                self.directories.insert(handle.clone(), fs::read_dir(path(&open.path))?);
                Handle { id, handle }.into()
            }
            Packet::Read(read) => {
                let mut data = vec![0; read.len.min(READ_BYTES_MAX) as usize];
                let count = self.file(&read.handle)?.read_at(&mut data, read.offset)?;
                data.truncate(count);
                if count == 0 && read.len > 0 {
                    Packet::error(id, StatusCode::Eof)
                } else {
                    Data { id, data }.into()
                }
            }
            Packet::ReadDir(read) => self.list(id, &read.handle)?,
            Packet::Stat(target) => stat(fs::metadata(path(&target.path))?),
            Packet::Lstat(target) => stat(fs::symlink_metadata(path(&target.path))?),
            Packet::Fstat(target) => stat(self.file(&target.handle)?.metadata()?),
            Packet::RealPath(target) => name(id, &resolve(&target.path)?),
            Packet::ReadLink(target) => name(id, &fs::read_link(path(&target.path))?),
            Packet::Extended(extended) => self.extension(id, &extended.request, extended.data)?,
            change => self.change(change).map(|()| Packet::error(id, StatusCode::Ok))?,
        })
    }

    fn next_handle(&mut self) -> SftpHandle {
        self.opened += 1;
        self.opened.to_string().into()
    }

    fn change(&mut self, request: Packet) -> io::Result<()> {
        match request {
            Packet::Close(close) => {
                let closed =
                    self.files.remove(&close.handle).is_some() || self.directories.remove(&close.handle).is_some();
                Ok(closed.then_some(()).ok_or(ErrorKind::InvalidInput)?)
            }
            Packet::Write(write) => self.file(&write.handle)?.write_all_at(&write.data, write.offset),
            Packet::SetStat(set) => set_attributes(path(&set.path), None, &set.attrs),
            Packet::FSetStat(set) => {
                let file = self.file(&set.handle)?;
                set_attributes(
                    format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref(),
                    Some(file),
                    &set.attrs,
                )
            }
            Packet::Remove(remove) => fs::remove_file(path(&remove.filename)),
            Packet::MkDir(make) => DirBuilder::new()
                .mode(make.attrs.permissions.unwrap_or(0o777))
                .create(path(&make.path)),
            Packet::RmDir(remove) => fs::remove_dir(path(&remove.path)),
            Packet::Rename(rename) if fs::symlink_metadata(path(&rename.newpath)).is_ok() => {
                Err(ErrorKind::AlreadyExists.into())
            }
            Packet::Rename(rename) => fs::rename(path(&rename.oldpath), path(&rename.newpath)),
            // OpenSSH swapped the draft's two arguments, and clients follow it.
            Packet::Symlink(link) => symlink(path(&link.linkpath), path(&link.targetpath)),
            _ => Err(ErrorKind::Unsupported.into()),
        }
    }

    fn list(&mut self, id: u32, handle: &SftpHandle) -> io::Result<Packet> {
        let entries = self.directories.get_mut(handle).ok_or(ErrorKind::InvalidInput)?;
        let (mut files, [users, groups]) = (Vec::new(), ["/etc/passwd", "/etc/group"].map(Names::read));
        while files.len() < ENTRIES_MAX
            && let Some(entry) = entries.next().transpose()?
        {
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            files.push(listing::entry(entry.file_name().as_bytes(), &metadata, &users, &groups));
        }
        Ok(if files.is_empty() {
            Packet::error(id, StatusCode::Eof)
        } else {
            Name { id, files }.into()
        })
    }
}
