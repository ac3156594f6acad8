//! The unified memory module and the device nodes, which CUDA needs and an open NVML does not.
//!
//! The first CUDA process loads the module on demand, unless it is in a container.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use holdfast_base::tool::Tool;
use rustix::fs::{CWD, FileType, Mode, major, makedev, mknodat};

const CONTROL: &str = "/dev/nvidiactl";
const DEVICE: &str = "/dev/nvidia-uvm";
const RETRY: Duration = Duration::from_secs(5);
/// How long discovery waits for the first attempt: well within its own deadline.
const FIRST_ATTEMPT: Duration = Duration::from_secs(2);

/// Whether CUDA can use the module; `None` where the driver has no device nodes, as under WSL.
pub(super) fn state() -> Option<Result<(), String>> {
    Path::new(CONTROL).exists().then(|| {
        let node = fs::metadata(DEVICE).ok().map(|node| major(node.rdev()));
        check_major(node, &fs::read_to_string("/proc/devices").unwrap_or_default())
    })
}

/// Why a new process cannot open the GPU with this minor number, where the driver has device nodes.
pub(super) fn gpu_node_problem(minor: u32) -> Option<String> {
    let (major, path) = (major(fs::metadata(CONTROL).ok()?.rdev()), format!("/dev/nvidia{minor}"));
    match fs::metadata(&path) {
        Ok(node) if node.rdev() == makedev(major, minor) => None,
        Ok(_) => Some(format!("{path} is not device {major}:{minor}")),
        Err(_) => Some(format!("{path} is missing")),
    }
}

/// Compares the device node's major number with `/proc/devices`, if that shows the driver at all.
fn check_major(node: Option<u32>, devices: &str) -> Result<(), String> {
    match (node, registered_major(devices)) {
        (_, None) if devices.contains("nvidia") => Err("the nvidia-uvm module is not loaded".to_owned()),
        (None, _) => Err(format!("{DEVICE} is missing")),
        (Some(node), Some(module)) if node != module => {
            Err(format!("{DEVICE} has major number {node} instead of {module}"))
        }
        _ => Ok(()),
    }
}

fn registered_major(devices: &str) -> Option<u32> {
    devices
        .lines()
        .find_map(|line| line.trim().strip_suffix(" nvidia-uvm")?.parse().ok())
}

/// Starts a thread that loads the module whenever it is unusable, and waits for its first attempt.
pub(super) fn keep_loaded() {
    let (attempted, first) = mpsc::channel();
    thread::spawn(move || {
        loop {
            if matches!(state(), Some(Err(_))) {
                // A failure shows in `state`.
                let _ = load();
            }
            let _ = attempted.send(());
            thread::sleep(RETRY);
        }
    });
    let _ = first.recv_timeout(FIRST_ATTEMPT);
}

fn load() -> io::Result<()> {
    let run = |tool: Tool, arguments: &[&str]| tool.command().args(arguments).stdin(Stdio::null()).output();
    if run(Tool::NvidiaModprobe, &["-u", "-c=0"]).is_ok() || !fs::read_to_string("/proc/devices")?.contains("nvidia") {
        return Ok(());
    }
    // Some distributions do not install that helper. Root does not need it.
    run(Tool::Modprobe, &["nvidia-uvm"])?;
    let major = registered_major(&fs::read_to_string("/proc/devices")?).ok_or(io::ErrorKind::NotFound)?;
    for (minor, path) in [(0, DEVICE), (1, "/dev/nvidia-uvm-tools")] {
        if !fs::metadata(path).is_ok_and(|node| node.rdev() == makedev(major, minor)) {
            let _ = fs::remove_file(path);
            mknodat(
                CWD,
                path,
                FileType::CharacterDevice,
                Mode::empty(),
                makedev(major, minor),
            )?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_device_node_must_belong_to_the_loaded_module() {
        let loaded = "195 nvidiactl\n509 nvidia-uvm\n";
        for (node, devices, problem) in [
            (Some(509), loaded, None),
            (Some(510), "  1 mem\n", None),
            (None, loaded, Some("/dev/nvidia-uvm is missing")),
            (
                Some(510),
                loaded,
                Some("/dev/nvidia-uvm has major number 510 instead of 509"),
            ),
            (
                Some(509),
                "195 nvidiactl\n",
                Some("the nvidia-uvm module is not loaded"),
            ),
        ] {
            assert_eq!(check_major(node, devices).err().as_deref(), problem);
        }
    }
}
