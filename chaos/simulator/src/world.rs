//! Worlds: simulated clusters of production replicas, and everything around them.
//!
//! [`run`] is one run: found the cluster, let a plan of faults befall it under load, heal it, and demand that it
//! converges and serves. [`observe`] lets the checkers see what passes a replica's storage, [`judge`] tells them. The
//! one rule: what is inside a replica is the product's code, and what is outside of it is simulated.

pub mod assembly;
pub mod carriage;
mod checkpoints;
pub mod clock;
pub mod cluster;
mod customers;
mod demote;
mod devices;
mod fleet;
pub mod gates;
mod gateway;
mod heal;
pub mod inject;
pub mod judge;
pub mod lease;
pub mod node;
pub mod observe;
pub mod people;
pub mod planted;
pub mod reads;
mod renter;
mod replace;
pub mod saves;
mod shards;
pub mod shelves;
pub mod situations;
pub mod supervisors;
mod sweeps;
mod volumes;
mod working_copies;
mod workspaces;

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_proto::fleet::{FleetAction, HealthPolicy, MaintenanceTerms};
use holdfast_storage::types::Peer;

use self::cluster::Cluster;
use self::judge::{Judge, Judged};
use crate::fault::Plan;
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::report::Report;
use crate::runtime::{self, Finished, Host, Simulated};
use crate::trace::digest;
use crate::workload::setup;

/// How a run is set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Replicas, all of which vote.
    pub replicas: u8,
    /// Clients that send requests.
    pub clients: u64,
    /// How long faults go on.
    pub span_ms: u64,
    /// The plan; the seed's own when there is none, or that of the planted bug.
    pub plan: Option<Plan>,
    /// After the plan, bring about the lossy crash or the change of the leader that a run needs to count.
    pub make_up: bool,
    /// A planted bug, to prove that it is caught.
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

/// Worlds with learners, and how many they have.
const LEARNERS_PER_1000: u64 = 250;
const LEARNERS: u8 = 2;

/// How long the nodes of a new cluster may take to become voters.
const FOUND_MS: u64 = 30_000;

/// What [`Mutant::ClockBeyondRho`] makes of a clock.
const SLOW_PPM: u64 = 700_000;

/// Subscribers, and how long the slowest of each waits between two reads.
const SUBSCRIBERS: [(u64, u64); 2] = [(1, 40), (2, 900)];

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Report {
    let plan = options.plan.clone().or_else(|| options.mutant?.trap());
    let plan = plan.unwrap_or_else(|| Plan::swarm(&Stream::seeded(seed), options.replicas, options.span_ms));
    let runtime = Simulated::seeded(seed);
    let judge = if options.complete_trace {
        Judge::keeping_log()
    } else {
        Judge::default()
    };
    let world = live(options.clone(), plan.clone(), judge);
    let (ended, finished) = if options.complete_trace {
        runtime.simulate_complete(world)
    } else {
        runtime.simulate(world)
    };
    report(seed, options, plan, ended, &finished)
}

