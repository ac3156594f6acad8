//! Gives a plain process with checkpoints the same paths in every attempt, and exposes its checkpoint directory at the
//! path that `--checkpoint-dir` names.
//!
//! That path itself is not watched: it may be shared with other runs, or hold an earlier attempt's torn files, which a restore
//! would have to delete.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::process;
use super::record::{CHECKPOINTS_DIR, WORK_DIR};
use super::setup::WORKSPACE_PATH;
use super::spec::Spec;

/// The workload variable that carries the path.
pub(crate) const VARIABLE: &str = "HOLDFAST_CHECKPOINT_PATH";
/// Where the workload sees its run's directory, if the node can mount it there.
pub const RUN_PATH: &str = "/run/holdfast-job";
/// Present in the directory of a run whose lease has checkpoints.
pub const MARKER_FILE: &str = "checkpointed";
/// Present once the run's directory is mounted at [`RUN_PATH`].
const MOUNTED_FILE: &str = "mounted";
/// A symlink to `--checkpoint-dir`, if that is itself a symlink and not a mount.
const LINKED_FILE: &str = "checkpoint-path";
/// Reports an unusable path to the supervisor, which gets only an errno. No other step of a launch fails with this one.
pub(super) const UNUSABLE_ERRNO: i32 = nix::libc::EXDEV;

/// Runs in the guard. Problems are written to the workload's `output`.
pub(super) fn attach(spec: &Spec, run_dir: &Path, mut output: impl Write) -> io::Result<()> {
    if let Some(path) = spec.env.get(VARIABLE) {
        match expose(spec, run_dir, path.as_ref()) {
            Ok(None) => {}
            Ok(Some(target)) => writeln!(
                output,
                "holdfast: --checkpoint-dir hides the files already in {} from this workload",
                target.display()
            )?,
            Err(error) => {
                writeln!(output, "holdfast: cannot use {path} as --checkpoint-dir: {error}")?;
                return Err(io::Error::from_raw_os_error(UNUSABLE_ERRNO));
            }
        }
    }
    // Without the privilege, the workload keeps the paths of its attempt.
    if run_dir.join(MARKER_FILE).exists() && bind(run_dir, RUN_PATH.as_ref(), run_dir).is_ok() {
        fs::write(run_dir.join(MOUNTED_FILE), "")?;
    }
    Ok(())
}

/// Returns the spec with the paths that the workload sees.
pub(crate) fn as_seen(spec: &Spec, run_dir: &Path) -> Spec {
    let mut seen = spec.clone();
    if run_dir.join(MOUNTED_FILE).exists() {
        for name in [WORK_DIR, CHECKPOINTS_DIR] {
            let (own, fixed) = (run_dir.join(name), format!("{RUN_PATH}/{name}"));
            let values = seen.env.values_mut().filter(|value| own == Path::new(value));
            values.for_each(|value| value.clone_from(&fixed));
            if process::work_dir(spec, run_dir) == own {
                seen.cwd = Some(fixed.into());
            }
        }
    }
    seen
}

/// Makes `path` lead to the checkpoint directory. Returns it in full if that hides anything.
fn expose(spec: &Spec, run_dir: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
    let (work, checkpoints) = (process::work_dir(spec, run_dir), run_dir.join(CHECKPOINTS_DIR));
    let target: PathBuf = work.join(path).components().collect();
    let mut parts = path.components();
    let is_own = spec.cwd.is_none() && parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    let is_empty = fs::read_dir(&target).map_or(true, |mut all| all.next().is_none());
    let bound = match is_own && is_empty && target == work {
        true => mount_over(&checkpoints, &target),
        false => bind(&checkpoints, &target, &work),
    };
    match bound {
        Err(_) if is_own && is_empty => {
            fs::remove_dir(&target)?;
            symlink(checkpoints, &target)?;
            symlink(target, run_dir.join(LINKED_FILE)).map(|()| None)
        }
        bound => bound.map(|()| (!is_empty).then_some(target)),
    }
}

/// If the workload has replaced the symlink at `--checkpoint-dir` by a directory, makes that the checkpoint directory and
/// restores the symlink. Open files and working directories follow the rename.
pub fn reclaim(run_dir: &Path) -> io::Result<()> {
    let is_replaced = |target: &PathBuf| target.symlink_metadata().is_ok_and(|found| found.is_dir());
    let Some(target) = fs::read_link(run_dir.join(LINKED_FILE)).ok().filter(is_replaced) else {
        return Ok(());
    };
    let checkpoints = run_dir.join(CHECKPOINTS_DIR);
    // The workload meant to delete these files. A daemon may have died at any step here.
    match fs::remove_dir_all(&checkpoints) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => symlink(&checkpoints, &checkpoints)?,
    }
    Ok(renameat_with(CWD, &target, CWD, &checkpoints, RenameFlags::EXCHANGE)?)
}

/// Bind-mounts a workspace at its fixed path. Runs in the guard.
pub(super) fn attach_workspace(spec: &Spec, run_dir: &Path) -> io::Result<()> {
    match spec.cwd.is_none() && process::work_dir(spec, run_dir) == Path::new(WORKSPACE_PATH) {
        true => bind(&run_dir.join(WORK_DIR), WORKSPACE_PATH.as_ref(), run_dir),
        false => Ok(()),
    }
}

fn bind(source: &Path, target: &Path, work: &Path) -> io::Result<()> {
    let work = work.canonicalize()?;
    fs::create_dir_all(target)?;
    let target = target.canonicalize()?;
    if work.starts_with(&target) || source.canonicalize()?.starts_with(&target) {
        return Err(io::Error::other(
            "it contains the working directory or the node's data; name a subdirectory",
        ));
    }
    mount_over(source, &target)
}

fn mount_over(source: &Path, target: &Path) -> io::Result<()> {
    let recursively = |source: Option<&Path>, target: &Path, flags| {
        mount(source, target, None::<&str>, flags | MsFlags::MS_REC, None::<&str>)
    };
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| recursively(None, "/".as_ref(), MsFlags::MS_SLAVE))
        .and_then(|()| recursively(Some(source), target, MsFlags::MS_BIND))
        .map_err(|errno| {
            io::Error::other(format!(
                "this node cannot mount it ({errno}); write to $HOLDFAST_CHECKPOINT_DIR instead"
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_replaces_the_symlink_becomes_the_checkpoint_directory() {
        let run = tempfile::tempdir().unwrap();
        let at = |path: &str| run.path().join(path);
        for (directory, file) in [("checkpoints", "checkpoints/old"), ("work/out", "work/out/new")] {
            fs::create_dir_all(at(directory)).unwrap();
            fs::write(at(file), "").unwrap();
        }
        symlink(at("work/out"), at(LINKED_FILE)).unwrap();
        (0..2).for_each(|_| reclaim(run.path()).unwrap());
        fs::write(at("work/out/later"), "").unwrap();
        let found = ["old", "new", "later"].map(|name| at("checkpoints").join(name).exists());
        assert_eq!(found, [false, true, true]);
    }
}
