//! Starts a workload through runc, in a child of the guard.
//!
//! runc detaches, so the workload becomes the guard's child in the guard's PID namespace and the lease's cgroup. Signals, freezing
//! and the deadline then work as for a plain process. All mounts are in the guard's mount namespace, and vanish with it.

mod driver_files;
mod etc;
mod mounts;
mod network;
pub(super) mod process_network;

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, umask};
use nix::unistd::Pid;
use serde_json::json;

use self::driver_files::Baseline;
use super::setup::{
    BUNDLE_DIR, CONTAINER_NAME, Container, HOOK_FAILED_FILE, LAYER_DIR, NOT_STARTED_FILE, NOTICE_FILE, STAGE, UPPER_DIR,
};
use super::spec::Spec;
use crate::cgroup::Group;
use crate::image_setup::ImageSetup;

/// In the bundle, once the container runs.
pub(crate) const PID_FILE: &str = "pid";
/// Becomes [`PID_FILE`] once a container that was created separately has started.
const CREATED_FILE: &str = "created";
const LOG_FILE: &str = "runc.log";
/// Exists if the workload's files left no room for the container.
const FULL_FILE: &str = "full";

/// Prepares the bundle and runs runc, with whose status this process exits. Returns only on failure.
pub(super) fn launch(container: &Container, spec: &Spec, run_dir: &Path, group: &Group) -> io::Error {
    let runc = |arguments: &[&str]| {
        let mut runc = Command::new(&container.runc);
        runc.args(["--root", "state", "--log", LOG_FILE]).args(arguments);
        runc.arg(CONTAINER_NAME).env_clear();
        runc
    };
    let launched = prepare(container, spec, run_dir, group).and_then(|baseline| {
        let Some(baseline) = baseline else {
            return Err(step("run runc")(
                runc(&["run", "--detach", "--pid-file", PID_FILE]).exec(),
            ));
        };
        // Between the two steps, the hooks have run and the workload has not.
        let created = runc(&["create", "--pid-file", CREATED_FILE]).status();
        baseline
            .record()
            .map_err(step("record the driver's files"))
            .unwrap_or_else(warn);
        if created.map_err(step("run runc"))?.success() && runc(&["start"]).status()?.success() {
            return fs::rename(CREATED_FILE, PID_FILE).map(|()| 0);
        }
        Ok(1)
    });
    let error = match launched {
        Ok(code) => std::process::exit(code),
        Err(error) => error,
    };
    if error.kind() == io::ErrorKind::QuotaExceeded {
        // Without this marker, the failure counts against the node.
        let _ = fs::write(FULL_FILE, "");
    }
    error
}

fn step(what: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot {what}: {error}"))
}

/// Reports a step that a workspace's own files can fail. It still starts, because only then can they be repaired.
fn warn(error: io::Error) {
    eprintln!("holdfast: {error}");
}

/// Returns the layer's baseline, if the driver's files are to be recorded.
fn prepare(container: &Container, spec: &Spec, run_dir: &Path, group: &Group) -> io::Result<Option<Baseline>> {
    let (extras, mut config) = (container.extras()?, container.config.clone());
    enter_bundle(run_dir).map_err(step("mount the bundle"))?;
    mounts::host(&extras).map_err(step("mount"))?;
    network::enter(container.slirp.as_deref(), &extras).map_err(step("set up the network"))?;
    let (image, upper) = (ImageSetup::of(&config)?, run_dir.join(LAYER_DIR).join(UPPER_DIR));
    let root = extras.ids.map(|ids| ids.root);
    if image.has_saved_layer {
        let reverted = driver_files::revert(&upper, root);
        reverted
            .map_err(step("remove an earlier driver's files"))
            .unwrap_or_else(warn);
    }
    mounts::root(container.image.as_deref(), run_dir, &extras, &image.overlays).map_err(step("mount the image"))?;
    if let Some((home, uid)) = image.home.as_ref().zip(config["process"]["user"]["uid"].as_u64()) {
        let edited = etc::set_home(uid as u32, home).and_then(|has_moved| {
            // A workspace's keys were copied, and its layer would keep the file.
            if has_moved && uid == 0 && !image.has_saved_layer {
                etc::keep_roots_ssh_directory(root)?;
            }
            etc::link_mtab(root)
        });
        edited.map_err(step("edit /etc")).unwrap_or_else(warn);
    }
    if let Some(ids) = extras.ids {
        mounts::stage(&mut config, run_dir, ids).map_err(step("mount"))?;
    }
    share_streams()?;
    config["process"]["args"] = json!(spec.argv);
    config["process"]["env"] = spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let path = group.oci_path(&spec.group_root, &spec.run);
    config["linux"]["cgroupsPath"] = json!(path.ok_or_else(|| io::Error::other("the lease has no cgroup"))?);
    fs::write("config.json", config.to_string())?;
    image.records_driver_files.then(|| Baseline::read(&upper)).transpose()
}

