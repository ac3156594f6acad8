//! A copy of an image whose files have a sandbox's ids on disk, for kernels and file systems without idmapped overlay mounts.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use holdfast_base::tool::Tool;
use holdfast_executor::supervisor::setup::IdMap;

use super::staging::Staging;
use crate::layers::ROOT_DIR;
use crate::preparation::Preparation;
use crate::scratch::{self, storage};
use crate::tool;

/// Returns the copy, which is stored beside the original and is evicted with it. Blocks.
pub(super) fn ensure(preparation: &Preparation<'_>, image: &Path, ids: IdMap) -> io::Result<PathBuf> {
    let (original, shifted) = (image.join(ROOT_DIR), image.join(format!("{ROOT_DIR}-{}", ids.root)));
    if shifted.exists() {
        return Ok(shifted);
    }
    preparation.check(scratch::usage(&original))?;
    let staging = Staging::create(preparation)?;
    let copy = staging.work.join(ROOT_DIR);
    let mut cp = tool::command(&Tool::Cp.find()?, &staging.work);
    tool::run(cp.args(["-a", "--reflink=auto", "--"]).arg(original).arg(&copy), || {
        preparation.progress(|| "Copying the image for the sandbox".to_owned());
        staging.check()
    })?;
    shift(&copy, ids)?;
    rustix::fs::syncfs(fs::File::open(&copy)?)?;
    storage::invalidate_size(image);
    match fs::rename(&copy, &shifted) {
        // Another of the tenant's runs was faster.
        Err(_) if shifted.exists() => Ok(shifted),
        renamed => renamed.map(|()| shifted),
    }
}

/// Maps a tree's owners to the sandbox's host ids. Nothing else uses the tree, so there are no symlink races.
fn shift(root: &Path, ids: IdMap) -> io::Result<()> {
    let mut paths = vec![root.to_owned()];
    while let Some(path) = paths.pop() {
        let found = path.symlink_metadata()?;
        // Ids outside the mapping stay unchanged, including those of hard links that were already shifted.
        lchown(&path, ids.on_host(found.uid()), ids.on_host(found.gid()))?;
        if found.is_dir() {
            fs::read_dir(&path)?.try_for_each(|child| child.map(|child| paths.push(child.path())))?;
        } else if found.is_file() && found.mode() & 0o6000 != 0 {
            // The change of owner has cleared the setuid bit.
            fs::set_permissions(&path, found.permissions())?;
        }
    }
    Ok(())
}
