//! Named situations of the design, each as a plan of its own: what must come of it, and that it really came about.

use std::collections::BTreeSet;

use holdfast_chaos::fault::{CardError, Fault, Plan, Step, Target, Way};
use holdfast_chaos::mutant::Mutant;
use holdfast_chaos::net::Weather;
use holdfast_chaos::report::{Counts, Decided, Report};
use holdfast_chaos::world::{self, Options};
use holdfast_proto::device::Grade;
use holdfast_proto::event::Event;
use holdfast_proto::node_lease::LeaseTiming;

/// Seeds of worlds without learners: an ordinary one, one whose operator demotes a voter, and one with `timing = "wan"`.
const PLAIN: u64 = 9;
const DEMOTES: u64 = 10;
const DISTANT: u64 = 6;
/// A world with a gang that outlives the loss of a node.
const LONG_GANGS: u64 = 14;

/// Runs a plan, and demands that every invariant holds.
fn holds(span_ms: u64, steps: &[(u64, Fault)]) -> Counts {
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
        ..Plan::calm(3, span_ms)
    };
    let options = Options {
        plan: Some(plan),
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

fn away(target: Target, way: Way, span_ms: u64) -> Fault {
    Fault::Isolate { target, way, span_ms }
}

#[test]
fn rolling_restart_loses_no_node() {
    let restart = |place| Fault::Restart {
        target: Target::Replica(place),
        down_ms: 1_000,
    };
    let steps = [(1_000, restart(0)), (5_000, restart(1)), (9_000, restart(2))];
    // A world with learners also crashes them, at times for longer than a node lease.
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
    let continued = (0..3).any(|place| {
        let blip = away(Target::Replica(place), Way::Both, 7_000);
        let report = run_seed(LONG_GANGS, 10_000, &[(1_500, blip)], true);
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
fn long_node_lease_outlasts_a_cut_that_would_lose_a_node() {
    let report = run_seed(
        DISTANT,
        10_000,
        &[(2_000, away(Target::Leader, Way::Both, 6_500))],
        true,
    );
    let is_long =
        |event: &Event| matches!(event, Event::FieldsSet(set) if set.fields.lease_timing == Some(LeaseTiming::Wan));
    assert!(events(&report).any(is_long));
    assert_eq!(report.counts.losses, 0);
}

/// Seen in other systems: work was started elsewhere while the original went on behind a partition.
#[test]
fn node_that_is_cut_off_is_lost_its_work_moves_and_it_comes_back_to_the_rest() {
    // Whether a workload on a given node lasts until its freeze depends on the random leases.
    let froze = (0..3).any(|place| {
        let counts = holds(12_000, &[(1_500, away(Target::Replica(place), Way::Both, 9_000))]);
        assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
        counts.freezes > 0
    });
    assert!(froze, "no unreachable node froze a workload");
}

/// Seen in other systems: a slow network made a server forget work, which held its devices for weeks beside what had replaced it.
#[test]
fn work_exists_once_after_a_time_in_which_nearly_nothing_came_through() {
    let weather = Weather {
        loss_permille: 900,
        ..Weather::FAIR
    };
    let span_ms = 9_000;
    let counts = holds(14_000, &[(1_500, Fault::Storm { weather, span_ms })]);
    assert_eq!(counts.faults, 1, "{counts:?}");
}

#[test]
fn work_of_a_lost_node_goes_on_from_the_state_that_it_saved_in_another_zone() {
    let burnt = Fault::PowerLoss {
        target: Target::Replica(2),
        down_ms: 9_000,
    };
    let counts = holds(12_000, &[(3_000, burnt)]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
    assert!(counts.saved > 0 && counts.resumed > 0, "{counts:?}");
}

#[test]
fn power_that_goes_while_only_work_writes_takes_no_node_away_for_good() {
    let killed = Fault::Kill {
        target: Target::Replica(2),
        down_ms: 3_000,
    };
    let dark = Fault::PowerLossInWrite {
        target: Target::Replica(2),
        calls: 0,
        at_sync: true,
        down_ms: 500,
    };
    holds(9_000, &[(4_000, killed), (4_100, dark)]);
}

#[test]
fn node_that_returns_while_its_work_is_being_moved_does_not_run_it_twice() {
    // Lost after five seconds or a little less, and back before its leases run elsewhere.
    let counts = holds(9_000, &[(1_500, away(Target::Replica(2), Way::Both, 5_050))]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
}

#[test]
fn renewal_that_arrives_late_does_not_count_from_its_arrival() {
    let clog = Fault::Clog {
        target: Target::Replica(2),
        way: Way::Inward,
        span_ms: 1_900,
    };
    let counts = holds(
        10_000,
        &[(1_400, clog), (1_500, away(Target::Replica(2), Way::Outward, 7_500))],
    );
    assert!(counts.losses > 0, "{counts:?}");
}

/// The situation in which a planted bug does harm does none to the product.
fn trap_holds(mutant: Mutant) {
    let plan = mutant.trap().expect("it has one");
    let steps: Vec<(u64, Fault)> = plan.steps.iter().map(|step| (step.at_ms, step.fault)).collect();
    let counts = holds(plan.span_ms, &steps);
    assert!(counts.leader_changes > 0 && counts.crashes > 0, "{counts:?}");
}

/// The product keeps votes and entries in one ordered file, so nothing comes of it.
#[test]
fn node_that_stands_for_election_before_its_entries_are_durable_has_not_acknowledged_them() {
    trap_holds(Mutant::VoteInOwnFile);
}

/// What it does not know yet is that the node was given up.
#[test]
fn new_leader_renews_nobody_before_it_has_applied_an_entry_of_its_own() {
    trap_holds(Mutant::RenewalBeforeOwnTerm);
}

#[test]
fn new_leader_counts_the_silence_of_a_node_anew() {
    let kill = Fault::Kill {
        target: Target::Leader,
        down_ms: 400,
    };
    let steps = [(1_500, away(Target::Replica(2), Way::Both, 9_000)), (4_500, kill)];
    let counts = holds(12_000, &steps);
    assert!(counts.leader_changes > 0 && counts.losses > 0, "{counts:?}");
}

#[test]
fn node_that_returns_in_time_is_not_lost() {
    let counts = holds(8_000, &[(1_500, away(Target::Replica(1), Way::Both, 3_500))]);
    assert_eq!((counts.faults, counts.losses), (1, 0), "{counts:?}");
}

#[test]
fn leader_that_hears_but_is_not_heard_renews_nobody() {
    let counts = holds(12_000, &[(1_500, away(Target::Leader, Way::Outward, 9_000))]);
    assert!(counts.leader_changes > 0, "{counts:?}");
}

#[test]
fn leaders_that_flap_lose_nothing() {
    let steps: Vec<(u64, Fault)> = (0..6)
        .map(|turn| (1_000 + 1_500 * turn, away(Target::Leader, Way::Both, 900)))
        .collect();
    let counts = holds(11_000, &steps);
    assert!(counts.leader_changes > 2, "{counts:?}");
}

#[test]
fn work_ends_while_its_daemon_is_dead_and_the_next_one_reports_it() {
    let kill = |place| Fault::Kill {
        target: Target::Replica(place),
        down_ms: 1_300,
    };
    let steps = [(1_000, kill(1)), (3_500, kill(2)), (6_000, kill(1)), (8_500, kill(2))];
    let counts = holds(10_000, &steps);
    assert!(counts.crashes >= 4, "{counts:?}");
}

#[test]
fn events_that_every_replica_has_stepped_over_once_are_on_all_of_them_in_the_end() {
    // So long that the others have let go of the entries that it lacks.
    let turns = (0..3).map(|place: u8| {
        let at_ms = 1_000 + 16_000 * u64::from(place);
        (at_ms, away(Target::Replica(place), Way::Both, 12_000))
    });
    let counts = holds(50_000, &turns.collect::<Vec<_>>());
    assert!(counts.snapshots_installed >= 3, "{counts:?}");
}

#[test]
fn follower_that_comes_and_goes_unseats_nobody() {
    let turns = (0..8).map(|turn| (1_000 + 3_000 * turn, away(Target::Replica(2), Way::Both, 1_400)));
    let counts = holds(26_000, &turns.collect::<Vec<_>>());
    assert_eq!((counts.leader_changes, counts.losses), (0, 0), "{counts:?}");
}

/// Whoever leads first after a long silence gives every node time to be heard.
#[test]
fn time_without_a_leader_is_held_against_no_node() {
    // This world restarts a learner at 1.3 s. One that is cut off in mid-start renews too late after the partition.
    let alone = (0..3).map(|place| (2_500, away(Target::Replica(place), Way::Both, 30_000)));
    let counts = holds(40_000, &alone.collect::<Vec<_>>());
    assert_eq!(counts.losses, 0, "{counts:?}");
}

/// Neither reads nor leases go by a wall clock.
#[test]
fn wall_clocks_that_jump_by_an_hour_change_nothing() {
    let step = |place, by_ms| Fault::ClockStep {
        target: Target::Replica(place),
        by_ms,
    };
    let steps = [
        (1_000, step(0, -3_600_000)),
        (3_000, step(1, 3_600_000)),
        (5_000, step(0, 7_200_000)),
    ];
    let counts = holds(8_000, &steps);
    assert_eq!((counts.leader_changes, counts.losses), (0, 0), "{counts:?}");
}

#[test]
fn a_start_with_fast_clocks_moves_no_stamp_under_any_leader() {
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

/// A node that cannot be seen now and then is not lost, however often.
#[test]
fn node_that_is_unheard_again_and_again_is_not_lost() {
    let turns = (0..8).map(|turn| (1_000 + 6_000 * turn, away(Target::Replica(1), Way::Both, 2_800)));
    let counts = holds(50_000, &turns.collect::<Vec<_>>());
    assert!(counts.freezes > 0, "{counts:?}");
    assert_eq!(counts.losses, 0, "{counts:?}");
}

/// A deposed leader may end or revoke nothing that was renewed under another leader.
#[test]
fn leader_that_stood_still_wakes_to_a_cluster_that_went_on() {
    let pause = Fault::Pause {
        target: Target::Leader,
        span_ms: 12_000,
    };
    let counts = holds(16_000, &[(1_500, pause)]);
    assert!(counts.leader_changes > 0 && counts.losses > 0, "{counts:?}");
}

/// The new node learns before it votes, and there are as many voters as before.
#[test]
fn machine_that_burns_down_is_replaced_under_load_and_its_work_goes_on() {
    let burn = Fault::Burn {
        target: Target::Replica(2),
    };
    let counts = holds(15_000, &[(1_500, burn)]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
    assert_eq!(counts.leader_changes, 0, "{counts:?}");
}

/// Beyond what clocks may do, work may exist twice; what it saves is taken from the newer copy alone.
#[test]
fn machine_that_was_paused_with_its_clocks_cannot_save_what_it_did() {
    let suspend = Fault::Suspend {
        target: Target::Replica(2),
        span_ms: 9_000,
    };
    let counts = holds(16_000, &[(1_500, suspend)]);
    assert!(counts.losses > 0 && counts.moves > 0, "{counts:?}");
}

#[test]
fn work_leaves_a_card_that_is_lost_and_stays_on_one_that_is_only_hot() {
    let out_of_the_pool = |error| {
        let cards = (0..3).flat_map(|place| (0..8).map(move |slot| Fault::Card { place, slot, error }));
        let steps: Vec<_> = cards.map(|card| (2_500, card)).collect();
        let report = run(20_000, &steps, true);
        let graded = |(_, record): &Decided| match &record.event {
            Event::DeviceGraded { edge, .. } => Some(edge.grade),
            _ => None,
        };
        let grades: BTreeSet<Grade> = report.log.iter().filter_map(graded).collect();
        let moved = |(_, record): &Decided| matches!(&record.event, Event::LeaseMigrating { reason, .. } if reason.starts_with("device "));
        (grades, report.log.iter().any(moved))
    };
    let (grades, moved) = out_of_the_pool(CardError::Memory);
    assert!(grades.contains(&Grade::Quarantined) && moved, "{grades:?}");
    let (grades, moved) = out_of_the_pool(CardError::Lost);
    assert!(grades.contains(&Grade::Missing) && moved, "{grades:?}");
    let (grades, moved) = out_of_the_pool(CardError::Hot);
    assert!(grades.contains(&Grade::Suspect) && !moved, "{grades:?}");
}
