//! One machine's working copies of volumes, as a model: a directory's content is one version number.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::{LeaseId, NodeId};

use super::judge::Judge;
use crate::check::volumes::Access;

pub(super) struct Directory {
    pub(super) version: u64,
    /// The version that survives a power loss; `None` until the first snapshot is captured.
    pub(super) durable: Option<u64>,
}

#[derive(Default)]
pub(super) struct Files {
    pub(super) directories: BTreeMap<LeaseId, Directory>,
    /// The volumes that each prepared run writes.
    pub(super) mounts: BTreeMap<RunKey, Vec<LeaseId>>,
    writes: u64,
}

pub(super) struct WorkingCopies {
    node: NodeId,
    judge: Judge,
    files: Mutex<Files>,
}

impl WorkingCopies {
    pub(super) fn new(node: NodeId, judge: Judge) -> Self {
        let files = Mutex::default();
        Self { node, judge, files }
    }

    pub(super) fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn report(&self, volume: LeaseId, access: Access) {
        let node = self.node;
        tracing::debug!(%node, volume = volume.index, ?access, "volume accessed");
        self.judge.accessed(node, volume, access);
    }

    pub(super) fn open(&self, run: RunKey) {
        let files = self.files();
        for id in files.mounts.get(&run).into_iter().flatten() {
            let found = files.directories.get(id).map(|directory| directory.version);
            self.report(*id, Access::Opened(run, found));
        }
    }

    pub(super) fn write(&self, run: RunKey) {
        let files = &mut *self.files();
        for id in files.mounts.get(&run).into_iter().flatten() {
            files.writes += 1;
            // Unique across nodes.
            let version = self.node.0 * 1_000_000 + files.writes;
            files
                .directories
                .entry(*id)
                .and_modify(|directory| directory.version = version);
            self.report(*id, Access::Wrote(run, version));
        }
    }

    pub(super) fn lose_power(&self) {
        self.files().directories.retain(|id, directory| {
            self.report(*id, Access::Crashed(directory.durable));
            directory.version = directory.durable.unwrap_or_default();
            directory.durable.is_some()
        });
    }
}
