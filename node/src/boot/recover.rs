//! Recovers from permanent quorum loss by making one surviving voter or learner the only voter.
//!
//! First, [`recover`] runs offline. It applies the survivor's whole log and writes a snapshot with the new membership,
//! which other survivors later receive. At the next start, [`start_new_era`] increments the era, the cluster's
//! generation number, before any request is served. That invalidates any fencing tokens that the lost voters issued.
//!
//! Entries that the survivor had not received are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use holdfast_base::bearer::BearerToken;
use holdfast_base::identity::data_dir::{DataDir, NodeFile, write_durably};
use holdfast_consensus::Linearize;
use holdfast_control::context::Shared;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::id::{Era, NodeId};
use holdfast_proto::node::NodeRole;
use holdfast_storage::adapter::{Adapter, StateDirs};
use holdfast_storage::disk::{Disk, RealDisk};
use holdfast_storage::types::{LeaderId, LogId, Membership, Payload, Peer, Vote};
use holdfast_storage::{event_log, raft_log};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft_rt_tokio::TokioRuntime;

use super::bootstrap::NodeSetup;
use super::genesis::{first_entry, require_applied};
use super::settings::StoredSettings;
use super::{disk, ids};
use crate::cli::daemon::{DaemonError, Recovery};
use crate::config::Config;

/// Exists in the data directory from the recovery until the new era starts.
const MARKER_FILE: &str = "recovered";

/// Timeout for the only voter to become leader. It may have many entries to apply.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type Log = raft_log::RaftLog<TokioRuntime>;

/// Makes this node the only voter. A dry run changes nothing beyond the crash repair that every start performs.
pub(super) fn recover(config: &Config, dry_run: bool) -> Result<Recovery, DaemonError> {
    let (data_dir, file) = super::raft_directory::open(&config.data)?;
    if StoredSettings::read(&data_dir)?.role == NodeRole::Worker {
        return Err(rejected(format!(
            "node {} is a worker and can never vote; recover from a replica or witness, or restore a backup",
            file.node
        )));
    }
    disk::release_reserves_if_full(data_dir.root());
    let _log_lock = super::raft_directory::claim(data_dir.root())?;
    super::block_on(recover_in(&data_dir, &file, dry_run))?
}

async fn recover_in(data_dir: &DataDir, file: &NodeFile, dry_run: bool) -> Result<Recovery, DaemonError> {
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let dirs = StateDirs::in_data(data_dir.root());
    let adapter = Adapter::<TokioRuntime>::open(&disk, &dirs, event_log::Options::default());
    let (mut machine, _) = adapter.map_err(|error| failed(&error))?;
    let opened = raft_log::OpenedLog::open(disk, &data_dir.part("raft"), raft_log::Options::default());
    let started = opened.map_err(|error| failed(&error))?.start_thread(None);
    let (mut log, thread) = started.map_err(|error| failed(&error))?;
    let raft_state = read_raft_state(&mut log, &mut machine)
        .await
        .map_err(|error| failed(&error))?;
    let me = file.node;
    if raft_state.members.get_node(&me.0).is_none() {
        return Err(rejected(format!(
            "node {me} is not a member at the end of its log; recover from another node"
        )));
    }
    let excluded: BTreeSet<u64> = raft_state.members.voter_ids().filter(|voter| *voter != me.0).collect();
    if excluded.is_empty() {
        return Err(rejected(format!(
            "node {me} is already the only voter; run `holdfast serve`"
        )));
    }
    if !dry_run {
        // Write the marker first: a crash after it only causes one unnecessary era.
        write_durably(&data_dir.part(MARKER_FILE), b"", 0o600).map_err(|error| failed(&error))?;
        force_single_voter(&mut log, &mut machine, me, &raft_state, &excluded)
            .await
            .map_err(|error| failed(&error))?;
    }
    drop((log, machine));
    thread.join();
    Ok(Recovery {
        cluster: file.cluster,
        node: me,
        last_term: raft_state.last.map_or(0, |last| last.leader_id.term),
        last_index: raft_state.last.map_or(0, |last| last.index),
        committed_index: raft_state.committed.map_or(0, |committed| committed.index),
        without: excluded.into_iter().map(NodeId).collect(),
        done: !dry_run,
    })
}

fn rejected(reason: String) -> DaemonError {
    DaemonError { reason, exit_code: 1 }
}

/// The Raft state on disk, with the latest membership even if that is uncommitted.
struct StoredRaftState {
    last: Option<LogId>,
    committed: Option<LogId>,
    vote: Option<Vote>,
    members: Membership,
}

