//! The process that touches the operator's file systems for the daemon.
//!
//! A call into a hung FUSE mount cannot be killed. In a thread of the daemon, it would keep the daemon's ports and
//! locks until the server returned, also across a restart.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufWriter, Read, Seek, Write};
use std::mem::ManuallyDrop;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_base::tool::Tool;
use holdfast_executor::supervisor::setup::Identity;
use holdfast_proto::host::NOT_MOUNTED;
use rustix::fs::{Advice, AtFlags, CWD, Mode, OFlags, StatVfsMountFlags, StatxFlags};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::context::{JobContext, size};
use crate::files::download::names_target;
use crate::mount_check::Place;
use crate::mount_table::MountTable;
use crate::tool::NODE_FAULT;
use crate::tree::{self, Dir, Kind, normal};
use crate::{access, lock};

/// The hidden command `holdfast shared-files OPERATION`. It writes its result as JSON to standard error, and only file
/// data to standard output.
pub const COMMAND: &str = "shared-files";
/// How long a file system may take to respond. A client waits only a little longer for a node.
const DEADLINE_MS: u64 = 3_000;
const POLL: Duration = Duration::from_millis(1);
/// In a root's directory. Reading it takes a round trip to the servers of both metadata and data.
const MARKER_FILE: &str = "marker";

/// `STATX_MNT_ID_UNIQUE`.
const MOUNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);
/// The most that a directory itself counts for. MooseFS reports a figure for its whole tree there.
const DIRECTORY_BYTES_MAX: u64 = 4096;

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
    /// Creates a volume's directory unless it exists. Returns its [`Identity`], and whether it is empty.
    Open(Location),
    /// Returns the bytes that a volume takes.
    Measure(Location),
    Remove(Location),
    /// Writes a path as a tar archive.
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

/// The running binary, which a rollback may have replaced on disk with one that lacks the command.
pub(crate) fn program() -> &'static Path {
    "/proc/self/exe".as_ref()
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
    let mut command = Command::new(program());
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

/// Runs [`COMMAND`].
pub fn main(arguments: &[OsString]) -> ExitCode {
    let Some(operation) = (arguments.first()).and_then(|json| serde_json::from_str(json.to_str()?).ok()) else {
        eprintln!("usage: holdfast {COMMAND} OPERATION (internal; started by the node)");
        return ExitCode::FAILURE;
    };
    eprintln!("{}", json!(perform(operation)));
    ExitCode::SUCCESS
}

fn perform(operation: Operation) -> Result<Value, Failure> {
    let copy_failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Failure::NoFile(error.to_string()),
        _ => Failure::Copy(error.to_string()),
    };
    Ok(match operation {
        Operation::Inspect(targets) => json!(inspect(&targets)),
        Operation::IsDead(path) => json!(matches!(rustix::fs::statvfs(path), Err(Errno::NOTCONN | Errno::STALE))),
        Operation::CreateRoot(directory, may_be_local) => json!(create_root(directory.as_ref(), may_be_local)?),
        Operation::Open(volume) => {
            let directory = open(&volume)?;
            json!((identify(directory)?, fs::read_dir(directory)?.next().is_none()))
        }
        Operation::Measure(volume) => {
            enter(&volume.root)?;
            let bytes = usage(&volume.directory)?;
            // `find` ends alike whether a file has vanished or the file system has failed under it.
            json!(enter(&volume.root).map(|()| bytes)?)
        }
        Operation::Remove(volume) => {
            enter(&volume.root)?;
            let arguments = ["-rf", "--one-file-system", "--", &volume.directory];
            match Tool::Rm
                .command()
                .args(arguments)
                .stderr(Stdio::null())
                .status()?
                .success()
            {
                true => Value::Null,
                false => return Err(Failure::Other(format!("cannot delete {}", volume.directory))),
            }
        }
        Operation::Download(volume, path) => json!(download(open(&volume)?, &path).map_err(copy_failed)?),
        Operation::Upload(volume, path, bytes_max) => {
            let root = Dir::open(open(&volume)?, volume.owner)?;
            json!(upload(root, &path, bytes_max).map_err(copy_failed)?)
        }
    })
}

