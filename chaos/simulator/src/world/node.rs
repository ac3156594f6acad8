//! A daemon's background tasks: the node lease, the executor and, on the leader, the scheduler.
//!
//! These are the production loops, started in production order. Workload processes ([`super::supervisors`]), run
//! preparation and GPUs are simulated. All state here is lost with the daemon; anything that survives belongs to the
//! machine.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use holdfast_base::env::Clock as _;
use holdfast_checkpoint::Engine;
use holdfast_consensus::{Outcome, Propose};
use holdfast_control::node_lease::{self, HostActionTask};
use holdfast_control::scheduler::LeaderLoop;
use holdfast_control::view;
use holdfast_executor::assigned;
use holdfast_executor::assignment::{Assignments, PlacementStatus, RankStatus, RunKey};
use holdfast_executor::core::{Core, PrepareRequest, RunPermit};
use holdfast_executor::journal::{Journal, JournalError};
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::worker::{PrepareCallback, Reconciler, Waker, WorkerContext};
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::event::NodeWork;
use holdfast_proto::id::{DeviceId, Incarnation, NodeId};
use holdfast_proto::limits::NODE_TTL_MS;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::disk::Disk as _;
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use holdfast_transfer::runs::RunTransfers;
use openraft_rt::{AsyncRuntime as _, Select3};

use super::assembly::{Live, SimulatedReplica};
use super::cluster::Cluster;
use super::lease::{Keeper, Restarts};
use super::reads::Calls;
use super::supervisors::Supervisors;
use super::volumes::Mounter;
use super::{carriage, checkpoints, devices, lease, people, saves};
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::runtime::{self, Host, Simulated};
use crate::workload::setup;

/// The maximum interval between executor iterations, as in production.
const TURN_EVERY: Duration = Duration::from_millis(200);
/// The interval while the node has no running or assigned workloads.
const IDLE_TURN_EVERY: Duration = Duration::from_secs(1);
/// The interval between state hashes in the log. Short, because a run lasts only seconds.
const HASH_EVERY_MS: u64 = 2_000;
/// Share of preparations that fail.
const FAILS_PER_1000: u64 = 15;
/// Share of preparations that fail if the previous one did.
const FAILS_AGAIN_PER_1000: u64 = 600;
/// The limit on consecutive failures, so that backoffs end within a run.
const FAILURES_MAX: u32 = 3;

/// The node's workloads and their frozen time, as of the last executor iteration.
type Work = Arc<Mutex<Vec<NodeWork>>>;

/// A handle for shutting a daemon down gracefully.
#[derive(Clone)]
pub struct Running {
    host: Host,
    /// Weak, so that it is dropped when the daemon is killed.
    restarts: Weak<Restarts>,
    replica: Weak<SimulatedReplica>,
    work: Work,
}

impl Running {
    /// Announces a restart, so that no workload is frozen or migrated, and transfers leadership, as in production.
    pub async fn take_quiet(&self) {
        if let Some((restarts, replica)) = self.restarts.upgrade().zip(self.replica.upgrade()) {
            let has_work = !held(&self.work).is_empty();
            let stop = async move {
                restarts.announce(has_work).await;
                let state = (restarts.state)();
                if !state.is_quorum_stopping() {
                    replica.hand_over(&state.successors().collect()).await;
                }
            };
            // A fault may kill the daemon in the meantime.
            let _ = runtime::spawn_on(self.host, stop).await;
        }
    }
}

fn held(work: &Work) -> MutexGuard<'_, Vec<NodeWork>> {
    work.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a daemon's background tasks. Its replica must already be running.