/// Runs one seed to tell somebody about it: once more with every event kept, when what broke was only seen later.
pub fn run_and_tell(seed: u64, options: &Options) -> Report {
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

fn report(seed: u64, options: &Options, plan: Plan, ended: Ended, finished: &Finished) -> Report {
    let Judged {
        counts,
        violations,
        undecided,
        coverage,
        recent,
        broke_after,
        log,
    } = ended.judged;
    let recent = match broke_after {
        Some(_) if !options.complete_trace => recent,
        _ => finished.trace.recent().copied().collect(),
    };
    Report {
        seed,
        trace: finished.trace.hash(),
        events: finished.trace.events(),
        simulated_ms: u64::try_from(finished.elapsed.as_millis()).unwrap_or(u64::MAX),
        counts,
        traffic: ended.traffic,
        violations,
        undecided,
        coverage,
        plan,
        replay: replay(seed, options),
        replicas: ended.replicas,
        recent,
        broke_after,
        log,
    }
}

fn replay(seed: u64, options: &Options) -> String {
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

/// What is left of a world besides its trace.
struct Ended {
    judged: Judged,
    traffic: crate::net::Traffic,
    replicas: Vec<String>,
}

/// Worlds in 1,000 that have a commitment and a prepaid tenant.
const RENTERS_PER_1000: u64 = 300;
/// Worlds in 1,000 in which people sign up and pay.
const CUSTOMERS_PER_1000: u64 = 200;

async fn live(options: Options, plan: Plan, judge: Judge) -> Ended {
    // A mutant's trap counts on the places of its voters.
    let has_learners = options.mutant.is_none() && runtime::stream("learners", &[]).chance(LEARNERS_PER_1000);
    let learners = if has_learners { LEARNERS } else { 0 };
    let cluster =
        Cluster::new(options.replicas, plan.spares() + learners, judge, options.mutant).with_learners(learners);
    // Slow ones do harm only under a leader whose clock is right, and the first one to lead soon loses its power.
    let right = runtime::stream("right-clock", &[]).between(1, options.replicas.into());
    for machine in cluster.machines.iter() {
        match options.mutant {
            Some(Mutant::LyingSync) => machine.disk.let_syncs_lie(),
            Some(Mutant::LateSync) => machine.disk.let_syncs_be_late(),
            Some(Mutant::HeldUnsynced) => machine.disk.let_syncs_lie_below(carriage::STORE.as_ref()),
            Some(Mutant::ClockBeyondRho) if machine.id.0 != right => runtime::set_rate(machine.host, SLOW_PPM),
            // The others are planted in each life.
            _ => {}
        }
    }
    if options.mutant == Some(Mutant::FollowerCountedTwice) {
        cluster.network.let_others_answer();
    }
    found(&cluster, true).await;
    let has_renters = || runtime::stream("renters", &[]).chance(RENTERS_PER_1000);
    if options.mutant.map_or_else(has_renters, Mutant::needs_renters) {
        renter::open(&cluster).await;
        runtime::spawn_on(Host::WORLD, renter::run(cluster.clone()));
    }

    let clients = start_clients(&cluster, options.clients);
    let beside = futures_util::future::join3(
        demote::run(&cluster, plan.span_ms),
        crash_learners(&cluster, options.span_ms),
        operate(&cluster, options.span_ms),
    );
    futures_util::future::join(inject::run(cluster.clone(), plan), beside).await;
    cluster.heal();
    // What comes after a violation tells nothing more, and takes most of the time.
    let sound = cluster.judge.violations() == 0;
    if sound {
        heal::make_up(&cluster, options.make_up).await;
    }
    cluster.close();
    for client in clients {
        // A client has no reason to die; its panic is noted by the runtime.
        let _ = client.await;
    }
    if sound {
        heal::give_back(&cluster).await;
        heal::save_volumes(&cluster).await;
        heal::converge(&cluster).await;
    }
    for panic in runtime::panics() {
        cluster
            .judge
            .violate("panic", format!("on host {}: {}", panic.host.0, panic.text));
    }
    let ended = Ended {
        judged: cluster.judge.finish(),
        traffic: cluster.network.traffic(),
        replicas: describe(&cluster),
    };
    // Services hold the network that holds them.
    cluster
        .machines
        .iter()
        .for_each(|machine| cluster.network.forget(machine.host));
    ended
}

/// Starts the clients and subscribers. Returns the tasks that end when the world closes.
fn start_clients(cluster: &Cluster, count: u64) -> Vec<runtime::JoinHandle<()>> {
    // The tenant with arrays replaces the last client, so that its worlds take no longer.
    let has_sweeps = count > 0 && sweeps::is_drawn(cluster);
    let mut clients: Vec<_> = (1..=count - u64::from(has_sweeps))
        .map(|number| runtime::spawn_on(Host(people::CLIENTS + number), people::client(cluster.clone(), number)))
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
    for (number, speed_ms) in SUBSCRIBERS {
        runtime::spawn_on(
            Host(people::SUBSCRIBERS + number),
            people::subscriber(cluster.clone(), number, speed_ms),
        );
    }
    clients
}

/// Plans name the places of voters only, so each learner is struck here, once.
async fn crash_learners(cluster: &Cluster, span_ms: u64) {
    let mut draws = runtime::stream("learner-faults", &[]);
    for place in (0..cluster.machines.len()).filter(|place| cluster.is_learner(cluster.machines[*place].id)) {
        runtime::sleep(Duration::from_millis(draws.below(span_ms / u64::from(LEARNERS)))).await;
        cluster.crash(place, draws.chance(500), draws.between(50, 7_000));
    }
}

/// Sets the health policy and starts maintenance, in the worlds that have them.
async fn operate(cluster: &Cluster, span_ms: u64) {
    let mut draws = runtime::stream("maintenance", &[]);
    let policy = HealthPolicy {
        migrate: true,
        idle_warn_ms: Some(1_000),
        idle_release_ms: Some(1_000),
    };
    let terms = MaintenanceTerms {
        parallel: draws.between(1, 3) as u32,
        deadline_ms: draws.below(1_000),
        timeout_ms: 5_000,
    };
    let actions = [FleetAction::Policy(policy), FleetAction::Start(cluster.nodes(), terms)];
    for action in actions.into_iter().filter(|_| setup::has_fleet_health()) {
        runtime::sleep(Duration::from_millis(draws.below(span_ms / 3))).await;
        let envelope = cluster
            .leader()
            .map(|leader| setup::of_operator(cluster.machines[leader].id, action.into()));
        if let Some(envelope) = envelope {
            // Whatever comes of it is seen in the state.
            let _ = runtime::timeout(Duration::from_secs(1), people::propose_there(cluster, &envelope)).await;
        }
    }
}

/// Starts all machines and makes one cluster of them, as operators do: the first node begins alone, the others join
/// it, and the product's own membership duty makes voters of them. With `waits_for_work` they also take work then.
pub(crate) async fn found(cluster: &Cluster, waits_for_work: bool) {
    (0..cluster.machines.len()).for_each(|place| cluster.start(place));
    while cluster.members().any(|machine| machine.live().is_none()) {
        runtime::sleep(Duration::from_millis(20)).await;
    }
    let machine = &cluster.machines[0];
    let first = machine.live().expect("all machines run");
    let peer = Peer {
        address: setup::address(machine.id).to_string(),
    };
    let alone = BTreeMap::from([(machine.id.0, peer)]);
    if let Err(error) = first.replica.raft().initialize(alone).await {
        cluster
            .judge
            .violate("found", format!("the cluster cannot be made: {error}"));
    }
    people::propose_setup(cluster).await;
    let give_up_ns = runtime::true_now_ns() + FOUND_MS * 1_000_000;
    let joined = || {
        let state = first.state();
        let ready = state.nodes.values().filter(|node| !waits_for_work || node.takes_work());
        let members = cluster.members().count();
        state.cluster.voters.len()
            == cluster
                .members()
                .filter(|machine| !cluster.is_learner(machine.id))
                .count()
            && ready.count() == members
    };
    while !joined() {
        if runtime::true_now_ns() > give_up_ns {
            return cluster
                .judge
                .violate("found", "the nodes do not vote and take work".to_owned());
        }
        runtime::sleep(Duration::from_millis(20)).await;
    }
}

fn describe(cluster: &Cluster) -> Vec<String> {
    let describe = |machine: &cluster::Machine| {
        let (life, boots) = machine.life();
        let (writes, syncs) = machine.disk.counts();
        let stands = machine.live().map_or("down".to_owned(), |live| {
            let state = live.state();
            format!("index {} state {:016x}", state.applied.index, digest(&state.hash().0))
        });
        format!(
            "{}: life {life}, boot {boots}, {stands}, {writes} writes, {syncs} syncs",
            machine.id
        )
    };
    cluster.members().map(describe).collect()
}
