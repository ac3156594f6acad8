//! The host files that are visible in a sandbox without an image.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Bind;
use crate::context::Host;
use crate::mount_table::MountTable;
use crate::remote;

/// Top-level directories that are private to the sandbox, or absent from it.
const EXCLUDED: [&str; 11] = [
    "boot",
    "dev",
    "holdfast",
    "home",
    "lost+found",
    "proc",
    "root",
    "run",
    "sys",
    "tmp",
    "workspace",
];
/// The uids of people, as opposed to services whose "home" is `/usr/sbin` or the like.
const HUMAN_UIDS: std::ops::Range<u32> = 1_000..65_534;

/// The host's files, as a container without an image gets them.
pub(crate) struct View {
    /// The directories to mount.
    pub(crate) visible: Vec<Bind>,
    /// The paths in them to cover with empty directories.
    pub(crate) hidden: Vec<PathBuf>,
    /// The mount points of file systems that do not respond, or that would not keep it out of a shared root.
    pub(crate) detached: BTreeSet<PathBuf>,
}

/// Resolves a path, unless it is absent or cannot be reached.
type Resolve<'a> = dyn FnMut(&Path) -> Option<PathBuf> + 'a;

fn is_excluded(path: &Path) -> bool {
    EXCLUDED.iter().any(|name| path.starts_with(Path::new("/").join(name)))
}

/// The host's top-level directories, read-only.
fn directories(resolve: &mut Resolve<'_>) -> io::Result<Vec<Bind>> {
    let entries = std::fs::read_dir("/")?.flatten().map(|entry| entry.path());
    let entries = entries.filter(|path| !is_excluded(path));
    let resolved = entries.filter_map(|path| Some(Bind::new(resolve(&path)?, path, false)));
    Ok(resolved
        .filter(|bind| bind.source.is_dir() && !is_excluded(&bind.source))
        .collect())
}

/// Blocks, but not for long on a file server that hangs.
pub(crate) fn view(host: &Host<'_>) -> io::Result<View> {
    let (table, mut reached) = (MountTable::read()?, BTreeMap::new());
    // No container starts without these.
    let essential = [host.runs, host.program].map(|path| table.remote_of(path));
    let of_roots = host
        .shared_roots
        .iter()
        .filter_map(|root| table.remote_of(root.as_ref()));
    let lax = of_roots.filter(|mount| mount.is_lax && !essential.contains(&Some(mount)));
    reached.extend(lax.map(|mount| (mount.point.clone(), false)));
    let mut resolve = |path: &Path| {
        let remote = table.remote_of(path).filter(|mount| !essential.contains(&Some(mount)));
        let is_reached = remote.is_none_or(|mount| {
            *(reached.entry(mount.point.clone())).or_insert_with(|| remote::responds(host.clock, mount))
        });
        is_reached.then(|| path.canonicalize().ok())?
    };
    let (mut visible, private) = (directories(&mut resolve)?, private(host, &mut resolve));
    visible.retain(|bind| !private.iter().any(|path| bind.source.starts_with(path)));
    // A top-level symlink shows the same directory under a second name.
    let aliases = |path: &PathBuf| -> Vec<PathBuf> {
        let seen_as = |bind: &Bind| Some(bind.target.join(path.strip_prefix(&bind.source).ok()?));
        visible.iter().filter_map(seen_as).collect()
    };
    let mut hidden: Vec<PathBuf> = private.iter().flat_map(aliases).collect();
    hidden.sort_unstable();
    hidden.dedup_by(|inner, outer| inner.starts_with(outer));
    reached.retain(|_, is_reached| !*is_reached);
    let detached = reached.into_keys().collect();
    Ok(View {
        visible,
        hidden,
        detached,
    })
}

/// Returns the paths to hide: the node's data, homes outside `/home`, and volumes.
fn private(host: &Host<'_>, resolve: &mut Resolve<'_>) -> Vec<PathBuf> {
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let homes = passwd
        .lines()
        .filter_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [_, _, uid, _, _, home, ..] if uid.parse().is_ok_and(|uid| HUMAN_UIDS.contains(&uid)) => {
                Some(PathBuf::from(home))
            }
            _ => None,
        });
    let volumes = host.config.volumes.iter().map(|shared| PathBuf::from(&shared.path));
    let all = homes.chain(volumes).chain([host.data, host.runs].map(Path::to_owned));
    all.filter_map(|path| resolve(&path))
        .filter(|path| path.parent().is_some() && path.is_dir())
        .map(|path| outermost_inaccessible(&path).to_owned())
        .collect()
}

/// Returns the outermost ancestor that a sandbox cannot enter, or else `path`. runc cannot enter it either, so it
/// cannot mount over anything below it.
fn outermost_inaccessible(path: &Path) -> &Path {
    let is_inaccessible = |parent: &&Path| parent.metadata().is_ok_and(|found| found.mode() & 0o001 == 0);
    let parents = path.ancestors().filter(|parent| parent.parent().is_some());
    parents.filter(is_inaccessible).last().unwrap_or(path)
}
