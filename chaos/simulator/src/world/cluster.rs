//! The machines of a world: starting, killing and restarting replicas, and what outlives their lives.
//!
//! A machine keeps its disk and its clocks; a life of its replica keeps nothing. The one rule: a machine that is down
//! is started again only by the fault that brought it down, or by the healing at the end.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_base::env::Clock as _;
use holdfast_consensus::acknowledged::FORGOT;
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::start::GONE_FROM_DISK;
use holdfast_device::script::Action;
use holdfast_device::sim::SimDevices;
use holdfast_proto::id::NodeId;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::assembly::{self, Live, Parts};
use super::clock::SimulatedClock;
use super::gates::Gates;
use super::judge::Judge;
use super::node::{self, Running};
use super::supervisors::Supervisors;
use super::{people, replace};
use crate::check::{Observation, Seen};
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::net::{Network, Weather};
use crate::runtime::{self, Host, TRUE_RATE_PPM};
use crate::workload::setup;

/// Wait until a process that ended by itself is started again.
const AGAIN_MS: u64 = 500;

/// Worlds in 1,000 that have workspaces and volumes.
const VOLUMES_PER_1000: u64 = 350;

/// One machine.
pub struct Machine {
    /// Its node.
    pub id: NodeId,
    /// Where its tasks run.
    pub host: Host,
    /// Its disk.
    pub disk: SimulatedDisk,
    /// Its clocks.
    pub clock: SimulatedClock,
    /// The work that runs on it.
    pub supervisors: Supervisors,
    /// Its cards.
    pub cards: SimDevices,
    state: Mutex<MachineState>,
}

/// Whether a machine is one of the cluster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// Not yet: it waits to take the place of another.
    Spare,
    /// It is.
    Member,
    /// No more, and its disk is gone.
    Gone,
}

struct MachineState {
    part: Part,
    /// Lives begun; the present one is one less.
    lives: u32,
    /// Boots of the machine: a process that is killed shares its boot with its successor.
    boots: u32,
    up: bool,
    live: Option<Live>,
    /// What the node does beside its replica.
    running: Option<Running>,
    /// How long the machine stays down when the power goes that is armed to go.
    down_ms: u64,
}

impl Machine {
    fn state(&self) -> MutexGuard<'_, MachineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The running replica, once it has started.
    pub fn live(&self) -> Option<Live> {
        self.state().live.clone()
    }

    /// What the node does beside its replica, while it does.
    pub fn running(&self) -> Option<Running> {
        self.state().running.clone()
    }

    /// Reports whether it is one of the cluster's.
    pub fn is_member(&self) -> bool {
        self.state().part == Part::Member
    }

    /// The power goes while the node's process is down already.
    fn lose_power(&self) {
        self.state().boots += 1;
        self.supervisors.lose_power();
        self.disk.lose_power();
    }

    /// The number of the present life, and of the boot that it runs on.
    pub fn life(&self) -> (u32, u32) {
        let state = self.state();
        (state.lives.saturating_sub(1), state.boots)
    }
}

/// What a node does beside its replica: started for each life of each machine.
pub type Duties = Arc<dyn Fn(&Cluster, usize, &Live) -> Option<Running> + Send + Sync>;

/// All machines of a world; clones are the same cluster.
#[derive(Clone)]
pub struct Cluster {
    /// The machines, by place.
    pub machines: Arc<Vec<Machine>>,
    /// What they talk over.
    pub network: Network,
    /// Who judges them.
    pub judge: Judge,
    /// The gate of a store outside of the cluster, to which work uploads.
    pub gates: Gates,
    /// The bug that is planted in each replica.
    pub mutant: Option<Mutant>,
    duties: Duties,
    learners: usize,
    quiet: Arc<AtomicBool>,
    closed: Arc<AtomicBool>,
    /// A copy of the log is in doubt, and no other may be.
    in_doubt: Arc<AtomicBool>,
}

impl Cluster {
    /// Machines with empty disks, all down, whose nodes do what the product's do. Node ids count from 1; the last
    /// `spares` machines are no members yet.
    pub fn new(replicas: u8, spares: u8, judge: Judge, mutant: Option<Mutant>) -> Self {
        let duties = |cluster: &Self, place: usize, live: &Live| Some(node::start(cluster, place, live));
        Self::with_duties(replicas, spares, judge, mutant, Arc::new(duties))
    }

    /// Makes the last spares members that never vote.
    pub(super) fn with_learners(mut self, learners: u8) -> Self {
        self.learners = learners.into();
        self.machines
            .iter()
            .rev()
            .take(self.learners)
            .for_each(|machine| machine.state().part = Part::Member);
        self
    }

    pub(super) fn has_volumes(&self) -> bool {
        let drawn = || runtime::stream("volumes", &[]).chance(VOLUMES_PER_1000);
        self.mutant.map_or_else(drawn, Mutant::needs_volumes)
    }

