//! Records which files a workload has open for writing when it is frozen or asked to stop.
//!
//! Killing a process closes its files. Without this record, a daemon that was not watching cannot distinguish a
//! finished save from an interrupted one, and must leave it out of the final checkpoint.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use super::clock;
use super::record::{self, CHECKPOINTS_DIR};

const FILE: &str = "open-files.json";
/// A workload with very many descriptors must not delay its supervisor for longer. It gets no record.
const SCAN_MS_MAX: u64 = 250;
/// A file that was written later may have been opened during the scan, or belong to a save that was still in progress.
const IDLE_MIN: Duration = Duration::from_secs(1);

/// The files that were open for writing at one moment.
#[derive(Debug)]
pub struct OpenFiles {
    /// File names only, because the workload's mount namespace has other paths.
    names: BTreeSet<String>,
    /// The record's modification time, which comes from the same clock as those of the workload's files.
    at: SystemTime,
}

impl OpenFiles {
    /// Reads the record in a run's directory, if there is one.
    #[must_use]
    pub fn load(run: &Path) -> Option<Self> {
        let at = fs::metadata(run.join(FILE)).ok()?.modified().ok()?;
        let names = record::read(run, FILE).ok()??;
        Some(Self { names, at })
    }

    /// Whether a file with this modification time was closed at that moment, and has not been written since.
    #[must_use]
    pub fn was_closed(&self, name: &str, modified_ns: u64) -> bool {
        !self.names.contains(name) && UNIX_EPOCH + Duration::from_nanos(modified_ns) + IDLE_MIN <= self.at
    }
}

/// Writes the record, unless the run has saved nothing.
pub(super) fn save(run: &Path, pids: impl IntoIterator<Item = i32>) -> io::Result<()> {
    if fs::read_dir(run.join(CHECKPOINTS_DIR))?.next().is_none() {
        return Ok(());
    }
    let (deadline_ms, mut names) = (clock::boot_ms() + SCAN_MS_MAX, BTreeSet::new());
    for pid in pids {
        for descriptor in unless_gone(fs::read_dir(format!("/proc/{pid}/fd")))?
            .into_iter()
            .flatten()
        {
            names.extend(unless_gone(descriptor.and_then(|link| written_name(&link)))?.flatten());
            if clock::boot_ms() > deadline_ms {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }
    record::write_atomic(run, FILE, &names)
}

/// Returns the file name of a writable descriptor. The link is not followed, because its file system may hang.
fn written_name(link: &fs::DirEntry) -> io::Result<Option<String>> {
    // The link's permissions are the descriptor's access mode.
    if link.metadata()?.mode() & 0o200 == 0 {
        return Ok(None);
    }
    let target = fs::read_link(link.path())?;
    let name = target.file_name().filter(|_| target.is_absolute());
    Ok(name.map(|name| name.to_string_lossy().into_owned()))
}

/// Processes exit and close files during the scan.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
