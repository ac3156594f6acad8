//! Failure scenarios with fixed fault plans. Each checks the invariants, and that the scenario really occurred.

use std::collections::BTreeSet;

use holdfast_chaos::fault::{Direction, Fault, GpuError, Plan, Step, Target};
use holdfast_chaos::mutant::Mutant;
use holdfast_chaos::net::LinkConditions;
use holdfast_chaos::report::{Counts, Report, TimedEvent};
use holdfast_chaos::world::{self, Options};
use holdfast_proto::device::Grade;
use holdfast_proto::event::Event;
use holdfast_proto::node_lease::LeaseTiming;

/// Seeds whose clusters have no learners: an ordinary one, one that demotes a voter, and one with `timing = "wan"`.
const PLAIN: u64 = 9;
const DEMOTES: u64 = 10;
const WAN: u64 = 6;
/// A seed with a gang that outlives the loss of a node.
const LONG_GANGS: u64 = 14;

/// Runs a plan and asserts that every invariant holds.
fn run_checked(span_ms: u64, steps: &[(u64, Fault)]) -> Counts {
    run(span_ms, steps, false).counts
}

fn run(span_ms: u64, steps: &[(u64, Fault)], complete_trace: bool) -> Report {
    run_seed(1, span_ms, steps, complete_trace)
}

fn run_seed(seed: u64, span_ms: u64, steps: &[(u64, Fault)], complete_trace: bool) -> Report {
    let steps = steps.iter().map(|(at_ms, fault)| Step {
        at_ms: *at_ms,
        fault: *fault,
    });
    let plan = Plan {
        steps: steps.collect(),
        ..Plan::without_faults(3, span_ms)
    };
    let options = Options {
        plan: Some(plan),
        // Inject no faults beyond the plan.
        make_up: false,
        complete_trace,
        ..Options::default()
    };
    let report = world::run(seed, &options);
    println!("{report}");
    assert!(report.violations.is_empty(), "{}", report.failure());
    report
}

fn events(report: &Report) -> impl Iterator<Item = &Event> {
    report.log.iter().map(|(_, record)| &record.event)
}

fn partition(target: Target, way: Direction, span_ms: u64) -> Fault {
    Fault::Isolate { target, way, span_ms }
}

#[test]
fn rolling_restart_loses_no_node() {
    let restart = |index| Fault::Restart {
        target: Target::Replica(index),
        down_ms: 1_000,
    };
    let steps = [(1_000, restart(0)), (5_000, restart(1)), (9_000, restart(2))];
    // Seeds with learners also crash them, sometimes for longer than a node lease.
    let counts = run_seed(PLAIN, 13_000, &steps, false).counts;
    assert!(counts.crashes >= 3 && counts.starts > 0, "{counts:?}");
    assert_eq!(counts.losses, 0, "{counts:?}");
}

#[test]
fn restart_of_a_quorum_freezes_nothing() {
    let (targets, down_ms) = ([0, 1].map(Target::Replica), 8_000);
    let steps = targets.map(|target| (2_500, Fault::Restart { target, down_ms }));
    let report = run_seed(PLAIN, 13_000, &steps, true);
    assert!(events(&report).any(|event| event.reconnected().is_some()));
    assert_eq!((report.counts.freezes, report.counts.losses), (0, 0));
}

#[test]
fn gang_continues_after_an_interruption_that_loses_its_node() {
    // Whether a gang on a given node lasts that long depends on the random leases.
    let continued = (0..3).any(|index| {
        let outage = partition(Target::Replica(index), Direction::Both, 7_000);
        let report = run_seed(LONG_GANGS, 10_000, &[(1_500, outage)], true);
        let mut gangs = BTreeSet::new();
        events(&report).any(|event| match event {
            Event::PlacementCommitted { lease, allocations, .. } if allocations.len() > 1 => {
                gangs.insert(*lease);
                false
            }
            Event::LeaseThawed { lease, .. } => report.counts.losses > 0 && gangs.contains(lease),
            _ => false,
        })
    });
    assert!(continued, "no gang outlasted the interruption");
}

