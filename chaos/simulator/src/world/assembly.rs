//! One life of one production replica: log, machine, consensus and network, put together as `boot.rs` does.
//!
//! The one rule: nothing here replaces a part of the product. Only the seams below it (runtime, disk, transport, clock)
//! are simulated, and only probes are put between, and a planted bug when one is wanted.

use std::path::Path;
use std::sync::Arc;

use holdfast_consensus::compaction::Stored;
use holdfast_consensus::config::{Profile, config};
use holdfast_consensus::network::files::StoredSnapshots;
use holdfast_consensus::replica::Replica;
use holdfast_consensus::start as consensus;
use holdfast_consensus::start::Started;
use holdfast_control::view::picture;
use holdfast_net::Class;
use holdfast_net::router::Router;
use holdfast_proto::event::EventRecord;
use holdfast_proto::id::{ClusterId, Cursor};
use holdfast_storage::CommittedSource;
use holdfast_storage::adapter::{Adapter, Folders};
use holdfast_storage::disk::Disk;
use holdfast_storage::event_log::{self, EventLog, EventsError};
use holdfast_storage::machine::State;
use holdfast_storage::promise::PromiseFile;
use holdfast_storage::raft_log::{self, Opened, RaftLog};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Config, SnapshotPolicy};

use super::clock::SimulatedClock;
use super::judge::{Judge, Witness};
use super::observe::{ObservedLog, ObservedMachine};
use super::planted::{self, PlantedLog, PlantedMachine};
use crate::check::Seen;
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::net::Network;
use crate::random::Stream;
use crate::runtime::{self, Host, Simulated};
use crate::trace::digest;
use crate::workload::setup;

/// Segments of simulated logs: small, so that a run crosses many of their ends.
const SEGMENT_BYTES: u32 = 64 * 1_024;

/// Segments of the world that this runs in: what one node tells of hundreds of devices has to fit into half of one.
fn segment_bytes() -> u32 {
    match setup::devices_per_node() {
        setup::DEVICES_PER_NODE => SEGMENT_BYTES,
        _ => 4 * SEGMENT_BYTES,
    }
}

/// Entries between two snapshots: so few that a follower that is away for a second or two needs one.
const SNAPSHOT_EVERY: u64 = 40;

/// The replica that worlds run.
pub type SimulatedReplica = Replica<Simulated, ObservedMachine<PlantedMachine<Adapter<Simulated>>>>;

/// A replica that runs.
#[derive(Clone)]
pub struct Live {
    /// The product's replica.
    pub replica: Arc<SimulatedReplica>,
    /// What it has committed and applied.
    pub source: Arc<dyn CommittedSource>,
    /// Its event log.
    pub events: EventLog,
    /// The bug that is planted in it.
    mutant: Option<Mutant>,
}

impl Live {
    /// The state that the replica has reached.
    pub fn state(&self) -> Arc<State> {
        self.source.state()
    }

    /// Reports whether the replica has stopped over an error of its disk; its process is to end then.
    pub fn has_stopped(&self) -> bool {
        self.replica.raft().metrics().borrow_watched().running_state.is_err()
    }

    /// Events strictly after a position.
    ///
    /// # Errors
    /// They are gone from this replica up to the position given.
    pub fn events_after(&self, after: Cursor, limit: usize) -> Result<Vec<Arc<EventRecord>>, Cursor> {
        let events = match self.source.events(after, limit) {
            Ok(events) => events,
            Err(EventsError::Compacted { gone } | EventsError::Reset { gone }) => return Err(gone),
            // The disk is about to be found out.
            Err(EventsError::Read(_) | EventsError::Decode { .. }) => Vec::new(),
        };
        if self.mutant.is_none() {
            return Ok(events);
        }
        let decided = |record: &Arc<EventRecord>| planted::decided(record, self.mutant).map(Arc::new);
        Ok(events.iter().filter_map(decided).collect())
    }
}

struct Applied(Arc<dyn CommittedSource>, Option<Mutant>);

impl Witness for Applied {
    fn state_digest(&self) -> u64 {
        digest(&self.0.state_hash().hash.0)
    }

    fn events_after(&self, after: Cursor, limit: usize) -> Vec<EventRecord> {
        let events = self.0.events(after, limit).unwrap_or_default();
        events
            .iter()
            .filter_map(|record| planted::decided(record, self.1))
            .collect()
    }
}

/// What a life is put together from.
pub struct Parts {
    /// Which life of which replica.
    pub seen: Seen,
    /// Its disk.
    pub disk: SimulatedDisk,
    /// Its clocks.
    pub clock: SimulatedClock,
    /// The network.
    pub network: Network,
    /// Who hears what passes.
    pub judge: Judge,
    /// The bug that is planted in it.
    pub mutant: Option<Mutant>,
}

