//! A counterexample for each safety rule: it passes with all rules, and violates an invariant when that rule is
//! disabled. `world` lists the invariant codes.

use holdfast_consensus::nodelease::Rules;
use holdfast_consensus::nodelease::wire::Reply;
use holdfast_proto::node::NodeStatus;

use crate::machine::{Command, ModelRules, NODES, VOTERS};
use crate::world::{Packet, STEP_MS, Workload, World};

type Scenario = fn(&mut World);

pub(crate) fn run_scenario(rules: Rules, model: ModelRules, gang: bool, rates: [u64; 6], scenario: Scenario) -> World {
    let mut world = World::new(rules, model, gang, rates);
    world.advance(1_000);
    scenario(&mut world);
    world
}

pub(crate) const NO_DRIFT: [u64; VOTERS + NODES] = [1_000; 6];
/// Clock rates in thousandths. Fast voters and slow nodes leave the smallest safety margin.
pub(crate) const SLOW_NODES: [u64; VOTERS + NODES] = [1_100, 1_100, 1_100, 900, 900, 900];

/// Asserts that the scenario passes with all rules, and violates one of the space-separated invariant `codes` once
/// `disable` has turned a rule off.
fn assert_needs_rule(disable: impl Fn(&mut Rules), rates: [u64; 6], gang: bool, codes: &str, scenario: Scenario) {
    let clean = run_scenario(Rules::ALL, ModelRules::ALL, gang, rates, scenario);
    assert_eq!(clean.violations, Vec::<String>::new(), "with all rules");
    let mut rules = Rules::ALL;
    disable(&mut rules);
    assert_violated(&run_scenario(rules, ModelRules::ALL, gang, rates, scenario), codes);
}

pub(crate) fn assert_needs_model_rule(disable: impl Fn(&mut ModelRules), gang: bool, codes: &str, scenario: Scenario) {
    let clean = run_scenario(Rules::ALL, ModelRules::ALL, gang, NO_DRIFT, scenario);
    assert_eq!(clean.violations, Vec::<String>::new(), "with all rules");
    let mut model = ModelRules::ALL;
    disable(&mut model);
    assert_violated(&run_scenario(Rules::ALL, model, gang, NO_DRIFT, scenario), codes);
}

fn assert_violated(world: &World, codes: &str) {
    let hit = world
        .violations
        .iter()
        .any(|violation| codes.split(' ').any(|code| violation.starts_with(code)));
    assert!(
        hit,
        "expected a violation of {codes}: {:?}, counts {:?}",
        world.violations, world.counts
    );
}

pub(crate) fn lost(node: usize) -> impl Fn(&World) -> bool {
    move |world| world.committed().nodes[node].status == NodeStatus::Lost
}

#[test]
fn deposed_leader_grants_no_renewals() {
    assert_needs_rule(
        |rules| rules.quorum_round = false,
        SLOW_NODES,
        false,
        "L P6",
        |world| {
            // Node 0 can reach only voter 0, which does not know that voter 1 was elected.
            world.uplinks[0] = [true, false, false];
            world.downlinks[0] = [true, false, false];
            world.nodes[0].replica_applies = false;
            world.isolate(0);
            world.elect(1, 2);
            world.advance(12_000);
            assert_eq!(world.committed().nodes[0].status, NodeStatus::Lost);
        },
    );
}

#[test]
fn deadline_counts_from_the_request_time() {
    assert_needs_rule(
        |rules| rules.deadline_from_asking = false,
        SLOW_NODES,
        false,
        "L P6",
        |world| {
            world.nodes[0].replica_applies = false;
            world.downlinks[0] = [false; VOTERS];
            world.advance(1_000);
            world.partition(0);
            // Delay the last response until just before the client forgets the request.
            world.advance(3_100);
            let newest = world.held.iter().rposition(|packet| {
                matches!(
                    packet,
                    Packet::Reply {
                        node: 0,
                        reply: Reply::Renewed(_),
                        ..
                    }
                )
            });
            world.release_one(newest.unwrap(), false);
            world.advance_until(lost(0));
        },
    );
}

#[test]
fn response_to_a_forgotten_request_is_ignored() {
    assert_needs_rule(
        |rules| rules.only_remembered = false,
        SLOW_NODES,
        false,
        "L P6",
        |world| {
            world.nodes[0].replica_applies = false;
            world.downlinks[0] = [false; VOTERS];
            world.advance(500);
            world.partition(0);
            world.advance_until(lost(0));
            world.release(|packet| matches!(packet, Packet::Reply { node: 0, .. }));
            world.advance(500);
        },
    );
}