#[test]
fn voters_shrink_to_one_and_grow_again() {
    let report = run_seed(DEMOTES, 6_000, &[], true);
    let sizes = events(&report).filter_map(|event| match event {
        Event::VotersChanged { voters } => Some(voters.len()),
        _ => None,
    });
    let sizes = Vec::from_iter(sizes.skip_while(|size| *size < 3));
    assert!(sizes.contains(&1) && sizes.ends_with(&[3]), "{sizes:?}");
    assert_eq!((report.counts.freezes, report.counts.losses), (0, 0));
}

#[test]
fn wan_node_lease_outlasts_a_longer_partition() {
    let report = run_seed(
        WAN,
        10_000,
        &[(2_000, partition(Target::Leader, Direction::Both, 6_500))],
        true,
    );
    let is_long =
        |event: &Event| matches!(event, Event::FieldsSet(set) if set.fields.lease_timing == Some(LeaseTiming::Wan));
    assert!(events(&report).any(is_long));
    assert_eq!(report.counts.losses, 0);
}

/// Other systems have restarted a workload elsewhere while the original kept running behind a partition.
#[test]
fn partitioned_node_is_lost_and_its_workloads_migrate() {
    // Whether a workload on a given node lasts until its freeze depends on the random leases.
    let froze = (0..3).any(|index| {
        let counts = run_checked(
            12_000,
            &[(1_500, partition(Target::Replica(index), Direction::Both, 9_000))],
        );
        assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
        counts.freezes > 0
    });
    assert!(froze, "no unreachable node froze a workload");
}

/// In another system, a slow network orphaned a workload, which held its GPUs for weeks alongside its replacement.
#[test]
fn heavy_packet_loss_does_not_duplicate_workloads() {
    let weather = LinkConditions {
        loss_permille: 900,
        ..LinkConditions::FAIR
    };
    let span_ms = 9_000;
    let counts = run_checked(14_000, &[(1_500, Fault::Storm { weather, span_ms })]);
    assert_eq!(counts.faults, 1, "{counts:?}");
}

#[test]
fn workload_of_a_lost_node_resumes_from_a_checkpoint_in_another_zone() {
    // Workloads are random. A run without faults shows when one is between two checkpoints.
    let log = run(12_000, &[], true).log;
    let is_request = |(_, record): &&TimedEvent| matches!(record.event, Event::LeaseRequested { .. });
    let began_ns = log.iter().find(is_request).unwrap().0;
    let saves = log.iter().filter_map(|(at_ns, record)| match record.event {
        Event::CheckpointCommitted { lease, .. } => Some((lease, (at_ns - began_ns) / 1_000_000)),
        _ => None,
    });
    let saves = Vec::from_iter(saves);
    let continues = |(lease, at_ms): &&(_, u64)| saves.iter().any(|later| later.0 == *lease && later.1 > at_ms + 400);
    let at_ms = saves.iter().find(continues).expect("no workload saves twice").1 + 200;
    let mut runs = (0..3).map(|replica| {
        let (target, down_ms) = (Target::Replica(replica), 9_000);
        let counts = run_checked(12_000, &[(at_ms, Fault::PowerLoss { target, down_ms })]);
        assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
        counts
    });
    assert!(runs.any(|counts| counts.saved > 0 && counts.resumed > 0));
}

#[test]
fn node_recovers_from_power_loss_while_only_workloads_write() {
    let killed = Fault::Kill {
        target: Target::Replica(2),
        down_ms: 3_000,
    };
    let power_loss = Fault::PowerLossInWrite {
        target: Target::Replica(2),
        calls: 0,
        at_sync: true,
        down_ms: 500,
    };
    run_checked(9_000, &[(4_000, killed), (4_100, power_loss)]);
}