pub fn start(cluster: &Cluster, place: usize, live: &Live) -> Running {
    let machine = &cluster.machines[place];
    let (node, host, (life, boots)) = (machine.id, machine.host, machine.life());
    let incarnation = setup::incarnation(node, life);
    let boot = setup::boot(node, boots, machine.clock.boot_ms());
    let source = live.source.clone();
    let state: ReadState = Arc::new(move || source.state());
    let propose: Arc<dyn Propose> = Arc::new(Proposals {
        cluster: cluster.clone(),
        replica: live.replica.clone(),
    });

    let (keeper, duties) = lease::keep(cluster, place, live, (incarnation, boot), &state);
    let work = Work::default();
    let restarts = lease::extend(cluster, place, &state, &keeper, &propose);
    let running = Running {
        host,
        restarts: Arc::downgrade(&restarts),
        replica: Arc::downgrade(&live.replica),
        work: work.clone(),
    };
    let last_heard = node_lease::last_heard(Arc::downgrade(&keeper), state.clone());
    let executor = Executor {
        engine: checkpoints::start(cluster, machine, incarnation, state.clone(), propose.clone()),
        node,
        incarnation,
        host,
        cluster: cluster.clone(),
        place,
        live: live.clone(),
        keeper,
        restarts,
        propose: propose.clone(),
        work: work.clone(),
    };
    let (network, mutant) = (&cluster.network, cluster.mutant);
    let starts = match carriage::start(machine, network, mutant, state, propose.clone()) {
        Ok((starts, answers)) => {
            people::open_door(cluster, host, live.clone(), Some(executor.engine.service(answers)));
            starts
        }
        Err(error) => {
            executor.stopped(&error);
            return running;
        }
    };
    // As in production, start the executor before anything can register this incarnation.
    match executor.cycle(starts, runtime::stream("prepare", &[node.0, life.into()])) {
        Ok(cycle) => drop(runtime::spawn_on(host, executor.run(cycle))),
        Err(error) => {
            executor.stopped(&error);
            return running;
        }
    }
    let judge = cluster.judge.clone();
    let task = HostActionTask {
        me: node,
        incarnation,
        boot,
        address: setup::address(node),
        propose: propose.clone(),
        work: Arc::new(move || held(&work).clone()),
        superseded: Arc::new(move || judge.violate("node-lease", format!("{node} was wrongly superseded"))),
    };
    runtime::spawn_on(host, task.run_with::<Simulated>(duties, last_heard));
    devices::start(machine, incarnation, live, &propose, cluster.has_volumes());
    start_stand_ins(node, (host, life), live, &propose);
    schedule(node, host, live, propose);
    running
}

/// Starts random stand-ins for the gateway and the fleet health monitor.
fn start_stand_ins(node: NodeId, (host, life): (Host, u32), live: &Live, propose: &Arc<dyn Propose>) {
    if setup::has_services() {
        let draws = runtime::stream("gateway", &[node.0, life.into()]);
        runtime::spawn_on(host, super::gateway::run(node, live.clone(), propose.clone(), draws));
    }
    if setup::has_fleet_health() {
        let draws = runtime::stream("fleet", &[node.0, life.into()]);
        runtime::spawn_on(host, super::fleet::run(node, live.clone(), propose.clone(), draws));
    }
}

/// Starts the leader's scheduling loop once the cluster is initialized.
fn schedule(node: NodeId, host: Host, live: &Live, propose: Arc<dyn Propose>) {
    let leader = LeaderLoop {
        me: node,
        source: live.source.clone(),
        lead: live.replica.clone(),
        propose,
        clock: live.replica.clock().clone(),
        hash_every_ms: HASH_EVERY_MS,
    };
    let mut applied = live.source.applied();
    let founded = live.clone();
    runtime::spawn_on(host, async move {
        while founded.state().cluster.id.is_none() && applied.changed().await.is_some() {}
        drop((founded, applied));
        leader.run::<Simulated>().await;
    });
}

/// Proposes commands for a node's tasks, recording them for the linearizability checker. Drops them once the cluster is
/// quiesced.
struct Proposals {
    cluster: Cluster,
    replica: Arc<SimulatedReplica>,
}

impl Propose for Proposals {
    fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            let ignored = self.cluster.mutant == Some(Mutant::TermIgnored)
                && matches!(envelope.command, Command::EndLease { .. });
            if ignored || self.cluster.is_quiet() {
                let reason = "the world comes to rest".to_owned();
                return Outcome::Unknown { reason };
            }
            let calls = Calls::begin(&self.cluster.judge, &envelope.command);
            let outcome = self.replica.propose(envelope).await;
            calls.proposed(&outcome);
            outcome
        })
    }
}

