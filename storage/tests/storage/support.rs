//! Shared test fixtures: the runtime, in-memory replicas, sample commands and a disk with blockable fsyncs.

pub(crate) mod commands;
pub(crate) mod gate;
pub(crate) mod single;

use std::path::Path;
use std::sync::Arc;

use holdfast_storage::adapter::{Adapter, OpenError, OpenReport, StateDirs};
use holdfast_storage::disk::Disk;
use holdfast_storage::types::{Entry, Payload};
use holdfast_storage::{event_log, raft_log};

/// tokio, as in production.
pub(crate) type Runtime = openraft_rt_tokio::TokioRuntime;

/// Small segments and a tiny cache, to exercise rotation and disk reads.
pub(crate) const RAFT_LOG: raft_log::Options = raft_log::Options {
    segment_bytes: 4096,
    tail_bytes_max: 600,
    read_bytes_max: 1000,
};

/// As [`RAFT_LOG`].
pub(crate) const EVENT_LOG: event_log::Options = event_log::Options {
    segment_bytes: 4096,
    recent_max: 20,
};

/// The bytes of an entry's proposal.
pub(crate) fn proposal(entry: &Entry) -> &[u8] {
    match &entry.payload {
        Payload::Normal(proposal) => &proposal.0,
        _ => &[],
    }
}

/// Opens an adapter on a disk.
pub(crate) fn try_open_adapter(disk: impl Disk) -> Result<(Adapter<Runtime>, OpenReport), OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(disk);
    Adapter::open(&disk, &StateDirs::in_data(Path::new("/data")), EVENT_LOG)
}

/// Opens an adapter, and panics on failure.
pub(crate) fn open_adapter(disk: impl Disk) -> (Adapter<Runtime>, OpenReport) {
    try_open_adapter(disk).unwrap()
}
