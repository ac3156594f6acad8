//! Random walks through elections, crashes, partitions, paused leaders, lagging replicas, and dropped, duplicated or
//! delayed packets. Every invariant must hold, and the workload must run again once the faults stop.

use holdfast_consensus::nodelease::Rules;

use crate::machine::{ModelRules, NODES, VOTERS};
use crate::mix;
use crate::world::extensions::RESTART_GRACE_MS;
use crate::world::{Packet, World};

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = mix(self.0);
        self.0 % bound
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    fn index(&mut self) -> usize {
        self.below(3) as usize
    }
}

/// Injects or repairs one fault, or advances time.
fn random_step(world: &mut World, random: &mut Random) {
    let (node, voter, other) = (random.index(), random.index(), random.index());
    match random.below(26) {
        0 => world.uplinks[node][voter] ^= true,
        1 => world.downlinks[node][voter] ^= true,
        2 => world.partition(node),
        3 | 4 => world.heal(node),
        5 => world.isolate(voter),
        6 | 7 => world.peers = [[true; VOTERS]; VOTERS],
        8 if voter != other && random.chance(50) => world.elect(voter, other),
        9 => world.voters[voter].paused = random.chance(30),
        10 => world.voters[voter].applies = random.chance(60),
        // Stall or resume the node's replica.
        11 => world.nodes[node].replica_applies = random.chance(60),
        12 if random.chance(30) => world.kill_daemon(node),
        13 if world.nodes[node].client.is_none() => world.start_daemon(node),
        14 if random.chance(10) => world.reboot(node),
        15 if random.chance(20) => world.exit(node),
        // Delay or deliver uploads.
        16 => world.store_reachable = random.chance(70),
        17 => world.upload(node),
        18 | 19 => {
            for _ in 0..random.below(8) {
                let count = world.held.len() as u64;
                if count > 0 {
                    let index = random.below(count) as usize;
                    world.release_one(index, random.chance(30));
                }
            }
        }
        20 => world.held.retain(|packet| !matches!(packet, Packet::Request { .. })),
        _ => {
            let ms = [50, 100, 500, 1_000, 2_000, 5_000][random.below(6) as usize];
            world.advance(ms);
        }
    }
    // Long leaderless periods test little, so usually elect a leader soon.
    if world.voters.iter().all(|voter| !voter.leads) && random.chance(60) {
        let by_log = |&voter: &usize| {
            world.voters[voter]
                .log
                .last()
                .map(|entry| (entry.0, world.voters[voter].log.len()))
        };
        let best = (0..VOTERS).max_by_key(by_log).unwrap();
        world.elect(best, (best + 1) % VOTERS);
    }
}

/// Toggles the longer node lease of WAN clusters, or starts or ends a quiet period: an announced restart, during which
/// a node need not renew.
fn random_lease_extension(world: &mut World, random: &mut Random) {
    let node = random.index();
    match random.below(40) {
        0 | 1 => world.wan ^= true,
        2..6 => world.start_quiet(node),
        6..26 => world.end_restart_grace(node),
        _ => {}
    }
}

/// Seeds from [`WALKS`] on also lengthen and shorten node leases.
fn walk(rules: Rules, model: ModelRules, seed: u64, steps: usize) -> World {
    let mut random = Random(seed);
    // Clock speeds, in thousandths.
    let mut rates = [1_000; VOTERS + NODES];
    rates
        .iter_mut()
        .for_each(|rate| *rate = [900, 1_000, 1_100][random.index()]);
    let mut world = World::new(rules, model, random.chance(50), rates);
    for _ in 0..steps {
        random_step(&mut world, &mut random);
        if seed >= WALKS {
            random_lease_extension(&mut world, &mut random);
        }
        if !world.violations.is_empty() {
            break;
        }
    }
    world
}

