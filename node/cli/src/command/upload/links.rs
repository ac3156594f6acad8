//! Finds the symlinks that will not resolve in the workload. They are never followed, because a target may be private.

use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};

use holdfast_base::tree::{Entry, Kind};

/// Linux follows this many symlinks in one path.
const HOPS_MAX: usize = 40;

/// `provided` has the paths that the workload gets by other means, absolute or relative to its working directory.
pub(super) fn warnings(root: &Path, files: &[(PathBuf, Entry)], provided: &[&str]) -> Vec<String> {
    let tree: HashMap<_, _> = files
        .iter()
        .map(|(_, entry)| (entry.path.as_path(), &entry.kind))
        .collect();
    let in_container = |path: &Path| Path::new("/workspace").join(path);
    let is_provided = |path: &Path| {
        provided
            .iter()
            .any(|prefix| in_container(path).starts_with(in_container(Path::new(prefix))))
    };
    let warning = |(local, entry): &(PathBuf, Entry)| {
        let Kind::Link(target) = &entry.kind else { return None };
        let problem = match resolve(&tree, &entry.path) {
            LinkTarget::Uploaded => return None,
            LinkTarget::Loop => "is a loop",
            LinkTarget::Missing(path) if is_provided(&path) => return None,
            LinkTarget::Missing(path) if path.starts_with(root) => {
                "uses an absolute path on this machine; make it relative"
            }
            LinkTarget::Missing(path) if path.has_root() || path.starts_with("..") => {
                "leads outside the project, so its target is not uploaded; copy it in, or use --input or --volume"
            }
            LinkTarget::Missing(_) if local.exists() => {
                "leads to an ignored path; include that with `!` in .holdfastignore"
            }
            LinkTarget::Missing(_) => "leads to a path that does not exist",
        };
        Some(format!(
            "symlink {} -> {} {problem}",
            entry.path.display(),
            target.display()
        ))
    };
    files.iter().filter_map(warning).collect()
}

enum LinkTarget {
    Uploaded,
    /// Resolution reached this path, which is not in the upload.
    Missing(PathBuf),
    Loop,
}

fn resolve(tree: &HashMap<&Path, &Kind>, link: &Path) -> LinkTarget {
    let mut path = link.to_owned();
    for _ in 0..=HOPS_MAX {
        let (mut reached, mut rest) = (PathBuf::new(), path.components());
        path = loop {
            let next = match rest.next() {
                None => return LinkTarget::Uploaded,
                Some(Component::CurDir) => continue,
                Some(Component::ParentDir) if reached.pop() => continue,
                Some(name) => reached.join(name),
            };
            match tree.get(next.as_path()) {
                None => return LinkTarget::Missing(next.join(rest)),
                Some(Kind::Link(target)) => break reached.join(target).join(rest),
                Some(_) => reached = next,
            }
        };
    }
    LinkTarget::Loop
}
