//! Project quotas, with which the kernel holds a container to its disk limits between two measurements.
//!
//! They apply on XFS or ext4 that is mounted with `prjquota`, from Linux 5.14. No process in a user namespace can change a project.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_executor::supervisor::setup::LAYER_DIR;
use nix::errno::Errno;
use nix::libc;

use crate::context::{JobContext, TMP_DIR};
use crate::scratch::Disk;
use crate::tree::Dir;

/// Operators number their own projects from 1. Ours are this plus the low bits of a directory's inode number.
const FIRST_PROJECT: u32 = 1 << 30;
/// `PRJQUOTA`.
const PROJECTS: i32 = 2;
/// `FS_XFLAG_PROJINHERIT`.
const INHERIT: u32 = 0x200;

/// `struct fsxattr`.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extents: [u32; 2],
    project: u32,
    rest: [u32; 3],
}

/// Sets the limit of a directory's project, and returns the project ID. `None` if the file system has no project
/// quotas.
fn set_limit(directory: &Path, bytes: Option<u64>) -> io::Result<Option<u32>> {
    let file = File::open(directory)?;
    let project = FIRST_PROJECT + (file.metadata()?.ino() % u64::from(FIRST_PROJECT)) as u32;
    // SAFETY: it holds only integers.
    let mut limits: libc::dqblk = unsafe { std::mem::zeroed() };
    // In KiB; 0 is no limit.
    (limits.dqb_bhardlimit, limits.dqb_valid) = (bytes.map_or(0, |bytes| (bytes >> 10).max(1)), libc::QIF_BLIMITS);
    let command = libc::QCMD(libc::Q_SETQUOTA, PROJECTS);
    // SAFETY: the call reads one `dqblk`.
    let result = unsafe {
        libc::syscall(
            libc::SYS_quotactl_fd,
            file.as_raw_fd(),
            command,
            project,
            &raw const limits,
        )
    };
    Ok((result == 0).then_some(project))
}

fn assign(fd: BorrowedFd<'_>, project: u32) -> io::Result<()> {
    let (get, set) = (
        libc::_IOR::<Attributes>(b'X'.into(), 31),
        libc::_IOW::<Attributes>(b'X'.into(), 32),
    );
    let is_directory = rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(fd)?.st_mode).is_dir();
    let mut attributes = Attributes::default();
    // SAFETY: the calls write and read one `fsxattr`.
    unsafe {
        Errno::result(libc::ioctl(fd.as_raw_fd(), get, &raw mut attributes))?;
        attributes.project = project;
        attributes.flags |= if is_directory { INHERIT } else { 0 };
        Errno::result(libc::ioctl(fd.as_raw_fd(), set, &raw const attributes))?;
    }
    Ok(())
}

/// Applies the scratch limit to a container's writable directories. The run's logs and records stay outside the
/// project.
pub(crate) fn limit_run(context: &JobContext, run: &Path) -> io::Result<()> {
    let Some(project) = set_limit(run, Some(Disk::of(context).limit(context)))? else {
        return Ok(());
    };
    [WORK_DIR, TMP_DIR, LAYER_DIR, CHECKPOINTS_DIR]
        .iter()
        // A workspace has its own limits.
        .filter(|name| !run.join(name).is_symlink())
        .try_for_each(|name| {
            fs::create_dir_all(run.join(name))?;
            Dir::open(&run.join(name), None)?.for_each(&|fd| assign(fd, project))
        })
}

/// Applies the tenant's quota to a cache. A non-empty cache is not assigned to the project, because renaming its
/// existing files would then fail.
pub(crate) fn limit_cache(cache: &Path, bytes: Option<u64>) -> io::Result<()> {
    match set_limit(cache, bytes)? {
        Some(project) if fs::read_dir(cache)?.next().is_none() => assign(File::open(cache)?.as_fd(), project),
        _ => Ok(()),
    }
}