async fn read_raft_state(log: &mut Log, machine: &mut Adapter<TokioRuntime>) -> std::io::Result<StoredRaftState> {
    let (applied, applied_membership) = machine.applied_state().await?;
    raft_log::align(log, applied).await?;
    let state = log.get_log_state().await?;
    let mut members = applied_membership.membership().clone();
    let last = state.last_log_id;
    let mut next = state.last_purged_log_id.map_or(0, |purged| purged.index + 1);
    let end = last.map_or(0, |last| last.index + 1);
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await?;
        let Some(last_read) = entries.last().map(|entry| entry.log_id.index) else {
            break;
        };
        for entry in entries {
            if let Payload::Membership(changed) = entry.payload {
                members = changed;
            }
        }
        next = last_read + 1;
    }
    Ok(StoredRaftState {
        last,
        committed: log.read_committed().await?.max(applied),
        vote: log.read_vote().await?,
        members,
    })
}

/// Applies what is left of the log, whether or not it is known to be committed.
async fn apply_all(log: &mut Log, machine: &mut Adapter<TokioRuntime>, last: Option<LogId>) -> std::io::Result<()> {
    let end = last.map_or(0, |last| last.index + 1);
    loop {
        let next = machine.applied_state().await?.0.map_or(0, |applied| applied.index + 1);
        if next >= end {
            return machine.event_log().sync().map_err(std::io::Error::other);
        }
        let entries = log.limited_get_log_entries(next, end).await?;
        if entries.first().is_none_or(|entry| entry.log_id.index != next) {
            let why = format!("the raft log lacks entry {next}; recover from another node");
            return Err(std::io::Error::other(why));
        }
        let without_responders = entries.into_iter().map(|entry| Ok((entry, None)));
        machine.apply(stream::iter(without_responders)).await?;
    }
}

/// Replaces the log with a snapshot that makes this node the only voter, in a term above any that it has seen.
async fn force_single_voter(
    log: &mut Log,
    machine: &mut Adapter<TokioRuntime>,
    me: NodeId,
    raft_state: &StoredRaftState,
    excluded: &BTreeSet<u64>,
) -> std::io::Result<()> {
    apply_all(log, machine, raft_state.last).await?;
    let voted = raft_state.vote.map_or(0, |vote| vote.leader_id.term);
    let term = voted.max(raft_state.last.map_or(0, |last| last.leader_id.term)) + 1;
    let leader_id = LeaderId { term, node_id: me.0 };
    let nodes: BTreeMap<u64, Peer> = raft_state
        .members
        .nodes()
        .filter(|(node, _)| !excluded.contains(node))
        .map(|(node, peer)| (*node, peer.clone()))
        .collect();
    let membership = Membership::new(vec![BTreeSet::from([me.0])], nodes).map_err(std::io::Error::other)?;
    log.save_vote(&Vote {
        leader_id,
        committed: false,
    })
    .await?;
    log.settle().await?;
    // The next start finds the snapshot ahead of the log, and discards the log.
    let state = (*machine.source().state()).clone();
    ids::restart_log(&machine.snapshots(), state, (term, me.0), (&membership).into()).map_err(std::io::Error::other)
}

/// Starts a new era if the node was just recovered, and returns the new operator token.
pub(super) async fn start_new_era(shared: &Shared, setup: &NodeSetup) -> Result<Option<BearerToken>, DaemonError> {
    let marker: PathBuf = setup.data_dir.part(MARKER_FILE);
    if !marker.exists() {
        return Ok(None);
    }
    // A linearizable read proves that the state is current. Also wait for the membership task to record this node as a
    // voter.
    let is_leader = async {
        while shared.replica.linearize().await.is_err() || !(shared.state)().cluster.voters.contains(&shared.me) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(LEADER_TIMEOUT, is_leader).await.is_err() {
        return Err(DaemonError {
            reason: format!("this node did not become leader within {LEADER_TIMEOUT:?}; check its log"),
            exit_code: 70,
        });
    }
    let era = Era((shared.state)().cluster.era.0 + 1);
    let operator = setup.operator_token()?;
    let init = first_entry(shared, setup, &operator, era)?;
    let outcome = shared
        .propose
        .propose(by_node(shared.me, Command::InitCluster(Box::new(init))))
        .await;
    require_applied(outcome, "the first entry of the new era")?;
    std::fs::remove_file(&marker).map_err(|error| DaemonError::failed(&error))?;
    tracing::warn!(era = era.0, "recovered as the only voter; started a new era");
    Ok(Some(operator))
}
