//! Bootstraps a cluster with a backup as its initial state.
//!
//! The state is written as a snapshot in which this node is the only voter, at an index above every ID that the old
//! cluster can have issued. The old cluster's nodes, voters and private keys are not restored.

use std::sync::Arc;

use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
use holdfast_base::identity::IdentityError;
use holdfast_proto::id::{ClusterId, NodeId};
use holdfast_proto::node::NodeAddress;
use holdfast_proto::time::Timestamp;
use holdfast_storage::backup::Backup;
use holdfast_storage::disk::RealDisk;
use holdfast_storage::machine::State;
use holdfast_storage::snapshot::{SnapshotError, SnapshotStore};
use holdfast_storage::types::stored::Members;

use super::bootstrap::NodeSetup;
use super::{bootstrap, checkpoints, ids};
use crate::cli::daemon::DaemonError;
use crate::config::Config;

/// Sets up the first node of the restored cluster. `adopt` keeps the old cluster ID.
pub(super) fn create_cluster(config: &Config, backup: &Backup, adopt: bool) -> Result<NodeSetup, DaemonError> {
    let mut cluster = backup.header.cluster;
    if !adopt {
        cluster = ClusterId::default();
        OsEntropy.fill(&mut cluster.0);
    }
    let created = bootstrap::create_cluster_with(config, cluster, |directory, me, address| {
        // Attaching needs the newest cluster version.
        let state = match checkpoints::chunk_stores(directory).exists() && !config.node.hold_upgrade {
            true => backup.state.restored_with_disks(Timestamp(OsClock.wall_ms())),
            false => backup.state.restored(),
        };
        let path = directory.part("snapshots");
        write_snapshot(state, &path, me, address).map_err(|error| IdentityError::Prepare {
            path,
            source: Box::new(error),
        })
    });
    created.map_err(bootstrap::BootstrapError::into_daemon_error)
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
