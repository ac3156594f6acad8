//! Gives a plain process the network that a container gets, and the host name and resolver that go with it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

use super::{enter_bundle, network};
use crate::priority::Demotion;
use crate::supervisor::process::try_in_child;
use crate::supervisor::setup::{NETWORK_FILE, ProcessNetwork, STAGE};

/// Moves the guard, which must have its own mount namespace, into a new network. Problems are written to the workload's `output`.
pub(in crate::supervisor) fn enter(config: &ProcessNetwork, run_dir: &Path, mut output: &File) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWUTS)?;
    // In a child, because it changes the umask and the current directory.
    try_in_child(|| {
        Demotion::default().into_helpers().apply();
        create(config, run_dir)
            .inspect_err(|error| drop(writeln!(output, "holdfast: cannot set up the network: {error}")))
    })?;
    let namespace = File::open(Path::new(STAGE).join(NETWORK_FILE))?;
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

fn create(config: &ProcessNetwork, run_dir: &Path) -> io::Result<()> {
    fs::write("/proc/sys/kernel/hostname", &config.hostname)?;
    enter_bundle(run_dir)?;
    // First, so that slirp4netns keeps the host's resolv.conf in its own mount namespace.
    network::enter(Some(&config.slirp), &config.extras)?;
    for (name, text) in &config.etc {
        fs::write(name, text)?;
        // Mount over the symlink, not its target: systemd-resolved replaces the target, which would detach the mount.
        let covered = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
            .open(Path::new("/etc").join(name))?;
        let target = format!("/proc/self/fd/{}", covered.as_raw_fd());
        mount(
            Some(name.as_str()),
            target.as_str(),
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?;
    }
    Ok(())
}