#[test]
fn expired_lease_permits_no_executor_step() {
    assert_needs_rule(
        |rules| rules.step_in_force = false,
        NO_DRIFT,
        false,
        "L P6",
        |world| {
            world.nodes[0].replica_applies = false;
            world.partition(0);
            world.advance_until(lost(0));
            world.advance(500);
        },
    );
}

#[test]
fn restarted_daemon_with_a_stale_replica_waits_for_the_barrier() {
    assert_needs_rule(
        |rules| rules.step_barrier = false,
        NO_DRIFT,
        false,
        "P5",
        |world| {
            world.exit(0);
            world.advance_until(|world| world.nodes[0].workload.is_some_and(|workload| workload.attempt == 2));
            world.kill_daemon(0);
            world.start_daemon(0);
            world.nodes[0].replica_applies = false;
            world.advance(2_000);
            assert_eq!(world.committed().nodes[0].incarnation, 2);
            world.nodes[0].replica_applies = true;
            world.advance(1_000);
            world.advance_until(World::all_ranks_running);
        },
    );
}

#[test]
fn new_leader_renews_only_after_applying_an_entry_of_its_term() {
    assert_needs_rule(
        |rules| rules.own_term = false,
        NO_DRIFT,
        false,
        "L P6",
        |world| {
            // Voter 0 declares node 0 lost. Voter 1 has that entry, but does not know that it is committed.
            world.scheduler_enabled = false;
            world.voters[1].applies = false;
            world.partition(0);
            let loss = Command::Lost { node: 0, generation: 1 };
            while !world.is_logged(&loss) {
                world.exchange();
                world.pass_time();
                world.tick_clients();
                world.tick_voters();
            }
            world.nodes[0].replica_applies = false;
            world.replicate(0, 1);
            assert!(lost(0)(world));
            world.isolate(0);
            world.elect(1, 2);
            // The request joins the new leader's first round, whose commit index predates the loss.
            world.downlinks[0] = [false, true, false];
            let newest = world
                .held
                .iter()
                .rposition(|packet| matches!(packet, Packet::Request { node: 0, voter: 1, .. }));
            world.release_one(newest.unwrap(), false);
            world.exchange();
            world.advance(200);
        },
    );
}

/// Node 0's request arrives just after its loss is proposed.
fn request_races_with_loss(world: &mut World) {
    world.nodes[0].replica_applies = false;
    world.partition(0);
    let loss = Command::Lost { node: 0, generation: 1 };
    while !world.is_logged(&loss) {
        world.pass_time();
        world.tick_clients();
        world.tick_voters();
        if world.is_logged(&loss) {
            world.heal(0);
            let newest = world
                .held
                .iter()
                .rposition(|packet| matches!(packet, Packet::Request { node: 0, voter: 0, .. }));
            world.release_one(newest.unwrap(), false);
        }
        world.exchange();
    }
    world.advance(1_000);
}

#[test]
fn unreachable_generation_is_never_renewed() {
    assert_needs_rule(
        |rules| rules.refuse_after_unreachable = false,
        NO_DRIFT,
        false,
        "A L P6",
        request_races_with_loss,
    );
}

#[test]
fn renewal_requires_the_current_generation() {
    assert_needs_rule(
        |rules| rules.generation = false,
        NO_DRIFT,
        false,
        "A L P6",
        request_races_with_loss,
    );
}

#[test]
fn loss_waits_for_every_renewal_to_expire() {
    assert_needs_rule(
        |rules| rules.lost_wait = false,
        NO_DRIFT,
        false,
        "L",
        |world| {
            world.nodes[0].replica_applies = false;
            world.partition(0);
            world.advance(3_000);
        },
    );
}

#[test]
fn leader_resets_its_renewal_times_each_term() {
    assert_needs_rule(
        |rules| rules.empty_with_term = false,
        NO_DRIFT,
        false,
        "L",
        |world| {
            // Voter 1 granted the latest renewal. Once re-elected, voter 0 must not count from its own older one.
            world.nodes[0].replica_applies = false;
            world.elect(1, 2);
            world.advance(6_000);
            assert_eq!(world.counted("unreachable"), 0);
            world.partition(0);
            world.elect(0, 1);
            world.advance(3_000);
        },
    );
}

