//! Reaches the operator's file systems through a helper process, with a deadline.
//!
//! A call into a hung FUSE mount cannot be killed. In a thread of the daemon, it would keep the daemon's ports and
//! locks until the server returned, also across a restart.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_client::job_backend::JobError;
use holdfast_executor::supervisor::setup::Identity;
use holdfast_proto::host::NOT_MOUNTED;
use holdfast_proto::volume::shared::SharedRoot;
use rustix::fs::{Advice, AtFlags, CWD, Mode, OFlags, StatVfsMountFlags, StatxFlags};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::context::JobContext;
use crate::lock;
use crate::mount_table::{Mount, MountTable};
use crate::tool::{self, NODE_FAULT};

/// The name of a shared volume's mount point in a container's bundle begins with this.
pub(crate) const STAGED_PREFIX: &str = "volume-";
/// The hidden command `holdfast shared-files OPERATION`. It writes its result as JSON to standard error, and only file
/// data to standard output.
pub const COMMAND: &str = "shared-files";
/// How long a file system may take to respond. A client waits only a little longer for a node.
const DEADLINE_MS: u64 = 3_000;
const POLL: Duration = Duration::from_millis(1);
/// In a root's directory. Reading it takes a round trip to the servers of both metadata and data.
pub(crate) const MARKER_FILE: &str = "marker";

/// `STATX_MNT_ID_UNIQUE`.
const MOUNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// Helpers that have missed the deadline, by mount ID. While one lives, its mount gets no other.
static OVERDUE: Mutex<Vec<(u64, Child)>> = Mutex::new(Vec::new());

/// Why an operation failed. The text follows the name of a root or a host path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{NOT_MOUNTED}")]
    Absent,
    #[error("{0}")]
    Other(String),
    /// The root works, but lacks the file that a tenant asked for.
    #[error("{0}")]
    NoFile(String),
    /// The root works, but a tenant's copy failed.
    #[error("{0}")]
    Copy(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::Absent,
            _ => Self::Other(format!("fails with \"{error}\"")),
        }
    }
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        io::Error::from(errno).into()
    }
}

impl Failure {
    /// Returns the error for a tenant. `path` is a host path or a root's directory.
    pub(crate) fn of(self, context: &JobContext, path: &str) -> io::Error {
        match self {
            Self::NoFile(text) => io::Error::new(io::ErrorKind::NotFound, text),
            Self::Copy(text) => io::Error::other(text),
            other => io::Error::new(
                NODE_FAULT,
                format!("{} {other}", (context.state)().describe_mount(path)),
            ),
        }
    }
}

/// A path to inspect.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Target {
    HostPath(String),
    /// The directory of a shared root.
    Root(String),
}

impl Target {
    pub(crate) fn path(&self) -> &str {
        let (Self::HostPath(path) | Self::Root(path)) = self;
        path
    }
}

/// A path without symlinks, and its mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    pub(crate) point: PathBuf,
    pub(crate) kind: String,
}

/// What is at a path.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Found {
    pub(crate) place: Place,
    pub(crate) identity: Identity,
}

/// A shared volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Location {
    /// The directory of its root.
    pub(crate) root: String,
    /// Relative to that.
    pub(crate) directory: String,
    /// The uid of its tenant's sandboxes.
    pub(crate) owner: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Returns a `Result<Found, Failure>` for each.
    Inspect(Vec<Target>),
    /// Returns whether a mount has failed for good: its FUSE client has died, or its server no longer knows it.
    IsDead(PathBuf),
    /// Creates a root's directory. Only with `true` may it be on a local file system.
    CreateRoot(String, bool),
    /// Checks that a root's directory exists.
    FindRoot(String),
    /// Creates a volume's directory unless it exists. Returns its [`Identity`], and whether it is empty.
    Open(Location),
    /// Returns the bytes that a volume takes.
    Measure(Location),
    Remove(Location),
    /// Writes one byte as soon as it has found a path, and then the path as a tar archive.
    Download(Location, String),
    /// Unpacks a tar archive of at most this many bytes at a path, and returns its size.
    Upload(Location, String, u64),
}

impl Operation {
    /// Completes a command that runs this program.
    pub(crate) fn spawn(&self, mut command: Command) -> io::Result<(Child, File)> {
        let result = File::from(rustix::fs::memfd_create("result", rustix::fs::MemfdFlags::CLOEXEC)?);
        command.args([COMMAND, &json!(self).to_string()]);
        Ok((command.stderr(result.try_clone()?).spawn()?, result))
    }
}

/// Reads the result of a helper that has exited.
pub(crate) fn result_of<T: DeserializeOwned>(mut result: File) -> Result<T, Failure> {
    result.rewind()?;
    serde_json::from_reader(io::BufReader::new(result)).unwrap_or_else(|_| {
        Err(Failure::Other(
            "cannot be reached, because a helper process died".to_owned(),
        ))
    })
}

