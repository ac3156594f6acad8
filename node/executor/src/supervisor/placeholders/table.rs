//! The placeholders of a restored snapshot, as the daemon and the supervisors share them. This is a stored format.
//!
//! A snapshot may have a million files, so they are listed in one table, by file handle. A handle survives a rename and a reboot,
//! and never matches a later file with the same inode number.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags};
use serde::{Deserialize, Serialize};

/// Beside the restored directories, until all data is there.
pub const DIR: &str = "unfetched";
/// In [`DIR`]: the daemon's description. It is written last and deleted first, so there is no table without it.
pub const HEADER_FILE: &str = "fill.json";
/// In [`DIR`]: each placeholder's [`Handle`].
pub const HANDLES_FILE: &str = "handles";
/// In [`DIR`]: a byte for each placeholder, which is its [`Stage`].
pub const STAGES_FILE: &str = "stages";
/// In [`DIR`]: the [`Filler`].
pub const FILLER_FILE: &str = "filler";
/// In a run: symlinks to the directories of its volumes.
pub const MOUNTS_DIR: &str = "mounts";
/// Beside the runs: a FIFO of [`Request`]s.
const PIPE_FILE: &str = "fetch-requests";
/// `struct file_handle` with `MAX_HANDLE_SZ`, in words: the length, the type and the handle.
const HANDLE_WORDS: usize = 2 + 128 / 4;

/// How far a placeholder is from being an ordinary file.
///
/// A power cut returns a file to `Empty` unless it is at least `Synced`, and it is then written again. So a workload may
/// change it only once it is `Released`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Stage {
    /// Data is missing.
    Empty,
    /// It may be read.
    Written,
    /// Its data is durable.
    Synced,
    /// The record of that is durable too.
    Released,
    /// It was deleted first.
    Deleted,
}

impl Stage {
    /// Decodes a byte of [`STAGES_FILE`].
    pub fn of(byte: u8) -> Self {
        let all = [Self::Empty, Self::Written, Self::Synced, Self::Released, Self::Deleted];
        all.get(usize::from(byte)).copied().unwrap_or(Self::Empty)
    }

    pub(super) fn read(stages: &File, position: u32) -> Self {
        let mut byte = [0];
        (stages.read_exact_at(&mut byte, position.into())).map_or(Self::Empty, |()| Self::of(byte[0]))
    }
}

/// The daemon that fills a table's placeholders. Its opens are never blocked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Filler {
    /// The boot in which files became [`Stage::Written`].
    pub boot_id: String,
    pub(super) process: Option<(i32, u64)>,
    /// The ID of a mount that no other process can reach, whose opens therefore need no event.
    pub(super) mount: u64,
}

impl Filler {
    /// Describes this process, and returns its private mount of a directory.
    pub fn mount(directory: &Path) -> io::Result<(Self, File)> {
        let directory = File::open(directory)?;
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | libc::AT_EMPTY_PATH.cast_unsigned();
        // SAFETY: the call only reads the string, and returns a new descriptor.
        let tree = unsafe {
            let fd = libc::syscall(libc::SYS_open_tree, directory.as_raw_fd(), c"".as_ptr(), flags);
            OwnedFd::from_raw_fd(Errno::result(fd)? as i32)
        };
        // The mount stays usable through this descriptor once `tree` is closed.
        let root = rustix::fs::openat(&tree, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let this = Self {
            boot_id: crate::procfs::boot_id(),
            process: super::identify(std::process::id().cast_signed()),
            mount: mount_of(&root)?,
        };
        Ok((this, root.into()))
    }
}

pub(super) fn mount_of(file: impl AsFd) -> io::Result<u64> {
    Ok(rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// Identifies a file on its file system.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handle {
    /// Its inode number.
    pub inode: u64,
    /// A `struct file_handle`.
    raw: Box<[u8]>,
}

impl Handle {
    /// Returns the handle of an open file.
    pub fn of(file: impl AsFd) -> io::Result<Self> {
        let (mut words, mut mount) = ([0_u32; HANDLE_WORDS], 0_i32);
        words[0] = 128;
        let (fd, path, flags) = (file.as_fd().as_raw_fd(), c"".as_ptr(), libc::AT_EMPTY_PATH);
        // SAFETY: the call writes the mount's ID, and a handle of at most the length in the first word.
        let result = unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                fd,
                path,
                &raw mut words,
                &raw mut mount,
                flags,
            )
        };
        Errno::result(result)?;
        let bytes = words.iter().flat_map(|word| word.to_ne_bytes());
        Ok(Self {
            inode: rustix::fs::fstat(file)?.st_ino,
            raw: bytes.take(8 + words[0] as usize).collect(),
        })
    }

