//! Tells the operator what to do about a damaged replica. That depends on whether another node has the log, which the
//! replica itself can no longer say.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::identity::IdentityError;
use holdfast_base::identity::data_dir::write_durably;
use holdfast_consensus::start::StartError;
use holdfast_proto::frame::FrameError;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeRole;
use holdfast_storage::journal::UNTRUSTED;
use holdfast_storage::promise::PromiseError;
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
        error.reason += replacement(data);
    }
    error
}

/// Reports an identity that cannot be loaded.
pub(super) fn of_identity(cause: &IdentityError, data: &Path) -> DaemonError {
    let mut error = DaemonError::failed(cause);
    // Other I/O errors, such as a denied permission, say nothing about the files' content.
    let is_intact = matches!(cause, IdentityError::Read { source, .. }
        if !matches!(source.kind(), ErrorKind::NotFound | ErrorKind::InvalidData));
    if !is_intact {
        let (identity, replacement) = (data.join("identity"), replacement(data));
        error.reason +=
            &format!("; restore {identity:?} from a copy of this node, or else replace the node{replacement}");
    }
    error
}

/// Reports a replica that cannot start.
pub(super) fn of_start(cause: &StartError) -> DaemonError {
    let mut error = DaemonError::failed(cause);
    if let StartError::Promises(PromiseError::Content { source, .. }) = cause
        && !matches!(source, FrameError::Version { .. })
    {
        error.reason += "; the file only detects lost writes, and is rebuilt: delete it and start again, unless this \
                         data directory is an old copy";
    }
    error
}

/// How to replace this node.
fn replacement(data: &Path) -> &'static str {
    match data.join(MARKER_FILE).exists() {
        true => {
            ". Other nodes have the log: move the data directory aside, run `holdfast node delete` for this node, \
             and join the machine as a new node"
        }
        false => {
            ". No other node is known to have the log, so keep the data directory: restore a backup with \
             `holdfast cluster restore`, and attach this disk to get its files back (see recovery.md)"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_damaged_identity_is_to_be_replaced() {
        let path = || PathBuf::from("node.crt");
        let unreadable = |kind: ErrorKind| IdentityError::Read {
            path: path(),
            source: kind.into(),
        };
        for (cause, is_damaged) in [
            (IdentityError::Pem { path: path() }, true),
            (unreadable(ErrorKind::NotFound), true),
            (unreadable(ErrorKind::InvalidData), true),
            (unreadable(ErrorKind::PermissionDenied), false),
        ] {
            let reason = of_identity(&cause, Path::new("/nonexistent")).reason;
            assert_eq!(reason.contains("holdfast cluster restore"), is_damaged, "{reason}");
        }
    }

    #[test]
    fn promises_of_a_newer_version_are_not_to_be_deleted() {
        for (source, is_damaged) in [
            (FrameError::Magic { got: 0 }, true),
            (FrameError::Version { got: 99 }, false),
        ] {
            let file = "promises".into();
            let reason = of_start(&StartError::Promises(PromiseError::Content { file, source })).reason;
            assert_eq!(reason.contains("delete it"), is_damaged, "{reason}");
        }
    }
}
