//! How a replica is put together.
//!
//! Owns the order in which openraft, its network, its services and its duties are made. `boot.rs` calls it with real parts, the
//! simulator with its own. The one rule: what differs between the two comes in as a part; nothing here asks which world it is in.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_base::env::Clock;
use holdfast_net::router::Router;
use holdfast_net::{Class, Service, Transport};
use holdfast_proto::id::NodeId;
use holdfast_storage::event_log::EventLog;
use holdfast_storage::promise::{PromiseError, PromiseFile};
use holdfast_storage::raft_log::align;
use holdfast_storage::types::{LogId, Types};
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{AsyncRuntime, Config, Raft};

use crate::acknowledged::{FORGOT, Promises};
use crate::agreement::{Agreement, Compared, Hashes, OnDiverged};
use crate::backfill::{Backfill, Past, PastService};
use crate::clock::{AppliedStamp, ClusterClock};
use crate::compaction::{Compaction, Departures, Kept};
use crate::forward::{AuthorityKey, OnForgot, QuestionService};
use crate::membership::{Membership, ReadPicture};
use crate::network::Network;
use crate::network::serve::{MayVote, RaftService, SnapshotService};
use crate::network::snapshot::SnapshotFiles;
use crate::proposer::Trims;
use crate::quorum::Heartbeats;
use crate::replica::Replica;
use crate::ticker::Signs;
use crate::{acknowledged, agreement, compaction, ticker};

/// What a replica is made of.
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
    /// What the state machine has decided so far; where some of it is missing, it is fetched from others.
    pub events: EventLog,
    /// Where snapshots are read and received.
    pub files: Arc<dyn SnapshotFiles<SM::SnapshotData>>,
    /// What the storage says about its own size and reach.
    pub kept: Arc<dyn Kept>,
    /// Where it is written down what replicas have promised.
    pub promises: PromiseFile,
    /// This replica's hashes of its state.
    pub hashes: Arc<dyn Hashes>,
    /// How others are reached.
    pub transport: Arc<dyn Transport>,
    /// Where this replica's Raft and snapshot services are registered.
    pub router: Arc<Router>,
    /// This machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Tells the stamp of the last applied entry.
    pub applied_stamp: AppliedStamp,
    /// Tells whether every replica reads trimmed frames, by the level of the rules.
    pub trims: Trims,
    /// Tells what applied state says of the members.
    pub picture: ReadPicture,
    /// Tells whose role votes.
    pub may_vote: MayVote,
    /// Gives the authority's key, where it is held.
    pub authority_key: AuthorityKey,
    /// Called when this node's disk has forgotten what it promised.
    pub on_forgot: OnForgot,
    /// Called when this node's state was found to differ from that of the other voters.
    pub on_diverged: OnDiverged,
}

/// A replica that runs.
pub struct Started<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// The replica.
    pub replica: Arc<Replica<RT, SM>>,
    /// Answers frames of kind [`crate::wire::kind::QUESTION`]; to be registered in the control class, among others.
    pub questions: Arc<QuestionService<RT, SM>>,
    /// What followers have acknowledged.
    pub promises: Arc<Promises>,
}

/// What a replica says that lacks entries between its newest whole snapshot and its log: its machine has to join anew.
pub const GONE_FROM_DISK: &str = "entries between them are gone from this disk";

/// Why a replica could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The Raft log cannot be read.
    #[error("cannot read the end of the raft log")]
    Log(#[source] std::io::Error),
    /// The state cannot be told.
    #[error("cannot read the last applied index")]
    State(#[source] std::io::Error),
    /// The promises cannot be read.
    #[error("cannot read this node's acknowledged index")]
    Promises(#[source] PromiseError),
    /// The log ends before what this node has acknowledged.
    #[error(
        "{FORGOT}: the raft log ends at entry {end}, but this node has acknowledged entry {promised}; move the data \
         directory away and rejoin this machine as a new node, or restore the original directory"
    )]
    Forgot {
        /// The last entry of the log.
        end: u64,
        /// The last entry that was acknowledged.
        promised: u64,
    },
    /// No snapshot reaches the beginning of the log.
    #[error(
        "the raft log starts after entry {purged}, but the latest intact snapshot ends at entry {state}: \
         {GONE_FROM_DISK}; move the data directory away and rejoin this machine as a new node; the other voters have \
         the entries"
    )]
    Unreached {
        /// The last entry that is gone from the log.
        purged: u64,
        /// The last entry in the state.
        state: u64,
    },
    /// openraft refused its parts.
    #[error("cannot start consensus: {reason}")]
    Raft {
        /// What openraft says.
        reason: String,
    },
}

