//! Fault injection into real processes: three local nodes under client load, one fault at a time.
//!
//! The simulator's checkers verify the histories recorded by the clients, the event logs and the workloads. Faults that
//! a shared kernel cannot produce, such as per-node clock jumps and reordered packets, are left to the simulator. The
//! cluster must be healthy before each fault, so that a failure has a single cause.

pub mod clients;
pub mod command;
pub mod door;
pub mod health;
pub mod judge;
pub mod outcome;
pub mod profile;
pub mod rig;
pub mod volume;
pub mod work;
mod zone;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::ClientError;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_proto::id::Cursor;
use holdfast_proto::lease::Isolation;
use reqwest::Method;
use tokio::sync::watch;

use self::clients::{Back, Clients, Load};
use self::door::{Door, DoorError, Seat, look};
use self::health::expendable_leader;
use self::outcome::Outcome;
use self::profile::{NODES, Profile, Strike};
use self::rig::{Rig, RigError};
use crate::check::{Checkers, acknowledged, agreement, attempts, occupancy, registers, stream};
use crate::fault::Target;
use crate::random::Stream;

/// Timeout for writes to recover and for the cluster to become healthy. No fault that leaves a quorum takes this long.
const WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Lease duration, longer than any run.
const LEASE_MS: u64 = 48 * 3_600_000;
const LOAD: Load = Load {
    writers: 3,
    pause: Duration::from_millis(20),
    quotas: true,
};

/// Configuration of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Path of the `holdfast` binary.
    pub program: PathBuf,
    /// Path of the `holdfast-chaos` binary, which leases run as their workload.
    pub work: PathBuf,
    /// The kind of fault to inject.
    pub profile: Profile,
    /// Number of faults.
    pub runs: u64,
    /// Random seed for fault targets and durations.
    pub seed: u64,
    /// Directory in which to save node logs after a violation.
    pub keep: Option<PathBuf>,
}

