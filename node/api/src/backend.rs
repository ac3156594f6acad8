//! The traits through which the HTTP API uses the rest of the node: committed state and events, leadership, workload
//! logs, node admission and metrics.
//!
//! State, events and logs are read locally. Forwarding a request to another node is up to the API.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::join::{JoinRequest, JoinResponse};
use holdfast_client::wire::cluster::Disk;
use holdfast_client::wire::log::Stream;
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::replica::Replica;
use holdfast_proto::checkpoint::{ShardedCheckpoint, Transfer};
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::{Cursor, Digest, Epoch, LeaseId, NodeId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_storage::adapter::Adapter;
use holdfast_storage::event_log::RawEvent;
use holdfast_storage::index::EndedLease;
use holdfast_storage::machine::state::State;
use openraft_rt_tokio::TokioRuntime;

use crate::delivery::SigningSecret;

#[doc(hidden)]
pub use holdfast_client::job_backend::{
    Archive, FromNodes, JobError, JobFuture, Jobs, MirrorCopy, PinnedImage, VolumePath,
};

/// Committed state and history of this replica.
pub trait CommittedState: Send + Sync + 'static {
    /// Returns the latest applied state. Cheap to call.
    fn state(&self) -> Arc<State>;

    /// Waits until an entry after `index` has been applied here.
    fn advanced(&self, index: u64) -> BoxFuture<'_, ()>;

    /// Returns up to `limit` events strictly after a position, in log order. Empty if there are none yet.
    fn events(&self, after: Cursor, limit: usize) -> BoxFuture<'_, Result<Vec<Arc<EventRecord>>, HistoryError>>;

    /// Returns about `bytes` of undecoded events strictly after a position, for readers that are catching up. Returns
    /// `None` if the events are in memory, at the end of the log, and by default.
    fn raw_events(&self, _after: Cursor, _bytes: usize) -> BoxFuture<'_, Result<Option<Vec<RawEvent>>, HistoryError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns the position through which this replica has deleted its events.
    fn floor(&self) -> Cursor;

    /// Returns the position through which telemetry events may have expired. Call it after reading the events.
    fn telemetry_floor(&self) -> Cursor {
        Cursor::default()
    }

    /// Waits until there may be an event after the position.
    fn grown(&self, after: Cursor) -> BoxFuture<'_, ()>;

    /// Returns one lease's events strictly after a position. The default scans all events since the lease's creation.
    fn lease_events(
        &self,
        lease: LeaseId,
        after: Cursor,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Arc<EventRecord>>, HistoryError>> {
        Box::pin(async move {
            let before_creation = Cursor {
                index: lease.index.saturating_sub(1),
                sub: u32::MAX,
            };
            let mut after = after.max(before_creation);
            let mut found = Vec::new();
            loop {
                let page = self.events(after, SCAN_EVENTS).await?;
                let Some(last) = page.last() else { return Ok(found) };
                after = last.cursor;
                found.extend(page.into_iter().filter(|record| record.event.lease() == Some(lease)));
                if found.len() >= limit {
                    found.truncate(limit);
                    return Ok(found);
                }
            }
        })
    }

    /// Lists ended leases, including archived ones, most recently ended first. Empty by default.
    fn ended(
        &self,
        _tenant: Option<TenantId>,
        _before: Option<Cursor>,
        _limit: usize,
    ) -> BoxFuture<'_, Result<Vec<EndedLease>, HistoryError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Looks up an ended lease, which may be archived. `None` by default.
    fn ended_lease(&self, _lease: LeaseId) -> BoxFuture<'_, Result<Option<EndedLease>, HistoryError>> {
        Box::pin(async { Ok(None) })
    }
}

/// Batch size for scanning the event log.
const SCAN_EVENTS: usize = 1_024;

/// Why events cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// Retention has deleted the events.
    #[error("events up to {through} have been compacted; resume after that position")]
    Compacted {
        /// The last deleted position.
        through: Cursor,
    },
    /// This replica skipped the events by installing a snapshot.
    #[error(
        "this node skipped events up to {through} by installing a snapshot; try another node, or resume after that position"
    )]
    Reset {
        /// The last skipped position.
        through: Cursor,
    },
    /// The event log could not be read.
    #[error("cannot read the event log: {reason}")]
    Failed {
        /// The underlying error.
        reason: String,
    },
}

/// This replica's view of the Raft leadership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// Milliseconds since the last contact with the leader or, on the leader, with a quorum. `None` if there has been
    /// none since startup.
    pub heard_ms_ago: Option<u64>,
}

/// Reports the Raft leadership and cluster time.
pub trait ConsensusStatus: Send + Sync + 'static {
    /// Returns the current leadership.
    fn leadership(&self) -> Leadership;

    /// Returns this replica's estimate of cluster time, which also advances between log entries.
    fn time(&self) -> Timestamp;

    /// Like `time`, but `None` until a leader has set the time since the daemon started.
    fn live_time(&self) -> Option<Timestamp> {
        Some(self.time())
    }

    /// The median of the voters' wall clocks, if a quorum responds.
    fn wall_time(&self) -> BoxFuture<'_, Option<Timestamp>> {
        Box::pin(std::future::ready(self.live_time()))
    }
}