/// Starts a replica. A new cluster is made by `replica.raft().initialize(…)`, once, on one node, and never by itself.
///
/// # Errors
/// [`StartError`] when the log cannot be read or openraft refuses a part.
pub async fn start<RT, SM, LS>(mut parts: Parts<RT, SM, LS>) -> Result<Started<RT, SM>, StartError>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
    SM::SnapshotData: Clone + Send + Sync,
    LS: RaftLogStorage<Types<RT>>,
{
    let promises = parts.promises.load().map_err(StartError::Promises)?;
    let promises = Arc::new(Promises::from_kept(promises));
    // What the disk held at this moment says nothing about the present time.
    let replayed_to = check_log(&mut parts, &promises).await?;
    let (departures, answered) = (Arc::new(Departures::default()), Arc::new(Heartbeats::default()));
    let network = Network::<RT, SM::SnapshotData>::new(
        parts.transport.clone(),
        parts.files.clone(),
        promises.clone(),
        departures.clone(),
        answered.clone(),
    );
    let (signs, election_ms) = (Arc::new(Signs::default()), parts.config.election_timeout_max);
    let raft = Raft::new(parts.me.0, parts.config, network, parts.log, parts.machine).await;
    let raft = raft.map_err(|error| StartError::Raft {
        reason: error.to_string(),
    })?;
    let past = Arc::new(Past {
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
        signs.clone(),
        answered,
        parts.trims,
    );
    // It ends with openraft.
    drop(RT::spawn(ticker::keep(raft.clone(), signs.clone(), election_ms)));

    let (pulse, beats) = (replica.pulse.clone(), replica.clock.clone());
    let raft_service = RaftService {
        raft: raft.clone(),
        may_vote: parts.may_vote.clone(),
        heard: Arc::new(move || pulse.beat(beats.boot_ms())),
        promises: promises.clone(),
        signs,
    };
    compaction::start(Compaction::new(raft.clone(), parts.kept, departures));
    acknowledged::start::<RT>(&promises, parts.promises);
    let backfill: BoxFuture<'static, ()> = Box::pin(Backfill::new(raft.clone(), past.clone()).run());
    drop(RT::spawn(backfill));
    let snapshot_service = SnapshotService {
        raft,
        files: parts.files,
        past,
        may_vote: parts.may_vote.clone(),
    };
    serve::<RT>(&parts.router, raft_service, snapshot_service, parts.events);

    let compared = Arc::new(Compared::new(parts.hashes));
    agreement::start(Agreement::new(replica.clone(), compared.clone(), parts.on_diverged));
    let membership = Membership::new(replica.clone(), parts.picture, promises.clone());
    crate::membership::start(membership.with_key(parts.authority_key.clone()));
    let questions = Arc::new(QuestionService {
        replica: replica.clone(),
        may_vote: parts.may_vote,
        authority_key: parts.authority_key,
        promises: promises.clone(),
        hashes: compared,
        on_forgot: parts.on_forgot,
    });
    Ok(Started {
        replica,
        questions,
        promises,
    })
}

/// Registers what other nodes ask a replica for.
fn serve<RT: AsyncRuntime>(router: &Router, raft: impl Service, snapshots: impl Service, events: EventLog) {
    let fresh = router.register(Class::Raft, Arc::new(raft))
        && router.register(Class::Snapshot, Arc::new(snapshots))
        && router.register(Class::Events, Arc::new(PastService::<RT>::new(events)));
    debug_assert!(fresh, "a router serves one replica");
}

/// Refuses a disk that lacks what the node has acknowledged, or entries between its state and its log; brings the log to a
/// state that is ahead of it. Gives the end that the log had.
async fn check_log<RT, SM, LS>(parts: &mut Parts<RT, SM, LS>, promises: &Promises) -> Result<u64, StartError>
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
    promises.note_start(aligned.last_log_id);
    let end = aligned.last_log_id.map_or(0, |last| last.index);
    match promises.of(parts.me).filter(|promised| *promised > end) {
        Some(promised) => Err(StartError::Forgot { end, promised }),
        None => Ok(log.last_log_id.map_or(0, |last| last.index)),
    }
}