fn identify(directory: &Path) -> io::Result<Identity> {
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

/// Returns the bytes that a tree takes. The hard links to a file share its size.
fn usage(directory: &str) -> io::Result<u64> {
    let mut find = Tool::Find.command();
    find.args([&format!("./{directory}"), "-xdev", "-printf", "%y %n %b\\n"]);
    let mut find = find.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let bytes_of = |line: String| {
        let (kind, rest) = line.split_once(' ')?;
        let (links, blocks) = rest.split_once(' ')?;
        let bytes = blocks.parse::<u64>().ok()?.saturating_mul(512);
        match kind {
            "d" => Some(bytes.min(DIRECTORY_BYTES_MAX)),
            _ => bytes.checked_div(links.parse().ok()?),
        }
    };
    let lines = find
        .stdout
        .take()
        .into_iter()
        .flat_map(|out| io::BufReader::new(out).lines());
    let total = lines
        .map_while(Result::ok)
        .filter_map(bytes_of)
        .fold(0, u64::saturating_add);
    find.wait().map(|_| total)
}

/// Opens a root's directory. Others may write its parent, so it must prove to be root's own.
fn open_root(directory: &str) -> Result<File, Failure> {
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

/// Makes a root's directory the current one. Relative paths then stay on its file system, even after an unmount.
fn enter(directory: &str) -> Result<(), Failure> {
    Ok(rustix::process::fchdir(open_root(directory)?)?)
}

/// Returns whether the directory is new.
fn create_private(directory: &Path) -> io::Result<bool> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true),
    }
}

fn create_root(directory: &Path, may_be_local: bool) -> Result<(), Failure> {
    let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else {
        return Err(Failure::Absent);
    };
    std::env::set_current_dir(parent).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Failure::Other("does not exist".to_owned()),
        _ => error.into(),
    })?;
    let (here, table) = (std::env::current_dir()?, MountTable::read()?);
    // An empty mount point looks like any local directory.
    if !may_be_local && !table.holder(&here).is_some_and(|mount| mount.is_remote) {
        return Err(Failure::Other(
            "is on a local disk; mount the file system there, or pass --local".to_owned(),
        ));
    }
    create_private(name.as_ref())?;
    enter(&name.to_string_lossy()).inspect_err(|_| drop(fs::remove_dir(name)))?;
    let mut marker = File::create(MARKER_FILE)?;
    marker.write_all(b"Nodes read this file to check that their shared root is mounted.\n")?;
    Ok(marker.sync_all()?)
}

/// Enters a volume's root, and returns its directory there.
fn open(volume: &Location) -> Result<&Path, Failure> {
    enter(&volume.root)?;
    let directory = Path::new(&volume.directory);
    create_private(directory.parent().unwrap_or(directory))?;
    // Repeated after an interruption, or by several nodes at once, this has the same result.
    create_private(directory)?;
    let found = directory.metadata()?;
    if found.uid() == 0 && found.mode() & 0o777 == 0o700 {
        // Only this tenant's workloads reach it, and their images have all kinds of users.
        fs::set_permissions(directory, PermissionsExt::from_mode(0o777))?;
    }
    if volume.owner.is_some() && found.uid() == 0 {
        chown(directory, volume.owner, volume.owner)?;
    }
    Ok(directory)
}

/// Returns a path below a volume. Symlinks on the way are resolved within the volume.
fn resolve(root: &Dir, path: &str, follows_last: bool) -> PathBuf {
    let wanted = normal(path.as_ref());
    let resolved = match wanted.parent().zip(wanted.file_name()).filter(|_| !follows_last) {
        Some((parent, name)) => root.resolve_links(parent).join(name),
        None => root.resolve_links(&wanted),
    };
    resolved.iter().skip(1).collect()
}

fn download(directory: &Path, path: &str) -> io::Result<()> {
    let root = Dir::open(directory, None)?;
    let source = resolve(&root, path, names_target(path));
    // Dropping the builder after an error would write the end marker, making a truncated archive look complete.
    let mut archive = ManuallyDrop::new(tar::Builder::new(BufWriter::with_capacity(256 << 10, io::stdout())));
    root.walk(&source, tree::top_name(path.as_ref()), &mut |entry, file| match file {
        Some(mut file) => tree::append(&mut archive, &entry, &mut file),
        None => tree::append(&mut archive, &entry, &mut io::empty()),
    })?;
    ManuallyDrop::into_inner(archive).into_inner()?.flush()
}

fn upload(root: Dir, path: &str, bytes_max: u64) -> io::Result<u64> {
    let (rest, total) = (resolve(&root, path, true), std::cell::Cell::new(0_u64));
    let (into, top) = access::destination(root, &rest, path)?;
    into.unpack(io::stdin().lock(), top, |entry| {
        total.set(
            total
                .get()
                .saturating_add(if let Kind::File(bytes) = entry.kind { bytes } else { 0 }),
        );
        match total.get() > bytes_max {
            true => Err(io::Error::other(format!(
                "the copy exceeds the {} that the storage quota has left; see `holdfast storage show`",
                size(bytes_max)
            ))),
            false => Ok(()),
        }
    })?;
    io::copy(&mut io::stdin(), &mut io::sink()).map(|_| total.get())
}
