//! A simulated world: a cluster of production replicas with simulated hardware, clients and operators.
//!
//! [`run`] bootstraps the cluster, injects a plan of faults under load, heals them, and requires the cluster to
//! converge and serve requests. [`observe`] intercepts each replica's storage operations, and [`judge`] feeds them to
//! the checkers.

pub mod assembly;
mod auto_top_up;
mod cheater;
pub mod checkpoint_files;
mod checkpoints;
pub mod clients;
pub mod clock;
pub mod cluster;
mod customers;
mod demote;
mod devices;
pub mod durability;
pub mod fencing;
mod fleet;
mod gateway;
mod heal;
pub mod inject;
pub mod judge;
mod lab;
pub mod lease;
pub mod mutation;
pub mod node;
pub mod observe;
pub mod reads;
mod renter;
mod replace;
mod shards;
pub mod situations;
pub mod supervisors;
mod sweeps;
pub mod transfer;
mod volumes;
mod working_copies;
mod workspaces;

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_proto::fleet::{FleetAction, HealthPolicy, MaintenanceTerms};
use holdfast_storage::types::Peer;

use self::cluster::Cluster;
use self::judge::{Findings, Judge};
use crate::fault::Plan;
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::report::Report;
use crate::runtime::{self, Host, Simulated, SimulationSummary};
use crate::trace::digest;
use crate::workload::setup;

/// The configuration of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The number of voters.
    pub replicas: u8,
    /// The number of clients.
    pub clients: u64,
    /// The length of the fault injection period.
    pub span_ms: u64,
    /// The fault plan. Defaults to the mutant's targeted plan if it has one, or else to one generated from the seed.
    pub plan: Option<Plan>,
    /// After the plan, inject any lossy crash or leader change without which the run would be void.
    pub make_up: bool,
    /// A bug to inject, to verify that a checker catches it.
    pub mutant: Option<Mutant>,
    /// Keep every event of the trace and of the log.
    pub complete_trace: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            replicas: 3,
            clients: 4,
            span_ms: 10_000,
            plan: None,
            make_up: true,
            mutant: None,
            complete_trace: false,
        }
    }
}

/// Share of runs with Raft learners.
const LEARNERS_PER_1000: u64 = 250;
const LEARNERS: u8 = 2;

/// Timeout for the nodes of a new cluster to become voters.
const BOOTSTRAP_TIMEOUT_MS: u64 = 30_000;

/// The clock rate under [`Mutant::ClockBeyondRho`]: 30 % slow, far outside the drift bound.
const SLOW_PPM: u64 = 700_000;

/// Each event subscriber's number and maximum poll interval in milliseconds.
const SUBSCRIBERS: [(u64, u64); 2] = [(1, 40), (2, 900)];

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Report {
    let plan = options.plan.clone().or_else(|| options.mutant?.targeted_plan());
    let plan = plan.unwrap_or_else(|| Plan::swarm(&Stream::seeded(seed), options.replicas, options.span_ms));
    let runtime = Simulated::seeded(seed);
    let judge = if options.complete_trace {
        Judge::keeping_log()
    } else {
        Judge::default()
    };
    let world = run_world(options.clone(), plan.clone(), judge);
    let (result, summary) = if options.complete_trace {
        runtime.simulate_complete(world)
    } else {
        runtime.simulate(world)
    };
    report(seed, options, plan, result, &summary)
}

/// Runs one seed. If a violation was detected too late to retain the events before it, reruns with a complete trace.
pub fn run_with_diagnostics(seed: u64, options: &Options) -> Report {
    let report = run(seed, options);
    if !report.recent.is_empty() {
        return report;
    }
    let complete_trace = true;
    run(
        seed,
        &Options {
            complete_trace,
            ..options.clone()
        },
    )
}

fn report(seed: u64, options: &Options, plan: Plan, result: WorldResult, summary: &SimulationSummary) -> Report {
    let Findings {
        counts,
        violations,
        undecided,
        coverage,
        recent,
        broke_after,
        log,
    } = result.findings;
    let recent = match broke_after {
        Some(_) if !options.complete_trace => recent,
        _ => summary.trace.recent().copied().collect(),
    };
    Report {
        seed,
        trace: summary.trace.hash(),
        events: summary.trace.events(),
        simulated_ms: u64::try_from(summary.elapsed.as_millis()).unwrap_or(u64::MAX),
        counts,
        traffic: result.traffic,
        violations,
        undecided,
        coverage,
        plan,
        replay: replay_command(seed, options),
        replicas: result.replicas,
        recent,
        broke_after,
        log,
    }
}

