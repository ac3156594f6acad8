//! The executor's write-ahead journal of spawned attempts and their exits.
//!
//! It makes spawning at-most-once: a journaled attempt is never spawned again, whatever happened to its processes. It
//! is separate from the replica's files, so it survives a snapshot install and covers leases that have left the state.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_proto::placement::Exit;
use holdfast_storage::disk::{Disk, DiskFile, Open};
use serde::{Deserialize, Serialize};

use crate::assignment::RunKey;

/// Length and checksum before each record.
const HEADER_BYTES: usize = 8;
/// Maximum record size. A greater length indicates corruption.
const RECORD_BYTES_MAX: usize = 64 << 10;
/// The file is compacted when it exceeds this size.
const COMPACT_BYTES: u64 = 1 << 20;
/// The journal's name in the executor's directory.
const FILE: &str = "journal";

/// A journal entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Entry {
    /// The run is about to be spawned.
    Spawning(RunKey),
    /// The run has ended, which the Raft log may not show yet.
    Ended(RunKey, Exit),
    /// The run was garbage-collected.
    Forgotten(RunKey),
}

/// The state of one run according to the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JournalState {
    /// The run was spawned, or was about to be.
    Spawned,
    /// The run has ended.
    Ended(Exit),
}

/// Why the journal is unusable. The executor must then stop, or it could spawn an attempt twice.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The file could not be read.
    #[error("cannot read executor journal {0}")]
    Read(PathBuf, #[source] io::Error),
    /// A record other than the last is corrupt.
    #[error("executor journal {0} is corrupt at byte {1}")]
    Damaged(PathBuf, usize),
    /// A write or fsync failed. This is fatal, because retrying an fsync is unsafe.
    #[error("cannot write executor journal {0}")]
    Write(PathBuf, #[source] io::Error),
    /// An earlier write failed.
    #[error("executor journal is unusable after an earlier failure")]
    Failed,
}

/// The open journal.
#[derive(Debug)]
pub struct Journal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: Arc<dyn DiskFile>,
    end: u64,
    runs: BTreeMap<RunKey, JournalState>,
    failed: bool,
}

impl Journal {
    /// Opens or creates the journal in a directory. A torn final record is dropped: its append was never acknowledged,
    /// so nothing depends on it.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, JournalError> {
        let path = dir.join(FILE);
        let failed = |error| JournalError::Read(path.clone(), error);
        disk.create_dir(dir).map_err(failed)?;
        let bytes = match disk.open(&path, Open::Read) {
            Ok(file) => read_all(file.as_ref()).map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(failed(error)),
        };
        let runs = replay(&path, &bytes)?;
        // Compacting on open drops a torn tail and garbage-collected runs.
        let (file, end) = rewrite(disk.as_ref(), dir, &runs)?;
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            file,
            end,
            runs,
            failed: false,
        })
    }

    /// The state of each journaled run.
    pub fn runs(&self) -> &BTreeMap<RunKey, JournalState> {
        &self.runs
    }

    /// Appends and fsyncs entries, skipping those that change nothing.
    pub fn append(&mut self, entries: &[Entry]) -> Result<(), JournalError> {
        if self.failed {
            return Err(JournalError::Failed);
        }
        let new: Vec<Entry> = entries
            .iter()
            .filter(|entry| apply_entry(&mut self.runs, entry))
            .cloned()
            .collect();
        if new.is_empty() {
            return Ok(());
        }
        self.write(&new)?;
        if self.end > COMPACT_BYTES {
            let rewritten = rewrite(self.disk.as_ref(), &self.dir, &self.runs);
            self.failed = rewritten.is_err();
            (self.file, self.end) = rewritten?;
        }
        Ok(())
    }

    /// Writes and syncs one record, or several if one would be too long to read back.
    fn write(&mut self, entries: &[Entry]) -> Result<(), JournalError> {
        let bytes = encode(entries);
        if bytes.len() > RECORD_BYTES_MAX && entries.len() > 1 {
            return entries
                .chunks(entries.len().div_ceil(2))
                .try_for_each(|half| self.write(half));
        }
        let written = self
            .file
            .write_at(&bytes, self.end)
            .and_then(|()| self.file.sync_data());
        if let Err(error) = written {
            self.failed = true;
            return Err(JournalError::Write(self.dir.join(FILE), error));
        }
        self.end += bytes.len() as u64;
        Ok(())
    }
}

