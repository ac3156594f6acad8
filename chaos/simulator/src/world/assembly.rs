//! Assembles a production replica from its log, state machine, consensus and network, as the daemon does at startup.
//!
//! Only the runtime, disk, transport and clock are simulated. Storage is wrapped with probes and an optional injected
//! bug.

use std::path::Path;
use std::sync::Arc;

use holdfast_consensus::compaction::RaftStorage;
use holdfast_consensus::config::{Profile, config};
use holdfast_consensus::network::files::StoredSnapshots;
use holdfast_consensus::replica::Replica;
use holdfast_consensus::start as consensus;
use holdfast_control::view::membership;
use holdfast_net::Class;
use holdfast_net::router::Router;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::{ClusterId, Cursor};
use holdfast_storage::CommittedSource;
use holdfast_storage::adapter::{Adapter, StateDirs};
use holdfast_storage::disk::Disk;
use holdfast_storage::event_log::{self, EventLog, EventsError};
use holdfast_storage::machine::State;
use holdfast_storage::promise::PromiseFile;
use holdfast_storage::raft_log::{self, OpenedLog, RaftLog};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Config, SnapshotPolicy};

use super::clock::SimulatedClock;
use super::judge::{Judge, ReplicaReader};
use super::mutation::{self, MutantLog, MutantMachine, resume_term};
use super::observe::{ObservedLog, ObservedMachine};
use crate::check::ReplicaProcess;
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::net::Network;
use crate::random::Stream;
use crate::runtime::{self, Host, Simulated};
use crate::trace::digest;
use crate::workload::setup;

/// The log segment size. Small, so that a run rolls over many segments.
const SEGMENT_BYTES: u32 = 64 * 1_024;

/// Returns this run's segment size. A large node's inventory of hundreds of GPUs must fit in half a segment.
fn segment_bytes() -> u32 {
    match setup::devices_per_node() {
        setup::DEVICES_PER_NODE => SEGMENT_BYTES,
        _ => 4 * SEGMENT_BYTES,
    }
}

/// Entries between snapshots. So few that a follower needs a snapshot after a second or two of downtime.
const ENTRIES_PER_SNAPSHOT: u64 = 40;

/// A production replica on the simulated runtime.
pub type SimulatedReplica = Replica<Simulated, ObservedMachine<MutantMachine<Adapter<Simulated>>>>;

/// A handle to a running replica.
#[derive(Clone)]
pub struct LiveReplica {
    /// The production replica.
    pub replica: Arc<SimulatedReplica>,
    /// Its applied state and events.
    pub source: Arc<dyn CommittedSource>,
    /// Its event log.
    pub events: EventLog,
    /// The injected bug, if any.
    mutant: Option<Mutant>,
}

impl LiveReplica {
    /// Returns the applied state.
    pub fn state(&self) -> Arc<State> {
        self.source.state()
    }

    /// Whether Raft has stopped on a disk error, in which case the process must exit.
    pub fn has_stopped(&self) -> bool {
        self.replica.raft().metrics().borrow_watched().running_state.is_err()
    }

    /// Returns up to `limit` events strictly after a cursor.
    ///
    /// # Errors
    /// If this replica has discarded them, returns the cursor up to which events are missing.
    pub fn events_after(&self, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, Cursor> {
        let events = match self.source.events(after, limit) {
            Ok(events) => events,
            Err(EventsError::Compacted { gone } | EventsError::Reset { gone }) => return Err(gone),
            // The replica is about to detect the disk failure itself.
            Err(EventsError::Read(_) | EventsError::Decode { .. }) => Vec::new(),
        };
        if self.mutant.is_none() {
            return Ok(events);
        }
        let mutate = |record: &Arc<EventRecord>| mutation::mutate_event(record, self.mutant).map(Arc::new);
        Ok(events.iter().filter_map(mutate).collect())
    }
}

struct AppliedState(Arc<dyn CommittedSource>, Option<Mutant>);

impl ReplicaReader for AppliedState {
    fn state_digest(&self) -> u64 {
        digest(&self.0.state_hash().hash.0)
    }