fn replay_command(seed: u64, options: &Options) -> String {
    let Options {
        replicas,
        span_ms,
        mutant,
        ..
    } = options;
    let mut line = format!("holdfast-chaos run --seed {seed}");
    if (*replicas, *span_ms) != (Options::default().replicas, Options::default().span_ms) {
        line.push_str(&format!(" --nodes {replicas} --secs {}", span_ms / 1_000));
    }
    if let Some(value) = mutant.and_then(|mutant| clap::ValueEnum::to_possible_value(&mutant)) {
        line.push_str(&format!(" --mutant {}", value.get_name()));
    }
    line
}

/// The result of a run, apart from its trace.
struct WorldResult {
    findings: Findings,
    traffic: crate::net::Traffic,
    replicas: Vec<String>,
}

/// Share of runs with a commitment and a prepaid tenant.
const RENTERS_PER_1000: u64 = 300;
/// Share of runs in which customers sign up and pay.
const CUSTOMERS_PER_1000: u64 = 200;
/// Share of runs with a cheating customer and price changes.
const CHEATERS_PER_1000: u64 = 300;

async fn run_world(options: Options, plan: Plan, judge: Judge) -> WorldResult {
    // A mutant's targeted plan relies on fixed voter indexes.
    let has_learners = options.mutant.is_none() && runtime::stream("learners", &[]).chance(LEARNERS_PER_1000);
    let learners = if has_learners { LEARNERS } else { 0 };
    let cluster =
        Cluster::new(options.replicas, plan.spares() + learners, judge, options.mutant).with_learners(learners);
    // Slow clocks are unsafe only under a leader with an accurate one. Pick that node at random, because the first
    // leader soon loses power.
    let accurate_node = runtime::stream("right-clock", &[]).between(1, options.replicas.into());
    for machine in cluster.machines.iter() {
        match options.mutant {
            Some(Mutant::LyingSync) => machine.disk.skip_syncs(),
            Some(Mutant::LateSync) => machine.disk.defer_syncs(),
            Some(Mutant::HeldUnsynced) => machine.disk.skip_syncs_under(transfer::STORE.as_ref()),
            Some(Mutant::ClockBeyondRho) if machine.id.0 != accurate_node => runtime::set_rate(machine.host, SLOW_PPM),
            // Other mutants are injected when a daemon starts.
            _ => {}
        }
    }
    if options.mutant == Some(Mutant::FollowerCountedTwice) {
        cluster.network.enable_impersonation();
    }
    bootstrap(&cluster, true).await;
    let has_renters = || runtime::stream("renters", &[]).chance(RENTERS_PER_1000);
    if options.mutant.map_or_else(has_renters, Mutant::needs_renters) {
        renter::open(&cluster).await;
        runtime::spawn_on(Host::WORLD, renter::run(cluster.clone()));
    }

    let clients = start_clients(&cluster, options.clients);
    let background = futures_util::future::join3(
        demote::run(&cluster, plan.span_ms),
        crash_learners(&cluster, options.span_ms),
        run_maintenance(&cluster, options.span_ms),
    );
    futures_util::future::join(inject::run(cluster.clone(), plan), background).await;
    cluster.heal();
    // Skip the slow recovery checks after a violation, since they would add no information.
    let healthy = cluster.judge.violations() == 0;
    if healthy {
        heal::reach_minimums(&cluster, options.make_up).await;
    }
    cluster.close();
    for client in clients {
        // The runtime records panics, which are reported below.
        let _ = client.await;
    }
    if healthy {
        heal::check_recovery(&cluster).await;
        heal::save_volumes(&cluster).await;
        heal::converge(&cluster).await;
    }
    for panic in runtime::panics() {
        cluster
            .judge
            .violate("panic", format!("on host {}: {}", panic.host.0, panic.text));
    }
    let result = WorldResult {
        findings: cluster.judge.finish(),
        traffic: cluster.network.traffic(),
        replicas: describe(&cluster),
    };
    // Break the reference cycle between the network and its services.
    cluster
        .machines
        .iter()
        .for_each(|machine| cluster.network.forget(machine.host));
    result
}

/// Starts the clients and subscribers. Returns the tasks that end after [`Cluster::close`].
fn start_clients(cluster: &Cluster, count: u64) -> Vec<runtime::JoinHandle<()>> {
    // The job array client replaces the last regular client, so that these runs take no longer.
    let has_sweeps = count > 0 && sweeps::is_enabled(cluster);
    let mut clients: Vec<_> = (1..=count - u64::from(has_sweeps))
        .map(|number| {
            runtime::spawn_on(
                Host(clients::CLIENTS + number),
                clients::client(cluster.clone(), number),
            )
        })
        .collect();
    if has_sweeps {
        clients.push(runtime::spawn_on(Host::WORLD, sweeps::run(cluster.clone())));
    }
    if count > 0 && cluster.has_volumes() {
        clients.push(runtime::spawn_on(Host::WORLD, workspaces::run(cluster.clone())));
    }
    if count > 0 && cluster.mutant.is_none() && runtime::stream("customers", &[]).chance(CUSTOMERS_PER_1000) {
        clients.push(runtime::spawn_on(Host::WORLD, customers::run(cluster.clone())));
    }
    if count > 0 && cluster.mutant.is_none() && runtime::stream("cheaters", &[]).chance(CHEATERS_PER_1000) {
        clients.push(runtime::spawn_on(Host::WORLD, cheater::run(cluster.clone())));
    }
    if count > 0 && lab::is_enabled(cluster) {
        clients.push(runtime::spawn_on(Host::WORLD, lab::run(cluster.clone())));
    }
    for (number, interval_ms_max) in SUBSCRIBERS {
        runtime::spawn_on(
            Host(clients::SUBSCRIBERS + number),
            clients::subscriber(cluster.clone(), number, interval_ms_max),
        );
    }
    clients
}