/// Runs a short operation on a mount. Blocks until the deadline at most.
pub(crate) fn call<T: DeserializeOwned>(clock: &dyn Clock, mount: u64, operation: &Operation) -> Result<T, Failure> {
    let hung = Err(Failure::Other("does not respond".to_owned()));
    let mut overdue = lock(&OVERDUE);
    overdue.retain_mut(|(_, child)| matches!(child.try_wait(), Ok(None)));
    if overdue.iter().any(|(id, _)| *id == mount) {
        return hung;
    }
    drop(overdue);
    let mut command = tool::itself();
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
    let ((mut child, result), deadline_ms) = (operation.spawn(command)?, clock.boot_ms() + DEADLINE_MS);
    while child.try_wait()?.is_none() {
        if clock.boot_ms() > deadline_ms {
            lock(&OVERDUE).push((mount, child));
            return hung;
        }
        std::thread::sleep(POLL);
    }
    result_of(result)
}

/// Runs a short operation on the file system of a path. Blocks until the deadline at most.
pub(crate) fn call_at<T: DeserializeOwned>(
    context: &JobContext,
    path: &str,
    operation: &Operation,
) -> Result<T, Failure> {
    let table = MountTable::read()?;
    let mount = table.remote_of(path.as_ref()).or_else(|| table.holder(path.as_ref()));
    call(&*context.clock, mount.map_or(0, |mount| mount.id), operation)
}

/// Whether a remote file system responds in time. Blocks.
pub(crate) fn responds(clock: &dyn Clock, mount: &Mount) -> bool {
    let operation = Operation::Inspect(vec![Target::HostPath(mount.point.display().to_string())]);
    let results: Result<Vec<Result<Found, Failure>>, _> = call(clock, mount.id, &operation);
    matches!(results.as_deref(), Ok([Ok(_)]))
}

/// Creates a root's directory on this node. That of a root which is moving must be there already. Blocks.
pub(crate) fn create_root_here(context: &JobContext, root: &SharedRoot, may_be_local: bool) -> Result<(), JobError> {
    let created = match (context.state)()
        .shared_roots()
        .values()
        .any(|known| known.id == root.id)
    {
        true => call_at(context, &root.path, &Operation::FindRoot(root.directory())),
        false => call_at(
            context,
            &root.path,
            &Operation::CreateRoot(root.directory(), may_be_local),
        ),
    };
    created.map_err(|failure| {
        let state = (context.state)();
        let node = state.nodes.get(&context.node).map(|node| node.spec.label.to_string());
        JobError::Invalid(format!("on node {}, {} {failure}", node.unwrap_or_default(), root.path))
    })
}

pub(crate) fn identify(directory: &Path) -> io::Result<Identity> {
    let found = directory.metadata()?;
    let mount = rustix::fs::statx(CWD, directory, AtFlags::empty(), MOUNT_ID_UNIQUE);
    Ok(Identity {
        device: found.dev(),
        inode: found.ino(),
        mount: mount.map_or(0, |found| found.stx_mnt_id),
    })
}

pub(crate) fn inspect(targets: &[Target]) -> Vec<Result<Found, Failure>> {
    let inspect_one = |target: &Target| {
        // Attributes may be cached, but this asks the server. It also triggers an automount.
        rustix::fs::statvfs(target.path())?;
        if let Target::Root(directory) = target {
            let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let mut marker = File::from(rustix::fs::openat(
                open_root(directory)?,
                MARKER_FILE,
                flags,
                Mode::empty(),
            )?);
            rustix::fs::fadvise(&marker, 0, None, Advice::DontNeed)?;
            marker.read_to_end(&mut Vec::new())?;
        }
        let (path, table) = (fs::canonicalize(target.path())?, MountTable::read()?);
        let (identity, mount) = (identify(&path)?, table.holder(&path).cloned());
        let (point, kind) = mount.map_or_else(|| ("/".into(), String::new()), |mount| (mount.point, mount.kind));
        let place = Place { path, point, kind };
        Ok(Found { place, identity })
    };
    targets.iter().map(inspect_one).collect()
}

/// Opens a root's directory. Others may write its parent, so it must prove to be root's own.
pub(crate) fn open_root(directory: &str) -> Result<File, Failure> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = File::from(rustix::fs::open(directory, flags, Mode::empty())?);
    let found = opened.metadata()?;
    // Where a sandbox sees the host's files, this keeps it from listing the volumes' names, which it cannot guess.
    if found.uid() != 0 || found.mode() & 0o077 != 0 {
        let text = format!("must keep {directory} private to root; export NFS with no_root_squash");
        return Err(Failure::Other(text));
    }
    match rustix::fs::fstatvfs(&opened)?
        .f_flag
        .contains(StatVfsMountFlags::RDONLY)
    {
        true => Err(Failure::Other("is mounted read-only".to_owned())),
        false => Ok(opened),
    }
}
