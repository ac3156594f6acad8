//! OpenSSH's extensions of SFTP.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, lchown};
use std::path::PathBuf;

use russh_sftp::extensions::{EXPAND_PATH, FSYNC, HARDLINK, HardlinkExtension, LIMITS, POSIX_RENAME, STATVFS};
use russh_sftp::protocol::{ExtendedReply, FileAttributes, Packet, SftpHandle, SftpString, StatusCode};
use rustix::fs::{AtFlags, StatVfs};
use rustix::process::{Resource, getrlimit};

use super::listing::Names;
use super::{PACKET_BYTES_MAX, READ_BYTES_MAX, Server, name, path, resolve, set_attributes, set_times_with};

const FSTATVFS: &str = "fstatvfs@openssh.com";
const LSETSTAT: &str = "lsetstat@openssh.com";
const COPY_DATA: &str = "copy-data";
const HOME_DIRECTORY: &str = "home-directory";
const OWNER_NAMES: &str = "users-groups-by-id@openssh.com";
/// Each with its version.
pub(super) const ALL: [(&str, &str); 11] = [
    (POSIX_RENAME, "1"),
    (STATVFS, "2"),
    (FSTATVFS, "2"),
    (HARDLINK, "1"),
    (FSYNC, "1"),
    (LSETSTAT, "1"),
    (LIMITS, "1"),
    (EXPAND_PATH, "1"),
    (COPY_DATA, "1"),
    (HOME_DIRECTORY, "1"),
    (OWNER_NAMES, "1"),
];
/// Descriptors that are not available for handles.
const RESERVED_FILES: u64 = 5;

fn decode<T: serde::de::DeserializeOwned>(data: Vec<u8>) -> io::Result<T> {
    russh_sftp::de::from_bytes(&mut data.into()).map_err(io::Error::other)
}

fn numbers(id: u32, all: &[u64]) -> Packet {
    ExtendedReply {
        id,
        data: all.iter().flat_map(|number| number.to_be_bytes()).collect(),
    }
    .into()
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn disk(id: u32, disk: &StatVfs) -> Packet {
    let blocks = [disk.f_bsize, disk.f_frsize, disk.f_blocks, disk.f_bfree, disk.f_bavail];
    // The protocol has two flags: read-only and nosuid.
    let rest = [
        disk.f_files,
        disk.f_ffree,
        disk.f_favail,
        disk.f_fsid,
        disk.f_flag.bits() & 3,
        disk.f_namemax,
    ];
    numbers(id, &[&blocks[..], &rest].concat())
}

/// Returns a user's home, or this user's for an empty name.
fn home(user: &[u8]) -> io::Result<PathBuf> {
    if user.is_empty() {
        return std::env::current_dir();
    }
    let accounts = fs::read("/etc/passwd")?;
    let found = accounts.split(|byte| *byte == b'\n').find_map(|line| {
        let mut fields = line.split(|byte| *byte == b':');
        fields.next().filter(|name| *name == user).and(fields.nth(4))
    });
    Ok(path(found.ok_or(ErrorKind::NotFound)?).to_owned())
}

fn expand(given: &[u8]) -> io::Result<PathBuf> {
    let Some(rest) = given.strip_prefix(b"~") else {
        return resolve(given);
    };
    let (user, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len()));
    resolve(&[home(user)?.as_os_str().as_bytes(), rest].concat())
}

fn set_link_attributes(link: &SftpString, new: &FileAttributes) -> io::Result<()> {
    let link = path(link);
    if !fs::symlink_metadata(link)?.is_symlink() {
        return set_attributes(link, None, new);
    }
    // Linux gives a symlink no mode.
    if new.size.is_some() || new.permissions.is_some() {
        return Err(ErrorKind::Unsupported.into());
    }
    lchown(link, new.uid, new.gid)?;
    new.atime.zip(new.mtime).map_or(Ok(()), |(accessed, modified)| {
        set_times_with(link, (accessed.into(), modified.into()), AtFlags::SYMLINK_NOFOLLOW)
    })
}

fn names_of(ids: &[u8], file: &str) -> Vec<u8> {
    let names = Names::read(file);
    let name = |id: &[u8; 4]| string(names.get(u32::from_be_bytes(*id)).unwrap_or_default().as_bytes());
    string(&Vec::from_iter(ids.as_chunks().0.iter().flat_map(name)))
}

impl Server {
    pub(super) fn extension(&self, id: u32, request: &str, data: Vec<u8>) -> io::Result<Packet> {
        match request {
            POSIX_RENAME => decode(data)
                .and_then(|HardlinkExtension { oldpath, newpath }| fs::rename(path(&oldpath), path(&newpath)))?,
            HARDLINK => decode(data)
                .and_then(|HardlinkExtension { oldpath, newpath }| fs::hard_link(path(&oldpath), path(&newpath)))?,
            FSYNC => self.file(&decode(data)?)?.sync_all()?,
            LSETSTAT => decode(data).and_then(|(link, new)| set_link_attributes(&link, &new))?,
            COPY_DATA => return self.copy(decode(data)?).map(|code| Packet::error(id, code)),
            EXPAND_PATH => return Ok(name(id, &expand(&decode::<SftpString>(data)?)?)),
            HOME_DIRECTORY => return Ok(name(id, &home(&decode::<SftpString>(data)?)?)),
            STATVFS => return Ok(disk(id, &rustix::fs::statvfs(path(&decode::<SftpString>(data)?))?)),
            FSTATVFS => return Ok(disk(id, &rustix::fs::fstatvfs(self.file(&decode(data)?)?)?)),
            LIMITS => {
                let handles = getrlimit(Resource::Nofile)
                    .current
                    .unwrap_or(0)
                    .saturating_sub(RESERVED_FILES);
                let [packet, data] = [PACKET_BYTES_MAX, READ_BYTES_MAX].map(u64::from);
                return Ok(numbers(id, &[packet, data, data, handles]));
            }
            OWNER_NAMES => {
                let (users, groups): (SftpString, SftpString) = decode(data)?;
                let data = [names_of(&users, "/etc/passwd"), names_of(&groups, "/etc/group")].concat();
                return Ok(ExtendedReply { id, data }.into());
            }
            _ => return Err(ErrorKind::Unsupported.into()),
        }
        Ok(Packet::error(id, StatusCode::Ok))
    }

    /// A length of 0 copies the rest of the file.
    fn copy(&self, (from, start, length, to, at): (SftpHandle, u64, u64, SftpHandle, u64)) -> io::Result<StatusCode> {
        let (from, to) = (self.file(&from)?, self.file(&to)?);
        let identity = |file| rustix::fs::fstat(file).map(|stat| (stat.st_dev, stat.st_ino));
        if identity(from)? == identity(to)? {
            return Err(ErrorKind::InvalidInput.into());
        }
        let (mut buffer, mut done) = (vec![0; READ_BYTES_MAX as usize], 0);
        while length == 0 || done < length {
            let wanted = if length == 0 { u64::MAX } else { length - done }.min(READ_BYTES_MAX.into());
            let count = from.read_at(&mut buffer[..wanted as usize], start.saturating_add(done))?;
            if count == 0 {
                return Ok(if length == 0 { StatusCode::Ok } else { StatusCode::Eof });
            }
            to.write_all_at(&buffer[..count], at.saturating_add(done))?;
            done += count as u64;
        }
        Ok(StatusCode::Ok)
    }
}
