//! Keeps the symlinks of a tree working when the tree moves to another path.

use std::iter::repeat_n;
use std::path::{Component, Path, PathBuf};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::supervisor::checkpoint_path::RUN_PATH;
use holdfast_executor::supervisor::record::WORK_DIR;

use crate::oci::WORKSPACE;
use crate::tree::normal;

/// Rewrites a symlink target in a plain process's working directory to the equivalent path under `/workspace`.
pub(super) fn portable(target: String) -> String {
    let path = Path::new(&target);
    let in_run = path.ancestors().filter(|above| above.has_root()).find_map(|above| {
        if above != Path::new(RUN_PATH) {
            above
                .file_name()?
                .to_str()?
                .strip_prefix("lease-")?
                .parse::<RunKey>()
                .ok()?;
        }
        let rest = path.strip_prefix(above.join(WORK_DIR)).ok()?;
        Some(format!("{WORKSPACE}/{}", rest.display()))
    });
    in_run.unwrap_or(target)
}

/// For a link that leads into `top`, returns the path that it names, and a target that never leaves `top`.
pub(super) fn relocate(top: &Path, link: &Path, target: &Path) -> Option<(PathBuf, PathBuf)> {
    let (root, from) = (
        Path::new(WORKSPACE).join(top),
        Path::new(WORKSPACE).join(link.parent()?),
    );
    let to = normal(&from.join(target));
    let named = top.join(to.strip_prefix(&root).ok()?);
    let step = |depth: usize, part| match part {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir => depth.checked_sub(1),
        _ => None,
    };
    let depth = from.strip_prefix(&root).ok()?.iter().count();
    if target.components().try_fold(depth, step).is_some() {
        return Some((named, target.to_owned()));
    }
    let shared = from.iter().zip(&to).take_while(|(left, right)| left == right).count();
    let up = repeat_n(Component::ParentDir, from.iter().count() - shared);
    let relative = up.chain(to.components().skip(shared)).collect();
    Some((named, if from == to { PathBuf::from(".") } else { relative }))
}