    /// Opens the file on the mount of `directory`. `None` if it has been deleted.
    pub fn open(&self, directory: &File, flags: OFlags) -> io::Result<Option<File>> {
        let mut raw = [0; 4 * HANDLE_WORDS];
        raw.iter_mut().zip(&self.raw).for_each(|(to, from)| *to = *from);
        let (directory, flags) = (directory.as_raw_fd(), (flags | OFlags::CLOEXEC).bits());
        // SAFETY: the call rejects a length beyond the array's, only reads it, and returns a new descriptor.
        unsafe {
            match Errno::result(libc::syscall(
                libc::SYS_open_by_handle_at,
                directory,
                &raw const raw,
                flags,
            )) {
                Err(Errno::ESTALE | Errno::ENOENT) => Ok(None),
                fd => Ok(Some(File::from_raw_fd(fd? as i32))),
            }
        }
    }

    /// Appends it to the content of a [`HANDLES_FILE`].
    pub fn encode(&self, into: &mut Vec<u8>) {
        into.extend(self.inode.to_le_bytes());
        into.extend(&self.raw);
    }

    /// Decodes a [`HANDLES_FILE`].
    pub fn decode(mut data: &[u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let inode = u64::from_le_bytes(*data.split_off(..8)?.first_chunk()?);
            let raw = data.split_off(..8 + u32::from_ne_bytes(*data.first_chunk()?) as usize)?;
            Some(Self { inode, raw: raw.into() })
        })
    }
}

/// A process waits for the placeholder with this inode number to reach a stage.
pub type Request = (u64, Stage);

/// Opens the FIFO. Both sides read and write, so that neither blocks or fails while the other is away.
pub fn pipe(runs: &Path, flags: OFlags) -> io::Result<File> {
    let path = runs.join(PIPE_FILE);
    match rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    let flags = flags.bits().cast_signed();
    fs::OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open(path)
}

/// A request that does not fit is dropped; the supervisor repeats it.
pub(super) fn send(mut pipe: &File, (inode, stage): Request) {
    let _ = pipe.write(&[&inode.to_le_bytes()[..], &[stage as u8]].concat());
}

/// Waits for the next request.
pub fn receive(mut pipe: impl io::Read) -> io::Result<Request> {
    let mut message = [0; 9];
    pipe.read_exact(&mut message)?;
    let [inode @ .., stage] = message;
    Ok((u64::from_le_bytes(inode), Stage::of(stage)))
}

/// Fails with `WouldBlock` if any process has a file open for writing, or is opening it: the kernel then denies a read lease.
pub fn check_no_writer(file: impl AsFd) -> io::Result<()> {
    const F_SETSIG: libc::c_int = 10;
    let fd = file.as_fd().as_raw_fd();
    // SAFETY: the descriptor is open, and these commands take an integer.
    let fcntl = |command, argument: libc::c_int| Errno::result(unsafe { libc::fcntl(fd, command, argument) });
    // A writer that arrives during the lease signals us. The default, SIGIO, would kill this process; SIGURG is ignored.
    fcntl(F_SETSIG, libc::SIGURG)?;
    fcntl(libc::F_SETLEASE, libc::F_RDLCK)?;
    let _ = fcntl(libc::F_SETLEASE, libc::F_UNLCK);
    Ok(())
}
