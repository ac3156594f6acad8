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

use super::assembly::{LiveReplica, SimulatedReplica};
use super::cluster::Cluster;
use super::lease::{Keeper, Restarts};
use super::reads::Calls;
use super::supervisors::Supervisors;
use super::volumes::Mounter;
use super::{checkpoint_files, checkpoints, clients, devices, lease, transfer};
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::runtime::{self, Host, Simulated};
use crate::workload::setup;

/// The maximum interval between executor iterations, as in production.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval while the node has no running or assigned workloads.
const IDLE_RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between state hashes in the log. Short, because a run lasts only seconds.
const HASH_INTERVAL_MS: u64 = 2_000;
/// Share of preparations that fail.
const FAILS_PER_1000: u64 = 15;
/// Share of preparations that fail if the previous one did.
const FAILS_AGAIN_PER_1000: u64 = 600;
/// The limit on consecutive failures, so that backoffs end within a run.
const FAILURES_MAX: u32 = 3;

/// The node's workloads and their frozen time, as of the last executor iteration.
type SharedWorkloads = Arc<Mutex<Vec<NodeWork>>>;

/// A handle for shutting a daemon down gracefully.
#[derive(Clone)]
pub struct DaemonHandle {
    host: Host,
    /// Weak, so that it is dropped when the daemon is killed.
    restarts: Weak<Restarts>,
    replica: Weak<SimulatedReplica>,
    workloads: SharedWorkloads,
}