#[test]
fn a_loss_of_an_older_generation_is_rejected() {
    assert_needs_model_rule(
        |model| model.lost_for_generation = false,
        false,
        "L",
        |world| {
            world.partition(0);
            world.advance_until(|world| world.committed().nodes[0].status == NodeStatus::Unreachable);
            world.heal(0);
            world.advance_until(|world| world.committed().nodes[0].generation == 2);
            world.advance(500);
            assert!(world.all_ranks_running());
            // The old leader's verdict about generation 1 arrives at last.
            let leader = &mut world.voters[0];
            let entry = (leader.term, Command::Lost { node: 0, generation: 1 });
            leader.log.push(entry);
            world.scheduler_enabled = false;
            world.advance(500);
        },
    );
}

#[test]
fn supervisor_enforces_the_deadline_without_the_daemon() {
    assert_needs_model_rule(
        |model| model.supervisor = false,
        false,
        "L",
        |world| {
            world.kill_daemon(0);
            world.advance_until(lost(0));
            world.advance(500);
        },
    );
}

#[test]
fn a_gangs_next_epoch_starts_only_after_the_earlier_one_has_ended_everywhere() {
    assert_needs_model_rule(
        |model| (model.start_command, model.same_incarnation) = (false, false),
        true,
        "P1",
        |world| {
            // Node 0 is lost. Node 1 keeps running epoch 1 because its replica lags.
            world.partition(0);
            world.nodes[1].replica_applies = false;
            world.advance_until(|world| world.committed().epoch == 2);
            world.advance(2_000);
        },
    );
}

#[test]
fn store_is_fenced_before_the_workload_starts() {
    assert_needs_model_rule(
        |model| model.fence_first = false,
        false,
        "P2",
        |world| {
            world.store_reachable = false;
            world.upload(0);
            world.exit(0);
            world.advance_until(|world| world.nodes[0].workload.is_some_and(|workload| workload.attempt == 2));
            world.release(|packet| matches!(packet, Packet::Upload { .. }));
        },
    );
}

#[test]
fn lost_node_keeps_its_workload_unless_replaced() {
    assert_needs_model_rule(
        |model| model.revive = false,
        false,
        "P5 Q5",
        |world| {
            world.scheduler_enabled = false;
            world.partition(0);
            world.advance_until(lost(0));
            world.advance(1_000);
            world.heal(0);
            world.advance(3_000);
            world.scheduler_enabled = true;
            world.advance_until(World::all_ranks_running);
            assert_eq!(
                world.committed().epoch,
                if world.model.revive { 1 } else { world.committed().epoch }
            );
        },
    );
}

#[test]
fn a_late_duplicate_of_prepared_starts_no_second_attempt() {
    // `sequential_attempts` disables both of its checks, because either alone suffices in the model.
    assert_needs_model_rule(
        |model| (model.sequential_attempts, model.earlier_ended) = (false, false),
        true,
        "P1",
        |world| {
            let duplicate = |node| Command::Prepared {
                node,
                epoch: 1,
                previous_attempt: 0,
                incarnation: 1,
            };
            let term = world.voters[0].term;
            world.nodes[1].replica_applies = false;
            world.voters[0].log.push((term, duplicate(0)));
            world.voters[0].log.push((term, duplicate(1)));
            world.nodes[0].workload = None;
            world.advance(2_000);
        },
    );
}

#[test]
fn attempt_is_spawned_only_by_the_incarnation_that_prepared_it() {
    // Attempt 2 runs and exits. Before the exit is reported, the daemon restarts with a journal that lacks the attempt.
    assert_needs_model_rule(
        |model| model.same_incarnation = false,
        false,
        "P6 P5",
        |world| {
            world.exit(0);
            world.advance_until(|world| world.nodes[0].workload.is_some_and(|workload| workload.attempt == 2));
            world.exit(0);
            world.kill_daemon(0);
            world.nodes[0].journal = (0, 0);
            world.start_daemon(0);
            world.nodes[0].replica_applies = false;
            world.nodes[0].executor_runs = false;
            world.advance(1_000);
            // Its replica sees all but the newest entry, which says that attempt 2 is over.
            while world.apply_node(0) {}
            let term = world.voters[0].term;
            world.voters[0].log.push((
                term,
                Command::Exited {
                    node: 0,
                    epoch: 1,
                    attempt: 2,
                },
            ));
            world.advance(STEP_MS);
            world.nodes[0].executor_runs = true;
            world.advance(1_000);
            world.nodes[0].replica_applies = true;
            world.advance_until(World::all_ranks_running);
        },
    );
}