/// Repairs all faults, except that node `dead` stays down, and waits for recovery.
fn settle(world: &mut World, dead: Option<usize>) {
    world.peers = [[true; VOTERS]; VOTERS];
    world
        .voters
        .iter_mut()
        .for_each(|voter| (voter.paused, voter.applies) = (false, true));
    world.store_reachable = true;
    for node in 0..NODES {
        world.heal(node);
        // Resume its replica and its executor.
        (world.nodes[node].replica_applies, world.nodes[node].executor_runs) = (true, true);
        if Some(node) == dead {
            world.reboot(node);
        } else if world.nodes[node].client.is_none() {
            world.start_daemon(node);
        }
    }
    let best = (0..VOTERS)
        .max_by_key(|&voter| {
            (
                world.voters[voter].log.last().map(|entry| entry.0),
                world.voters[voter].log.len(),
            )
        })
        .unwrap();
    let highest = world.voters.iter().map(|voter| voter.term).max().unwrap();
    world.voters[best].term = highest;
    world.elect(best, (best + 1) % VOTERS);
    world.advance(30_000 + RESTART_GRACE_MS * world.counted("quiet").min(1));
}

/// Enough for every kind of event to occur many times. The simulator covers more seeds.
const WALKS: u64 = 160;

#[test]
fn random_walks_keep_invariants_and_recover() {
    let mut counts = std::collections::BTreeMap::<&str, u64>::new();
    for seed in 0..WALKS + WALKS / 2 {
        let mut world = walk(Rules::ALL, ModelRules::ALL, seed, 120);
        let dead = [None, Some(0), Some(1), None][(seed % 4) as usize];
        settle(&mut world, dead);
        assert_eq!(world.violations, Vec::<String>::new(), "seed {seed}");
        assert!(
            world.all_ranks_running(),
            "seed {seed}: the workload is not running: {:?} {:?}",
            world.committed(),
            world.nodes.iter().map(|n| n.workload).collect::<Vec<_>>()
        );
        world
            .counts
            .iter()
            .for_each(|(what, count)| *counts.entry(what).or_default() += count);
    }
    // A walk in which nothing happens proves nothing.
    // A node is lost once its lease has certainly expired, and each placement starts an epoch.
    for (what, least) in [
        ("election", 160),
        ("unreachable", 160),
        ("lost", 40),
        ("freeze", 40),
        ("thaw", 20),
        ("spawn in a later epoch", 40),
        ("daemon start", 40),
        ("lengthened", 40),
        ("shortened", 40),
        ("quiet", 160),
        ("end of quiet", 160),
    ] {
        assert!(counts.get(what).copied().unwrap_or(0) >= least, "{what}: {counts:?}");
    }
}

#[test]
fn walks_find_a_lease_that_is_shortened_too_early() {
    let (mut no_leader_wait, mut no_node_shortening) = (ModelRules::ALL, ModelRules::ALL);
    (no_leader_wait.shortening_wait, no_node_shortening.shorten_first) = (false, false);
    for model in [no_leader_wait, no_node_shortening] {
        let caught = (WALKS..2 * WALKS).any(|seed| !walk(Rules::ALL, model, seed, 120).violations.is_empty());
        assert!(caught, "{model:?}");
    }
}

#[test]
fn walks_detect_disabled_safety_rules() {
    let broken: [(&str, Rules, ModelRules); 4] = [
        (
            "lost_wait",
            Rules {
                // Declares a node lost before its lease must have expired.
                lost_wait: false,
                ..Rules::ALL
            },
            ModelRules::ALL,
        ),
        (
            "step_in_force",
            Rules {
                // Lets the executor act without a valid node lease.
                step_in_force: false,
                ..Rules::ALL
            },
            ModelRules::ALL,
        ),
        (
            "only_remembered",
            Rules {
                // Accepts responses to renewal requests that the daemon no longer tracks.
                only_remembered: false,
                ..Rules::ALL
            },
            ModelRules::ALL,
        ),
        (
            "supervisor",
            Rules::ALL,
            ModelRules {
                // Does not enforce the deadline while the daemon is down.
                supervisor: false,
                ..ModelRules::ALL
            },
        ),
    ];
    for (name, rules, model) in broken {
        let caught = (0..WALKS).any(|seed| !walk(rules, model, seed, 120).violations.is_empty());
        assert!(caught, "disabling {name} caused no violation");
    }
}
