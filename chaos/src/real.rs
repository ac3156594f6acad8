//! Faults on real processes: three nodes of this machine, struck one after the other while clients use them.
//!
//! The same checkers judge what clients, the event logs and the work itself saw as in simulated worlds. What a kernel can
//! do to a process is done for real; what it cannot (steps of one node's clock, reordered packets) is left to those. The
//! one rule: the cluster is whole before each strike, so that whatever fails is the fault of one.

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

/// Longest wait for writes to be back, and for the cluster to be whole. No fault that a majority survives takes so long.
const WITHIN: Duration = Duration::from_secs(60);
/// How often the cluster is asked whether it is whole.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Length of the leases, in milliseconds: longer than any run.
const LEASE_MS: u64 = 48 * 3_600_000;
/// What clients ask.
const LOAD: Load = Load {
    writers: 3,
    pause: Duration::from_millis(20),
    quotas: true,
};

/// What to do.
#[derive(Debug, Clone)]
pub struct Options {
    /// The `holdfast` program.
    pub program: PathBuf,
    /// This program, which leases run as their work.
    pub work: PathBuf,
    /// The kind of faults.
    pub profile: Profile,
    /// How many.
    pub runs: u64,
    /// Their seed.
    pub seed: u64,
    /// Where the nodes' logs go when something broke.
    pub keep: Option<PathBuf>,
}

/// Why nothing was struck at all.
#[derive(Debug, thiserror::Error)]
pub enum RealError {
    /// The cluster could not be started.
    #[error("cannot start a cluster to strike")]
    Rig(#[from] RigError),
    /// It cannot be talked to.
    #[error("cannot talk to the cluster that was started")]
    Door(#[from] DoorError),
    /// It does not take the work.
    #[error("the cluster that was started takes no work")]
    Work(#[from] ClientError),
    /// It did not become whole.
    #[error("the cluster that was started does not become whole: {0}")]
    Unready(String),
    /// A folder cannot be made.
    #[error("cannot make a folder for the work")]
    Folder(#[from] std::io::Error),
}

/// Strikes until all runs are done, something breaks, or `stop` says so; then judges what was seen.
///
/// # Errors
/// [`RealError`] when there was nothing to strike.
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
                tell(format!("{:4}  BROKEN: {why}", runs + 1));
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

/// Those that judge what clients were told and what all logs and states say.
fn checkers() -> Checkers {
    Checkers::of(vec![
        Box::new(agreement::Agreement::default()),
        Box::new(acknowledged::Acknowledged::default()),
        Box::new(attempts::Attempts::default()),
        Box::new(occupancy::Occupancy::default()),
        Box::new(registers::Registers::default()),
        Box::new(stream::Streams::default()),
    ])
}

/// Waits until every node votes.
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
    let late = |_| RealError::Unready(format!("not all nodes vote after {WITHIN:?}"));
    Ok(tokio::time::timeout(WITHIN, waiting).await.map_err(late)??)
}

/// Leases a device for work that is frozen, and one for work that is stopped, when their node is cut off.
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
    let late = |_| RealError::Unready(format!("leased work does not run after {WITHIN:?}"));
    tokio::time::timeout(WITHIN, waiting).await.map_err(late)?
}

/// Keeps what the nodes wrote about themselves.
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

/// The cluster, and who uses it.
struct Field<'a> {
    rig: &'a mut Rig,
    seats: &'a [Seat],
    clients: Clients,
    stop: watch::Receiver<bool>,
}

/// What came of a strike.
struct Struck {
    /// It hit the leader.
    leader: bool,
    back: Back,
    /// For people.
    told: String,
}

impl Field<'_> {
    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits until every node is up to date and may run work; gives the leader's place.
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
        place.map_err(|_| format!("the cluster is not whole after {WITHIN:?}: {why}"))
    }

    /// Strikes once and mends it. An error is a broken promise: the checker, and what it saw.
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
                "writes are not back {WITHIN:?} after {} was struck",
                self.rig.label(victim)
            ))
        };
        if strike.blow.downs() {
            // The others go on without it.
            self.clients.back(struck_ns, WITHIN).await.ok_or_else(late)?;
        }
        let until = Duration::from_millis(strike.span_ms);
        let passed = Duration::from_nanos(OsClock.boot_ns() - struck_ns);
        // Whoever wants to stop does not wait for the end of a long fault.
        let _ = tokio::time::timeout(until.saturating_sub(passed), self.stop.wait_for(|stop| *stop)).await;
        self.rig.mend(victim, strike.blow).await.map_err(serves)?;
        let late = || {
            heals(format!(
                "writes are not back {WITHIN:?} after {} was mended",
                self.rig.label(victim)
            ))
        };
        let back = self.clients.back(struck_ns, WITHIN).await.ok_or_else(late)?;
        let leader = victim == leads;
        let seconds = |ns: u64| ns as f64 / 1e9;
        let told = format!(
            "{}{}: {}, {:.1} s; writes back after {:.2} s, everybody's after {:.2} s",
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
