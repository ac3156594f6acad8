//! Tells the operator what to do about a damaged replica. That depends on whether another node has the log, which the
//! replica itself can no longer say.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::identity::data_dir::write_durably;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeRole;
use holdfast_storage::journal::UNTRUSTED;
use holdfast_storage::source::ReadState;

use crate::cli::daemon::DaemonError;

/// Exists while another node is a replica.
const MARKER_FILE: &str = "other-replicas";
const INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the marker in the data directory current.
pub(super) async fn follow(read_state: ReadState, me: NodeId, data: PathBuf) {
    let (marker, mut recorded) = (data.join(MARKER_FILE), None);
    loop {
        let state = read_state();
        let mut nodes = state.present_nodes().map(|node| &node.spec);
        let has_others = nodes.any(|spec| spec.node != me && spec.role == NodeRole::Replica);
        if recorded.replace(has_others) != Some(has_others) {
            let marker = marker.clone();
            // Without the marker, the advice is the cautious one.
            tokio::task::spawn_blocking(move || match has_others {
                true => write_durably(&marker, b"", 0o600),
                false => std::fs::remove_file(marker),
            });
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

pub(super) fn advise(mut error: DaemonError, data: &Path) -> DaemonError {
    if error.reason.contains(UNTRUSTED) {
        error.reason += match data.join(MARKER_FILE).exists() {
            true => {
                ". Other nodes have the log: move the data directory aside, run `holdfast node delete` for this node, \
                 and join the machine as a new node"
            }
            false => {
                ". No other node is known to have the log, so keep the data directory: restore a backup with \
                 `holdfast cluster restore`, and attach this disk to get its files back (see recovery.md)"
            }
        };
    }
    error
}
