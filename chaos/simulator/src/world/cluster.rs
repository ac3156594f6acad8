//! The machines of a simulated cluster, and starting, crashing and restarting their daemons.
//!
//! Disks and clocks survive a restart; process memory does not. Whatever stops a daemon also schedules its restart: an
//! injected fault (`crash`), the daemon's own exit (`end`) or a graceful `restart`. [`Cluster::heal`] starts any member
//! that is still down.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_base::env::Clock as _;
use holdfast_consensus::acknowledged::LOST_WRITES;
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::start::GONE_FROM_DISK;
use holdfast_device::script::Action;
use holdfast_device::sim::SimDevices;
use holdfast_proto::id::NodeId;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::assembly::{self, LiveReplica, Parts};
use super::clock::SimulatedClock;
use super::fencing::FencedStore;
use super::judge::Judge;
use super::node::{self, DaemonHandle};
use super::supervisors::Supervisors;
use super::{clients, replace};
use crate::check::{Observation, ReplicaProcess};
use crate::disk::SimulatedDisk;
use crate::mutant::Mutant;
use crate::net::{LinkConditions, Network};
use crate::runtime::{self, Host, TRUE_RATE_PPM};
use crate::workload::setup;

/// Delay before restarting a daemon that exited by itself.
const RESTART_DELAY_MS: u64 = 500;

/// Share of runs with workspaces and volumes.
const VOLUMES_PER_1000: u64 = 350;

/// A simulated machine, which outlives its daemon processes.
pub struct Machine {
    /// Its node ID.
    pub id: NodeId,
    /// The runtime host of its tasks.
    pub host: Host,
    /// Its disk.
    pub disk: SimulatedDisk,
    /// Its clocks.
    pub clock: SimulatedClock,
    /// Its workload supervisors.
    pub supervisors: Supervisors,
    /// Its simulated GPUs.
    pub cards: SimDevices,
    state: Mutex<MachineState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Membership {
    /// Available to replace a lost machine.
    Spare,
    /// Part of the cluster.
    Member,
    /// Permanently lost, along with its disk.
    Destroyed,
}

struct MachineState {
    membership: Membership,
    /// Daemon starts so far. The current incarnation number is one less.
    starts: u32,
    /// Boots so far. A daemon restart is not a reboot.
    boots: u32,
    up: bool,
    live: Option<LiveReplica>,
    running: Option<DaemonHandle>,
    /// Downtime after the armed power loss triggers.
    down_ms: u64,
}

impl Machine {
    fn state(&self) -> MutexGuard<'_, MachineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The running replica, once it has started.
    pub fn live(&self) -> Option<LiveReplica> {
        self.state().live.clone()
    }

    /// Returns the handle to the node's background tasks, if they are running.
    pub fn running(&self) -> Option<DaemonHandle> {
        self.state().running.clone()
    }

    /// Whether the machine is a cluster member.
    pub fn is_member(&self) -> bool {
        self.state().membership == Membership::Member
    }

    /// Cuts the power of a machine whose daemon is already down.
    fn lose_power(&self) {
        self.state().boots += 1;
        self.supervisors.lose_power();
        self.disk.lose_power();
    }

