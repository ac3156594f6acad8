//! An ext4 file system on a loop image, for injecting power loss.
//!
//! `EXT4_IOC_SHUTDOWN` without a journal flush discards unsynced data, as a power cut would. Every write and fsync then
//! fails until the volume is remounted. Requires root, a loop device and `mkfs.ext4`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// An error in creating, shutting down or remounting a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// Only root can mount.
    #[error("only root can mount a loop image")]
    NotRoot,
    /// A program failed.
    #[error("`{program}` failed: {text}")]
    Failed {
        /// The program.
        program: String,
        /// Its stderr, or the reason it could not start.
        text: String,
    },
    /// A system call failed.
    #[error("cannot {what}")]
    Os {
        /// The operation.
        what: &'static str,
        /// The OS error.
        #[source]
        source: io::Error,
    },
}

/// A loop-mounted file system, unmounted and deleted on drop.
#[derive(Debug)]
pub struct Volume {
    scratch: TempDir,
    /// The current image, replaced by a copy after each power loss.
    image: PathBuf,
    mount_point: PathBuf,
    losses: u64,
}

impl Volume {
    /// Creates a sparse, empty volume of `bytes` and mounts it.
    ///
    /// # Errors
    /// [`VolumeError`], after removing the image.
    pub fn make(mount_point: &Path, bytes: u64) -> Result<Self, VolumeError> {
        if !rustix::process::geteuid().is_root() {
            return Err(VolumeError::NotRoot);
        }
        let scratch = tempfile::Builder::new().prefix("holdfast-volume-").tempdir();
        let scratch = scratch.map_err(os("create the image directory"))?;
        fs::create_dir_all(mount_point).map_err(os("create the mount point"))?;
        let image = scratch.path().join("image-0");
        File::create(&image)
            .and_then(|image| image.set_len(bytes))
            .map_err(os("create the image"))?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image))?;
        let volume = Self {
            scratch,
            image,
            mount_point: mount_point.to_owned(),
            losses: 0,
        };
        volume.mount()?;
        Ok(volume)
    }

    /// The mount point.
    #[must_use]
    pub fn at(&self) -> &Path {
        &self.mount_point
    }

    /// Cuts the power: unsynced writes never reach the image.
    ///
    /// # Errors
    /// [`VolumeError`] when the shutdown ioctl fails.
    pub fn lose_power(&self) -> Result<(), VolumeError> {
        const SHUTDOWN: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(b'X', 125);
        /// The journal is not flushed either.
        const NO_LOG_FLUSH: u32 = 2;
        let root = File::open(&self.mount_point).map_err(os("open a file system"))?;
        // SAFETY: the call reads one u32, as its opcode says.
        let shut = unsafe { rustix::ioctl::ioctl(&root, rustix::ioctl::Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) };
        shut.map_err(|error| os("shut a file system down (EXT4_IOC_SHUTDOWN)")(error.into()))
    }

    /// Restores power by mounting a copy of the image. Another mount namespace may still hold the old mount, in which
    /// case mounting the same image would return the file system that was shut down.
    ///
    /// # Errors
    /// [`VolumeError`] when it cannot be mounted again.
    pub fn power_on(&mut self) -> Result<(), VolumeError> {
        self.unmount()?;
        self.losses += 1;
        let next = self.scratch.path().join(format!("image-{}", self.losses));
        // `cp` may mistake data that has not been written back yet for a hole.
        let image = File::open(&self.image).and_then(|image| image.sync_all());
        image.map_err(os("sync an image"))?;
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&next))?;
        fs::remove_file(&self.image).map_err(os("remove an image"))?;
        self.image = next;
        self.mount()
    }

    fn mount(&self) -> Result<(), VolumeError> {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(&self.image)
            .arg(&self.mount_point))
    }

    fn unmount(&self) -> Result<(), VolumeError> {
        run(Command::new("umount").arg("-l").arg(&self.mount_point))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // It may not be mounted any more.
        let _ = self.unmount();
    }
}

fn run(command: &mut Command) -> Result<(), VolumeError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let failed = |text: String| VolumeError::Failed {
        program: program.clone(),
        text,
    };
    let output = command.output().map_err(|error| failed(error.to_string()))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

fn os(what: &'static str) -> impl FnOnce(io::Error) -> VolumeError {
    move |source| VolumeError::Os { what, source }
}
