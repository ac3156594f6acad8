//! Exposes the run's checkpoint directory at the path that `--checkpoint-dir` names.
//!
//! The path itself is not watched: it may be shared with other runs, or hold an earlier attempt's torn files, which a restore
//! would have to delete.

use std::fs;
use std::io::{self, Write};
use std::path::{Component, Path};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::process;
use super::record::WORK_DIR;
use super::setup::WORKSPACE_PATH;
use super::spec::Spec;

/// The workload variable that carries the path.
pub(crate) const VARIABLE: &str = "HOLDFAST_CHECKPOINT_PATH";

/// Runs in the guard. Problems are written to the workload's `output`.
pub(super) fn attach(spec: &Spec, run_dir: &Path, mut output: impl Write) -> io::Result<()> {
    let (Some(path), Some(checkpoints)) = (spec.env.get(VARIABLE), spec.env.get("HOLDFAST_CHECKPOINT_DIR")) else {
        return Ok(());
    };
    let work = process::work_dir(spec, run_dir);
    let target: std::path::PathBuf = work.join(path).components().collect();
    let is_below = Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    let attached =
        match spec.cwd.is_none() && is_below && fs::read_dir(&target).map_or(true, |mut all| all.next().is_none()) {
            true => link(checkpoints.as_ref(), &target).map(|()| false),
            false => bind(checkpoints.as_ref(), &target, &work),
        };
    match attached {
        Ok(false) => Ok(()),
        Ok(true) => writeln!(
            output,
            "holdfast: --checkpoint-dir hides the files already in {} from this workload",
            target.display()
        ),
        Err(error) => {
            writeln!(output, "holdfast: cannot use {path} as --checkpoint-dir: {error}")?;
            // Counts as the tenant's mistake, so that a bad path cordons no node.
            Err(nix::errno::Errno::EACCES.into())
        }
    }
}

/// Bind-mounts a workspace at its fixed path. Runs in the guard.
pub(super) fn attach_workspace(spec: &Spec, run_dir: &Path) -> io::Result<()> {
    match spec.cwd.is_none() && process::work_dir(spec, run_dir) == Path::new(WORKSPACE_PATH) {
        true => bind(&run_dir.join(WORK_DIR), WORKSPACE_PATH.as_ref(), run_dir).map(drop),
        false => Ok(()),
    }
}

/// Replaces an empty directory of the run with a symlink, which unlike a mount needs no privilege.
fn link(checkpoints: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    fs::remove_dir(target)?;
    std::os::unix::fs::symlink(checkpoints, target)
}

/// Returns whether the mount hides anything.
fn bind(checkpoints: &Path, target: &Path, work: &Path) -> io::Result<bool> {
    let work = work.canonicalize()?;
    fs::create_dir_all(target)?;
    let target = target.canonicalize()?;
    if work.starts_with(&target) || checkpoints.canonicalize()?.starts_with(&target) {
        return Err(io::Error::other(
            "it contains the working directory or the node's data; name a subdirectory",
        ));
    }
    let hides = fs::read_dir(&target)?.next().is_some();
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| {
            mount(
                None::<&str>,
                "/",
                None::<&str>,
                MsFlags::MS_SLAVE | MsFlags::MS_REC,
                None::<&str>,
            )
        })
        .and_then(|()| mount(Some(checkpoints), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>))
        .map_err(|errno| {
            io::Error::other(format!(
                "this node cannot mount it ({errno}); write to $HOLDFAST_CHECKPOINT_DIR instead"
            ))
        })?;
    Ok(hides)
}
