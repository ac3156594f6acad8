//! IMEX channels, which let CUDA share memory across the nodes of an NVLink domain. The operator creates their device nodes.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::cdi::Edits;

const DIRECTORY: &str = "/dev/nvidia-caps-imex-channels";
const DAEMON: &str = "nvidia-imex";

fn path_of(channel: u32) -> PathBuf {
    Path::new(DIRECTORY).join(format!("channel{channel}"))
}

/// Returns how many channels, from 0 up, a container could use. None works without NVIDIA's daemon.
pub(crate) fn count() -> u32 {
    let is_daemon = |process: fs::DirEntry| {
        fs::read_to_string(process.path().join("comm")).is_ok_and(|name| name.trim_end() == DAEMON)
    };
    if !fs::read_dir("/proc").into_iter().flatten().flatten().any(is_daemon) {
        return 0;
    }
    // The major number changes when the driver is reloaded.
    let drivers = fs::read_to_string("/proc/devices").unwrap_or_default();
    let major_of = |line: &str| line.trim().strip_suffix(" nvidia-caps-imex-channels")?.parse().ok();
    let major: Option<u32> = drivers.lines().find_map(major_of);
    let is_usable = |channel: &u32| {
        fs::metadata(path_of(*channel)).is_ok_and(|node| {
            node.file_type().is_char_device()
                && rustix::fs::minor(node.rdev()) == *channel
                && major.is_none_or(|major| major == rustix::fs::major(node.rdev()))
                // A sandbox gets the host's node, with its permissions.
                && node.mode() & 0o004 != 0
        })
    };
    (0..).take_while(is_usable).count() as u32
}

/// Makes `channel` the only one in a container. Every tenant would share one that a CDI spec grants.
pub(super) fn grant(edits: &mut Edits, channel: Option<u32>) -> io::Result<()> {
    edits.remove_below(DIRECTORY.as_ref());
    channel.map_or(Ok(()), |channel| edits.add_node(&path_of(channel)))
}