/// Stands in for a daemon's executor thread.
struct Executor {
    engine: Arc<Engine>,
    node: NodeId,
    incarnation: Incarnation,
    host: Host,
    cluster: Cluster,
    place: usize,
    live: Live,
    keeper: Arc<Keeper>,
    restarts: Arc<Restarts>,
    propose: Arc<dyn Propose>,
    work: Work,
}

impl Executor {
    async fn run(self, mut cycle: Reconciler<Supervisors, Around>) {
        let machine = &self.cluster.machines[self.place];
        let supervisors = machine.supervisors.clone();
        let mut arranged = self.live.source.arranged();
        loop {
            let turned = cycle.turn(machine.clock.boot_ms());
            *held(&self.work) = cycle.core().live_runs();
            let wait = match turned {
                Ok(true) => TURN_EVERY,
                Ok(false) => IDLE_TURN_EVERY,
                Err(error) => return self.stopped(&error),
            };
            let woken = Simulated::select3(arranged.changed(), supervisors.news(), runtime::sleep(wait)).await;
            if let Select3::First(None) = woken {
                // The replica has stopped, and the node stops with it.
                if machine.disk.has_failed() {
                    self.cluster.end(self.place);
                }
                return;
            }
        }
    }

    fn cycle(
        &self,
        starts: RunTransfers<Simulated>,
        draws: Stream,
    ) -> Result<Reconciler<Supervisors, Around>, JournalError> {
        let folder = Path::new(saves::EXECUTOR);
        let machine = &self.cluster.machines[self.place];
        let (disk, supervisors) = (Arc::new(machine.disk.clone()), machine.supervisors.clone());
        let outfit = LaunchConfig {
            node: self.node,
            group_root: LaunchConfig::group_root_of(self.node),
            path: "/bin".to_owned(),
        };
        let journal = Journal::open(disk, folder)?;
        let mut core = Core::new(outfit, self.incarnation, folder, supervisors.clone(), journal)?;
        if self.live.state().cluster.level < RESILIENCE {
            core.cap_deadlines(machine.clock.boot_ms() + NODE_TTL_MS)?;
        }
        let mount = || Mounter::start(machine, self.engine.clone(), self.cluster.mutant);
        let around = Around {
            mounter: self.cluster.has_volumes().then(mount),
            engine: self.engine.clone(),
            node: self.node,
            incarnation: self.incarnation,
            host: self.host,
            cluster: self.cluster.clone(),
            live: self.live.clone(),
            place: self.place,
            keeper: self.keeper.clone(),
            restarts: self.restarts.clone(),
            propose: self.propose.clone(),
            starts,
            draws,
            failures: 0,
        };
        Ok(Reconciler::new(core, around, Waker::new(move || supervisors.wake())))
    }

    /// Handles a journal or store error. The daemon exits on an injected disk fault. On a healthy disk, it is a
    /// violation.
    fn stopped(&self, error: &dyn std::error::Error) {
        let machine = &self.cluster.machines[self.place];
        if machine.disk.has_failed() {
            self.cluster.end(self.place);
        } else if !machine.disk.is_off() {
            let text = format!("the executor of {} stopped: {error}", self.node);
            self.cluster.judge.violate("executor", text);
        }
    }
}

/// The executor's interface to the rest of the simulated node.
struct Around {
    mounter: Option<Mounter>,
    engine: Arc<Engine>,
    node: NodeId,
    incarnation: Incarnation,
    host: Host,
    cluster: Cluster,
    live: Live,
    place: usize,
    keeper: Arc<Keeper>,
    restarts: Arc<Restarts>,
    propose: Arc<dyn Propose>,
    starts: RunTransfers<Simulated>,
    draws: Stream,
    /// Consecutive failed preparations.
    failures: u32,
}