    /// Returns the daemon's incarnation number (from 0) and the machine's boot number (from 1).
    pub fn incarnation_and_boot(&self) -> (u32, u32) {
        let state = self.state();
        (state.starts.saturating_sub(1), state.boots)
    }
}

/// Starts a node's background tasks whenever its replica starts. The `usize` is the machine's index.
pub type StartHook = Arc<dyn Fn(&Cluster, usize, &LiveReplica) -> Option<DaemonHandle> + Send + Sync>;

/// A shared handle to all simulated machines.
#[derive(Clone)]
pub struct Cluster {
    /// The machines, in node ID order.
    pub machines: Arc<Vec<Machine>>,
    /// The network between them.
    pub network: Network,
    /// The run's invariant checkers and counters, which receive observations and record violations.
    pub judge: Judge,
    /// A simulated external store that workloads upload to, which checks their fencing tokens.
    pub gates: FencedStore,
    /// The bug injected into every replica, if any.
    pub mutant: Option<Mutant>,
    on_start: StartHook,
    learners: usize,
    quiesced: Arc<AtomicBool>,
    closed: Arc<AtomicBool>,
    /// Set while one replica's log may be damaged. No other may be damaged meanwhile.
    damage_permit_taken: Arc<AtomicBool>,
}

impl Cluster {
    /// Creates stopped machines with empty disks, which will run the production node tasks. Node IDs start at 1. The
    /// last `spares` machines are not yet members.
    pub fn new(replicas: u8, spares: u8, judge: Judge, mutant: Option<Mutant>) -> Self {
        let on_start = |cluster: &Self, index: usize, live: &LiveReplica| Some(node::start(cluster, index, live));
        Self::with_start_hook(replicas, spares, judge, mutant, Arc::new(on_start))
    }

    /// Turns the last `learners` spares into non-voting members.
    pub(super) fn with_learners(mut self, learners: u8) -> Self {
        self.learners = learners.into();
        self.machines
            .iter()
            .rev()
            .take(self.learners)
            .for_each(|machine| machine.state().membership = Membership::Member);
        self
    }

    pub(super) fn has_volumes(&self) -> bool {
        let sampled = || runtime::stream("volumes", &[]).chance(VOLUMES_PER_1000);
        self.mutant.map_or_else(sampled, Mutant::needs_volumes)
    }

    pub(super) fn is_learner(&self, node: NodeId) -> bool {
        self.machines
            .iter()
            .rev()
            .take(self.learners)
            .any(|machine| machine.id == node)
    }

    /// Like [`Self::new`], but with custom node tasks.
    pub fn with_start_hook(
        replicas: u8,
        spares: u8,
        judge: Judge,
        mutant: Option<Mutant>,
        on_start: StartHook,
    ) -> Self {
        let (power_lost, power_losses) = mpsc::unbounded_channel();
        let gates = FencedStore::default();
        let machine = |index: u8| {
            let id = NodeId(u64::from(index) + 1);
            let host = Host(id.0);
            let state = MachineState {
                membership: if index < replicas {
                    Membership::Member
                } else {
                    Membership::Spare
                },
                starts: 0,
                boots: 1,
                up: false,
                live: None,
                running: None,
                down_ms: 0,
            };
            let disk = SimulatedDisk::new(host, power_lost.clone());
            judge.register_disk(id, disk.clone());
            let supervisors = Supervisors::new(id, host, disk.clone(), judge.clone(), gates.clone());
            runtime::spawn_on(Host::WORLD, supervisors.clone().run_timers());
            Machine {
                id,
                host,
                disk,
                clock: SimulatedClock::new(host),
                supervisors,
                cards: setup::gpus(id, setup::devices_per_node()),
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
            on_start,
            learners: 0,
            quiesced: Arc::default(),
            closed: Arc::default(),
            damage_permit_taken: Arc::default(),
        };
        runtime::spawn_on(Host::WORLD, cluster.clone().watch_power(power_losses));
        cluster
    }

    /// Stops the nodes' proposals, so that the replicas can converge.
    pub fn quiesce(&self) {
        self.quiesced.store(true, SeqCst);
    }

    /// Makes clients stop after their current request.
    pub fn close(&self) {
        self.closed.store(true, SeqCst);
    }

    /// Whether [`Self::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.closed.load(SeqCst)
    }

    /// Whether [`Self::quiesce`] has stopped the nodes' proposals.
    pub fn is_quiet(&self) -> bool {
        self.quiesced.load(SeqCst)
    }

