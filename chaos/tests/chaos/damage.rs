//! Disk corruption and failure scenarios, each simulated with two seeds.

use holdfast_chaos::damage::{self, Damage, Outcome};

fn run_checked(damage: Damage) -> Vec<Outcome> {
    let run = |seed| {
        let outcome = damage::run(seed, damage);
        println!("seed {seed}, {damage:?}: {outcome:?}");
        assert!(
            outcome.violations.is_empty(),
            "seed {seed}, {damage:?}: {:#?}",
            outcome.violations
        );
        outcome
    };
    (1..=2).map(run).collect()
}

#[test]
fn corrupt_snapshot_falls_back_to_the_previous_one() {
    run_checked(Damage::Snapshot);
}

#[test]
fn disk_rollback_is_detected_after_a_leader_change() {
    run_checked(Damage::RolledBack);
}

#[test]
fn log_rollback_is_detected_at_startup() {
    run_checked(Damage::LogRolledBack);
}

#[test]
fn misdirected_write_is_detected_at_startup() {
    run_checked(Damage::Misdirected);
}

#[test]
fn stalled_leader_disk_causes_at_most_one_election() {
    // In other systems, a slow disk has caused repeated elections although the leader was alive.
    for outcome in run_checked(Damage::Stalled) {
        assert!(outcome.elections <= 1, "{outcome:?}");
        assert!(outcome.silence_ms < 10_000, "{outcome:?}");
    }
}

#[test]
fn leader_with_a_failed_disk_steps_down() {
    for outcome in run_checked(Damage::Failing) {
        assert!(outcome.silence_ms < 10_000, "{outcome:?}");
    }
}

#[test]
fn leader_with_a_full_disk_steps_down_and_rejoins_once_space_is_freed() {
    for outcome in run_checked(Damage::Full) {
        assert!(outcome.silence_ms < 10_000, "{outcome:?}");
    }
}