    pub(super) fn is_learner(&self, node: NodeId) -> bool {
        self.machines
            .iter()
            .rev()
            .take(self.learners)
            .any(|machine| machine.id == node)
    }

    /// The same, with other duties.
    pub fn with_duties(replicas: u8, spares: u8, judge: Judge, mutant: Option<Mutant>, duties: Duties) -> Self {
        let (power_lost, alarms) = mpsc::unbounded_channel();
        let gates = Gates::default();
        let machine = |place: u8| {
            let id = NodeId(u64::from(place) + 1);
            let host = Host(id.0);
            let state = MachineState {
                part: if place < replicas { Part::Member } else { Part::Spare },
                lives: 0,
                boots: 1,
                up: false,
                live: None,
                running: None,
                down_ms: 0,
            };
            let disk = SimulatedDisk::new(host, power_lost.clone());
            judge.inspect(id, disk.clone());
            let supervisors = Supervisors::new(id, host, disk.clone(), judge.clone(), gates.clone());
            runtime::spawn_on(Host::WORLD, supervisors.clone().keep_time());
            Machine {
                id,
                host,
                disk,
                clock: SimulatedClock::new(host),
                supervisors,
                cards: setup::cards(id, setup::devices_per_node()),
                state: Mutex::new(state),
            }
        };
        let machines = Arc::new((0..replicas + spares).map(machine).collect());
        let cluster = Self {
            machines,
            network: Network::default(),
            judge,
            gates,
            mutant,
            duties,
            learners: 0,
            quiet: Arc::default(),
            closed: Arc::default(),
            in_doubt: Arc::default(),
        };
        runtime::spawn_on(Host::WORLD, cluster.clone().watch_power(alarms));
        cluster
    }

    /// Lets the nodes propose nothing more, so that the cluster can come to stand still.
    pub fn quieten(&self) {
        self.quiet.store(true, SeqCst);
    }

    /// Lets clients end with the request that they are at.
    pub fn close(&self) {
        self.closed.store(true, SeqCst);
    }

    /// Reports whether clients have ended.
    pub fn is_closed(&self) -> bool {
        self.closed.load(SeqCst)
    }

    /// Reports whether nodes propose nothing more.
    pub fn is_quiet(&self) -> bool {
        self.quiet.load(SeqCst)
    }

