//! Bootstraps a cluster with a backup as its initial state.
//!
//! The state is written as a snapshot in which this node is the only voter, at an index above every ID that the old
//! cluster can have issued. The old cluster's nodes, voters and private keys are not restored.

use std::sync::Arc;

use holdfast_base::env::{Entropy, OsEntropy};
use holdfast_base::identity::IdentityError;
use holdfast_proto::id::{ClusterId, NodeId};
use holdfast_proto::node::NodeAddress;
use holdfast_storage::backup::Backup;
use holdfast_storage::disk::RealDisk;
use holdfast_storage::machine::State;
use holdfast_storage::snapshot::{SnapshotError, SnapshotStore};
use holdfast_storage::types::stored::Members;

use super::bootstrap::NodeSetup;
use super::{bootstrap, checkpoints, disks, ids};
use crate::cli::daemon::DaemonError;
use crate::config::Config;

/// Sets up the first node of the restored cluster. `adopt` keeps the old cluster ID.
pub(super) fn create_cluster(config: &Config, backup: &Backup, adopt: bool) -> Result<NodeSetup, DaemonError> {
    let mut cluster = backup.header.cluster;
    if !adopt {
        cluster = ClusterId::default();
        OsEntropy.fill(&mut cluster.0);
    }
    let state = backup.state.restored();
    let created = bootstrap::create_cluster_with(config, cluster, |directory, me, address| {
        let path = directory.part("snapshots");
        write_snapshot(state, &path, me, address).map_err(|error| IdentityError::Prepare {
            path,
            source: Box::new(error),
        })
    });
    let mut setup = created.map_err(bootstrap::BootstrapError::into_daemon_error)?;
    let has_disk = checkpoints::chunk_stores(&setup.data_dir).exists();
    setup.awaited_nodes = has_disk.then(|| disks::count_nodes(&backup.state));
    Ok(setup)
}

/// Writes the state as the snapshot that the node starts from.
fn write_snapshot(
    state: State,
    directory: &std::path::Path,
    me: NodeId,
    address: &NodeAddress,
) -> Result<(), SnapshotError> {
    let members = Members {
        voters: vec![vec![me.0]],
        peers: vec![(me.0, address.to_string())],
    };
    let snapshots = SnapshotStore::open(Arc::new(RealDisk), directory)?;
    ids::restart_log(&snapshots, state, (0, me.0), members)
}
