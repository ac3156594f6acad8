//! The supervisor's side of a workspace's `shutdown` command, a script that writes its request to a named pipe.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use holdfast_base::tree::Dir;
use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::unistd::{AccessFlags, access};

use super::lifecycle::Phase;
use super::setup::{LAYER_DIR, UPPER_DIR};
use super::spec::Spec;

/// The names of the script.
pub const COMMANDS: [&str; 4] = ["shutdown", "poweroff", "halt", "reboot"];
/// In a run's directory: a tree with [`COMMANDS`] in [`BIN`], which becomes the lowest layer of an image.
pub const TREE: &str = "public/power";
/// Precedes `/usr/sbin` in the `PATH` of login shells and of `sudo`, for root and for other users.
pub const BIN: &str = "usr/local/bin";
/// In a workspace's run directory. Each line is a delay in minutes, or `cancel`.
pub const PIPE: &str = "public/shutdown";
/// In a workspace's layer: the lease that was last shut down. Snapshots carry it, so a move during the grace period does not
/// undo the request.
const MARKER: &str = "holdfast/shut-down";
const HOST_DIRECTORIES: [&str; 6] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];

fn layer(run_dir: &Path) -> io::Result<Dir> {
    Dir::open(&run_dir.join(LAYER_DIR).join(UPPER_DIR), None)
}

fn lease(spec: &Spec) -> &str {
    spec.env.get("HOLDFAST_LEASE").unwrap_or(&spec.run)
}

/// The state of a run's `shutdown`.
#[derive(Debug, Default)]
pub(super) struct Shutdown {
    pipe: Option<File>,
    at_ms: Option<u64>,
    /// It has stopped the workload, which therefore counts as a success.
    pub(super) has_begun: bool,
}

impl Shutdown {
    pub(super) fn open(run_dir: &Path, spec: &Spec) -> io::Result<Self> {
        // Also for writing, so that the pipe does not end when a command closes it.
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
        let pipe = match options.open(run_dir.join(PIPE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        let marked = || io::read_to_string(layer(run_dir)?.read(MARKER.as_ref())?.take(libc::PIPE_BUF as u64));
        let is_repeated = pipe.is_some() && marked().is_ok_and(|marked| marked == lease(spec));
        Ok(Self {
            pipe,
            at_ms: is_repeated.then_some(0),
            has_begun: false,
        })
    }

    pub(super) fn begin(&mut self, run_dir: &Path, spec: &Spec) {
        self.has_begun = true;
        // The disk may be full; the stop matters more.
        let _ = layer(run_dir).and_then(|layer| layer.overwrite(MARKER.as_ref())?.write_all(lease(spec).as_bytes()));
    }

    pub(super) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.pipe.as_ref().map(AsFd::as_fd)
    }

    /// Reads new requests. Each replaces the one before.
    pub(super) fn read(&mut self, now_ms: u64) {
        let mut buffer = [0; libc::PIPE_BUF];
        let count = self.pipe.as_mut().and_then(|pipe| pipe.read(&mut buffer).ok());
        for line in String::from_utf8_lossy(&buffer[..count.unwrap_or(0)]).lines() {
            match line.parse::<u32>() {
                Ok(minutes) => self.at_ms = Some(now_ms + u64::from(minutes) * 60_000),
                Err(_) if line == "cancel" => self.at_ms = None,
                Err(_) => {}
            }
        }
    }

    /// When the stop begins. It waits for a thaw, because a frozen workload would get no grace period.
    pub(super) fn due_ms(&self, phase: Phase) -> Option<u64> {
        self.at_ms.filter(|_| phase == Phase::Running)
    }
}

/// For a run that sees the host's files: mounts the script over the host's own commands, which a login shell's `PATH` or
/// an absolute path would reach. Runs in the guard, which must have its own mount namespace.
pub(super) fn cover_host_commands(run_dir: &Path, is_container: bool) -> io::Result<()> {
    let scripts = match File::open(run_dir.join(TREE).join(BIN)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let path_of = |file: &File| format!("/proc/self/fd/{}", file.as_raw_fd());
    for name in COMMANDS {
        let script = run_dir.join(TREE).join(BIN).join(name);
        for directory in HOST_DIRECTORIES
            .map(Path::new)
            .into_iter()
            .filter(|path| !path.is_symlink())
        {
            // Cover the symlink, not its target, which is `systemctl` or `busybox`.
            let mut options = OpenOptions::new();
            let options = options.read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW);
            if let Ok(covered) = options.open(directory.join(name)) {
                let target = path_of(&covered);
                mount(Some(&script), &*target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            }
        }
    }
    // A login shell's `PATH` has no `sbin` except for root. The overlay is read-only, so it suits only a workload that
    // cannot write there anyway. Without it, the command is merely missing from such shells.
    let bin = Path::new("/").join(BIN);
    if is_container || access(&bin, AccessFlags::W_OK).is_err() {
        let layers = format!("lowerdir={}:{}", path_of(&scripts), bin.display());
        let _ = mount(
            Some("overlay"),
            &bin,
            Some("overlay"),
            MsFlags::MS_RDONLY,
            Some(&*layers),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_request_counts_and_waits_for_a_thaw() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut shutdown = Shutdown {
            pipe: Some(std::os::fd::OwnedFd::from(reader).into()),
            ..Shutdown::default()
        };
        for (lines, expected) in [
            ("5\n", Some(300_007)),
            ("soon\n-1\n", Some(300_007)),
            ("cancel\n", None),
            ("9\n0\n", Some(7)),
        ] {
            writer.write_all(lines.as_bytes()).unwrap();
            shutdown.read(7);
            assert_eq!(shutdown.due_ms(Phase::Running), expected, "{lines}");
        }
        assert_eq!(shutdown.due_ms(Phase::Frozen { since_boot_ms: 0 }), None);
    }
}