/// Crashes each learner once, because fault plans target only voters.
async fn crash_learners(cluster: &Cluster, span_ms: u64) {
    let mut rng = runtime::stream("learner-faults", &[]);
    for index in (0..cluster.machines.len()).filter(|index| cluster.is_learner(cluster.machines[*index].id)) {
        runtime::sleep(Duration::from_millis(rng.below(span_ms / u64::from(LEARNERS)))).await;
        cluster.crash(index, rng.chance(500), rng.between(50, 7_000));
    }
}

/// Sets the health policy and starts rolling maintenance, if this run enables fleet health.
async fn run_maintenance(cluster: &Cluster, span_ms: u64) {
    let mut rng = runtime::stream("maintenance", &[]);
    let policy = HealthPolicy {
        migrate: true,
        idle_warn_ms: Some(1_000),
        idle_release_ms: Some(1_000),
    };
    let terms = MaintenanceTerms {
        parallel: rng.between(1, 3) as u32,
        deadline_ms: rng.below(1_000),
        timeout_ms: 5_000,
    };
    let actions = [FleetAction::Policy(policy), FleetAction::Start(cluster.nodes(), terms)];
    for action in actions.into_iter().filter(|_| setup::has_fleet_health()) {
        runtime::sleep(Duration::from_millis(rng.below(span_ms / 3))).await;
        let envelope = cluster
            .leader()
            .map(|leader| setup::of_operator(cluster.machines[leader].id, action.into()));
        if let Some(envelope) = envelope {
            // Best effort: a fault may interrupt the request.
            let _ = runtime::timeout(Duration::from_secs(1), clients::propose_at_origin(cluster, &envelope)).await;
        }
    }
}

/// Starts all machines and bootstraps a cluster. The first node initializes Raft alone, the others join, and the
/// production membership task promotes them to voters. With `wait_until_schedulable`, also waits until all are schedulable.
pub(crate) async fn bootstrap(cluster: &Cluster, wait_until_schedulable: bool) {
    (0..cluster.machines.len()).for_each(|index| cluster.start(index));
    while cluster.members().any(|machine| machine.live().is_none()) {
        runtime::sleep(Duration::from_millis(20)).await;
    }
    let machine = &cluster.machines[0];
    let first = machine.live().expect("all machines run");
    let peer = Peer {
        address: setup::address(machine.id).to_string(),
    };
    let initial_members = BTreeMap::from([(machine.id.0, peer)]);
    if let Err(error) = first.replica.raft().initialize(initial_members).await {
        cluster
            .judge
            .violate("found", format!("cannot initialize the cluster: {error}"));
    }
    clients::propose_setup(cluster).await;
    let deadline_ns = runtime::true_now_ns() + BOOTSTRAP_TIMEOUT_MS * 1_000_000;
    let joined = || {
        let state = first.state();
        let ready = state
            .nodes
            .values()
            .filter(|node| !wait_until_schedulable || node.is_schedulable());
        let members = cluster.members().count();
        state.cluster.voters.len()
            == cluster
                .members()
                .filter(|machine| !cluster.is_learner(machine.id))
                .count()
            && ready.count() == members
    };
    while !joined() {
        if runtime::true_now_ns() > deadline_ns {
            return cluster.judge.violate(
                "found",
                "timed out waiting for nodes to become schedulable voters".to_owned(),
            );
        }
        runtime::sleep(Duration::from_millis(20)).await;
    }
}

fn describe(cluster: &Cluster) -> Vec<String> {
    let describe = |machine: &cluster::Machine| {
        let (incarnation, boots) = machine.incarnation_and_boot();
        let (writes, syncs) = machine.disk.counts();
        let status = machine.live().map_or("down".to_owned(), |live| {
            let state = live.state();
            format!("index {} state {:016x}", state.applied.index, digest(&state.hash().0))
        });
        format!(
            "{}: restart {incarnation}, boot {boots}, {status}, {writes} writes, {syncs} syncs",
            machine.id
        )
    };
    cluster.members().map(describe).collect()
}

released_names!(world);