    /// The machines that belong to the cluster.
    pub fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.is_member())
    }

    /// The ids of the cluster's nodes, by place.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.members().map(|machine| machine.id).collect()
    }

    /// Takes the right to damage one copy of the log, which is given back when it is whole again, or another one in its
    /// place: whoever damages a majority of the copies proves nothing.
    pub fn may_damage(&self) -> bool {
        // Drains may have left a single voter, or be about to.
        let is_tolerant = |live: Live| {
            let state = live.state();
            let staying = state
                .cluster
                .voters
                .iter()
                .filter(|node| !state.must_yield_vote(**node));
            staying.count() >= 3
        };
        let views = self.members().filter_map(Machine::live).map(is_tolerant);
        (!super::demote::moves_votes(self.mutant) || views.min() == Some(true)) && !self.in_doubt.swap(true, SeqCst)
    }

    /// Gives back the right of [`Self::may_damage`].
    pub fn is_whole(&self) {
        self.in_doubt.store(false, SeqCst);
    }

    /// Reports whether machines were lost for good.
    pub fn has_lost_machines(&self) -> bool {
        self.machines.iter().any(|machine| machine.state().part == Part::Gone)
    }

    /// A machine that can take the place of another.
    pub fn spare(&self) -> Option<usize> {
        let is_spare = |machine: &Machine| machine.state().part == Part::Spare;
        self.machines.iter().position(is_spare)
    }

    /// Loses a machine for ever, with its disk, and starts a spare one with an empty disk.
    pub fn swap(&self, gone: usize, spare: usize) {
        self.crash(gone, true, 0);
        // Its daemon may have been down already.
        self.machines[gone].lose_power();
        let node = self.machines[gone].id;
        self.judge.observe(&Observation::DiskLost { node });
        self.machines[gone].state().part = Part::Gone;
        self.machines[spare].state().part = Part::Member;
        self.start(spare);
    }

    /// The machine whose replica leads, as far as those that run know: the one of the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leading = self.machines.iter().enumerate().filter_map(|(place, machine)| {
            let leadership = machine.live()?.replica.leadership();
            leadership.is_self.then_some((leadership.term, machine.id, place))
        });
        leading.max().map(|(_, _, place)| place)
    }

    /// Starts the next life of a machine's replica.
    pub fn start(&self, place: usize) {
        let machine = &self.machines[place];
        let life = {
            let mut state = machine.state();
            if state.up || state.part != Part::Member {
                return;
            }
            (state.up, state.lives) = (true, state.lives + 1);
            state.lives - 1
        };
        runtime::spawn_on(machine.host, self.clone().live(place, life));
    }

    /// One life, from its start until it is killed.
    async fn live(self, place: usize, life: u32) {
        let machine = &self.machines[place];
        let seen = Seen {
            replica: machine.id,
            life,
        };
        let parts = Parts {
            seen,
            disk: machine.disk.clone(),
            clock: machine.clock.clone(),
            network: self.network.clone(),
            judge: self.judge.clone(),
            mutant: self.mutant,
        };
        machine.disk.begin_life();
        let live = match assembly::start(parts).await {
            Ok(live) => live,
            // The power may go while it starts; the alarm brings it back.
            Err(_) if machine.disk.is_off() => return,
            Err(error) if error.contains(FORGOT) || self.judge.expects_forgetting(machine.id) => {
                return self.judge.forgot(machine.id, &error);
            }
            Err(_) if machine.disk.has_failed() => return self.end(place),
            Err(error) if machine.disk.has_rotted() && error.contains(GONE_FROM_DISK) => {
                return replace::after_damage(&self, place);
            }
            Err(error) => return self.judge.violate("start", format!("{seen} does not start: {error}")),
        };
        machine.state().live = Some(live.clone());
        if machine.disk.got_over_it() {
            self.is_whole();
        }
        people::open_door(&self, machine.host, live.clone(), None);
        let running = (self.duties)(&self, place, &live);
        machine.state().running = running;
        let mut known = live.replica.leadership();
        loop {
            if known.is_self {
                self.judge.leads(known.term, machine.id);
            }
            known = live.replica.changed(known).await;
        }
    }

    /// The process of a machine ends by itself, and is started again as systemd does it.
    pub fn end(&self, place: usize) {
        let cluster = self.clone();
        // Not by a task of its own: it ends with the process.
        runtime::spawn_on(Host::WORLD, async move { cluster.crash(place, false, AGAIN_MS) });
    }

    /// Ends a machine's life at once, and starts the next one later. Does nothing when it is down already.
    pub fn crash(&self, place: usize, loses_power: bool, down_ms: u64) {
        let machine = &self.machines[place];
        {
            let mut state = machine.state();
            if !std::mem::take(&mut state.up) {
                return;
            }
            state.boots += u32::from(loses_power);
        }
        self.network.forget(machine.host);
        runtime::kill(machine.host);
        // Dropped outside of the lock: what they own may look at the machine.
        let (live, running) = {
            let mut state = machine.state();
            (state.live.take(), state.running.take())
        };
        drop((live, running));
        let lost = if loses_power {
            machine.supervisors.lose_power();
            machine.disk.lose_power()
        } else {
            0
        };
        self.judge.count(|counts| {
            counts.crashes += 1;
            counts.lossy_crashes += u64::from(lost > 0);
        });
        let cluster = self.clone();
        runtime::spawn_on(Host::WORLD, async move {
            runtime::sleep(Duration::from_millis(down_ms)).await;
            cluster.start(place);
        });
    }

    /// Stops a machine's process as for an upgrade: its silence is announced first.
    pub fn restart(&self, place: usize, down_ms: u64) {
        let (cluster, (life, _)) = (self.clone(), self.machines[place].life());
        runtime::spawn_on(Host::WORLD, async move {
            if let Some(running) = cluster.machines[place].running() {
                running.take_quiet().await;
            }
            // Unless a fault has been faster.
            if cluster.machines[place].life().0 == life {
                cluster.crash(place, false, down_ms);
            }
        });
    }

    /// Lets the power go in the middle of a write to come.
    pub fn arm_power_loss(&self, place: usize, calls: u64, at_sync: bool, down_ms: u64) {
        let machine = &self.machines[place];
        machine.state().down_ms = down_ms;
        machine.disk.arm_power_loss(calls, at_sync);
    }

    async fn watch_power(self, mut alarms: UnboundedReceiver<Host>) {
        while let Some(host) = alarms.recv().await {
            if let Some(place) = self.machines.iter().position(|machine| machine.host == host) {
                let down_ms = self.machines[place].state().down_ms;
                self.crash(place, true, down_ms);
                // Work writes while its daemon is down, too: then there is nothing to kill, and somebody starts it later.
                if self.machines[place].disk.is_off() {
                    self.machines[place].lose_power();
                }
            }
        }
    }

    /// Undoes every fault, and starts whatever is down.
    pub fn heal(&self) {
        self.network.mend_all();
        self.network.set_weather(Weather::FAIR);
        for (place, machine) in self.machines.iter().enumerate() {
            machine.disk.set_sync_us_max(None);
            machine.disk.disarm();
            machine.disk.mend();
            machine.clock.set_right();
            for slot in 0..setup::devices_per_node() {
                machine.cards.act(machine.clock.boot_ms(), slot.into(), Action::Mend);
            }
            runtime::set_rate(machine.host, TRUE_RATE_PPM);
            self.start(place);
        }
    }
}