impl ConsensusStatus for Replica<TokioRuntime, Adapter<TokioRuntime>> {
    fn leadership(&self) -> Leadership {
        let now = Lead::leadership(self);
        Leadership {
            leader: now.leader,
            term: now.term,
            heard_ms_ago: self.quorum_ms_ago(),
        }
    }

    fn time(&self) -> Timestamp {
        self.clock().time()
    }

    fn live_time(&self) -> Option<Timestamp> {
        self.clock().live_time()
    }

    fn wall_time(&self) -> BoxFuture<'_, Option<Timestamp>> {
        Box::pin(Replica::wall_time(self))
    }
}

/// A read of a workload's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogRequest {
    /// The lease.
    pub lease: LeaseId,
    /// The placement's epoch. All of its attempts share one log.
    pub epoch: Epoch,
    /// Byte offset to read from.
    pub after: u64,
    /// Maximum number of bytes to return.
    pub bytes_max: usize,
    /// Whether to wait briefly for new output if the workload is running.
    pub wait: bool,
}

/// A part of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogChunk {
    /// Offset of the first byte. Greater than requested if log rotation has deleted older output.
    pub from: u64,
    /// Standard output and standard error, interleaved in arrival order.
    pub bytes: Bytes,
    /// Whether the workload has stopped and no output follows.
    pub ended: bool,
}

/// Why a log cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The lease has no log on this node.
    #[error("no logs for {lease} on this node")]
    Absent {
        /// The lease.
        lease: LeaseId,
    },
    /// The file could not be read.
    #[error("cannot read the logs of {lease}")]
    Read {
        /// The lease.
        lease: LeaseId,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// The workload logs stored on this node.
pub trait Logs: Send + Sync + 'static {
    /// Reads a part of a log.
    fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>>;

    /// The positions written at or after `since_ms`, or all positions. By default this is unsupported.
    fn extent(&self, lease: LeaseId, _epoch: Epoch, _since_ms: Option<u64>) -> Result<Range<u64>, LogError> {
        let source = io::ErrorKind::Unsupported.into();
        Err(LogError::Read { lease, source })
    }

    /// Returns this node's copies of a drained node's logs. `None` by default.
    #[doc(hidden)]
    fn copied_from(&self, _origin: NodeId) -> Option<Arc<dyn Logs>> {
        None
    }

    /// Returns the logs of one output stream, for workloads that record them separately. `None` by default.
    #[doc(hidden)]
    fn of_stream(&self, _stream: Stream) -> Option<Arc<dyn Logs>> {
        None
    }
}

/// Why a join request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmitError {
    /// The request is malformed.
    #[error("{reason}")]
    Malformed {
        /// The validation error.
        reason: String,
    },
    /// The state machine rejected the request.
    #[error("{}", holdfast_client::history::wording::rejection(rejection, ""))]
    Refused {
        /// The reason.
        rejection: Rejection,
        /// Log index of the rejected command.
        index: u64,
    },
    /// This node does not have the CA key.
    #[error("this node cannot sign certificates; join through a voter")]
    NotHere,
    /// The node may or may not have been admitted.
    #[error("{reason}")]
    Unknown {
        /// Why the outcome is unknown.
        reason: String,
    },
}

/// Admits nodes that present a join token.
pub trait Admit: Send + Sync + 'static {
    /// Proposes the admission and signs the certificate.
    fn admit(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>>;
}

/// Derives webhook signing secrets from the cluster CA's key.
pub trait Signing: Send + Sync + 'static {
    /// Derives the secret for a webhook's salt. `None` if this node does not have the CA key.
    fn secret(&self, salt: &Digest) -> Option<SigningSecret>;

    /// Signs a statement with the CA key. `None` if this node does not have it.
    #[doc(hidden)]
    fn sign(&self, _statement: &str) -> Option<Vec<u8>> {
        None
    }
}

/// Adds series to `/metrics`.
pub trait MetricSource: Send + Sync + 'static {
    /// Writes complete metric families in OpenMetrics text format, without `# EOF`.
    fn write(&self, out: &mut String);
}

/// Measures the disk usage of this node's cluster data. May block, so it is called on a blocking thread.
pub trait Footprint: Send + Sync + 'static {
    /// Returns the bytes used by each component, and the free space.
    fn measure(&self) -> Disk;
}

/// Checkpoint data and transfers, from whichever nodes have them.
#[doc(hidden)]
pub trait Checkpoints: Send + Sync + 'static {
    /// Streams the files that `rank` would be given, and returns the paths that differ between ranks.
    fn archive(
        &self,
        lease: LeaseId,
        tenant: TenantId,
        checkpoint: ShardedCheckpoint,
        rank: u32,
        all_steps: bool,
    ) -> BoxFuture<'_, io::Result<(Archive, Vec<String>)>>;

    /// Lists running and recent transfers.
    fn transfers(&self) -> BoxFuture<'_, Vec<Transfer>>;
}

released_names!(backend);
