//! Scenarios for the longer node leases of WAN clusters, and for quiet periods (restart grace periods) that end early.
//!
//! Violation code `L` means that a lost or ended rank is running.

use holdfast_consensus::nodelease::Rules;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::node_lease::LeaseTiming;

use crate::machine::{ModelRules, VOTERS};
use crate::scenarios::{NO_DRIFT, SLOW_NODES, assert_needs_model_rule, lost, run_scenario};
use crate::world::{Packet, World};

fn assert_no_violations(scenario: fn(&mut World)) {
    for rates in [NO_DRIFT, SLOW_NODES] {
        let world = run_scenario(Rules::ALL, ModelRules::ALL, false, rates, scenario);
        assert_eq!(world.violations, Vec::<String>::new());
    }
}

fn enable_wan_timing(world: &mut World) {
    world.wan = true;
    world.advance(2_000);
}

fn restart(world: &mut World) {
    world.start_quiet(0);
    world.kill_daemon(0);
    world.advance(5_000);
    world.start_daemon(0);
    world.advance(1_000);
    assert_eq!(world.counted("freeze"), 0);
}

/// Partitions node 0 and returns the milliseconds until it is declared lost.
fn partition_until_lost(world: &mut World) -> u64 {
    let partitioned_ms = world.now_ms;
    world.partition(0);
    world.advance_until(lost(0));
    world.now_ms - partitioned_ms
}

#[test]
fn a_long_lease_outlasts_a_slow_election_and_switching_freezes_nothing() {
    assert_no_violations(|world| {
        enable_wan_timing(world);
        world.isolate(0);
        world.advance(7_000);
        world.elect(1, 2);
        world.peers = [[true; VOTERS]; VOTERS];
        world.wan = false;
        world.advance_until(|world| world.committed().timing == LeaseTiming::Metro);
        world.advance(2_000);
        assert_eq!((world.counted("freeze"), world.counted("unreachable")), (0, 0));
        assert!(partition_until_lost(world) < 6_000);
    });
}

#[test]
fn wan_leases_expire_before_the_metro_timing_is_restored() {
    let scenario = |world: &mut World| {
        enable_wan_timing(world);
        world.wan = false;
        partition_until_lost(world);
    };
    assert_no_violations(scenario);
    assert_needs_model_rule(|model| model.shortening_wait = false, false, "L", scenario);
}

#[test]
fn a_new_leader_waits_out_the_long_leases_of_one_that_had_not_applied_the_change() {
    let scenario = |world: &mut World| {
        enable_wan_timing(world);
        (world.wan, world.voters[0].applies) = (false, false);
        world.advance(15_000);
        world.elect(1, 2);
        partition_until_lost(world);
    };
    assert_no_violations(scenario);
    assert_needs_model_rule(|model| model.shortening_wait = false, false, "L", scenario);
}

#[test]
fn a_lagging_replica_does_not_lengthen_its_lease() {
    assert_no_violations(|world| {
        enable_wan_timing(world);
        (world.wan, world.nodes[0].replica_applies) = (false, false);
        world.advance_until(|world| world.committed().timing == LeaseTiming::Metro);
        partition_until_lost(world);
    });
}

#[test]
fn deadlines_are_shortened_before_a_quiet_period_ends() {
    let scenario = |world: &mut World| {
        restart(world);
        world.end_restart_grace(0);
        assert!(partition_until_lost(world) < 6_000, "it fails over in the usual time");
    };
    assert_no_violations(scenario);
    assert_needs_model_rule(|model| model.shorten_first = false, false, "L", scenario);
}

#[test]
fn a_node_that_fails_in_its_quiet_period_is_unreachable_at_once_and_lost_later() {
    assert_no_violations(|world| {
        restart(world);
        world.partition(0);
        world.advance(2_000);
        assert_eq!(world.committed().nodes[0].status, NodeStatus::Unreachable);
        world.elect(1, 2);
        partition_until_lost(world);
    });
}

#[test]
fn a_delayed_command_does_not_end_a_later_quiet_period() {
    let scenario = |world: &mut World| {
        world.start_quiet(0);
        world.end_restart_grace(0);
        world.advance(1_000);
        world.start_quiet(0);
        world.release(|packet| matches!(packet, Packet::Proposal { .. }));
        partition_until_lost(world);
    };
    assert_no_violations(scenario);
    assert_needs_model_rule(|model| model.named_quiet = false, false, "L", scenario);
}