/// Applies an entry. Returns whether it changed anything.
fn apply_entry(runs: &mut BTreeMap<RunKey, JournalState>, entry: &Entry) -> bool {
    match entry {
        // A late spawn entry must not overwrite an exit.
        Entry::Spawning(run) if runs.contains_key(run) => false,
        Entry::Spawning(run) => runs.insert(*run, JournalState::Spawned).is_none(),
        // The first exit wins, because it may already have been reported.
        Entry::Ended(run, _) if matches!(runs.get(run), Some(JournalState::Ended(_))) => false,
        Entry::Ended(run, exit) => {
            runs.insert(*run, JournalState::Ended(exit.clone()));
            true
        }
        Entry::Forgotten(run) => runs.remove(run).is_some(),
    }
}

/// Encodes entries as one checksummed record, so that they are written atomically.
fn encode(entries: &[Entry]) -> Vec<u8> {
    let record = serde_json::to_vec(entries).expect("ids and strings serialize to JSON");
    let length = u32::try_from(record.len()).expect("a batch of entries is smaller than 4 GiB");
    let mut bytes = length.to_le_bytes().to_vec();
    bytes.extend_from_slice(&crc32c::crc32c(&record).to_le_bytes());
    bytes.extend_from_slice(&record);
    bytes
}

fn replay(path: &Path, bytes: &[u8]) -> Result<BTreeMap<RunKey, JournalState>, JournalError> {
    let mut runs = BTreeMap::new();
    let mut at = 0;
    while at < bytes.len() {
        match decode(&bytes[at..]) {
            Some((entries, size)) => {
                for entry in &entries {
                    apply_entry(&mut runs, entry);
                }
                at += size;
            }
            // Each append is synced before the next, so only the last one can be torn.
            None if is_torn_tail(&bytes[at..]) => break,
            None => return Err(JournalError::Damaged(path.to_owned(), at)),
        }
    }
    Ok(runs)
}

fn decode(bytes: &[u8]) -> Option<(Vec<Entry>, usize)> {
    let header = bytes.get(..HEADER_BYTES)?;
    let word = |at: usize| {
        header[at..at + 4]
            .iter()
            .rev()
            .fold(0u32, |word, byte| word << 8 | u32::from(*byte))
    };
    let length = usize::try_from(word(0))
        .ok()
        .filter(|length| (1..=RECORD_BYTES_MAX).contains(length))?;
    let record = bytes.get(HEADER_BYTES..HEADER_BYTES + length)?;
    if crc32c::crc32c(record) != word(4) {
        return None;
    }
    Some((serde_json::from_slice(record).ok()?, HEADER_BYTES + length))
}

/// Whether no valid record follows, which distinguishes a torn write from corruption.
fn is_torn_tail(bytes: &[u8]) -> bool {
    (1..bytes.len()).all(|at| decode(&bytes[at..]).is_none())
}

/// Compacts the journal by atomically replacing it with one record per run.
fn rewrite(
    disk: &dyn Disk,
    dir: &Path,
    runs: &BTreeMap<RunKey, JournalState>,
) -> Result<(Arc<dyn DiskFile>, u64), JournalError> {
    let mut bytes = Vec::new();
    for (run, state) in runs {
        bytes.extend(encode(&[match state {
            JournalState::Spawned => Entry::Spawning(*run),
            JournalState::Ended(exit) => Entry::Ended(*run, exit.clone()),
        }]));
    }
    let write = || {
        disk.replace(&dir.join(FILE), &bytes)?;
        disk.open(&dir.join(FILE), Open::Write)
    };
    let file = write().map_err(|error| JournalError::Write(dir.join(FILE), error))?;
    if let Some(native) = file.native() {
        // A workload can fill the disk before it is killed, and recording its end must not stop the node. Where the space
        // cannot be reserved, appends allocate it.
        let size = COMPACT_BYTES + RECORD_BYTES_MAX as u64;
        let _ = rustix::fs::fallocate(native, rustix::fs::FallocateFlags::KEEP_SIZE, 0, size);
    }
    Ok((file, bytes.len() as u64))
}

fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    let mut filled = 0;
    while filled < size {
        match file.read_at(&mut bytes[filled..], filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

released_names!(journal);

#[cfg(test)]
mod tests;