#[test]
fn paused_leader_marks_no_node_unreachable() {
    let scenario: Scenario = |world| {
        world.voters[0].paused = true;
        world.advance(3_050);
        world.voters[0].paused = false;
        world.advance(2_000);
    };
    let clean = run_scenario(Rules::ALL, ModelRules::ALL, false, NO_DRIFT, scenario);
    assert_eq!((clean.counted("unreachable"), clean.counted("freeze")), (0, 0));
    let rules = Rules {
        good_ticks: false,
        ..Rules::ALL
    };
    assert_eq!(
        run_scenario(rules, ModelRules::ALL, false, NO_DRIFT, scenario).counted("unreachable"),
        NODES as u64
    );
}

/// Node 0's requests arrive, but all responses are lost.
fn one_way_partition(world: &mut World) {
    world.downlinks[0] = [false; VOTERS];
    world.advance(30_000);
}

#[test]
fn one_way_partition_causes_failover() {
    let clean = run_scenario(Rules::ALL, ModelRules::ALL, false, NO_DRIFT, one_way_partition);
    assert_eq!(clean.violations, Vec::<String>::new());
    assert!(
        clean.all_ranks_running() && clean.committed().epoch == 2,
        "the lease runs elsewhere"
    );
    let weakened = Rules {
        deaf_is_silent: false,
        ..Rules::ALL
    };
    let stuck = run_scenario(weakened, ModelRules::ALL, false, NO_DRIFT, one_way_partition);
    assert!(
        !stuck.all_ranks_running() && stuck.committed().epoch == 1,
        "without the rule, the workload stays frozen"
    );
}

#[test]
fn return_requires_the_nonce_from_a_rejection() {
    let weakened = Rules {
        return_nonce: false,
        ..Rules::ALL
    };
    let stuck = run_scenario(weakened, ModelRules::ALL, false, NO_DRIFT, one_way_partition);
    assert!(
        stuck.committed().nodes[0].generation > 2 && stuck.committed().epoch == 1,
        "without the rule, the node keeps returning and its workload stays frozen"
    );
}

#[test]
fn partitioned_node_returns_renews_and_thaws() {
    let world = run_scenario(Rules::ALL, ModelRules::ALL, false, NO_DRIFT, |world| {
        world.partition(0);
        world.advance(4_500);
        world.heal(0);
        world.advance(3_000);
    });
    assert_eq!(world.violations, Vec::<String>::new());
    assert_eq!(world.committed().nodes[0].generation, 2);
    assert!(
        world.all_ranks_running(),
        "{:?} {:?}",
        world.nodes[0].workload,
        world.committed()
    );
    assert_eq!(
        (world.counted("freeze"), world.counted("thaw"), world.counted("lost")),
        (1, 1, 0)
    );
}

#[test]
fn workload_on_a_dead_node_fails_over_in_time() {
    let mut world = World::new(Rules::ALL, ModelRules::ALL, false, NO_DRIFT);
    world.advance(1_000);
    world.reboot(0);
    world.advance_until(|world| world.committed().epoch == 2);
    // The loss wait is 5.195 s at ten times production's clock drift. The rest is tick slack.
    assert!(world.now_ms <= 1_000 + 5_195 + 500, "placed at {} ms", world.now_ms);
    world.advance_until(World::all_ranks_running);
    assert_eq!(world.violations, Vec::<String>::new());
}

#[test]
fn clean_leader_change_causes_no_freeze_or_unreachable_node() {
    let mut world = World::new(Rules::ALL, ModelRules::ALL, true, SLOW_NODES);
    world.advance(1_000);
    for change in 0..10 {
        let (old, new) = (change % VOTERS, (change + 1) % VOTERS);
        world.voters[old].paused = true;
        world.isolate(old);
        world.advance(900);
        world.elect(new, (new + 1) % VOTERS);
        world.advance(1_500);
        world.peers = [[true; VOTERS]; VOTERS];
        world.voters[old].paused = false;
        world.advance(1_000);
    }
    assert_eq!((world.counted("freeze"), world.counted("unreachable")), (0, 0));
    assert!(
        world.all_ranks_running()
            && world.nodes[0].workload
                == Some(Workload {
                    epoch: 1,
                    attempt: 1,
                    runs: true
                })
    );
    assert_eq!(world.violations, Vec::<String>::new());
}
