//! Starts a replica: openraft, its network, its services and its background tasks.
//!
//! Production and the simulator share this code. Everything that differs between them is injected through [`Parts`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_base::env::Clock;
use holdfast_net::router::Router;
use holdfast_net::{Class, Service, Transport};
use holdfast_proto::id::NodeId;
use holdfast_storage::event_log::EventLog;
use holdfast_storage::journal::UNTRUSTED;
use holdfast_storage::promise::{PromiseError, PromiseFile};
use holdfast_storage::raft_log::align;
use holdfast_storage::types::{LogId, Types};
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{AsyncRuntime, Config, Raft};

use crate::acknowledged::{AckTracker, LOST_WRITES};
use crate::agreement::{Agreement, Hashes, LocalHashes, OnDiverged};
use crate::backfill::{Backfill, BackfillService, EventFetcher};
use crate::clock::{AppliedStamp, ClusterClock};
use crate::compaction::{Compaction, SnapshotTransfers, StorageStats};
use crate::forward::{ControlService, OnLostWrites, ReadCaKey};
use crate::membership::{Membership, ReadMembership};
use crate::network::Network;
use crate::network::serve::{MayVote, RaftService, SnapshotService};
use crate::network::snapshot::SnapshotFiles;
use crate::proposer::Trims;
use crate::quorum::Heartbeats;
use crate::replica::Replica;
use crate::ticker::LeaderLiveness;
use crate::{acknowledged, agreement, compaction, ticker};

/// A replica's dependencies.
pub struct Parts<RT, SM, LS>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// This node.
    pub me: NodeId,
    /// openraft's options; see [`crate::config`].
    pub config: Arc<Config>,
    /// The Raft log.
    pub log: LS,
    /// The state machine.
    pub machine: SM,
    /// The event log. Gaps are backfilled from other replicas.
    pub events: EventLog,
    /// Where snapshots are read and received.
    pub files: Arc<dyn SnapshotFiles<SM::SnapshotData>>,
    /// Reports log size and snapshot coverage, for compaction.
    pub kept: Arc<dyn StorageStats>,
    /// Persists the log index that each replica has acknowledged.
    pub promises: PromiseFile,
    /// This replica's hashes of its state.
    pub hashes: Arc<dyn Hashes>,
    /// The transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Where this replica's Raft and snapshot services are registered.
    pub router: Arc<Router>,
    /// This machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Returns the timestamp of the last applied entry.
    pub applied_stamp: AppliedStamp,
    /// Returns whether the cluster version allows frames with their trailing zeros trimmed.
    pub trims: Trims,
    /// Returns the cluster view: the members according to applied state.
    pub picture: ReadMembership,
    /// Returns whether a node's role allows it to vote.
    pub may_vote: MayVote,
    /// Returns the CA key, if this node has it.
    pub authority_key: ReadCaKey,
    /// Called when this node's disk has lost acknowledged entries.
    pub on_forgot: OnLostWrites,
    /// Called when this node's state has diverged from the other voters'.
    pub on_diverged: OnDiverged,
}

/// Handles to a running replica.
pub struct RunningReplica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// The replica.
    pub replica: Arc<Replica<RT, SM>>,
    /// Serves control requests. The caller registers it for [`crate::wire::kind::CONTROL_REQUEST`] in the control class.
    pub questions: Arc<ControlService<RT, SM>>,
    /// The log index that each replica has acknowledged.
    pub promises: Arc<AckTracker>,
}

/// Identifies the error for a gap between the latest intact snapshot and the log. The machine must rejoin as a new
/// node.
pub const GONE_FROM_DISK: &str = "entries between them are gone from this disk";

/// Why a replica could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The Raft log cannot be read.
    #[error("cannot read the end of the raft log")]
    Log(#[source] std::io::Error),
    /// The last applied index cannot be read.
    #[error("cannot read the last applied index")]
    State(#[source] std::io::Error),
    /// The acknowledged indexes cannot be read.
    #[error("cannot read this node's acknowledged index")]
    Promises(#[source] PromiseError),
    /// The log has lost entries that this node acknowledged.
    #[error(
        "{LOST_WRITES}: the raft log ends at entry {end}, but this node has acknowledged entry {promised}; unless you \
         restore the original directory, {UNTRUSTED}"
    )]
    Forgot {
        /// The last entry of the log.
        end: u64,
        /// The last entry that was acknowledged.
        promised: u64,
    },
    /// There is a gap between the latest snapshot and the start of the log.
    #[error(
        "the raft log starts after entry {purged}, but the latest intact snapshot ends at entry {state}: \
         {GONE_FROM_DISK}; {UNTRUSTED}"
    )]
    Unreached {
        /// The last purged entry.
        purged: u64,
        /// The last applied entry.
        state: u64,
    },
    /// openraft failed to start.
    #[error("cannot start consensus: {reason}")]
    Raft {
        /// openraft's error message.
        reason: String,
    },
}

