//! Which of a run's files were restored or committed. Kept beside its checkpoint directory, so that it survives a daemon restart.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use holdfast_storage::disk::{Disk, DiskFile};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

pub(crate) const NAME: &str = "checkpoints.json";
/// Twice the largest listing.
pub(crate) const BYTES_MAX: u64 = 128 << 20;

/// Where a file's content came from.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub enum Origin {
    /// This attempt wrote it.
    Written,
    /// Restored on every rank from this rank's shard.
    Shared(u32),
    /// Restored on this rank only; others have different content at this path.
    Own,
}

/// The change stamp of each restored or committed file, by path.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) restored: BTreeMap<String, (u64, Origin)>,
    pub(crate) committed: BTreeMap<String, u64>,
    /// The sizes of those that were finished saves. A smaller version that is still open is an unfinished one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) finished: BTreeMap<String, u64>,
    /// A hash of the end of each of those. A longer version that still has it was appended to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tails: BTreeMap<String, u64>,
    /// Those that the job was still writing, appending to or updating in place.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) open: BTreeSet<String>,
    /// Superseded steps were omitted, because they did not fit on the disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_older: bool,
}

/// Reads up to `bytes` at `offset`; nothing on an error.
pub(crate) fn read_part(file: &dyn DiskFile, offset: u64, bytes: u64) -> Vec<u8> {
    let mut data = vec![0; bytes.min(file.size().unwrap_or(0)) as usize];
    let read = file.read_at(&mut data, offset).unwrap_or(0);
    data.truncate(read);
    data
}

impl Record {
    pub(crate) fn load(disk: &dyn Disk, run: &Path) -> Self {
        let text = disk.open_beneath(run, NAME).map(|file| read_part(&*file, 0, BYTES_MAX));
        text.ok()
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default()
    }

    pub(crate) fn save(&self, disk: &dyn Disk, run: &Path) -> Result<()> {
        let path = run.join(NAME);
        let text = serde_json::to_vec(self).map_err(Into::into);
        text.and_then(|text| disk.replace(&path, &text))
            .map_err(Error::at(&path))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_storage::disk::RealDisk;

    use super::*;

    /// `load` takes a record that it cannot decode for an empty one, so nothing else would notice a changed format.
    #[test]
    fn a_released_record_loads() {
        let run = tempfile::tempdir().unwrap();
        let text = r#"{"restored":{"a":[1,"Written"],"b":[2,{"Shared":3}],"c":[4,"Own"]},"committed":{"d":5}}"#;
        std::fs::write(run.path().join("checkpoints.json"), text).unwrap();
        assert_eq!(
            serde_json::to_string(&Record::load(&RealDisk, run.path())).unwrap(),
            text
        );
    }
}
