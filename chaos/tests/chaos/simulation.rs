//! Runs the first seeds to check invariants under faults, and repeats 10 % of them to check determinism. Also runs
//! regression cases and mutants.

use std::path::Path;

use holdfast_chaos::case::Case;
use holdfast_chaos::hunt::hunt;
use holdfast_chaos::mutant::Mutant;
use holdfast_chaos::report::{Report, Verdict};
use holdfast_chaos::world::{self, Options};

/// Seeds that run unless `HOLDFAST_SEEDS` is set. CI runs 50, and the nightly run 200.
const SEEDS_DEFAULT: u64 = 20;

fn seeds() -> u64 {
    let Ok(text) = std::env::var("HOLDFAST_SEEDS") else {
        return SEEDS_DEFAULT;
    };
    let seeds = text.trim().parse().ok().filter(|seeds| *seeds >= 5);
    seeds.unwrap_or_else(|| panic!("HOLDFAST_SEEDS must be a number of at least 5, not {text:?}"))
}

fn assert_passes(report: &Report) {
    let why = || format!("{}\n{report}", report.failure());
    assert_eq!(
        report.verdict(),
        Verdict::Pass,
        "{}\n{}",
        report.counts.void_reason().unwrap_or_default(),
        why()
    );
}

fn run_shard(shard: u64) {
    let (options, seeds) = (Options::default(), seeds());
    for seed in (1..=seeds).filter(|seed| seed % 5 == shard) {
        let report = world::run(seed, &options);
        println!("{report}");
        assert_passes(&report);
        // A repeat checks determinism. `chaos/nightly.sh` compares many more, across processes.
        if seed > seeds.div_ceil(10) {
            continue;
        }
        let again = world::run(seed, &options);
        assert_eq!(
            (report.trace, report.events),
            (again.trace, again.events),
            "seed {seed} ran differently twice"
        );
    }
}

#[test]
fn seeds_pass_deterministically_shard_0() {
    run_shard(0);
}

#[test]
fn seeds_pass_deterministically_shard_1() {
    run_shard(1);
}

#[test]
fn seeds_pass_deterministically_shard_2() {
    run_shard(2);
}

#[test]
fn seeds_pass_deterministically_shard_3() {
    run_shard(3);
}

#[test]
fn seeds_pass_deterministically_shard_4() {
    run_shard(4);
}

/// Replays failures found by sweeps. Each file is named after its seed:
///
/// - 1100740: a restarted daemon reported an exit without its run time.
/// - 1200659: deleting snapshots discarded a lost node's files.
/// - 1300057: a checker expected a replica on a node that had not registered yet.
/// - 1301319: a step that was committed twice lost its manifest's digest.
/// - 1400664: no leader could be elected after a power loss during a shrink to one voter.
/// - 1500496: a checker expected a charge for a workload that crashed during a loss of quorum.
/// - 2000302, 2000654: a deposed leader served stale reads.
/// - 2000529: a follower's log had a gap.
/// - 3001401: simulated supervisors missed the deadline of a thawed workload.
/// - 8210990: a backdated price change overlapped a line that ended at a later pause.
/// - 8220261: a restarted daemon paused the meter of a reserved lease.
/// - 8230607: a checker ignored the GPU that a lease still held after its reservation had moved.
/// - 9000002: a restart relied on records that a failed fsync had dropped.
/// - 20003536: power loss during compaction left a hole in the log.
/// - 38000026, 40000120: correctly rejected requests were reported as violations.
/// - 62000059: an exit waited for a dropped rank's checkpoint.
#[test]
fn regression_cases_pass() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/found");
    let files = std::fs::read_dir(&dir).expect("open tests/found");
    for file in files {
        let file = file.expect("list tests/found").path();
        let report = Case::read(&file).expect("read the case").run(false);
        println!("{report}");
        assert!(report.violations.is_empty(), "{}: {}", file.display(), report.failure());
    }
}

/// A sample of each kind of bug that the first seeds catch. `holdfast-chaos mutants` tests all of them.
const MUTANTS: [Mutant; 12] = [
    Mutant::RenewalBeforeOwnTerm,
    Mutant::DeadlineFromReceipt,
    Mutant::StartWithoutAcceptance,
    Mutant::ChargeLost,
    Mutant::ChargeRoundedUp,
    Mutant::GangTorn,
    Mutant::QuotaIgnored,
    Mutant::HeldUnsynced,
    Mutant::DamagedHeld,
    Mutant::HeldUnsent,
    Mutant::RestoreForgotten,
    Mutant::ShardDropped,
];

#[test]
fn mutants_are_caught_within_a_few_seeds() {
    let results = MUTANTS.iter().filter_map(|mutant| hunt(*mutant, 6, &|| false));
    let missed: Vec<_> = results.filter(|result| result.seeds.is_none()).collect();
    assert_eq!(missed, []);
}

#[test]
fn billing_checkers_catch_billing_bugs() {
    for (mutant, checker) in [
        (Mutant::StartingIsFree, "money"),
        (Mutant::ShortLeaseStopsFree, "money"),
        (Mutant::IsolatedIsFree, "money"),
        (Mutant::RestartIsFree, "money"),
        (Mutant::PrepaidOverdrawn, "money"),
        (Mutant::CommitmentFreeAfterOutage, "commitments"),
        (Mutant::CommitmentBilledWhileDown, "commitments"),
        (Mutant::TermVoided, "commitments"),
        (Mutant::ClaimedTwice, "commitments"),
        (Mutant::BalanceUnrounded, "books"),
        (Mutant::TaxBackdated, "books"),
        (Mutant::WrongClockTrusted, "time"),
    ] {
        let result = hunt(mutant, 6, &|| false).unwrap();
        assert_eq!(result.checker.as_deref(), Some(checker), "{mutant:?}");
    }
}

#[test]
fn volume_checker_catches_lost_writes() {
    for mutant in [Mutant::FinalSnapshotSkipped, Mutant::StaleWorkingCopy] {
        let result = hunt(mutant, 6, &|| false).unwrap();
        assert_eq!(result.checker.as_deref(), Some("volumes"), "{mutant:?}");
    }
}

#[test]
fn sweep_checker_catches_array_and_dependency_bugs() {
    for mutant in [
        Mutant::TaskRepeated,
        Mutant::ArrayLimitIgnored,
        Mutant::ArrayCapIgnored,
        Mutant::TaskCostLost,
        Mutant::DependencyIgnored,
    ] {
        let result = hunt(mutant, 6, &|| false).unwrap();
        assert_eq!(result.checker.as_deref(), Some("sweeps"), "{mutant:?}");
    }
}