    /// The machines that belong to the cluster.
    pub fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.is_member())
    }

    /// Returns the members' node IDs, in order.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.members().map(|machine| machine.id).collect()
    }

    /// Tries to take the single permit to damage a replica's log. It is held until that replica recovers or is
    /// replaced, because Raft cannot survive data loss on a quorum.
    pub fn try_acquire_damage_permit(&self) -> bool {
        // Drains may have left a single voter, or be about to: `must_yield_vote` marks a voter due for demotion.
        let tolerates_loss = |live: LiveReplica| {
            let state = live.state();
            let staying = state
                .cluster
                .voters
                .iter()
                .filter(|node| !state.must_yield_vote(**node));
            staying.count() >= 3
        };
        // A learner may lag so far that it knows nothing of a demotion.
        let voters = self.members().filter(|machine| !self.is_learner(machine.id));
        let tolerated_by_replica = voters.filter_map(Machine::live).map(tolerates_loss);
        // The minimum is `Some(true)` only if at least one of them is running and all agree.
        (!super::demote::is_enabled(self.mutant) || tolerated_by_replica.min() == Some(true))
            && !self.damage_permit_taken.swap(true, SeqCst)
    }

    /// Releases the permit taken by [`Self::try_acquire_damage_permit`].
    pub fn release_damage_permit(&self) {
        self.damage_permit_taken.store(false, SeqCst);
    }

    /// Whether any machine was permanently lost.
    pub fn has_lost_machines(&self) -> bool {
        self.machines
            .iter()
            .any(|machine| machine.state().membership == Membership::Destroyed)
    }

    /// Returns the index of an unused spare machine.
    pub fn spare(&self) -> Option<usize> {
        let is_spare = |machine: &Machine| machine.state().membership == Membership::Spare;
        self.machines.iter().position(is_spare)
    }

    /// Destroys a machine and its disk, and starts a spare with an empty disk.
    pub fn swap(&self, destroyed: usize, spare: usize) {
        self.crash(destroyed, true, 0);
        // Its daemon may have been down already.
        self.machines[destroyed].lose_power();
        let node = self.machines[destroyed].id;
        self.judge.observe(&Observation::DiskLost { node });
        self.machines[destroyed].state().membership = Membership::Destroyed;
        self.machines[spare].state().membership = Membership::Member;
        self.start(spare);
    }

    /// Returns the index of the running replica that claims leadership in the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leading = self.machines.iter().enumerate().filter_map(|(index, machine)| {
            let leadership = machine.live()?.replica.leadership();
            leadership.is_self.then_some((leadership.term, machine.id, index))
        });
        leading.max().map(|(_, _, index)| index)
    }

    /// Starts a machine's daemon, unless it is already up or not a member.
    pub fn start(&self, index: usize) {
        let machine = &self.machines[index];
        let incarnation = {
            let mut state = machine.state();
            if state.up || state.membership != Membership::Member {
                return;
            }
            (state.up, state.starts) = (true, state.starts + 1);
            state.starts - 1
        };
        runtime::spawn_on(machine.host, self.clone().run_daemon(index, incarnation));
    }

    /// Runs a daemon process until it is killed.
    async fn run_daemon(self, index: usize, incarnation: u32) {
        let machine = &self.machines[index];
        // Identifies this process to the checkers (`seen`), by node and incarnation number (`life`).
        let process = ReplicaProcess {
            replica: machine.id,
            life: incarnation,
        };
        let parts = Parts {
            seen: process,
            disk: machine.disk.clone(),
            clock: machine.clock.clone(),
            network: self.network.clone(),
            judge: self.judge.clone(),
            mutant: self.mutant,
        };
        machine.disk.on_process_start();
        let live = match assembly::start(parts).await {
            Ok(live) => live,
            // Power was lost during startup. `watch_power` restarts the machine.
            Err(_) if machine.disk.is_off() => return,
            Err(error) if error.contains(LOST_WRITES) || self.judge.expects_data_loss(machine.id) => {
                return self.judge.record_data_loss(machine.id, &error);
            }
            Err(_) if machine.disk.has_failed() => return self.end(index),
            Err(error) if machine.disk.has_corrupt_snapshot() && error.contains(GONE_FROM_DISK) => {
                return replace::after_damage(&self, index);
            }
            Err(error) => {
                return self
                    .judge
                    .violate("start", format!("{process} does not start: {error}"));
            }
        };
        machine.state().live = Some(live.clone());
        if machine.disk.mark_recovered() {
            self.release_damage_permit();
        }
        clients::serve_api(&self, machine.host, live.clone(), None);
        let running = (self.on_start)(&self, index, &live);
        machine.state().running = running;
        let mut leadership = live.replica.leadership();
        loop {
            if leadership.is_self {
                self.judge.leads(leadership.term, machine.id);
                self.judge.note_handover(leadership.term, &live.state());
            }
            leadership = live.replica.changed(leadership).await;
        }
    }

    /// Simulates a daemon exiting and being restarted by systemd.
    pub fn end(&self, index: usize) {
        let cluster = self.clone();
        // The caller's task dies with the process, so crash it from outside.
        runtime::spawn_on(
            Host::WORLD,
            async move { cluster.crash(index, false, RESTART_DELAY_MS) },
        );
    }

    /// Kills a machine's daemon and restarts it after `down_ms`. Does nothing if it is already down.
    pub fn crash(&self, index: usize, loses_power: bool, down_ms: u64) {
        let machine = &self.machines[index];
        {
            let mut state = machine.state();
            if !std::mem::take(&mut state.up) {
                return;
            }
            state.boots += u32::from(loses_power);
        }
        self.network.forget(machine.host);
        runtime::kill(machine.host);
        // Drop these outside the lock, because their destructors may access the machine.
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
            cluster.start(index);
        });
    }

    /// Restarts a daemon gracefully, as for an upgrade, announcing the downtime first.
    pub fn restart(&self, index: usize, down_ms: u64) {
        let (cluster, (incarnation, _)) = (self.clone(), self.machines[index].incarnation_and_boot());
        runtime::spawn_on(Host::WORLD, async move {
            if let Some(running) = cluster.machines[index].running() {
                running.announce_restart().await;
            }
            // A fault may have restarted it in the meantime.
            if cluster.machines[index].incarnation_and_boot().0 == incarnation {
                cluster.crash(index, false, down_ms);
            }
        });
    }

    /// Schedules a power loss during a future write or fsync.
    pub fn arm_power_loss(&self, index: usize, calls: u64, at_sync: bool, down_ms: u64) {
        let machine = &self.machines[index];
        machine.state().down_ms = down_ms;
        machine.disk.arm_power_loss(calls, at_sync);
    }

    async fn watch_power(self, mut power_losses: UnboundedReceiver<Host>) {
        while let Some(host) = power_losses.recv().await {
            if let Some(index) = self.machines.iter().position(|machine| machine.host == host) {
                let down_ms = self.machines[index].state().down_ms;
                self.crash(index, true, down_ms);
                // A workload's write can trigger the power loss while the daemon is down. `crash` then does nothing,
                // and a restart is already scheduled.
                if self.machines[index].disk.is_off() {
                    self.machines[index].lose_power();
                }
            }
        }
    }

    /// Clears all faults and starts every member that is down.
    pub fn heal(&self) {
        self.network.heal_all();
        // `FAIR` is a healthy network.
        self.network.set_conditions(LinkConditions::FAIR);
        for (index, machine) in self.machines.iter().enumerate() {
            machine.disk.set_sync_us_max(None);
            machine.disk.disarm();
            machine.disk.clear_faults();
            machine.clock.synchronize();
            // `Mend` clears a GPU's injected faults.
            for slot in 0..setup::devices_per_node() {
                machine.cards.act(machine.clock.boot_ms(), slot.into(), Action::Mend);
            }
            // Remove clock drift.
            runtime::set_rate(machine.host, TRUE_RATE_PPM);
            self.start(index);
        }
    }
}

released_names!(world::cluster);
