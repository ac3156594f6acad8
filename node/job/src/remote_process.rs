//! What the helper process of [`crate::remote`] does: creates, measures, copies and removes shared volumes.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufWriter, Write};
use std::mem::ManuallyDrop;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use holdfast_base::tool::Tool;
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::access;
use crate::context::size;
use crate::files::download::names_target;
use crate::mount_table::MountTable;
pub use crate::remote::COMMAND;
use crate::remote::{Failure, Location, MARKER_FILE, Operation, identify, inspect, open_root};
use crate::tree::{self, Dir, Kind, normal};

/// The most that a directory itself counts for. MooseFS reports a figure for its whole tree there.
const DIRECTORY_BYTES_MAX: u64 = 4096;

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
        Operation::FindRoot(directory) => json!(enter(&directory).map_err(|failure| match failure {
            Failure::Absent => Failure::Other(format!("lacks {directory}; move that directory there first")),
            other => other,
        })?),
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
    let mut is_first = true;
    root.walk(&source, tree::top_name(path.as_ref()), &mut |entry, file| {
        if std::mem::take(&mut is_first) {
            archive.get_mut().write_all(&[0])?;
            archive.get_mut().flush()?;
        }
        match file {
            Some(mut file) => tree::append(&mut archive, &entry, &mut file),
            None => tree::append(&mut archive, &entry, &mut io::empty()),
        }
    })?;
    if is_first {
        archive.get_mut().write_all(&[0])?;
    }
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