/// Starts one life. Runs on the host that it is for.
///
/// # Errors
/// The text of what did not start.
pub async fn start(parts: Parts) -> Result<Live, String> {
    let Parts {
        seen,
        disk,
        clock,
        network,
        judge,
        mutant,
    } = parts;
    let (id, host) = (seen.replica, Host(seen.replica.0));
    let stream = |name| runtime::stream(name, &[id.0, u64::from(seen.life)]);

    let log = open_log(host, disk.clone(), stream("sync"))?;
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let options = event_log::Options {
        segment_bytes: segment_bytes(),
        ..event_log::Options::default()
    };
    let opened = Adapter::<Simulated>::open(&disk, &Folders::in_data(Path::new("/")), options);
    let (adapter, _) = opened.map_err(|error| text(&error))?;
    let (source, snapshots, events) = (adapter.source(), adapter.snapshots(), adapter.event_log());
    judge.call(seen, Arc::new(Applied(source.clone(), mutant)));

    let router = Arc::new(Router::new());
    let (stamps, levels, members) = (source.clone(), source.clone(), source.clone());
    let (forgotten, diverged) = (judge.clone(), judge.clone());
    let machine = PlantedMachine::new(adapter, mutant, id, stream("planted"));
    let planted = PlantedLog::new(log.clone(), mutant, disk.clone()).await;
    let planted = planted.map_err(|error| text(&error))?;
    let parts = consensus::Parts {
        me: id,
        config: settings(mutant)?,
        kept: Arc::new(Stored {
            snapshots: snapshots.clone(),
            log,
        }),
        promises: PromiseFile::in_data(disk, Path::new("/")),
        log: ObservedLog::new(planted, seen, Arc::new(judge.clone())),
        machine: ObservedMachine::new(machine, seen, Arc::new(judge), stream("batches")),
        events: events.clone(),
        files: Arc::new(StoredSnapshots::new(snapshots)),
        transport: Arc::new(network.transport(host)),
        router: router.clone(),
        clock: Arc::new(clock),
        applied_stamp: Arc::new(move || stamps.state().applied.stamp),
        trims: Arc::new(move || levels.state().trims_frames()),
        picture: Arc::new(move || picture(&members.state())),
        may_vote: Arc::new(|_| true),
        authority_key: Arc::new(|| None),
        hashes: Arc::new(holdfast_consensus::agreement::Applied(source.clone())),
        on_diverged: Arc::new(move |reason| diverged.violate("agreement", format!("{seen} was told: {reason}"))),
        on_forgot: Arc::new(move |by| {
            forgotten.forgot(id, &format!("{by} found it out in {seen}"));
        }),
    };
    let Started { replica, questions, .. } = consensus::start(parts).await.map_err(|error| text(&error))?;
    super::demote::follow(&replica, source.clone(), mutant);
    if mutant == Some(Mutant::WrongClockTrusted) {
        replica.clock().anchor(u64::MAX);
    }
    for class in [Class::Raft, Class::Snapshot, Class::Events] {
        let service = router.service(class).map_err(|error| text(&error))?;
        network.serve(host, class, service);
    }
    network.serve(host, Class::Control, questions);
    Ok(Live {
        replica,
        source,
        events,
        mutant,
    })
}

/// Opens the Raft log; `draws` say how long its syncs take.
fn open_log(host: Host, disk: SimulatedDisk, mut draws: Stream) -> Result<RaftLog<Simulated>, String> {
    let options = raft_log::Options {
        segment_bytes: segment_bytes(),
        ..raft_log::Options::default()
    };
    let opened = Opened::open(Arc::new(disk.clone()), Path::new("/raft"), options).map_err(|error| text(&error))?;
    let (log, serving) = opened.start_task::<Simulated>(move || disk.sync_time(&mut draws));
    runtime::spawn_on(host, serving);
    Ok(log)
}

/// The product's settings, but for the sizes that a short run would never reach: snapshots are taken often, so that
/// followers that were away need one.
fn settings(mutant: Option<Mutant>) -> Result<Arc<Config>, String> {
    let product = config(ClusterId([9; 16]), Profile::Metro).map_err(|error| text(&error))?;
    let config = Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        replication_lag_threshold: 2 * SNAPSHOT_EVERY,
        enable_leader_restore: match mutant {
            Some(Mutant::LeaderRestored) => Some(true),
            _ => product.enable_leader_restore,
        },
        ..(*product).clone()
    };
    config.validate().map(Arc::new).map_err(|error| text(&error))
}

/// An error and its causes in one line.
fn text(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