#[test]
fn node_that_returns_during_migration_causes_no_double_run() {
    // The node is declared lost within five seconds, and returns before its leases run elsewhere.
    let counts = run_checked(9_000, &[(1_500, partition(Target::Replica(2), Direction::Both, 5_050))]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
}

#[test]
fn late_renewal_is_not_timed_from_its_arrival() {
    // Hold inbound traffic back, and deliver it late.
    let clog = Fault::Clog {
        target: Target::Replica(2),
        way: Direction::Inward,
        span_ms: 1_900,
    };
    let counts = run_checked(
        10_000,
        &[
            (1_400, clog),
            (1_500, partition(Target::Replica(2), Direction::Outward, 7_500)),
        ],
    );
    assert!(counts.losses > 0, "{counts:?}");
}

/// Runs the fault plan that exposes a mutant against the unmodified code.
fn run_mutant_plan(mutant: Mutant) {
    let plan = mutant.targeted_plan().expect("the mutant has a targeted plan");
    let steps: Vec<(u64, Fault)> = plan.steps.iter().map(|step| (step.at_ms, step.fault)).collect();
    let counts = run_checked(plan.span_ms, &steps);
    assert!(counts.leader_changes > 0 && counts.crashes > 0, "{counts:?}");
}

/// Safe because votes and entries are written in order to the same file.
#[test]
fn candidate_does_not_acknowledge_unsynced_entries() {
    run_mutant_plan(Mutant::VoteInOwnFile);
}

/// Until then, it may not know that the node was declared lost.
#[test]
fn new_leader_grants_no_renewal_before_applying_an_entry_of_its_term() {
    run_mutant_plan(Mutant::RenewalBeforeOwnTerm);
}

#[test]
fn new_leader_restarts_node_timeouts() {
    let kill = Fault::Kill {
        target: Target::Leader,
        down_ms: 400,
    };
    let steps = [
        (1_500, partition(Target::Replica(2), Direction::Both, 9_000)),
        (4_500, kill),
    ];
    let counts = run_checked(12_000, &steps);
    assert!(counts.leader_changes > 0 && counts.losses > 0, "{counts:?}");
}

#[test]
fn node_that_returns_in_time_is_not_lost() {
    let counts = run_checked(8_000, &[(1_500, partition(Target::Replica(1), Direction::Both, 3_500))]);
    assert_eq!((counts.faults, counts.losses), (1, 0), "{counts:?}");
}

#[test]
fn leader_with_an_outbound_partition_grants_no_renewal() {
    let counts = run_checked(12_000, &[(1_500, partition(Target::Leader, Direction::Outward, 9_000))]);
    assert!(counts.leader_changes > 0, "{counts:?}");
}

#[test]
fn leaders_that_flap_lose_nothing() {
    let steps: Vec<(u64, Fault)> = (0..6)
        .map(|round| (1_000 + 1_500 * round, partition(Target::Leader, Direction::Both, 900)))
        .collect();
    let counts = run_checked(11_000, &steps);
    assert!(counts.leader_changes > 2, "{counts:?}");
}

#[test]
fn exit_while_the_daemon_is_down_is_reported_after_restart() {
    let kill = |index| Fault::Kill {
        target: Target::Replica(index),
        down_ms: 1_300,
    };
    let steps = [(1_000, kill(1)), (3_500, kill(2)), (6_000, kill(1)), (8_500, kill(2))];
    let counts = run_checked(10_000, &steps);
    assert!(counts.crashes >= 4, "{counts:?}");
}

#[test]
fn events_skipped_by_snapshots_are_backfilled_on_every_replica() {
    // Each partition lasts until the other replicas have compacted the missing entries.
    let partitions = (0..3).map(|index: u8| {
        let at_ms = 1_000 + 16_000 * u64::from(index);
        (at_ms, partition(Target::Replica(index), Direction::Both, 12_000))
    });
    let counts = run_checked(50_000, &partitions.collect::<Vec<_>>());
    assert!(counts.snapshots_installed >= 3, "{counts:?}");
}

#[test]
fn flapping_follower_does_not_depose_the_leader() {
    let partitions = (0..8).map(|round| {
        (
            1_000 + 3_000 * round,
            partition(Target::Replica(2), Direction::Both, 1_400),
        )
    });
    let counts = run_checked(26_000, &partitions.collect::<Vec<_>>());
    assert_eq!((counts.leader_changes, counts.losses), (0, 0), "{counts:?}");
}

/// The first leader after a long outage gives every node a grace period to renew.
#[test]
fn leaderless_period_loses_no_node() {
    // This seed restarts a learner at 1.3 s. If partitioned during startup, it would renew too late afterwards.
    let isolations = (0..3).map(|index| (2_500, partition(Target::Replica(index), Direction::Both, 30_000)));
    let counts = run_checked(40_000, &isolations.collect::<Vec<_>>());
    assert_eq!(counts.losses, 0, "{counts:?}");
}

/// Neither reads nor leases depend on the wall clock.
#[test]
fn wall_clocks_that_jump_by_an_hour_change_nothing() {
    let step = |index, by_ms| Fault::ClockStep {
        target: Target::Replica(index),
        by_ms,
    };
    let steps = [
        (1_000, step(0, -3_600_000)),
        (3_000, step(1, 3_600_000)),
        (5_000, step(0, 7_200_000)),
    ];
    let counts = run_checked(8_000, &steps);
    assert_eq!((counts.leader_changes, counts.losses), (0, 0), "{counts:?}");
}

#[test]
fn restart_with_fast_clocks_does_not_jump_cluster_time() {
    let (by_ms, down_ms) = (200 * 86_400_000, 1_000);
    let all = || (0..3).map(Target::Replica);
    let mut steps = Vec::from_iter(all().map(|target| (2_000, Fault::ClockStep { target, by_ms })));
    steps.extend(all().map(|target| (2_500, Fault::Kill { target, down_ms })));
    let target = Target::Leader;
    steps.push((8_000, Fault::Kill { target, down_ms: 3_000 }));
    let report = run(14_000, &steps, true);
    assert!(report.counts.leader_changes >= 2, "{:?}", report.counts);
    let (first, last) = (report.log[0].1.at, report.log.last().unwrap().1.at);
    assert!(
        (10_000..=report.simulated_ms).contains(&last.since(first).0),
        "{first} to {last}"
    );
}

#[test]
fn repeated_short_partitions_lose_no_node() {
    let partitions = (0..8).map(|round| {
        (
            1_000 + 6_000 * round,
            partition(Target::Replica(1), Direction::Both, 2_800),
        )
    });
    let counts = run_checked(50_000, &partitions.collect::<Vec<_>>());
    assert!(counts.freezes > 0, "{counts:?}");
    assert_eq!(counts.losses, 0, "{counts:?}");
}

/// A deposed leader must not end or revoke anything that was renewed under its successor.
#[test]
fn paused_leader_resumes_safely_after_being_deposed() {
    let pause = Fault::Pause {
        target: Target::Leader,
        span_ms: 12_000,
    };
    let counts = run_checked(16_000, &[(1_500, pause)]);
    assert!(counts.leader_changes > 0 && counts.losses > 0, "{counts:?}");
}

/// The new node joins as a learner and is then promoted, which restores the number of voters.
#[test]
fn destroyed_node_is_replaced_under_load_and_its_workloads_resume() {
    let destroy = Fault::Burn {
        target: Target::Replica(2),
    };
    let counts = run_checked(15_000, &[(1_500, destroy)]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
    assert_eq!(counts.leader_changes, 0, "{counts:?}");
}

/// A suspend that stops the clocks violates the drift bound, so a workload may run twice. Fencing accepts checkpoints
/// only from the newer copy.
#[test]
fn suspended_node_cannot_commit_stale_checkpoints() {
    let suspend = Fault::Suspend {
        target: Target::Replica(2),
        span_ms: 9_000,
    };
    let counts = run_checked(16_000, &[(1_500, suspend)]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
}

#[test]
fn workload_migrates_off_a_failed_gpu_but_stays_on_a_hot_one() {
    let inject = |error| {
        // Fail every GPU (`slot`) of every node (`place`), and collect the resulting health grades.
        let faults = (0..3).flat_map(|place| (0..8).map(move |slot| Fault::Card { place, slot, error }));
        let steps: Vec<_> = faults.map(|fault| (2_500, fault)).collect();
        let report = run(20_000, &steps, true);
        let graded = |(_, record): &TimedEvent| match &record.event {
            Event::DeviceGraded { edge, .. } => Some(edge.grade),
            _ => None,
        };
        let grades: BTreeSet<Grade> = report.log.iter().filter_map(graded).collect();
        let moved = |(_, record): &TimedEvent| matches!(&record.event, Event::LeaseMigrating { reason, .. } if reason.starts_with("device "));
        (grades, report.log.iter().any(moved))
    };
    let (grades, moved) = inject(GpuError::Memory);
    assert!(grades.contains(&Grade::Quarantined) && moved, "{grades:?}");
    let (grades, moved) = inject(GpuError::Lost);
    assert!(grades.contains(&Grade::Missing) && moved, "{grades:?}");
    let (grades, moved) = inject(GpuError::Hot);
    assert!(grades.contains(&Grade::Suspect) && !moved, "{grades:?}");
}