/// Starts a replica. To bootstrap a new cluster, the caller then calls `replica.raft().initialize(…)` once, on one
/// node.
///
/// # Errors
/// [`StartError`] if storage is unreadable or has lost entries, or if openraft fails to start.
pub async fn start<RT, SM, LS>(mut parts: Parts<RT, SM, LS>) -> Result<RunningReplica<RT, SM>, StartError>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
    SM::SnapshotData: Clone + Send + Sync,
    LS: RaftLogStorage<Types<RT>>,
{
    let acks = parts.promises.load().map_err(StartError::Promises)?;
    let acks = Arc::new(AckTracker::from_persisted(acks));
    // Replayed entries say nothing about the current time.
    let replayed_to = check_log(&mut parts, &acks).await?;
    let (transfers, heartbeats) = (Arc::new(SnapshotTransfers::default()), Arc::new(Heartbeats::default()));
    let network = Network::<RT, SM::SnapshotData>::new(
        parts.transport.clone(),
        parts.files.clone(),
        acks.clone(),
        transfers.clone(),
        heartbeats.clone(),
    );
    let (liveness, election_ms) = (Arc::new(LeaderLiveness::default()), parts.config.election_timeout_max);
    let raft = Raft::new(parts.me.0, parts.config, network, parts.log, parts.machine).await;
    let raft = raft.map_err(|error| StartError::Raft {
        reason: error.to_string(),
    })?;
    let event_fetcher = Arc::new(EventFetcher {
        events: parts.events.clone(),
        transport: parts.transport.clone(),
        clock: parts.clock.clone(),
    });
    let clock = Arc::new(ClusterClock::new(parts.clock, parts.applied_stamp, replayed_to));
    let replica = Replica::start(
        raft.clone(),
        parts.me,
        parts.transport,
        clock,
        liveness.clone(),
        heartbeats,
        parts.trims,
    );
    // The task exits when openraft stops.
    drop(RT::spawn(ticker::run(raft.clone(), liveness.clone(), election_ms)));

    let (last_contact, cluster_clock) = (replica.leader_contact.clone(), replica.clock.clone());
    let raft_service = RaftService {
        raft: raft.clone(),
        may_vote: parts.may_vote.clone(),
        heard: Arc::new(move || last_contact.beat(cluster_clock.boot_ms())),
        promises: acks.clone(),
        signs: liveness,
    };
    compaction::start(Compaction::new(raft.clone(), parts.kept, transfers));
    acknowledged::start::<RT>(&acks, parts.promises);
    let backfill: BoxFuture<'static, ()> = Box::pin(Backfill::new(raft.clone(), event_fetcher.clone()).run());
    drop(RT::spawn(backfill));
    let snapshot_service = SnapshotService {
        raft,
        files: parts.files,
        fetcher: event_fetcher,
        may_vote: parts.may_vote.clone(),
    };
    serve::<RT>(&parts.router, raft_service, snapshot_service, parts.events);

    let state_hashes = Arc::new(LocalHashes::new(parts.hashes));
    agreement::start(Agreement::new(replica.clone(), state_hashes.clone(), parts.on_diverged));
    let membership = Membership::new(replica.clone(), parts.picture, acks.clone());
    crate::membership::start(membership.with_key(parts.authority_key.clone()));
    let control_service = Arc::new(ControlService {
        replica: replica.clone(),
        may_vote: parts.may_vote,
        authority_key: parts.authority_key,
        promises: acks.clone(),
        hashes: state_hashes,
        on_forgot: parts.on_forgot,
    });
    Ok(RunningReplica {
        replica,
        questions: control_service,
        promises: acks,
    })
}

/// Registers the services that other nodes call.
fn serve<RT: AsyncRuntime>(router: &Router, raft: impl Service, snapshots: impl Service, events: EventLog) {
    let registered = router.register(Class::Raft, Arc::new(raft))
        && router.register(Class::Snapshot, Arc::new(snapshots))
        && router.register(Class::Events, Arc::new(BackfillService::<RT>::new(events)));
    debug_assert!(registered, "a router serves one replica");
}

/// Checks that the log has every acknowledged entry and leaves no gap after the applied state. Aligns the log if the
/// state is ahead of it. Returns the last log index before alignment.
async fn check_log<RT, SM, LS>(parts: &mut Parts<RT, SM, LS>, acks: &AckTracker) -> Result<u64, StartError>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
    LS: RaftLogStorage<Types<RT>>,
{
    let (applied, _) = parts.machine.applied_state().await.map_err(StartError::State)?;
    let log = parts.log.get_log_state().await.map_err(StartError::Log)?;
    if log.last_purged_log_id > applied {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        return Err(StartError::Unreached {
            purged: index(log.last_purged_log_id),
            state: index(applied),
        });
    }
    align(&mut parts.log, applied).await.map_err(StartError::Log)?;
    let aligned = parts.log.get_log_state().await.map_err(StartError::Log)?;
    acks.record_start(aligned.last_log_id);
    let end = aligned.last_log_id.map_or(0, |last| last.index);
    match acks.of(parts.me).filter(|promised| *promised > end) {
        Some(promised) => Err(StartError::Forgot { end, promised }),
        None => Ok(log.last_log_id.map_or(0, |last| last.index)),
    }
}

released_names!(start);