/// Lets every container user reopen the standard streams, such as `/dev/stdout`, whose pipes the host owns.
pub(crate) fn share_streams() -> io::Result<()> {
    for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        if SFlag::from_bits_truncate(fstat(stream)?.st_mode) & SFlag::S_IFMT == SFlag::S_IFIFO {
            fchmod(stream, Mode::from_bits_truncate(0o666))?;
        }
    }
    Ok(())
}

/// Once runc has exited: the workload's pid, or the error number that describes why it did not start.
///
/// An image can make any of runc's steps fail, and runc then logs why. `ENOENT`, `ENOEXEC` and `EACCES` attribute the
/// failure to the tenant. Any other number attributes it to the node.
pub(super) fn outcome(run_dir: &Path) -> Result<Pid, i32> {
    let bundle = run_dir.join(BUNDLE_DIR);
    let read = |name| fs::read_to_string(bundle.join(name)).unwrap_or_default();
    if let Ok(pid) = read(PID_FILE).trim().parse() {
        return Ok(Pid::from_raw(pid));
    }
    // The daemon has killed it for exceeding a limit.
    if run_dir.join(NOTICE_FILE).exists() {
        return Err(libc::EACCES);
    }
    // Without the file, the daemon accepts the exit code. It takes an inode and a block, so it also detects a full disk,
    // which may have room again when the daemon runs its test container. An image could forge ENOSPC in runc's log.
    let is_disk_full =
        fs::write(run_dir.join(NOT_STARTED_FILE), "\n").is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
    Err(match read(LOG_FILE) {
        log if is_missing(&log) => libc::ENOENT,
        _ if is_disk_full => libc::ENOSPC,
        log if exec_error(&log).is_some_and(|line| line.contains("permission denied")) => libc::ENOEXEC,
        log if log.is_empty() && !bundle.join(FULL_FILE).exists() => libc::EIO,
        log if !is_about_hook(&log) => libc::EACCES,
        _ => {
            drop(fs::write(run_dir.join(HOOK_FAILED_FILE), ""));
            libc::EACCES
        }
    })
}

/// Whether runc's log reports a failed hook. It quotes the hook's output, where "not found" does not refer to the
/// workload's program.
fn is_about_hook(log: &str) -> bool {
    log.contains(" hook #")
}

/// Whether runc's log says that the program does not exist.
pub(crate) fn is_missing(log: &str) -> bool {
    exec_error(log).is_some_and(|line| line.contains("not found") || line.contains("no such file"))
}

/// Returns the line of runc's log about the program. Other lines may warn of missing files, such as cgroups.
fn exec_error(log: &str) -> Option<&str> {
    log.lines()
        .find(|line| line.contains("exec: "))
        .filter(|_| !is_about_hook(log))
}

/// Mounts the bundle in the run's directory, and at [`STAGE`], which becomes the current directory.
fn enter_bundle(run_dir: &Path) -> io::Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    let (bundle, options) = (run_dir.join(BUNDLE_DIR), Some("mode=755,size=64m"));
    fs::create_dir(&bundle).and_then(|()| fs::create_dir_all(STAGE))?;
    mount(Some("tmpfs"), STAGE, Some("tmpfs"), MsFlags::MS_NOSUID, options)?;
    mount(Some(STAGE), &bundle, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    std::env::set_current_dir(STAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runc_failure_is_the_nodes_only_if_the_disk_is_full() {
        for (log, is_full, expected) in [
            ("mkdir /data: no space left on device", true, libc::ENOSPC),
            ("mkdir /data: no space left on device", false, libc::EACCES),
            ("exec: pyhton: not found", true, libc::ENOENT),
            (
                "cgroup: no such file\nexec: ./a: permission denied",
                false,
                libc::ENOEXEC,
            ),
            ("cgroup: no such file\nexec: ./a: is a directory", false, libc::EACCES),
        ] {
            let run = tempfile::tempdir().unwrap();
            let bundle = run.path().join(BUNDLE_DIR);
            fs::create_dir(&bundle).unwrap();
            fs::write(bundle.join(LOG_FILE), log).unwrap();
            if is_full {
                std::os::unix::fs::symlink("/dev/full", run.path().join(NOT_STARTED_FILE)).unwrap();
            }
            assert_eq!(outcome(run.path()), Err(expected), "{log}");
        }
    }
}
