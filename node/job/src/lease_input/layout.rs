//! Chooses the entries of a source's outputs that make up an input.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use holdfast_proto::job::FileEntry;

use super::links::{portable, relocate};
use super::sources::Writer;
use crate::files::download::resolve_stored;
use crate::files::provenance::stored_version;

/// The file or directory that an input's path selects.
pub(super) struct InputSelection {
    /// The path with its symlinks resolved.
    pub(super) top: PathBuf,
    pub(super) is_file: bool,
    /// Paths at which ranks conflict, so that one rank's version is dropped.
    pub(super) differing: BTreeSet<PathBuf>,
    /// The symlinks whose targets are not part of the input.
    pub(super) dangling: Vec<PathBuf>,
}

/// The entry at each path, with its rank.
type Chosen = BTreeMap<PathBuf, (usize, Writer, FileEntry)>;

fn is_directory(entry: &FileEntry) -> bool {
    entry.path.ends_with('/')
}

/// Reduces each rank's entries to those below `path` that it supplies.
///
/// As in `cp`, the latest attempt wins, then a written file over a restored or uploaded one, then the lowest rank.
pub(super) fn select(mut ranks: Vec<(Writer, &mut Vec<FileEntry>)>, path: &str) -> InputSelection {
    let (mut chosen, mut differing) = (Chosen::new(), BTreeSet::new());
    for (rank, (writer, entries)) in ranks.iter_mut().enumerate() {
        for mut entry in entries.drain(..) {
            entry.link = entry.link.map(portable);
            let (path, version) = (PathBuf::from(&entry.path), stored_version(&entry));
            match chosen.get(&path) {
                Some((_, old_writer, old))
                    if (*old_writer, stored_version(old).provenance) >= (*writer, version.provenance) =>
                {
                    let merges = is_directory(old) && is_directory(&entry);
                    if *old_writer == *writer && !merges && version.conflicts_with(&stored_version(old)) {
                        differing.insert(path);
                    }
                }
                _ => {
                    differing.remove(&path);
                    chosen.insert(path, (rank, *writer, entry));
                }
            }
        }
    }
    // A symlink that the path itself names would dangle at the destination, so it is followed.
    let links = chosen
        .values()
        .map(|(.., entry)| entry)
        .filter(|entry| entry.link.is_some());
    let top = resolve_stored(&Vec::from_iter(links.cloned()), &format!("{path}/"));
    chosen.retain(|path, (.., entry)| path.starts_with(&top) && (*path != top || entry.link.is_none()));
    differing.retain(|path| path.starts_with(&top));
    let is_file = chosen.get(&top).is_some_and(|(.., entry)| !is_directory(entry));
    let dangling = relocate_links(&mut chosen, &top);
    let mut last_file: Option<PathBuf> = None;
    for (path, (rank, _, entry)) in chosen {
        // Another rank has a file or a symlink where this one has a directory. Children sort right after their parent.
        if let Some(file) = last_file.as_deref().filter(|file| path.starts_with(file)) {
            differing.insert(file.to_owned());
            continue;
        }
        last_file = (!is_directory(&entry)).then_some(path);
        ranks[rank].1.push(entry);
    }
    InputSelection {
        top,
        is_file,
        differing,
        dangling,
    }
}

/// Makes the links within `top` relative, and returns those that lead to nothing in it.
fn relocate_links(chosen: &mut Chosen, top: &Path) -> Vec<PathBuf> {
    let mut links = BTreeMap::new();
    for (path, (.., entry)) in chosen.iter_mut() {
        let Some(target) = &mut entry.link else { continue };
        let (named, relative) = relocate(top, path, Path::new(target.as_str())).unzip();
        if let Some(relative) = relative {
            *target = relative.display().to_string();
        }
        links.insert(path.clone(), named);
    }
    // A path through another link is left to that link's own check.
    let exists = |named: &PathBuf| {
        let next = chosen.range(named.clone()..).next();
        next.is_some_and(|(path, _)| path.starts_with(named))
            || named.ancestors().any(|above| links.contains_key(above))
    };
    let dangling = links.iter().filter(|(_, named)| !named.as_ref().is_some_and(exists));
    dangling.map(|(path, _)| path.clone()).collect()
}
