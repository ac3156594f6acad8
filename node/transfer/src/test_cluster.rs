//! Checkpoint stores on an in-memory network, for tests.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_base::env::OsClock;
use holdfast_net::Class;
use holdfast_net::memory::Network;
use holdfast_proto::id::{Attempt, Epoch, Era, Fence, FencingToken, LeaseId, NodeId};
use holdfast_storage::disk::PrivateDisk;

use crate::manifest::{MANIFEST_NAME, Manifest, ManifestFile, digest_of, step_name};
use crate::receive::{Access, Permission, Receiver};
use crate::replicator::Replicator;
use crate::store::Store;
use crate::wire::CheckpointName;

pub(crate) const LEASE: LeaseId = LeaseId { cell: 0, index: 12 };

pub(crate) fn fence(index: u64) -> Fence {
    Fence {
        token: FencingToken { era: Era(0), index },
        epoch: Epoch(1),
        attempt: Attempt(1),
    }
}

pub(crate) fn name(step: u64) -> CheckpointName {
    CheckpointName {
        lease: LEASE,
        fence: fence(42),
        rank: 0,
        step,
    }
}

struct AllowAll;

impl Access for AllowAll {
    fn may_push(&self, _: NodeId, _: LeaseId, _: Fence) -> Permission {
        Permission::Granted
    }

    fn may_read(&self, _: NodeId, _: LeaseId) -> Permission {
        Permission::Granted
    }
}

/// A few nodes with a store each.
pub(crate) struct Cluster {
    pub(crate) root: tempfile::TempDir,
    pub(crate) network: Network,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        Self {
            root: tempfile::tempdir().unwrap(),
            network: Network::only(Class::Transfer),
        }
    }

    /// Adds a node that serves its store, and returns its replicator.
    pub(crate) fn node(&self, id: u64) -> Replicator {
        let own = NodeId(id);
        let store = Arc::new(Store::open(Arc::new(PrivateDisk), self.root.path().join(format!("store-{id}"))).unwrap());
        let receiver = Arc::new(<Receiver>::new(store.clone(), Arc::new(AllowAll)));
        self.network.add_service(own, Class::Transfer, receiver);
        Replicator::new(own, store, self.network.transport(own), Arc::new(OsClock), u64::MAX)
    }

    pub(crate) fn kill(&self, id: u64) {
        self.network.remove(NodeId(id));
    }

    /// The workload's checkpoint directory.
    pub(crate) fn workload_dir(&self) -> PathBuf {
        self.root.path().join("work")
    }

    /// Writes a checkpoint as a workload does: to a temporary directory, which is then renamed.
    pub(crate) fn checkpoint(&self, step: u64, files: &[(&str, Vec<u8>)]) -> PathBuf {
        self.corrupt_checkpoint(step, files, |_| {})
    }

    /// Like `checkpoint`, but lets the caller corrupt the directory before the rename.
    pub(crate) fn corrupt_checkpoint(&self, step: u64, files: &[(&str, Vec<u8>)], corrupt: impl Fn(&Path)) -> PathBuf {
        let temporary = self.workload_dir().join(format!("{}.tmp", step_name(step)));
        write(&temporary, step, files);
        corrupt(&temporary);
        let directory = self.workload_dir().join(step_name(step));
        fs::rename(temporary, &directory).unwrap();
        directory
    }
}

fn write(directory: &Path, step: u64, files: &[(&str, Vec<u8>)]) {
    fs::create_dir_all(directory).unwrap();
    let mut manifest = Manifest {
        step,
        files: Vec::new(),
    };
    for (name, content) in files {
        fs::write(directory.join(name), content).unwrap();
        let blake3 = digest_of(content);
        manifest.files.push(ManifestFile {
            name: (*name).into(),
            bytes: content.len() as u64,
            blake3,
        });
    }
    fs::write(directory.join(MANIFEST_NAME), manifest.to_bytes()).unwrap();
}
