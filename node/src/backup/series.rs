//! The backups of one cluster era at a destination; a restore starts a new era. No other file there is read or deleted.
//! All calls block.

use std::io;

use holdfast_proto::id::{ClusterId, Era};
use holdfast_storage::backup;
use holdfast_storage::machine::State;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::store::Store;

const TIME: &str = "%Y%m%dT%H%M%SZ";

/// A backup, as described by its file name. Ordered by log index, which clock skew cannot affect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupFile {
    index: u64,
    /// Whole seconds of cluster time, in milliseconds.
    pub(super) at_ms: u64,
}

pub(super) struct Series {
    store: Box<dyn Store>,
    prefix: String,
}

impl Series {
    pub(super) fn new(store: Box<dyn Store>, cluster: ClusterId, era: Era) -> Self {
        let prefix = format!("holdfast-{cluster}-era{era}-");
        Self { store, prefix }
    }

    pub(super) fn name(&self, file: BackupFile) -> String {
        let time = i64::try_from(file.at_ms)
            .ok()
            .and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let time = time.unwrap_or_default().strftime(TIME);
        format!("{}{time}-{}.backup", self.prefix, file.index)
    }

    fn parse(&self, name: &str) -> Option<BackupFile> {
        let (time, index) = name
            .strip_prefix(&self.prefix)?
            .strip_suffix(".backup")?
            .split_once('-')?;
        let time = DateTime::strptime(TIME, time).ok()?.to_zoned(TimeZone::UTC).ok()?;
        let file = BackupFile {
            index: index.parse().ok()?,
            at_ms: time.timestamp().as_millisecond().try_into().ok()?,
        };
        (self.name(file) == name).then_some(file)
    }

    /// Newest first.
    pub(super) fn list(&self) -> io::Result<Vec<BackupFile>> {
        let names = self.store.names().map_err(|error| failed("cannot list", &error))?;
        let mut all: Vec<BackupFile> = names.iter().filter_map(|name| self.parse(name)).collect();
        all.sort_unstable_by(|one, other| other.cmp(one));
        Ok(all)
    }

    /// Reads a backup back and decodes it as a restore would.
    pub(super) fn verify(&self, file: BackupFile) -> io::Result<()> {
        let name = self.name(file);
        let unusable = |error: &dyn std::error::Error| failed(format!("cannot verify {name}"), error);
        let bytes = self.store.read(&name).map_err(|error| unusable(&error))?;
        backup::read(&bytes).map(drop).map_err(|error| unusable(&error))
    }

    /// Writes and verifies a backup.
    pub(super) fn add(&self, state: &State, now_ms: u64) -> io::Result<BackupFile> {
        let file = BackupFile {
            index: state.applied.index,
            at_ms: now_ms / 1_000 * 1_000,
        };
        let name = self.name(file);
        let bytes = backup::encode(state, env!("CARGO_PKG_VERSION")).map_err(io::Error::other)?;
        let written = self.store.write(&name, &bytes);
        drop(bytes);
        written.map_err(|error| failed(format!("cannot write {name}"), &error))?;
        self.verify(file).inspect_err(|_| {
            // If the deletion fails, the next verification rejects the file again.
            let _ = self.store.delete(&name);
        })?;
        Ok(file)
    }

    /// Deletes the oldest backups before `verified`, leaving `keep` backups including `verified`.
    pub(super) fn prune(&self, verified: BackupFile, keep: usize) -> io::Result<()> {
        let older = self.list()?.into_iter().filter(|file| *file < verified);
        older.skip(keep - 1).try_for_each(|old| {
            let name = self.name(old);
            let deleted = self.store.delete(&name);
            deleted.map_err(|error| failed(format!("cannot delete {name}"), &error))
        })
    }
}

fn failed(operation: impl std::fmt::Display, error: &dyn std::error::Error) -> io::Error {
    io::Error::other(format!("{operation}: {}", holdfast_base::error::chain(error)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    /// Silently drops the last byte of what it stores while `lossy` is set.
    #[derive(Default)]
    struct Memory {
        files: RefCell<BTreeMap<String, Vec<u8>>>,
        lossy: bool,
    }

    impl Store for Memory {
        fn names(&self) -> io::Result<Vec<String>> {
            Ok(self.files.borrow().keys().cloned().collect())
        }

        fn read(&self, name: &str) -> io::Result<Vec<u8>> {
            Ok(self.files.borrow()[name].clone())
        }

        fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
            let stored = bytes[..bytes.len() - usize::from(self.lossy)].to_vec();
            self.files.borrow_mut().insert(name.to_owned(), stored);
            Ok(())
        }

        fn delete(&self, name: &str) -> io::Result<()> {
            self.files.borrow_mut().remove(name);
            Ok(())
        }
    }

    fn state(index: u64) -> State {
        let mut state = State::default();
        (state.cluster.id, state.applied.index) = (Some(CLUSTER), index);
        state
    }

    #[test]
    fn a_backup_that_reads_back_wrong_fails_and_is_removed() {
        let lossy = Memory {
            lossy: true,
            ..Memory::default()
        };
        let series = Series::new(Box::new(lossy), CLUSTER, Era(0));
        let error = series.add(&state(1), 0).unwrap_err().to_string();
        assert!(error.contains("the backup is incomplete"), "{error}");
        assert_eq!(series.list().unwrap(), []);
    }

    #[test]
    fn pruning_keeps_the_highest_indexes_and_every_foreign_file() {
        let series = Series::new(Box::<Memory>::default(), CLUSTER, Era(1));
        // The clock stepped back after the first.
        let files = [(8, 9_000), (9, 1_000), (10, 2_500)].map(|(index, ms)| series.add(&state(index), ms).unwrap());
        let oldest = series.name(files[0]);
        assert_eq!(oldest, format!("holdfast-{CLUSTER}-era1-19700101T000009Z-8.backup"));
        let foreign = [
            format!("{oldest}.keep"),
            oldest.replace("-8.", "-08."),
            oldest.replace("era1", "era0"),
            oldest.replace("era1", "era10"),
            oldest.replace("0707", "0808"),
        ];
        foreign.iter().for_each(|name| series.store.write(name, b"x").unwrap());
        series.prune(files[2], 2).unwrap();
        assert_eq!(series.list().unwrap(), [files[2], files[1]]);
        assert_eq!(series.store.names().unwrap().len(), 2 + foreign.len());
    }
}