impl Around {
    /// Injects [`Mutant::StartWithoutAcceptance`] by treating prepared assignments as accepted.
    fn misread(&self, duties: &mut Assignments) {
        if self.cluster.mutant == Some(Mutant::StartWithoutAcceptance) {
            let prepared = duties
                .members
                .values_mut()
                .filter(|duty| duty.standing == PlacementStatus::Waiting && duty.prepared == Some(self.incarnation));
            for duty in prepared {
                duty.attempt.0 += 1;
                (duty.standing, duty.run) = (PlacementStatus::Current, RankStatus::Accepted(self.incarnation));
            }
        }
    }
}

impl WorkerContext for Around {
    fn authority(&mut self, _: u64) -> RunPermit {
        let mut authority = view::authority(&self.keeper);
        if self.cluster.mutant == Some(Mutant::TermIgnored) {
            authority.run_until_ms.clear();
        }
        authority
    }

    fn duties(&mut self, runs: &[RunKey]) -> Arc<Assignments> {
        let state: Arc<State> = self.live.state();
        let mut duties = assigned::assignments(&state, self.node, runs);
        self.engine.follow(&state, runs, &mut self.starts);
        self.mounter.iter().for_each(|mounter| mounter.follow(&state));
        let has_work = |lease| duties.members.keys().any(|(of, _)| *of == lease);
        self.keeper
            .keep_leases(|lease| has_work(lease) || runs.iter().any(|run| run.lease == lease));
        self.misread(&mut duties);
        Arc::new(duties)
    }

    fn applied(&self) -> Option<(NodeId, Arc<State>)> {
        Some((self.node, self.live.state()))
    }

    fn follow_restarts(&mut self, shorten: &mut dyn FnMut(u64) -> bool) {
        self.restarts.follow(shorten);
    }

    /// Simulated GPUs drain at once.
    fn computed_ms(&self, _: DeviceId) -> Option<u64> {
        None
    }

    fn propose(&mut self, command: Command) {
        if self.cluster.mutant == Some(Mutant::ExitNotReported)
            && matches!(command.split().0, Command::ReportExited { .. })
        {
            return;
        }
        let command = super::planted::report(command, &self.live.state(), self.cluster.mutant);
        let (hold, propose, node) = (self.engine.hold(&command), self.propose.clone(), self.node);
        let mounter = self.mounter.clone();
        runtime::spawn_on(self.host, async move {
            OptionFuture::from(hold).await;
            if let Some(mounter) = mounter {
                mounter.hold(&command).await;
            }
            propose.propose(setup::of_node(node, command)).await;
        });
    }

    fn prepare(&mut self, order: PrepareRequest, done: PrepareCallback) {
        // Inject no failures during recovery: the final lease needs every GPU, so it cannot be placed elsewhere.
        let may_fail = self.failures < FAILURES_MAX && !self.cluster.is_closed();
        let fails = may_fail
            && self.draws.chance(if self.failures > 0 {
                FAILS_AGAIN_PER_1000
            } else {
                FAILS_PER_1000
            });
        self.failures = if fails { self.failures + 1 } else { 0 };
        let took = Duration::from_millis(self.draws.between(1, 60));
        let (engine, gates, mutant) = (self.engine.clone(), self.cluster.gates.clone(), self.cluster.mutant);
        let (preparing, disk) = (self.starts.preparer(), self.cluster.machines[self.place].disk.clone());
        let (mounter, source) = (self.mounter.clone(), self.live.source.clone());
        runtime::spawn_on(self.host, async move {
            runtime::sleep(took).await;
            if fails {
                return done.done(Err("the device did not answer".to_owned()));
            }
            if mutant != Some(Mutant::FenceNotShown) {
                gates.show(order.run.lease, order.fence);
            }
            let mut prepared = engine.prepare(&order, &preparing).await;
            if let Some(mounter) = mounter.filter(|_| prepared.is_ok()) {
                let mounted = mounter.prepare(&source.state(), order.run).await;
                prepared = mounted.map_err(|error| error.to_string());
            }
            if mutant == Some(Mutant::RestoreForgotten) {
                // There may be nothing to remove.
                let _ = disk.remove_all(&saves::place_of(order.run));
            }
            done.done(prepared);
        });
    }
}