/// An error in setting up the test cluster.
#[derive(Debug, thiserror::Error)]
pub enum RealError {
    /// The cluster could not be started.
    #[error("cannot start the test cluster")]
    Rig(#[from] RigError),
    /// The cluster is unreachable, or its credentials are invalid.
    #[error("cannot connect to the test cluster")]
    Door(#[from] DoorError),
    /// A request to create or list workloads failed.
    #[error("cannot run workloads on the test cluster")]
    Work(#[from] ClientError),
    /// The cluster did not become healthy in time.
    #[error("test cluster is not ready: {0}")]
    Unready(String),
    /// An IO error, usually on the workloads' heartbeat directory.
    #[error("cannot access the heartbeat or log directory")]
    Folder(#[from] std::io::Error),
}

/// Injects faults until all runs are done, one fails, or `stop` is set, then checks the recorded history.
///
/// # Errors
/// [`RealError`] when the test cluster cannot be set up.
pub async fn run(options: &Options, stop: watch::Receiver<bool>, tell: impl Fn(String)) -> Result<Outcome, RealError> {
    let mut rig = Rig::start(&options.program, options.profile.needs_volumes()).await?;
    let door = rig.door()?;
    let seats = all_seats(&door).await?;
    let beats = rig.folder("beats");
    fs::create_dir(&beats)?;
    lease(&door, &seats, &options.work, &beats).await?;
    let mut field = Field {
        clients: Clients::start(&door, &seats, Cursor::default(), LOAD)?,
        rig: &mut rig,
        seats: &seats,
        stop,
    };
    field.whole().await.map_err(RealError::Unready)?;

    let mut checkers = checkers();
    let (seed, mut runs, mut backs) = (Stream::seeded(options.seed), 0, Vec::new());
    while runs < options.runs && !field.is_stopped() {
        let strike = options.profile.strike(&seed, runs);
        match field.one(strike).await {
            Ok(struck) => {
                runs += 1;
                tell(format!("{runs:4}  {}", struck.told));
                backs.extend(struck.leader.then_some(struck.back));
            }
            Err((checker, why)) => {
                tell(format!("{:4}  FAILED: {why}", runs + 1));
                checkers.violate(checker, format!("run {} ({}): {why}", runs + 1, strike.blow));
                break;
            }
        }
    }
    let is_whole = field.whole().await;
    let counts = judge::judge(&seats, field.clients, Cursor::default(), &mut checkers).await;
    if is_whole.is_ok() {
        judge::compare_states(&seats, &mut checkers).await;
    }
    rig.ended().into_iter().for_each(|why| checkers.violate("serves", why));
    let starts = work::runs(&beats)?;
    let doubles = work::doubles(&starts);
    doubles
        .iter()
        .for_each(|double| checkers.violate("one-run", double.clone()));
    checkers.finish();
    if let Some(folder) = options.keep.as_deref().filter(|_| !checkers.violations().is_empty()) {
        keep_logs(&rig.folder(""), folder)?;
    }
    Ok(Outcome {
        double_runs: doubles.len(),
        seed: Some(options.seed),
        starts: starts.len(),
        ..Outcome::new(options.profile, runs, &backs, counts, &checkers)
    })
}

/// The checkers that need only client histories, event logs and state hashes.
fn checkers() -> Checkers {
    Checkers::of(vec![
        Box::new(agreement::Agreement::default()),
        Box::new(acknowledged::Acknowledgements::default()),
        Box::new(attempts::Attempts::default()),
        Box::new(occupancy::Occupancy::default()),
        Box::new(registers::Registers::default()),
        Box::new(stream::Streams::default()),
    ])
}

/// Waits until every node is a voter.
async fn all_seats(door: &Door) -> Result<Vec<Seat>, RealError> {
    let waiting = async {
        loop {
            let seats = door.seats().await?;
            if seats.len() == usize::from(NODES) {
                return Ok::<_, DoorError>(seats);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    let late = |_| RealError::Unready(format!("not all nodes are voters after {WITHIN:?}"));
    Ok(tokio::time::timeout(WITHIN, waiting).await.map_err(late)??)
}

/// Starts two single-GPU workloads: one is frozen when its node is partitioned, the other is stopped.
async fn lease(door: &Door, seats: &[Seat], work: &Path, beats: &Path) -> Result<(), RealError> {
    let client = door.client(seats.iter().map(|seat| seat.address.clone()).collect())?;
    let command = [
        work.display().to_string(),
        "beat".to_owned(),
        beats.display().to_string(),
    ];
    for isolation in [Isolation::Freeze, Isolation::Stop] {
        let order = LeaseOrder {
            isolation,
            ..LeaseOrder::new(1, LEASE_MS, command.to_vec())
        };
        client
            .command::<LeaseAccepted>(Method::POST, "/v1/leases", &order)
            .await?;
    }
    let waiting = async {
        while work::runs(beats)?.len() < 2 {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    };
    let late = |_| RealError::Unready(format!("workloads did not start within {WITHIN:?}"));
    tokio::time::timeout(WITHIN, waiting).await.map_err(late)?
}

/// Copies the nodes' log files.
fn keep_logs(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        if let Some(name) = path
            .file_name()
            .filter(|_| path.extension().is_some_and(|ending| ending == "log"))
        {
            fs::copy(&path, to.join(name))?;
        }
    }
    Ok(())
}

/// Injects faults into the cluster and measures how its clients recover.
struct Field<'a> {
    rig: &'a mut Rig,
    seats: &'a [Seat],
    clients: Clients,
    stop: watch::Receiver<bool>,
}

struct Struck {
    /// Whether the fault hit the leader.
    leader: bool,
    back: Back,
    /// The progress line to print.
    told: String,
}

impl Field<'_> {
    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits until every node is caught up and ready. Returns the leader's index.
    async fn whole(&self) -> Result<usize, String> {
        let mut why = String::new();
        let waiting = async {
            loop {
                let voters = look(self.seats).await;
                let ready = voters
                    .iter()
                    .filter_map(|voter| voter.view.as_ref())
                    .map(|view| view.nodes_ready)
                    .min();
                match expendable_leader(&voters, 1) {
                    Ok(leader) if ready == Some(u32::from(NODES)) => {
                        return self.rig.place(&voters[leader.place].label);
                    }
                    Ok(_) => why = format!("{} of {NODES} nodes are ready", ready.unwrap_or_default()),
                    Err(missing) => why = missing,
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let place = tokio::time::timeout(WITHIN, waiting).await;
        place.map_err(|_| format!("the cluster is not healthy after {WITHIN:?}: {why}"))
    }

    /// Injects one fault and heals it. An error is a violation: the checker's name and a description.
    async fn one(&mut self, strike: Strike) -> Result<Struck, (&'static str, String)> {
        let serves = |error: RigError| {
            let source = std::error::Error::source(&error).map(|source| format!(": {source}"));
            ("serves", format!("{error}{}", source.unwrap_or_default()))
        };
        let heals = |why| ("heals", why);
        let leads = self.whole().await.map_err(heals)?;
        if let Some(why) = self.rig.ended().pop() {
            return Err(("serves", why));
        }
        let victim = match strike.target {
            Target::Leader => leads,
            Target::Replica(place) => usize::from(place),
        };
        let struck_ns = OsClock.boot_ns();
        self.rig.strike(victim, strike.blow).await.map_err(serves)?;
        let late = || {
            heals(format!(
                "writes did not recover within {WITHIN:?} of the fault on {}",
                self.rig.label(victim)
            ))
        };
        if strike.blow.downs() {
            // The remaining nodes must recover before the victim is restarted.
            self.clients.back(struck_ns, WITHIN).await.ok_or_else(late)?;
        }
        let until = Duration::from_millis(strike.span_ms);
        let passed = Duration::from_nanos(OsClock.boot_ns() - struck_ns);
        // A stop request cuts a long fault short.
        let _ = tokio::time::timeout(until.saturating_sub(passed), self.stop.wait_for(|stop| *stop)).await;
        self.rig.mend(victim, strike.blow).await.map_err(serves)?;
        let late = || {
            heals(format!(
                "writes did not recover within {WITHIN:?} of healing {}",
                self.rig.label(victim)
            ))
        };
        let back = self.clients.back(struck_ns, WITHIN).await.ok_or_else(late)?;
        let leader = victim == leads;
        let seconds = |ns: u64| ns as f64 / 1e9;
        let told = format!(
            "{}{}: {}, {:.1} s; writes recovered after {:.2} s, for all clients after {:.2} s",
            self.rig.label(victim),
            if leader { " (leader)" } else { "" },
            strike.blow,
            seconds(OsClock.boot_ns() - struck_ns),
            seconds(back.first_ns),
            seconds(back.all_ns)
        );
        Ok(Struck { leader, back, told })
    }
}