    fn events_after(&self, after: Cursor, limit: usize) -> Vec<EventRecord> {
        let events = self.0.events(after, limit).unwrap_or_default();
        events
            .iter()
            .filter_map(|record| mutation::mutate_event(record, self.1))
            .collect()
    }
}

/// The dependencies of a replica process.
pub struct Parts {
    /// The replica and its incarnation.
    pub seen: ReplicaProcess,
    /// Its disk.
    pub disk: SimulatedDisk,
    /// Its clocks.
    pub clock: SimulatedClock,
    /// The network.
    pub network: Network,
    /// The receiver of its observations.
    pub judge: Judge,
    /// The injected bug, if any.
    pub mutant: Option<Mutant>,
}

/// Starts a replica. Must be called on the replica's host.
///
/// # Errors
/// If a component fails to start, returns its error message.
pub async fn start(parts: Parts) -> Result<LiveReplica, String> {
    let Parts {
        seen: process,
        disk,
        clock,
        network,
        judge,
        mutant,
    } = parts;
    let (id, host) = (process.replica, Host(process.replica.0));
    // `life` is the number of restarts before this process.
    let stream = |name| runtime::stream(name, &[id.0, u64::from(process.life)]);

    let log = open_log(host, disk.clone(), stream("sync"))?;
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let adapter = open_adapter(&disk)?;
    let (source, snapshots, events) = (adapter.source(), adapter.snapshots(), adapter.event_log());
    judge.register_replica(process, Arc::new(AppliedState(source.clone(), mutant)));

    let router = Arc::new(Router::new());
    let (stamp_source, version_source, membership_source) = (source.clone(), source.clone(), source.clone());
    let (data_loss_judge, divergence_judge) = (judge.clone(), judge.clone());
    let machine = MutantMachine::new(adapter, mutant, id, stream("planted"));
    let mutant_log = MutantLog::new(log.clone(), mutant, disk.clone()).await;
    let mutant_log = mutant_log.map_err(|error| error_chain(&error))?;
    let observed_log = ObservedLog::new(mutant_log, process, Arc::new(judge.clone()));
    let parts = consensus::Parts {
        me: id,
        config: raft_config()?,
        // Reports log size and snapshot coverage, for compaction.
        kept: Arc::new(RaftStorage {
            snapshots: snapshots.clone(),
            log,
        }),
        // Persists the log index that each replica has acknowledged.
        promises: PromiseFile::in_data(disk, Path::new("/")),
        log: resume_term(observed_log, mutant, id).await?,
        machine: ObservedMachine::new(machine, process, Arc::new(judge), stream("batches")),
        events: events.clone(),
        files: Arc::new(StoredSnapshots::new(snapshots)),
        transport: Arc::new(network.transport(host)),
        router: router.clone(),
        clock: Arc::new(clock),
        applied_stamp: Arc::new(move || stamp_source.state().applied.stamp),
        // Whether the cluster version allows trimming a frame's trailing zeros.
        trims: Arc::new(move || version_source.state().trims_frames()),
        picture: Arc::new(move || membership(&membership_source.state())),
        may_vote: Arc::new(|_| true),
        // Simulated nodes have no CA key.
        authority_key: Arc::new(|| None),
        hashes: Arc::new(holdfast_consensus::agreement::AppliedHashes(source.clone())),
        on_diverged: Arc::new(move |reason| {
            divergence_judge.violate("agreement", format!("{process} diverged: {reason}"))
        }),
        on_forgot: Arc::new(move |by| {
            data_loss_judge.record_data_loss(id, &format!("detected by {by} in {process}"));
        }),
    };
    let running = consensus::start(parts).await.map_err(|error| error_chain(&error))?;
    let (replica, control_service) = (running.replica, running.questions);
    super::demote::watch_departures(&replica, source.clone(), mutant);
    if mutant == Some(Mutant::WrongClockTrusted) {
        replica.clock().anchor(u64::MAX);
    }
    for class in [Class::Raft, Class::Snapshot, Class::Events] {
        let service = router.service(class).map_err(|error| error_chain(&error))?;
        network.serve(host, class, service);
    }
    network.serve(host, Class::Control, control_service);
    Ok(LiveReplica {
        replica,
        source,
        events,
        mutant,
    })
}

/// Opens the state machine, with its snapshots and event log.
fn open_adapter(disk: &Arc<dyn Disk>) -> Result<Adapter<Simulated>, String> {
    let options = event_log::Options {
        segment_bytes: segment_bytes(),
        ..event_log::Options::default()
    };
    let opened = Adapter::<Simulated>::open(disk, &StateDirs::in_data(Path::new("/")), options);
    let (adapter, _) = opened.map_err(|error| error_chain(&error))?;
    Ok(adapter)
}

/// Opens the Raft log, with fsync latencies sampled from `rng`.
fn open_log(host: Host, disk: SimulatedDisk, mut rng: Stream) -> Result<RaftLog<Simulated>, String> {
    let options = raft_log::Options {
        segment_bytes: segment_bytes(),
        ..raft_log::Options::default()
    };
    let opened =
        OpenedLog::open(Arc::new(disk.clone()), Path::new("/raft"), options).map_err(|error| error_chain(&error))?;
    let (log, serving) = opened.start_task::<Simulated>(move || disk.sync_time(&mut rng));
    runtime::spawn_on(host, serving);
    Ok(log)
}

/// Returns the production Raft config for one metro area, with snapshots frequent enough that lagging followers need
/// one in a short run.
fn raft_config() -> Result<Arc<Config>, String> {
    let production = config(ClusterId([9; 16]), Profile::Metro).map_err(|error| error_chain(&error))?;
    let config = Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT),
        replication_lag_threshold: 2 * ENTRIES_PER_SNAPSHOT,
        ..(*production).clone()
    };
    config.validate().map(Arc::new).map_err(|error| error_chain(&error))
}

/// Formats an error and its causes on one line.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}

released_names!(world::assembly);
