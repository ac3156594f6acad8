//! Records which files a workload has open for writing when it is frozen or asked to stop.
//!
//! Killing a process closes its files. Without this record, a daemon that was not watching cannot distinguish a
//! finished save from an interrupted one, and must leave it out of the final checkpoint.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use super::process::output_of_child;
use super::record::{self, CHECKPOINTS_DIR};

const FILE: &str = "open-files.json";
/// A workload with very many descriptors or mappings must not delay its supervisor for longer. It gets no record.
/// Together with a freeze, this must fit in the daemon's response timeout.
const SCAN_MS_MAX: u16 = 250;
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
    // Reading a process's mappings blocks while it holds its memory lock, as in a hung GPU driver.
    let json = output_of_child(SCAN_MS_MAX, |pipe| {
        Ok(serde_json::to_writer(io::BufWriter::new(pipe), &scan(pids)?)?)
    })?;
    // A scan that failed or was killed leaves incomplete JSON.
    let names: BTreeSet<String> = serde_json::from_slice(&json)?;
    record::write_atomic(run, FILE, &names)
}

/// Returns the names of the files that these processes can write through a descriptor or a mapping.
fn scan(pids: impl IntoIterator<Item = i32>) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for pid in pids {
        for descriptor in unless_gone(fs::read_dir(format!("/proc/{pid}/fd")))?
            .into_iter()
            .flatten()
        {
            names.extend(unless_gone(descriptor.and_then(|link| written_name(&link)))?.flatten());
        }
        // Mappings come second, so that a file that is mapped and closed meanwhile is in one of the two lists.
        let maps = unless_gone(fs::read(format!("/proc/{pid}/maps")))?.unwrap_or_default();
        names.extend(String::from_utf8_lossy(&maps).split('\n').filter_map(mapped_name));
    }
    Ok(names)
}

/// Returns the file name in a line of `/proc/PID/maps`, if the mapping is shared and writable.
fn mapped_name(line: &str) -> Option<String> {
    let [_, b'w', _, b's'] = line.split(' ').nth(1)?.as_bytes() else {
        return None;
    };
    // The kernel escapes only newlines.
    Some(line.rsplit_once('/')?.1.replace("\\012", "\n"))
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
        Err(error) if matches!(error.raw_os_error(), Some(nix::libc::ENOENT | nix::libc::ESRCH)) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_writable_mappings_of_files_count() {
        for (mode, path, name) in [
            ("rw-s", "/out/step 3/a b.bin", Some("a b.bin")),
            ("rwxs", "/out/two\\012lines", Some("two\nlines")),
            ("r--s", "/out/weights", None),
            ("rw-p", "/out/weights", None),
            ("rw-s", "", None),
        ] {
            let line = format!("7f0000000000-7f0000001000 {mode} 00000000 fe:00 1234      {path}");
            assert_eq!(mapped_name(&line).as_deref(), name, "{line}");
        }
    }
}
