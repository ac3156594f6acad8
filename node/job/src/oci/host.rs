//! The host files that are visible in a sandbox without an image.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Bind;
use crate::context::Host;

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

/// The host's top-level directories, read-only.
fn directories() -> io::Result<Vec<Bind>> {
    let is_excluded = |path: &Path| EXCLUDED.iter().any(|name| path.starts_with(Path::new("/").join(name)));
    let entries = std::fs::read_dir("/")?.flatten().map(|entry| entry.path());
    let resolved = entries.filter_map(|path| Some(Bind::new(path.canonicalize().ok()?, path, false)));
    Ok(resolved
        .filter(|bind| bind.source.is_dir() && !is_excluded(&bind.source) && !is_excluded(&bind.target))
        .collect())
}

/// Returns the host's directories to mount, and the paths in them to cover with empty directories.
pub(crate) fn view(host: &Host<'_>) -> io::Result<(Vec<Bind>, Vec<PathBuf>)> {
    let (mut visible, private) = (directories()?, private(host));
    visible.retain(|bind| !private.iter().any(|path| bind.source.starts_with(path)));
    // A top-level symlink shows the same directory under a second name.
    let aliases = |path: &PathBuf| -> Vec<PathBuf> {
        let seen_as = |bind: &Bind| Some(bind.target.join(path.strip_prefix(&bind.source).ok()?));
        visible.iter().filter_map(seen_as).collect()
    };
    let mut hidden: Vec<PathBuf> = private.iter().flat_map(aliases).collect();
    hidden.sort_unstable();
    hidden.dedup_by(|inner, outer| inner.starts_with(outer));
    Ok((visible, hidden))
}

/// Returns the paths to hide: the node's data, homes outside `/home`, and volumes.
fn private(host: &Host<'_>) -> Vec<PathBuf> {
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
    all.filter_map(|path| path.canonicalize().ok())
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