impl DaemonHandle {
    /// Announces a restart, so that no workload is frozen or migrated, and transfers leadership, as in production.
    pub async fn announce_restart(&self) {
        if let Some((restarts, replica)) = self.restarts.upgrade().zip(self.replica.upgrade()) {
            let has_work = !lock(&self.workloads).is_empty();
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

fn lock(workloads: &SharedWorkloads) -> MutexGuard<'_, Vec<NodeWork>> {
    workloads.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a daemon's background tasks. Its replica must already be running.
pub fn start(cluster: &Cluster, index: usize, live: &LiveReplica) -> DaemonHandle {
    let machine = &cluster.machines[index];
    let (node, host, (restart_count, boots)) = (machine.id, machine.host, machine.incarnation_and_boot());
    let incarnation = setup::incarnation(node, restart_count);
    let boot = setup::boot(node, boots, machine.clock.boot_ms());
    let source = live.source.clone();
    let state: ReadState = Arc::new(move || source.state());
    let propose: Arc<dyn Propose> = Arc::new(ObservedProposer {
        cluster: cluster.clone(),
        replica: live.replica.clone(),
    });

    let (lease_driver, actions) = lease::start(cluster, index, live, (incarnation, boot), &state);
    let workloads = SharedWorkloads::default();
    let restarts = lease::extend(cluster, index, &state, &lease_driver, &propose);
    let handle = DaemonHandle {
        host,
        restarts: Arc::downgrade(&restarts),
        replica: Arc::downgrade(&live.replica),
        workloads: workloads.clone(),
    };
    let last_contact = node_lease::last_heard(Arc::downgrade(&lease_driver), state.clone());
    let executor = Executor {
        engine: checkpoints::start(cluster, machine, incarnation, state.clone(), propose.clone()),
        node,
        incarnation,
        host,
        cluster: cluster.clone(),
        index,
        live: live.clone(),
        lease_driver,
        restarts,
        propose: propose.clone(),
        workloads: workloads.clone(),
    };
    let (network, mutant) = (&cluster.network, cluster.mutant);
    let transfers = match transfer::start(machine, network, mutant, state, propose.clone()) {
        Ok((transfers, service)) => {
            clients::serve_api(cluster, host, live.clone(), Some(executor.engine.service(service)));
            transfers
        }
        Err(error) => {
            executor.on_storage_error(&error);
            return handle;
        }
    };
    // As in production, start the executor before anything can register this incarnation.
    match executor.build_reconciler(transfers, runtime::stream("prepare", &[node.0, restart_count.into()])) {
        Ok(reconciler) => drop(runtime::spawn_on(host, executor.run(reconciler))),
        Err(error) => {
            executor.on_storage_error(&error);
            return handle;
        }
    }
    let judge = cluster.judge.clone();
    let task = HostActionTask {
        me: node,
        incarnation,
        boot,
        address: setup::address(node),
        propose: propose.clone(),
        work: Arc::new(move || lock(&workloads).clone()),
        superseded: Arc::new(move || judge.violate("node-lease", format!("{node} was wrongly superseded"))),
    };
    runtime::spawn_on(host, task.run_with::<Simulated>(actions, last_contact));
    devices::start(machine, incarnation, live, &propose, cluster.has_volumes());
    start_fake_controllers(node, (host, restart_count), live, &propose);
    schedule(node, host, live, propose);
    handle
}

/// Starts random stand-ins for the gateway and the fleet health monitor.
fn start_fake_controllers(
    node: NodeId,
    (host, restart_count): (Host, u32),
    live: &LiveReplica,
    propose: &Arc<dyn Propose>,
) {
    if setup::has_services() {
        let rng = runtime::stream("gateway", &[node.0, restart_count.into()]);
        runtime::spawn_on(host, super::gateway::run(node, live.clone(), propose.clone(), rng));
    }
    if setup::has_fleet_health() {
        let rng = runtime::stream("fleet", &[node.0, restart_count.into()]);
        runtime::spawn_on(host, super::fleet::run(node, live.clone(), propose.clone(), rng));
    }
}

/// Starts the leader's scheduling loop once the cluster is initialized.
fn schedule(node: NodeId, host: Host, live: &LiveReplica, propose: Arc<dyn Propose>) {
    let leader = LeaderLoop {
        me: node,
        source: live.source.clone(),
        lead: live.replica.clone(),
        propose,
        clock: live.replica.clock().clone(),
        hash_every_ms: HASH_INTERVAL_MS,
    };
    let mut applied = live.source.applied();
    let replica = live.clone();
    runtime::spawn_on(host, async move {
        while replica.state().cluster.id.is_none() && applied.changed().await.is_some() {}
        drop((replica, applied));
        leader.run::<Simulated>().await;
    });
}

/// Proposes commands for a node's tasks, recording them for the linearizability checker. Drops them once the cluster is
/// quiesced.
struct ObservedProposer {
    cluster: Cluster,
    replica: Arc<SimulatedReplica>,
}

impl Propose for ObservedProposer {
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
    index: usize,
    live: LiveReplica,
    lease_driver: Arc<Keeper>,
    restarts: Arc<Restarts>,
    propose: Arc<dyn Propose>,
    workloads: SharedWorkloads,
}

impl Executor {
    async fn run(self, mut reconciler: Reconciler<Supervisors, SimulatedEnvironment>) {
        let machine = &self.cluster.machines[self.index];
        let supervisors = machine.supervisors.clone();
        // Wakes only for log entries that may affect workloads.
        let mut assignment_changes = self.live.source.arranged();
        loop {
            let has_work = reconciler.reconcile(machine.clock.boot_ms());
            *lock(&self.workloads) = reconciler.core().live_runs();
            let wait = match has_work {
                Ok(true) => RECONCILE_INTERVAL,
                Ok(false) => IDLE_RECONCILE_INTERVAL,
                Err(error) => return self.on_storage_error(&error),
            };
            let woken = Simulated::select3(
                assignment_changes.changed(),
                supervisors.notified(),
                runtime::sleep(wait),
            )
            .await;
            if let Select3::First(None) = woken {
                // The replica has stopped, and the node stops with it.
                if machine.disk.has_failed() {
                    self.cluster.end(self.index);
                }
                return;
            }
        }
    }

    fn build_reconciler(
        &self,
        transfers: RunTransfers<Simulated>,
        rng: Stream,
    ) -> Result<Reconciler<Supervisors, SimulatedEnvironment>, JournalError> {
        let directory = Path::new(checkpoint_files::EXECUTOR);
        let machine = &self.cluster.machines[self.index];
        let (disk, supervisors) = (Arc::new(machine.disk.clone()), machine.supervisors.clone());
        let launch_config = LaunchConfig {
            node: self.node,
            group_root: LaunchConfig::group_root_of(self.node),
            path: "/bin".to_owned(),
        };
        let journal = Journal::open(disk, directory)?;
        let mut core = Core::new(launch_config, self.incarnation, directory, supervisors.clone(), journal)?;
        // `level` is the cluster version.
        if self.live.state().cluster.level < RESILIENCE {
            core.cap_deadlines(machine.clock.boot_ms() + NODE_TTL_MS)?;
        }
        let mount = || Mounter::start(machine, self.engine.clone(), self.cluster.mutant);
        let environment = SimulatedEnvironment {
            mounter: self.cluster.has_volumes().then(mount),
            engine: self.engine.clone(),
            node: self.node,
            incarnation: self.incarnation,
            host: self.host,
            cluster: self.cluster.clone(),
            live: self.live.clone(),
            index: self.index,
            lease_driver: self.lease_driver.clone(),
            restarts: self.restarts.clone(),
            propose: self.propose.clone(),
            transfers,
            rng,
            failures: 0,
        };
        Ok(Reconciler::new(
            core,
            environment,
            Waker::new(move || supervisors.wake()),
        ))
    }

    /// Handles a journal or store error. The daemon exits on an injected disk fault. On a healthy disk, it is a
    /// violation.
    fn on_storage_error(&self, error: &dyn std::error::Error) {
        let machine = &self.cluster.machines[self.index];
        if machine.disk.has_failed() {
            self.cluster.end(self.index);
        } else if !machine.disk.is_off() {
            let text = format!("the executor of {} stopped: {error}", self.node);
            self.cluster.judge.violate("executor", text);
        }
    }
}

/// The executor's interface to the rest of the simulated node.
struct SimulatedEnvironment {
    mounter: Option<Mounter>,
    engine: Arc<Engine>,
    node: NodeId,
    incarnation: Incarnation,
    host: Host,
    cluster: Cluster,
    live: LiveReplica,
    index: usize,
    lease_driver: Arc<Keeper>,
    restarts: Arc<Restarts>,
    propose: Arc<dyn Propose>,
    transfers: RunTransfers<Simulated>,
    rng: Stream,
    /// Consecutive failed preparations.
    failures: u32,
}

impl SimulatedEnvironment {
    /// Injects [`Mutant::StartWithoutAcceptance`] by treating prepared assignments as accepted.
    fn mutate_assignments(&self, assignments: &mut Assignments) {
        if self.cluster.mutant == Some(Mutant::StartWithoutAcceptance) {
            let prepared = assignments.members.values_mut().filter(|assignment| {
                assignment.standing == PlacementStatus::Waiting && assignment.prepared == Some(self.incarnation)
            });
            for assignment in prepared {
                assignment.attempt.0 += 1;
                (assignment.standing, assignment.run) =
                    (PlacementStatus::Current, RankStatus::Accepted(self.incarnation));
            }
        }
    }
}

impl WorkerContext for SimulatedEnvironment {
    /// Returns the permit to run workloads, which the node lease grants.
    fn authority(&mut self, _: u64) -> RunPermit {
        let mut permit = view::authority(&self.lease_driver);
        if self.cluster.mutant == Some(Mutant::TermIgnored) {
            permit.run_until_ms.clear();
        }
        permit
    }

    /// Returns this node's assignments, and passes the same state to the components that track runs.
    fn duties(&mut self, runs: &[RunKey]) -> Arc<Assignments> {
        let state: Arc<State> = self.live.state();
        let mut assignments = assigned::assignments(&state, self.node, runs);
        self.engine.follow(&state, runs, &mut self.transfers);
        self.mounter.iter().for_each(|mounter| mounter.follow(&state));
        let has_work = |lease| assignments.members.keys().any(|(of, _)| *of == lease);
        self.lease_driver
            .keep_leases(|lease| has_work(lease) || runs.iter().any(|run| run.lease == lease));
        self.mutate_assignments(&mut assignments);
        Arc::new(assignments)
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
        let command = super::mutation::report(command, &self.live.state(), self.cluster.mutant);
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

    fn prepare(&mut self, request: PrepareRequest, done: PrepareCallback) {
        // Inject no failures during recovery: the final lease needs every GPU, so it cannot be placed elsewhere.
        let may_fail = self.failures < FAILURES_MAX && !self.cluster.is_closed();
        let fails = may_fail
            && self.rng.chance(if self.failures > 0 {
                FAILS_AGAIN_PER_1000
            } else {
                FAILS_PER_1000
            });
        self.failures = if fails { self.failures + 1 } else { 0 };
        let latency = Duration::from_millis(self.rng.between(1, 60));
        let (engine, fenced_store, mutant) = (self.engine.clone(), self.cluster.gates.clone(), self.cluster.mutant);
        let (preparer, disk) = (
            self.transfers.preparer(),
            self.cluster.machines[self.index].disk.clone(),
        );
        let (mounter, source) = (self.mounter.clone(), self.live.source.clone());
        runtime::spawn_on(self.host, async move {
            runtime::sleep(latency).await;
            if fails {
                return done.done(Err("the device did not answer".to_owned()));
            }
            if mutant != Some(Mutant::FenceNotShown) {
                fenced_store.advance(request.run.lease, request.fence);
            }
            let mut prepared = engine.prepare(&request, &preparer).await;
            if let Some(mounter) = mounter.filter(|_| prepared.is_ok()) {
                let mounted = mounter.prepare(&source.state(), request.run).await;
                prepared = mounted.map_err(|error| error.to_string());
            }
            if mutant == Some(Mutant::RestoreForgotten) {
                // There may be nothing to remove.
                let _ = disk.remove_all(&checkpoint_files::checkpoint_dir(request.run));
            }
            done.done(prepared);
        });
    }
}

released_names!(world::node);
